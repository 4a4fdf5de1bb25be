"""Who may use the page and the API: users, each with a role and a token."""

from typing import Final

from aggregator.api.columns import USERS
from aggregator.api.members import UserView, user_views
from aggregator.dashboard import questions
from aggregator.dashboard.dialogs import offer, only_for
from aggregator.dashboard.frame import Page
from aggregator.dashboard.live import PageContext
from aggregator.dashboard.parts import Column, card, empty, heading, shared, table
from aggregator.storage.store import JobSession


def read(session: JobSession, context: PageContext) -> list[UserView]:
    return user_views(session) if context.may("list_users") else []


def show(context: PageContext, users: list[UserView]) -> None:
    with heading("Users"):
        if context.may("add_user"):
            offer(context, "add_user", "Add user", questions.add_user(), "main-one")
    if not context.may("list_users"):
        only_for("list_users", "The list of users")
    elif users:

        def remove(user: UserView) -> None:
            offer(context, "remove_user", "Remove", questions.remove_user(user.name), "danger")

        with card(classes="flush"):
            table(users, [*shared(USERS), Column("", remove, number=True)])
    else:
        empty("No users yet", "You are signed in with the administrator's token. Give everyone else their own token.")


PAGE: Final = Page("/users", "Users", read, show)
