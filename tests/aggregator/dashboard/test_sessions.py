"""A signed-in user has the rights of their current role, not of the one that they signed in with."""

from collections.abc import Callable
from contextlib import suppress
from inspect import isfunction, signature
from typing import cast

import pytest
from nicegui import Client
from starlette.requests import Request
from support.fleets.api_contexts import api_context_of
from support.fleets.fleet import Fleet
from support.inputs.bundles import small_bundle

from bitfleet.aggregator import roles
from bitfleet.aggregator.api import users
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.queries.rounds import is_paused
from bitfleet.aggregator.dashboard import devices, dialogs, sessions
from bitfleet.aggregator.dashboard.forms import Question
from bitfleet.aggregator.dashboard.live import PageContext, RightsChanged
from bitfleet.aggregator.dashboard.sessions import Sessions
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.roles import ANONYMOUS, Actor, Role
from bitfleet.aggregator.storage.tables import Audit, User
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.wire.signing import SigningKey


def signed_in(fleet: Fleet, role: str = "operator", token: str = "") -> PageContext:
    """Open a page as the user grace, who is created unless her token is given."""
    api = api_context_of(fleet)
    known = Sessions(api)
    cookie = known.begin(token or users.add_user(fleet.shared, "grace", role), "127.0.0.1")
    request = Request({"type": "http", "headers": [(b"cookie", f"{known.cookie}={cookie}".encode())]})
    return PageContext(api, request, cast("Client", None), known, known.actor(request))


def _is_question(value: object) -> bool:
    return isfunction(value) and signature(value).return_annotation is Question


def removed(context: PageContext) -> None:
    users.remove_user(context.api.fleet, "grace")


def lowered(context: PageContext) -> None:
    with context.api.context.store.transaction() as session:
        session.get_one(User, "grace").role = "viewer"


def signed_out(context: PageContext) -> None:
    context.sessions.end(context.request)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (removed, "no longer signed in"),
        (lowered, "grace is viewer: this requires the operator role"),
        (signed_out, "no longer signed in"),
    ],
)
def test_an_open_page_uses_the_current_rights(fleet: Fleet, change: Callable[[PageContext], None], words: str) -> None:
    context = signed_in(fleet)
    context.acting("pause").job_command(fleet_commands.pause)
    change(context)
    with pytest.raises(CommandRefused, match=words):
        context.acting("resume")
    with pytest.raises(RightsChanged):
        context.reading(devices.PAGE.read)
    with fleet.context.store.reading() as session:
        assert is_paused(session)


def test_a_session_ends_on_an_open_page_too(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "LIVES_S", 0)
    context = signed_in(fleet)
    assert context.actor is ANONYMOUS
    with pytest.raises(CommandRefused, match="sign in again"):
        context.acting("pause")


def test_the_page_asks_for_the_roles_that_the_api_asks_for(fleet: Fleet) -> None:
    context = signed_in(fleet)
    for route, least in roles.LEAST.items():
        if Actor("", Role.OPERATOR).may(least):
            assert context.acting(route).actor == Actor("grace", Role.OPERATOR)
        else:
            with pytest.raises(CommandRefused, match="this requires the admin role"):
                context.acting(route)


QUESTIONS = {
    "approve": ("pi-2",),
    "create_token": ("http://fleet", []),
    "name_classes": (["cat", "dog"],),
    "rename": ("pi-1", ""),
    "restore": (0,),
    "set_group": ("pi-1", "", []),
    "set_budget": ("pi-1", None),
    "set_training_budget": ("pi-1", None),
} | dict.fromkeys(
    ("log_of_device", "reject", "revoke", "shut_out", "release", "remove_user", "revoke_token"), ("pi-1",)
)
"""The arguments for the functions in `questions`. The others take none, or a version."""
GIVEN = {
    "uses": "2",
    "hours": "1",
    "group": "",
    "joules": "5",
    "reason": "it lies",
    "names": "cat, dog",
    "role": "viewer",
}


@pytest.mark.scenario
@pytest.mark.parametrize(
    "name", [name for name, each in vars(dialogs).items() if _is_question(each) and name[0] != "_"]
)
@pytest.mark.usefixtures("small_usual")
def test_every_dialog_does_what_the_route_of_its_name_does_for_the_same_roles(fleet: Fleet, name: str) -> None:
    fleet.join("pi-1")
    ask = getattr(dialogs, name)
    question = ask(*QUESTIONS.get(name, ("9.9",) if signature(ask).parameters else ()))
    files = [fleet.shared.blobs.put(data) for data in (small_bundle(), b"ab" * 64)]
    values = {each.name: GIVEN.get(each.name, "ada") for each in question.fields} | {"files": " ".join(files)}
    for role in roles.GIVEN:
        context = signed_in(fleet, role)
        if Actor("", role).may(roles.LEAST[name]):
            with suppress(CommandRefused):  # no round runs, and nothing is in quarantine
                question.act(context.acting(name), values)
            assert (fleet.rows(Audit)[-1].who, fleet.rows(Audit)[-1].role) == ("grace", role)
        else:
            with pytest.raises(CommandRefused, match="grace is"):
                context.acting(name)
        removed(context)


def test_join_tokens_are_shown_only_to_operators(fleet: Fleet) -> None:
    joining.create_token(fleet.shared, 1, 60.0)
    for role, shown in {"viewer": 0, "operator": 1}.items():
        context = signed_in(fleet, role)
        assert len(context.reading(devices.PAGE.read).tokens) == shown
        removed(context)


@pytest.mark.parametrize(
    ("text", "value"),
    [("20,5", 20.5), ("20.5", 20.5), ("0", 0.0), ("", None), ("mains", MAINS_J_PER_DAY), ("2,5 Wh", "2.5 Wh a day")],
)
def test_a_budget_is_read_as_people_write_it(text: str, value: float | str | None) -> None:
    assert dialogs.parse_budget(text) == value


@pytest.mark.parametrize("text", ["1,000", "1,000 Wh", "much", "1 2", "nan", "-1"])
def test_a_budget_that_is_not_a_single_number_is_rejected(text: str) -> None:
    with pytest.raises(CommandRefused, match=text):
        dialogs.parse_budget(text)


def test_a_restart_keeps_sessions_except_those_that_were_signed_out(fleet: Fleet) -> None:
    token = users.add_user(fleet.shared, "grace", "operator")
    stays, leaves = (signed_in(fleet, token=token) for _ in range(2))
    signed_out(leaves)
    after = Sessions(api_context_of(fleet))
    assert after.actor(stays.request) == Actor("grace", Role.OPERATOR)
    assert after.actor(leaves.request) is ANONYMOUS


def test_two_aggregators_on_one_host_use_separate_cookies(fleet: Fleet) -> None:
    """Browsers send the cookies of a host to all of its ports."""
    before = Sessions(api_context_of(fleet)).cookie
    fleet.shared.server_key = SigningKey(bytes(32)).public
    assert Sessions(api_context_of(fleet)).cookie != before
