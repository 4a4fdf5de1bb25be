"""A device's last error, and its log, which operators can request."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from support.fleets.api_contexts import ADMIN, NO_TOKEN, api_context_of, client_of, is_problem
from support.fleets.fleet import TOPICS, Fleet, ScriptedDevice
from support.servers.mqtt_client import eventually

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.control.fleet_commands import fetch_log
from bitfleet.aggregator.errors import Busy
from bitfleet.aggregator.storage.tables import Audit
from bitfleet.protocol.wire.messages import Log, LogRequest, Status, Telemetry


def tell(device: ScriptedDevice, error: str, age_s: float) -> tuple[str, float]:
    """Report an error by telemetry, and return the stored error and its age."""
    telemetry = Telemetry("idle", "", 0.0, 1, 2, 0, 0.0, error=error, error_age_s=age_s)
    device.send(TOPICS.device(device.name, "tele"), telemetry)
    kept = device.fleet.device(device.name).telemetry
    return kept["error"], device.fleet.clock.wall_s - kept["error_at"]


def test_the_last_error_is_kept_until_there_is_another(fleet: Fleet) -> None:
    """BF-113."""
    (a,) = fleet.connected("a")
    assert tell(a, "no file is a readable picture", 5.0) == ("no file is a readable picture", 5.0)
    fleet.clock.pass_(60.0)
    assert tell(a, "", 0.0) == ("no file is a readable picture", 65.0)
    assert tell(a, "no file is a readable picture", 63.0) == ("no file is a readable picture", 65.0)
    assert tell(a, "the disk is full", 1.0) == ("the disk is full", 1.0)
    assert tell(a, "the disk is full", 0.0) == ("the disk is full", 1.0)


def answer(device: ScriptedDevice, *lines: str) -> None:
    """Wait for a request for the log, and answer it."""

    def asked() -> list[LogRequest]:
        device.fleet.deliver()
        return device.take(LogRequest)

    request = eventually(asked, "a request")[0].request
    device.send(TOPICS.response(device.name, request), Log(request, lines))


def test_operators_fetch_the_log_from_the_device(fleet: Fleet) -> None:
    """BF-111."""
    (a,) = fleet.connected("a", birth={"sends_log": True})
    with client_of(api_context_of(fleet)) as http, ThreadPoolExecutor() as threads:
        asking = threads.submit(http.get, "/api/v1/devices/a/log", headers=ADMIN)
        answer(a, "one", "two")
        assert asking.result().json() == {"device": "a", "lines": ["one", "two"]}
        is_problem(http.get("/api/v1/devices/a/log", headers=NO_TOKEN), 401, "expected header")
        done = fleet.rows(Audit)[-1]
        assert (done.action, done.object, done.detail, done.outcome) == ("request_log", "a", {}, "done")
        a.say_state(Status.OFFLINE)
        is_problem(http.get("/api/v1/devices/a/log", headers=ADMIN), 409, "a is offline")
        fleet.connected("old")
        is_problem(http.get("/api/v1/devices/old/log", headers=ADMIN), 409, "too old")
        is_problem(http.get("/api/v1/devices/b/log", headers=ADMIN), 404, "'b'")


def test_a_device_that_does_not_answer_is_not_waited_for(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    (a,) = fleet.connected("a", birth={"sends_log": True})
    monkeypatch.setattr(fleet_commands, "LOG_WAIT_S", 0.01)
    with pytest.raises(Busy, match="a did not respond"):
        fetch_log(api_context_of(fleet), "a")
    answer(a, "too late")
    assert fleet.refusals() == {}
