"""Permissions in the HTTP API, and the audit log."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import httpx
import pytest
from fastapi.routing import APIRoute
from support.fleets import api_contexts
from support.fleets.api_contexts import ADMIN, BODIES, NO_TOKEN, TOKEN, api_context_of, is_problem
from support.fleets.fleet import Fleet
from support.inputs.bundles import small_bundle

from bitfleet.aggregator.api import users
from bitfleet.aggregator.api.app import ROUTERS
from bitfleet.aggregator.api.users import ADDRESSES_AT_MOST, WRONG_AT_MOST, Throttle, digest_of, holder
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.roles import ANONYMOUS, LEAST, LOCAL, Actor, Role
from bitfleet.aggregator.storage import audit
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.tables import Audit, Device, KeyValue, User

Opener = Callable[..., httpx.Client]
PARTS = {"name": "pi-1", "number": "1", "task": "none", "version": "0", "token": "none", "digest": "0" * 64}
BUNDLE = small_bundle()


@pytest.fixture
def client_of() -> Iterator[Opener]:
    """Serves a fleet's API on a real port."""
    with ExitStack() as stack:

        def open_(fleet: Fleet, **changes: Any) -> httpx.Client:
            return stack.enter_context(api_contexts.client_of(api_context_of(fleet, **changes)))

        yield open_


ROUTES = [route for router in ROUTERS for route in router.routes if isinstance(route, APIRoute)]
COMMANDS = [
    route for route in ROUTES if route.methods & {"POST", "PUT", "DELETE"} and route.name not in {"join", "of_leaf"}
]


def ask(client: httpx.Client, route: APIRoute, token: str) -> int:
    """Send a valid request, and return its status."""
    path = route.path.format(**PARTS)
    method = min(route.methods)
    body = {"json": BODIES.get(route.name, {})} if method in {"POST", "PUT"} else {}
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    if route.name == "add_agent":
        return client.post(path, params={"signature": "0" * 128}, headers=headers, content=BUNDLE).status_code
    with client.stream(method, path, headers=headers, **body) as answer:
        return answer.status_code


def test_every_route_states_its_least_role() -> None:
    """tests/manual/test_permissions.py calls each route with every role."""
    assert {route.name for route in ROUTES} == set(LEAST)


def test_a_revoked_token_grants_nothing(client_of: Opener, fleet: Fleet) -> None:
    client = client_of(fleet)
    answer = client.post("/api/v1/users", json={"name": "grace", "role": "viewer"}, headers=ADMIN)
    mine = {"Authorization": f"Bearer {answer.json()['token']}"}
    assert client.get("/api/v1/status", headers=mine).status_code == 200
    is_problem(
        client.post("/api/v1/rounds/pause", headers=mine), 403, "grace is viewer: this requires the operator role"
    )
    assert [user["name"] for user in client.get("/api/v1/users", headers=ADMIN).json()] == ["grace"]
    assert client.delete("/api/v1/users/grace", headers=ADMIN).status_code == 204
    assert client.get("/api/v1/status", headers=mine).status_code == 401


def test_of_a_users_token_only_the_digest_is_kept(fleet: Fleet) -> None:
    token = users.add_user(fleet.shared, "grace", "operator")
    assert token.encode() not in (fleet.folder / DATABASE).read_bytes()
    with fleet.context.store.reading() as session:
        assert holder(session, digest_of(token), TOKEN) == Actor("grace", Role.OPERATOR)
        assert holder(session, digest_of(TOKEN), TOKEN) == LOCAL
        for wrong in (token[:-1], ""):
            assert holder(session, digest_of(wrong), TOKEN) == ANONYMOUS
    for name, role, fault in (
        ("grace", "viewer", Fault.CONFLICT),
        ("ada", "device", Fault.INVALID),
        ("ada", "", Fault.INVALID),
        ("A da", "viewer", Fault.INVALID),
    ):
        with pytest.raises(CommandRefused) as refused:
            users.add_user(fleet.shared, name, role)
        assert refused.value.fault is fault
    assert [row.name for row in fleet.rows(User)] == ["grace"]


def test_many_wrong_tokens_are_throttled_and_valid_ones_from_the_same_address_work(
    client_of: Opener, fleet: Fleet
) -> None:
    now = [100.0]
    client = client_of(fleet, throttle=Throttle(lambda: now[0]))
    wrong = {"Authorization": "Bearer wrong"}
    for _ in range(WRONG_AT_MOST):
        assert client.post("/api/v1/rounds/pause", headers=wrong).status_code == 401
    answer = client.post("/api/v1/rounds/pause", headers=wrong)
    is_problem(answer, 429, "too many wrong tokens")
    assert answer.headers["Retry-After"] == "60"
    assert client.get("/api/v1/status", headers=NO_TOKEN).status_code == 401, "only wrong tokens are throttled"
    assert client.post("/api/v1/rounds/pause", headers=ADMIN).status_code == 204
    now[0] += 61.0
    assert client.post("/api/v1/rounds/pause", headers=wrong).status_code == 401


def test_a_throttle_forgets_addresses_beyond_its_bound() -> None:
    throttle = Throttle(lambda: 1.0)
    for number in range(ADDRESSES_AT_MOST + 10):
        throttle.wrong(str(number))
    assert len(throttle._wrong) == ADDRESSES_AT_MOST


def test_commands_are_logged_with_user_and_action_and_without_secrets(client_of: Opener, fleet: Fleet) -> None:
    client = client_of(fleet)
    fleet.join("pi-1")
    token = users.add_user(fleet.shared, "grace", "operator")
    grace = {"Authorization": f"Bearer {token}"}
    made = client.post("/api/v1/tokens", json={"uses": 2, "group": "kitchen"}, headers=grace).json()["token"]
    client.put("/api/v1/devices/pi-1/budget", json={"joules_per_day": 5.0}, headers=grace)
    client.put("/api/v1/devices/ghost/budget", json={"joules_per_day": 5.0}, headers=grace)
    client.post("/api/v1/devices/pi-1/revoke", headers=ADMIN)
    client.get("/api/v1/devices")
    rows = client.get("/api/v1/audit", headers=grace).json()
    assert [(row["who"], row["role"], row["action"], row["object"], row["outcome"]) for row in rows] == [
        ("pi-1", "device", "join", "pi-1", "done"),
        ("grace", "operator", "create_token", "", "done"),
        ("grace", "operator", "set_budget", "pi-1", "done"),
        ("grace", "operator", "set_budget", "ghost", "device 'ghost' is not a member of the fleet"),
        ("admin-token", "admin", "revoke", "pi-1", "done"),
    ]
    assert rows[1]["detail"] == {"uses": 2, "ttl_s": 3600.0, "note": "", "group": "kitchen"}
    assert made not in str(rows)
    first = client.get("/api/v1/audit", params={"limit": 2, "newest_first": True}, headers=grace)
    assert [row["action"] for row in first.json()] == ["revoke", "set_budget"]
    assert "next" in first.headers["Link"]


@pytest.mark.scenario
def test_every_command_of_the_api_is_logged(client_of: Opener, fleet: Fleet) -> None:
    """No route can forget this: the entry joins the command's first transaction, or gets its own on failure."""
    client = client_of(fleet)
    for route in COMMANDS:
        before = len(fleet.rows(Audit))
        ask(client, route, TOKEN)
        assert len(fleet.rows(Audit)) == before + 1, route.name


def test_a_command_that_fails_half_way_leaves_neither_its_change_nor_its_row(fleet: Fleet) -> None:
    fleet.join("pi-1")
    rows = len(fleet.rows(Audit))

    def broken(context: Any, device: str) -> None:
        with context.store.transaction() as session:
            session.get_one(Device, device).group = "kitchen"
            raise OSError("the disk")

    with pytest.raises(OSError, match="the disk"):
        api_context_of(fleet).serving(LOCAL).command(broken, "pi-1")
    assert (fleet.device("pi-1").group, len(fleet.rows(Audit))) == ("", rows)
    with fleet.context.store.transaction() as session:
        session.add(KeyValue(name="x", value=b""))
    assert len(fleet.rows(Audit)) == rows, "the row must not ride with somebody else's transaction"


def test_the_log_is_bounded_and_drops_the_oldest_rows(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "KEPT", 10)
    monkeypatch.setattr(audit, "TRIMMED_EVERY", 5)
    for number in range(100):
        with fleet.context.store.transaction() as session:
            audit.record(session, audit.AuditedCommand(LOCAL, "act", str(number)), 0.0)
    assert [row.object for row in fleet.rows(Audit)] == [str(number) for number in range(90, 100)]
