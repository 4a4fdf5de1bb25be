"""One address for a whole fleet: a root aggregator answers for its leaves, all of them real services."""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

import httpx
import pytest
from fleets import postgres
from fleets.plain_job import PLAIN_JOB
from sqlalchemy import create_engine, text
from support.fleets.api_contexts import is_problem
from support.fleets.real_fleet import NETWORK, running
from support.servers import mqtt_client
from support.servers.programs import needs

from bitfleet.aggregator import ports
from bitfleet.aggregator.api.client import following
from bitfleet.aggregator.config import load
from bitfleet.aggregator.roles import ANONYMOUS, LOCAL, Actor, Role
from bitfleet.aggregator.server.service import Service
from bitfleet.aggregator.storage import stored_installations
from bitfleet.aggregator.storage.stored_installations import NewInstallation
from bitfleet.aggregator.storage.tables import Device
from bitfleet.aggregator.transport.leaves import peers
from bitfleet.aggregator.transport.leaves.exchange import Exchange
from bitfleet.aggregator.transport.leaves.messages import LeafReport
from bitfleet.aggregator.transport.leaves.peers import PassedRequest, PassRefused
from bitfleet.protocol.wire.signing import SigningKey

WITHIN_S = 60.0
DEVICES = {"north": ["attic", "balcony", "cellar"], "east": ["dormer", "entrance"]}
KEY, NOW = SigningKey(bytes(range(32))), 1e9
GRACE = Actor("grace", Role.OPERATOR)


eventually = partial(mqtt_client.eventually, within_s=WITHIN_S)


@dataclass
class WholeFleet:
    """A root and its leaves, and an administrator at each."""

    url: str
    services: dict[str, Service]
    http: dict[str, httpx.Client]

    @property
    def root(self) -> httpx.Client:
        return self.http["root"]

    def user(self, role: str) -> dict[str, str]:
        """Create a user at the root, and return its authorization header."""
        token = self.root.post("/api/v1/users", json={"name": f"some-{role}", "role": role}).json()["token"]
        return {"Authorization": f"Bearer {token}"}


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WholeFleet]:
    folder = tmp_path_factory.mktemp("whole")
    with postgres.running(needs("initdb")) as server, ExitStack() as stack:
        found = WholeFleet(url := server.new_database(), {}, {})

        def start(name: str, **settings: Any) -> None:
            common = {"fleet": "test", "http_port": 0, "broker": "mosquitto", "broker_port": 0, "tls": "on"}
            overrides = common | {"state_dir": folder / name, "page": False} | settings
            config = load(environment={}, overrides=overrides)
            found.services[name], found.http[name] = stack.enter_context(running(config))

        start("root", leaves=url, job=PLAIN_JOB | {"architecture": NETWORK, "min_devices": 9})
        eventually(lambda: found.services["root"].api.fleet.peers.is_ready, "the root publishes its job")
        for name, devices in DEVICES.items():
            start(name, root=url, leaf=name)
            found.services[name].api.submit(partial(add, found.services[name], devices))
        eventually(lambda: len(found.root.get("/api/v1/leaves").json()) == len(DEVICES), "both leaves report")
        yield found


@pytest.fixture
def exchange(fleet: WholeFleet) -> Iterator[Exchange]:
    """Lets a test report as additional leaves, which are removed afterwards."""
    found = Exchange(fleet.url)
    yield found
    for name in found.leaves().keys() - DEVICES.keys():
        found.forget_leaf(name)
    eventually(lambda: len(fleet.root.get("/api/v1/leaves").json()) == len(DEVICES), "the others are forgotten")
    found.close()


def add(service: Service, names: list[str]) -> None:
    with service.api.fleet.store.transaction() as session:
        for place, name in enumerate(names):
            key = SigningKey(bytes([place] * 32)).public.raw
            device = Device(id=name, public_key=key, joined_at=1.0, status="online", session=0)
            session.add(device)
            session.flush()
            stored_installations.add(session, device, NewInstallation(100.0 * place, "first", "ab" * 32), 300.0)


@pytest.mark.processes
def test_the_root_lists_its_leaves(fleet: WholeFleet) -> None:
    eventually(lambda: sum(leaf["devices"] for leaf in fleet.root.get("/api/v1/leaves").json()) == 5, "all devices")
    east, north = fleet.root.get("/api/v1/leaves").json()
    assert (east["name"], north["name"], north["devices"], north["is_there"]) == ("east", "north", 3, True)
    is_problem(fleet.root.delete("/api/v1/leaves/north"), 409, "is running: stop it first")
    is_problem(fleet.root.delete("/api/v1/leaves/west"), 404, "'west' is not known")


@pytest.mark.processes
def test_lists_and_sums_hold_the_whole_fleet(fleet: WholeFleet) -> None:
    eventually(lambda: fleet.root.get("/api/v1/status").json()["online"] == 5, "all devices are counted")
    found, path = [], "/api/v1/devices?limit=2"
    while path:
        answer = fleet.root.get(path)
        found.append([(row["leaf"], row["id"]) for row in answer.json()])
        path = following(path, answer.headers.get("Link", ""))
    every = [(leaf, name) for leaf in sorted(DEVICES) for name in DEVICES[leaf]]
    assert found == [every[:2], every[2:4], every[4:]]
    assert [row["id"] for row in fleet.root.get("/api/v1/devices?name=al").json()] == ["balcony"]
    is_problem(fleet.root.get("/api/v1/devices?cursor=north.x"), 422, "cursor")
    assert fleet.root.get("/api/v1/summary").json()["states"] == {"online": 5}
    line = 'bitfleet_leaf_devices{leaf="north",state="online"} 3.0'
    eventually(lambda: line in fleet.root.get("/metrics").text, "the leaf has reported its devices")


@pytest.mark.processes
def test_the_root_shows_the_installations_of_its_leaves(fleet: WholeFleet) -> None:
    first = fleet.root.get("/api/v1/installations?at=150&limit=3")
    second = fleet.root.get(following("/api/v1/installations", first.headers["Link"]))
    listed = [f"{row['leaf']} {row['device']}" for row in first.json() + second.json()]
    assert listed == ["east dormer", "east entrance", "north attic", "north balcony"]
    assert [row["installed_at"] for row in fleet.root.get("/api/v1/devices/cellar/installations").json()] == [200]


@pytest.mark.processes
def test_problems_at_a_leaf_are_shown_at_the_root(fleet: WholeFleet) -> None:
    body = {"reason": "its lens is broken"}
    assert fleet.root.post("/api/v1/devices/entrance/quarantine", json=body).status_code == 204

    def told() -> list[dict[str, Any]]:
        found = fleet.root.get("/api/v1/problems").json()["problems"]
        return [each for each in found if each["kind"] == "quarantined" and each["leaf"] == "east"]

    eventually(told, "the root hears of it")
    assert told()[0]["summary"] == "entrance is in quarantine: its lens is broken"
    assert fleet.root.post("/api/v1/devices/entrance/release").status_code == 204


@pytest.mark.processes
def test_offline_or_silent_leaves_block_nothing(fleet: WholeFleet, exchange: Exchange) -> None:
    nobody = f"http://127.0.0.1:{ports.free_port('127.0.0.1')}"
    for name in ("away", "silent"):
        exchange.report(name, b"key", LeafReport(nobody, "", 7, 7, {}))
    engine = create_engine(fleet.url)
    with engine.begin() as connection:
        an_hour_ago = text("UPDATE bitfleet_leaves SET seen_at = seen_at - interval '1 hour' WHERE name = 'away'")
        connection.execute(an_hour_ago)
    engine.dispose()

    def leaves() -> dict[str, Any]:
        return {leaf["name"]: leaf for leaf in fleet.root.get("/api/v1/leaves").json()}

    eventually(lambda: len(leaves()) == 4, "all are listed")
    eventually(lambda: not leaves()["away"]["is_there"], "the root reads the changed time")
    problems = fleet.root.get("/api/v1/problems").json()["problems"]
    assert "Leaf aggregator away is offline: rounds continue without its 7 devices" in {
        each["summary"] for each in problems
    }
    assert len(fleet.root.get("/api/v1/devices").json()) == 5
    is_problem(fleet.root.get("/leaves/away/api/v1/devices"), 503, "it was last seen 36")
    is_problem(fleet.root.get("/leaves/silent/api/v1/devices"), 503, f"does not respond at {nobody}")
    is_problem(fleet.root.get("/api/v1/devices/attica"), 503, "that does not respond: away, silent")
    is_problem(fleet.root.post("/api/v1/bulk/revoke", json={"groups": ["any"]}), 503, "not respond: away, silent")
    assert fleet.root.get("/api/v1/devices/attic").json()["id"] == "attic"
    assert fleet.root.delete("/api/v1/leaves/away").status_code == 204


@pytest.mark.processes
def test_a_leaf_grants_each_person_their_role_at_the_root(fleet: WholeFleet) -> None:
    viewer, operator = fleet.user("viewer"), fleet.user("operator")
    path, body = "/leaves/north/api/v1/devices/attic/quarantine", {"reason": "its lens is broken"}
    assert fleet.root.get("/leaves/north/api/v1/devices", headers=viewer).json()[0]["id"] == "attic"
    is_problem(
        fleet.root.post(path, json=body, headers=viewer), 403, "some-viewer is viewer: this requires the operator role"
    )
    assert fleet.root.post(path, json=body, headers=operator).status_code == 204
    last = fleet.http["north"].get("/api/v1/audit?newest_first=true").json()[0]
    assert (last["who"], last["role"], last["action"]) == ("some-operator", "operator", "shut_out")
    is_problem(fleet.root.get("/leaves/west/api/v1/devices"), 404, "'west' is not known")
    is_problem(fleet.root.get("/leaves/north/api/v1/users", headers=operator), 403, "requires the admin role")


@pytest.mark.processes
def test_one_change_reaches_devices_of_several_leaves(fleet: WholeFleet) -> None:
    def moved() -> list[str]:
        return sorted(row["id"] for row in fleet.root.get("/api/v1/devices?group=roof").json())

    path, body = (
        "/api/v1/bulk/change",
        {"devices": ["balcony", "dormer"], "change": {"action": "set_group", "group": "roof"}},
    )
    is_problem(fleet.root.post(path, json=body | {"devices": ["balcony", "ghost"]}), 404, "'ghost' is not a member")
    preview = fleet.root.post(path, json=body | {"dry_run": True}).json()
    assert moved() == []
    assert fleet.root.post(path, json=body).json() == preview
    assert moved() == ["balcony", "dormer"]
    removal = fleet.root.post("/api/v1/bulk/revoke", json={"groups": ["roof"], "dry_run": True}).json()
    assert removal["summary"][0].startswith("The fleet loses 2 devices")


@pytest.mark.processes
def test_commands_for_a_device_reach_its_leaf(fleet: WholeFleet) -> None:
    assert fleet.root.get("/api/v1/devices/dormer").json()["id"] == "dormer"
    assert fleet.root.put("/api/v1/devices/dormer/name", json={"name": "Gaube"}).status_code == 204
    assert fleet.http["east"].get("/api/v1/devices/dormer").json()["display_name"] == "Gaube"
    is_problem(fleet.root.get("/api/v1/devices/nowhere"), 404, "'nowhere' is not known")
    is_problem(fleet.root.put("/api/v1/devices/dormer/budget", json={"joules_per_day": -1}), 422, "joules_per_day")


@pytest.mark.processes
def test_a_pass_allows_one_request_to_one_leaf_for_a_short_time(fleet: WholeFleet) -> None:
    leaves, path = fleet.services["root"].api.fleet.peers, "/api/v1/audit"
    assert leaves is not None

    def status(name: str, target: str, request: PassedRequest) -> int:
        headers = {peers.HEADER: leaves.write_pass(LOCAL, request), "Authorization": ""}
        return fleet.http[name].get(target, headers=headers).status_code

    good = PassedRequest("north", "GET", path)
    assert status("north", path, good) == 200
    assert status("east", path, good) == 403
    assert status("north", "/api/v1/users", good) == 403
    assert status("north", f"{path}?limit=1", good) == 403
    assert status("north", path, PassedRequest("north", "POST", path)) == 403


@pytest.mark.processes
def test_an_opened_page_loses_the_rights_that_its_user_loses_at_the_root(fleet: WholeFleet) -> None:
    leaves, root = fleet.services["root"].api.fleet.peers, fleet.services["north"].api.fleet.root
    assert leaves is not None
    assert root is not None
    request = PassedRequest("north", "GET", "/")
    before, after = Actor("ada", Role.ADMIN), Actor("ada", Role.VIEWER)
    for actor, other in ((before, after), (after, before)):
        assert root.admit(leaves.write_pass(actor, request), request.method, request.target) == actor
        assert root.vouches_for(actor)
        assert not root.vouches_for(other)


def test_foreign_and_expired_passes_are_rejected() -> None:
    request = PassedRequest("north", "GET", "/api/v1/audit")
    good = peers.write_pass(KEY, GRACE, request, NOW)
    assert peers.read_pass(good, KEY.public, request, NOW + 20) == GRACE
    for later_s in (40, -40):
        with pytest.raises(PassRefused, match="valid for 30 s"):
            peers.read_pass(good, KEY.public, request, NOW + later_s)
    stranger = peers.write_pass(SigningKey.generate(), GRACE, request, NOW)
    for other in (stranger, good[:-8], f"{good[:-4]}AAAA", "", "ä", "x"):
        with pytest.raises(PassRefused, match="not signed by this leaf's root"):
            peers.read_pass(other, KEY.public, request, NOW)
    with pytest.raises(PassRefused, match="role anyone"):
        peers.read_pass(peers.write_pass(KEY, ANONYMOUS, request, NOW), KEY.public, request, NOW)
