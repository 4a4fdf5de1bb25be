"""Who may use the page and the API: users, each with a role and a token."""

from typing import Final

from bitfleet.aggregator.api.queries.members import user_views
from bitfleet.aggregator.api.views.members import UserView, user_table
from bitfleet.aggregator.dashboard import dialogs
from bitfleet.aggregator.dashboard.forms import offer, only_for
from bitfleet.aggregator.dashboard.frame import Page
from bitfleet.aggregator.dashboard.live import PageContext
from bitfleet.aggregator.dashboard.parts import Column, card, empty, heading, shared, table
from bitfleet.aggregator.storage.store import JobSession


def read(session: JobSession, context: PageContext) -> list[UserView]:
    return user_views(session) if context.may("list_users") else []


def show(context: PageContext, users: list[UserView]) -> None:
    with heading("Users"):
        if context.may("add_user"):
            offer(context, "add_user", "Add user", dialogs.add_user(), "main-one")
    if not context.may("list_users"):
        only_for("list_users", "The list of users")
    elif users:

        def remove(user: UserView) -> None:
            offer(context, "remove_user", "Remove", dialogs.remove_user(user.name), "danger")

        with card(classes="flush"):
            table(users, [*shared(user_table(users)), Column("", remove, number=True)])
    else:
        empty("No users yet", "You are signed in with the administrator's token. Give everyone else their own token.")


PAGE: Final = Page("/users", "Users", read, show)
