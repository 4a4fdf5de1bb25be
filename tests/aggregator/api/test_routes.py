"""The HTTP API of a real fleet whose devices have trained a round."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path
from typing import Any

import httpx
import pytest
from sqlalchemy import update
from support.fleets import api_contexts
from support.fleets.api_contexts import ADMIN, TOKEN, api_context_of, is_problem, never
from support.fleets.fleet import Fleet
from support.servers.mqtt_client import eventually

from bitfleet.aggregator import rounds
from bitfleet.aggregator.api.app import MAX_BODY_BYTES
from bitfleet.aggregator.api.routes.files import MAX_PIECE_BYTES, BlobResponse
from bitfleet.aggregator.config import load
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.server.service import broker_address
from bitfleet.aggregator.storage.tables import MAIN, Pause, Round
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.membership import join_bytes
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.simulation.local.in_process import SERVER_KEY

OTHER = SigningKey(bytes(32))
KEY = OTHER.public.raw.hex()

Opener = Callable[..., httpx.Client]


@pytest.fixture
def client_of() -> Iterator[Opener]:
    """Serves a fleet's API on a real port."""
    with ExitStack() as stack:

        def open_(fleet: Fleet, **changes: Any) -> httpx.Client:
            return stack.enter_context(api_contexts.client_of(api_context_of(fleet, **changes)))

        yield open_


@pytest.fixture(scope="module")
def after_a_round(tmp_path_factory: pytest.TempPathFactory) -> Fleet:
    """A committed round with three devices, one of which declined. Tests work on copies."""
    fleet = Fleet(tmp_path_factory.mktemp("trained"))
    one, two, three = fleet.connected("pi-1", "pi-2", "pi-3")
    fleet.until("collecting")
    one.deliver_update()
    three.decline(three.offer())
    two.deliver_update()
    fleet.run()
    assert fleet.version() == 1
    return fleet


@pytest.fixture
def trained(after_a_round: Fleet, tmp_path: Path) -> Iterator[Fleet]:
    fleet = after_a_round.copied(tmp_path / "fleet")
    yield fleet
    fleet.context.store.close()


def test_health_and_readiness(client_of: Opener, fleet: Fleet) -> None:
    assert client_of(fleet).get("/healthz").json() == {"status": "ok"}
    assert client_of(fleet).get("/readyz").json() == {"ready": True, "broker": True, "database": True}


@pytest.mark.parametrize(
    ("trouble", "missing"), [({"connected": lambda: False}, "broker"), ({"submit": never}, "database")]
)
def test_it_is_not_ready_without_broker_or_database(
    client_of: Opener, fleet: Fleet, trouble: dict[str, Any], missing: str
) -> None:
    answer = client_of(fleet, **trouble).get("/readyz")
    assert answer.status_code == 503
    assert answer.json() == {"ready": False, "broker": True, "database": True} | {missing: False}


@pytest.mark.scenario
def test_it_is_not_ready_if_its_own_state_cannot_be_read(client_of: Opener, trained: Fleet) -> None:
    client = client_of(trained)
    assert client.get("/readyz").json()["ready"]
    with trained.context.store.transaction() as session:
        session.execute(update(Round).values(terms=["not a record"]))
    assert client.get("/readyz").json() == {"ready": False, "broker": True, "database": False}


@pytest.mark.scenario
def test_a_device_is_shown_with_precision_reason_bytes_and_receipts(client_of: Opener, trained: Fleet) -> None:
    client = client_of(trained)
    assert [device["id"] for device in client.get("/api/v1/devices").json()] == ["pi-1", "pi-2", "pi-3"]
    device = client.get("/api/v1/devices/pi-1").json()
    assert device["status"] == "online"
    assert device["precision"] == "W8A8"
    assert "mains" in device["reason"]
    assert device["decision"]["inferences_per_day"] == 1000
    assert device["birth"]["samples"] == 100
    assert 0 < device["update_bytes"] < device["update_fp32_bytes"] / 20
    assert [(receipt["round"], receipt["accepted"]) for receipt in device["receipts"]] == [(1, True)]
    assert device["refusals"] == {}


def test_refusals_are_counted_where_they_are_shown(client_of: Opener, trained: Fleet) -> None:
    trained.devices["pi-1"].announce(trained.devices["pi-1"].manifest(_any_offer(), b"x", round=7))
    assert sum(client_of(trained).get("/api/v1/devices/pi-1").json()["refusals"].values()) == 1


def _any_offer() -> Offer:
    return Offer("t", 1, "", "W8A8", "sign", b"", 1, "0", b"", 1.0, 1, 1, 0.1, 0)


def test_a_round_is_shown_with_tasks_states_and_bytes(client_of: Opener, trained: Fleet) -> None:
    client = client_of(trained)
    (row,) = client.get("/api/v1/rounds").json()
    assert (row["number"], row["state"], row["base_version"]) == (1, "announced", 0)
    assert row["tasks"] == {"accepted": 2, "declined": 1}
    detail = client.get("/api/v1/rounds/1").json()
    assert {offer["device"]: offer["state"] for offer in detail["offers"]} == {
        "pi-1": "accepted",
        "pi-2": "accepted",
        "pi-3": "declined",
    }
    updates = client.get("/api/v1/updates", params={"round": 1}).json()
    assert row["update_bytes"] == sum(update["payload_bytes"] for update in updates) > 0
    assert client.get("/api/v1/updates", params={"round": 2}).json() == []
    assert client.get("/api/v1/updates").json() == updates
    assert client.get(f"/api/v1/updates/{updates[0]['task']}").json() == updates[0]


def test_a_model_is_shown_with_its_checked_exports_and_they_are_blobs(client_of: Opener, trained: Fleet) -> None:
    client = client_of(trained)
    newest, first = client.get("/api/v1/models").json()
    assert (newest["version"], first["version"]) == (1, 0)
    assert client.get("/api/v1/models/1").json() == newest
    for export in newest["exports"]:
        assert export["pictures"] > 0
        data = client.get(f"/api/v1/blobs/{export['digest']}").content
        assert sha256(data).hexdigest() == export["digest"]
        assert len(data) == export["model_bytes"]


def test_a_client_in_another_language_can_fetch_the_table_of_its_network(client_of: Opener, trained: Fleet) -> None:
    """BF-060, BF-068."""
    client, network = client_of(trained), trained.job.network
    del client.headers["Authorization"]
    table = client.get(f"/api/v1/networks/{network.digest.hex()}").json()
    assert sha256("\n".join(table["layers"]).encode()).digest() == network.digest
    assert [name for name, _, _ in table["shared"] + table["profiles"]["W4A8"]] == [
        spec.name for spec in network.tensors(Precision.parse("W4A8"))
    ]
    is_problem(client.get(f"/api/v1/networks/{'0' * 64}"), 404, "no job has a network")


def test_the_status_describes_the_fleet(client_of: Opener, trained: Fleet) -> None:
    status = client_of(trained).get("/api/v1/status").json()
    assert (status["fleet"], status["round"], status["state"], status["model_version"]) == ("test", 1, "announced", 1)
    assert (status["devices"], status["online"], status["paused"], status["rounds_planned"]) == (3, 3, False, 1)
    assert status["server_key"] == SERVER_KEY.public.raw.hex()
    assert status["broker"] == "mqtt://127.0.0.1:1883"
    assert [device["id"] for device in status["live"]] == ["pi-1", "pi-2", "pi-3"]


def test_the_ledger_is_shown_whole_by_round_and_by_device(client_of: Opener, trained: Fleet) -> None:
    client = client_of(trained)
    ledger = client.get("/api/v1/energy").json()
    devices = ("pi-1", "pi-2", "pi-3")
    parts = [client.get("/api/v1/energy", params={"device": name}).json() for name in devices]
    assert ledger["total_mj"] == pytest.approx(sum(entry["energy_mj"] for entry in ledger["entries"]), rel=1e-9)
    assert ledger["total_mj"] == pytest.approx(sum(part["total_mj"] for part in parts), rel=1e-9)
    assert ledger["total_mj"] == pytest.approx(sum(total["energy_mj"] for total in ledger["totals"]), rel=1e-9)
    assert {entry["purpose"] for entry in parts[0]["entries"]} == {"up", "down", "training"}
    assert {entry["purpose"] for entry in parts[2]["entries"]} == {"down"}, "it declined, but heard the broadcast"
    assert client.get("/api/v1/energy", params={"round": 1}).json() == ledger
    assert client.get("/api/v1/energy", params={"round": 2}).json() == {"entries": [], "totals": [], "total_mj": 0.0}


@pytest.mark.scenario
def test_a_fleet_that_paused_itself_says_why(client_of: Opener, fleet: Fleet) -> None:
    client = client_of(fleet)
    with fleet.context.store.transaction() as session:
        session.merge(Pause(job=MAIN, because="budget 0.1 J a round: …"))
    assert client.get("/api/v1/status").json()["paused_because"] == "budget 0.1 J a round: …"
    client.post("/api/v1/rounds/pause", headers=ADMIN)
    assert client.get("/api/v1/status").json()["paused_because"] == ""


def test_before_the_first_round_the_status_is_empty(client_of: Opener, fleet: Fleet) -> None:
    status = client_of(fleet).get("/api/v1/status").json()
    assert (status["round"], status["state"], status["devices"], status["model_version"]) == (0, "", 0, 0)


def test_missing_things_give_404_and_invalid_requests_422(client_of: Opener, fleet: Fleet) -> None:
    client = client_of(fleet)
    for path in ("devices/nobody", "rounds/9", "updates/none", "models/9", f"blobs/{'0' * 64}", "blobs/..", "nothing"):
        is_problem(client.get(f"/api/v1/{path}"), 404, "")
    for path in ("devices/Bad_Name", "rounds/-1", "rounds/x", "updates?round=x", "models/99999999999"):
        is_problem(client.get(f"/api/v1/{path}"), 422, "")


# --- blobs ---


@pytest.fixture
def blob(client_of: Opener, fleet: Fleet) -> tuple[httpx.Client, str, bytes]:
    data = bytes(range(251)) * (5 * MAX_PIECE_BYTES // 500)
    client = client_of(fleet)
    del client.headers["Authorization"]
    return client, f"/api/v1/blobs/{fleet.shared.blobs.put(data)}", data


def test_a_blob_has_its_digest_as_etag_and_is_not_sent_twice(blob: tuple[httpx.Client, str, bytes]) -> None:
    client, path, data = blob
    answer = client.get(path)
    assert answer.content == data
    eventually(lambda: BlobResponse.under_way == 0, "the response to end")
    etag = answer.headers["etag"]
    assert etag == f'"{path[-64:]}"'
    for known in (etag, f"W/{etag}", f'"other", {etag}', "*"):
        again = client.get(path, headers={"If-None-Match": known})
        assert (again.status_code, again.content, again.headers["etag"]) == (304, b"", etag)
    assert client.get(path, headers={"If-None-Match": '"other"'}).status_code == 200


def test_the_head_of_a_blob_says_its_size(blob: tuple[httpx.Client, str, bytes]) -> None:
    client, path, data = blob
    answer = client.head(path)
    assert (answer.status_code, answer.headers["content-length"], answer.content) == (200, str(len(data)), b"")


def test_an_interrupted_download_resumes(blob: tuple[httpx.Client, str, bytes]) -> None:
    client, path, data = blob
    etag = client.head(path).headers["etag"]
    rest = client.get(path, headers={"Range": "bytes=1000-", "If-Range": etag})
    assert (rest.status_code, rest.content) == (206, data[1000:])
    assert rest.headers["content-range"] == f"bytes 1000-{len(data) - 1}/{len(data)}"
    whole = client.get(path, headers={"Range": "bytes=1000-", "If-Range": '"another version"'})
    assert (whole.status_code, whole.content) == (200, data)
    assert client.get(path, headers={"Range": f"bytes={len(data)}-"}).status_code == 416


# --- who may do what ---


def test_a_device_joins_with_a_token_and_learns_key_and_broker(client_of: Opener, fleet: Fleet) -> None:
    client = client_of(fleet)
    del client.headers["Authorization"]
    token = client.post("/api/v1/tokens", json={}, headers=ADMIN).json()["token"]
    answer = client.post("/api/v1/join", json={"device": "pi-9", "public_key": KEY, "token": token})
    assert answer.status_code == 201
    assert answer.json() == {
        "fleet": "test",
        "server_key": SERVER_KEY.public.raw.hex(),
        "broker": "mqtt://127.0.0.1:1883",
    }
    assert fleet.device("pi-9").public_key.hex() == KEY
    other = {"device": "pi-10", "public_key": KEY, "token": token}
    is_problem(client.post("/api/v1/join", json=other), 403, "spent")


def test_an_invalid_join_is_rejected(client_of: Opener, fleet: Fleet) -> None:
    client = client_of(fleet)
    for change in (
        {"device": "../x"},
        {"device": "A"},
        {"public_key": "00"},
        {"public_key": "zz" * 32},
        {"token": "x" * 201},
        {"request": "not base64!"},
        {"proof": "00"},
        {"token": None},
    ):
        body = {"device": "pi-9", "public_key": KEY, "token": "t"} | change
        is_problem(client.post("/api/v1/join", json=body), 422, next(iter(change)))


def test_a_name_that_is_taken_is_a_conflict(client_of: Opener, trained: Fleet) -> None:
    client = client_of(trained)
    token = joining.create_token(trained.shared, 1, 60.0)
    body = {"device": "pi-1", "public_key": KEY, "token": token}
    is_problem(client.post("/api/v1/join", json=body), 403, "or another device has this name")
    body["signature"] = OTHER.sign(join_bytes("pi-1", token)).hex()
    is_problem(client.post("/api/v1/join", json=body), 409, "taken")


WRITES = [
    ("POST", "tokens", {}),
    ("PUT", "devices/pi-1/budget", {"joules_per_day": 5}),
    ("PUT", "devices/pi-1/training-budget", {"joules_per_day": 5}),
    ("PUT", "devices/pi-1/rung", {"rung": None}),
    ("POST", "devices/pi-1/revoke", None),
    ("POST", "devices/pi-1/quarantine", {"reason": "lens is broken"}),
    ("POST", "devices/pi-1/release", None),
    ("POST", "rounds/abort", None),
    ("POST", "rounds/pause", None),
    ("POST", "rounds/resume", None),
]


@pytest.mark.scenario
def test_nothing_is_changed_without_the_token(client_of: Opener, fleet: Fleet) -> None:
    client = client_of(fleet)
    del client.headers["Authorization"]
    for header in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": TOKEN}, {"Authorization": ""}):
        for method, path, body in WRITES:
            answer = client.request(method, f"/api/v1/{path}", json=body, headers=header)
            is_problem(answer, 401, "admin-token")
            assert answer.headers["www-authenticate"] == "Bearer"


# --- commands ---


@pytest.mark.scenario
def test_a_budget_changes_the_precision_and_null_restores_the_devices_own(client_of: Opener, fleet: Fleet) -> None:
    fleet.connected("pi-1")
    client = client_of(fleet)
    path = "/api/v1/devices/pi-1"
    needs = {need["precision"]: need["j_per_day"] for need in client.get(path).json()["decision"]["needs"]}
    between = (needs["W4A8"] + needs["W8A8"]) / 2
    assert client.put(f"{path}/budget", json={"joules_per_day": between}, headers=ADMIN).status_code == 204
    device = client.get(path).json()
    assert (device["budget_j_per_day"], device["precision"]) == (between, "W4A8")
    assert "while W8A8 needs " in device["reason"]
    assert (device["feasible"], device["doubts"]) == (True, [])
    client.put(f"{path}/budget", json={"joules_per_day": None}, headers=ADMIN)
    device = client.get(path).json()
    assert (device["budget_j_per_day"], device["precision"]) == (None, "W8A8")


def test_an_impossible_budget_is_rejected(client_of: Opener, trained: Fleet) -> None:
    client = client_of(trained)
    for value in (-1, "much", 1e300):
        answer = client.put("/api/v1/devices/pi-1/budget", json={"joules_per_day": value}, headers=ADMIN)
        is_problem(answer, 422, "joules_per_day")


@pytest.mark.scenario
def test_a_device_in_quarantine_is_shown_with_its_reason(client_of: Opener, trained: Fleet) -> None:
    client = client_of(trained)
    place = "/api/v1/devices/pi-2"
    assert client.post(f"{place}/quarantine", json={"reason": "lens is broken"}, headers=ADMIN).status_code == 204
    shown = client.get(place).json()
    assert shown["quarantined"] == shown["quarantine"]["reason"] == "lens is broken"
    assert shown["quarantine"]["since"] > 0
    assert client.post(f"{place}/release", headers=ADMIN).status_code == 204
    assert client.get(place).json()["quarantined"] == ""
    is_problem(client.post(f"{place}/release", headers=ADMIN), 409, "not in quarantine")
    is_problem(client.post(f"{place}/quarantine", json={"reason": ""}, headers=ADMIN), 422, "reason")
    (update,) = [row for row in client.get("/api/v1/updates").json() if row["device"] == "pi-2"]
    assert update["norm"] > 0
    assert update["doubt"] == ""


def test_a_revoked_device_is_shown_as_such(client_of: Opener, trained: Fleet) -> None:
    client = client_of(trained)
    assert client.post("/api/v1/devices/pi-2/revoke", headers=ADMIN).status_code == 204
    assert client.get("/api/v1/devices/pi-2").json()["revoked"] is True
    is_problem(client.post("/api/v1/devices/nobody/revoke", headers=ADMIN), 404, "nobody")


@pytest.mark.scenario
def test_pausing_holds_back_the_next_round_and_resuming_opens_it(client_of: Opener, fleet: Fleet) -> None:
    client = client_of(fleet)
    fleet.connected("pi-1")
    client.post("/api/v1/rounds/pause", headers=ADMIN)
    assert client.get("/api/v1/status").json()["paused"] is True
    assert not rounds.advance(fleet.context)
    client.post("/api/v1/rounds/resume", headers=ADMIN)
    assert client.get("/api/v1/status").json()["paused"] is False
    assert rounds.advance(fleet.context)
    assert client.post("/api/v1/rounds/abort", headers=ADMIN).json() == {"round": 1}
    is_problem(client.post("/api/v1/rounds/abort", headers=ADMIN), 409, "no round is running")


def test_a_busy_aggregator_asks_clients_to_retry(client_of: Opener, fleet: Fleet) -> None:
    answer = client_of(fleet, submit=never).post("/api/v1/rounds/pause", headers=ADMIN)
    is_problem(answer, 503, "try again")
    assert answer.headers["retry-after"] == "5"


def test_an_internal_error_is_reported_without_its_details(client_of: Opener, fleet: Fleet) -> None:
    def fail(run: Callable[[], Any], patience_s: float = 0.0) -> Any:
        raise RuntimeError("a secret")

    answer = client_of(fleet, submit=fail).post("/api/v1/rounds/pause", headers=ADMIN)
    is_problem(answer, 500, "RuntimeError")
    assert "a secret" not in answer.text


def test_a_body_above_the_limit_is_rejected_before_it_is_read(client_of: Opener, fleet: Fleet) -> None:
    client = client_of(fleet)
    is_problem(client.post("/api/v1/join", content=b" " * (MAX_BODY_BYTES + 1)), 413, "at most")
    pieces = (b" " * 1024 for _ in range(MAX_BODY_BYTES // 1024 + 1))
    is_problem(client.post("/api/v1/join", content=pieces), 413, "at most")


# --- the description ---


@pytest.mark.scenario
def test_every_answer_is_described_and_no_page_loads_a_cdn(client_of: Opener, fleet: Fleet) -> None:
    client = client_of(fleet)
    assert client.get("/docs").status_code == client.get("/redoc").status_code == 404
    description = client.get("/openapi.json").json()
    operations = [operation for path in description["paths"].values() for operation in path.values()]
    assert len({operation["operationId"] for operation in operations}) == len(operations) >= 23
    for operation in operations:
        good = next(answer for status, answer in operation["responses"].items() if status.startswith("2"))
        assert "content" in good or "204" in operation["responses"]
        assert operation["description"]


def test_remote_devices_get_an_address_that_they_can_reach() -> None:
    def told(broker: str = "auto", **changes: Any) -> str:
        network = "resnet18:width=0.25,stem=3x3,input=1x32x32,classes=10"
        config = load(environment={}, overrides={"broker": broker, "job": {"architecture": network}, **changes})
        return broker_address(config, BrokerUrl("127.0.0.1", 1883))("aggregator.lan")

    assert told() == "mqtt://127.0.0.1:1883"
    assert told(broker_host="0.0.0.0") == "mqtt://aggregator.lan:1883"
    assert told(broker_host="0.0.0.0", advertise_broker="mqtts://outside:8883") == "mqtts://outside:8883"
    login = "mqtt://fleet:secret@broker.lan"
    assert told(broker=login) == login
    assert told(broker=login, advertise_broker="mqtt://broker.lan") == "mqtt://broker.lan"
