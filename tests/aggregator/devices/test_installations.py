"""The record says which file each device ran, and when (BF-310, BF-311, BF-312)."""

import json
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest
import typer
from sqlalchemy import text
from support.fleets import statements
from support.fleets.api_contexts import TOKEN, api_context_of, client_of, is_problem, run_command
from support.fleets.fleet import TOPICS, Fleet, Opener, ScriptedDevice, trained
from support.fleets.web_page import drawn

import bitfleet
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.commands.console import parse_time
from bitfleet.aggregator.planner.records import DeviceReport
from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.storage import state_dir, stored_installations
from bitfleet.aggregator.storage.backup import back_up
from bitfleet.aggregator.storage.restoring import restore
from bitfleet.aggregator.storage.store import StoreReader
from bitfleet.aggregator.storage.tables import Device, Export, Installation
from bitfleet.protocol.wire.envelope import seal
from bitfleet.protocol.wire.installations import Cause, Installed
from bitfleet.simulation.local.in_process import BIRTH

HOUR_S = 3600.0


def change(number: int, age_s: float = 0.0, cause: Cause = Cause.NEW_VERSION) -> Installed:
    """Its version and its digests follow from its number."""
    return Installed(number, age_s, cause, number, "W8A8", bytes([number] * 32), bytes([100 + number] * 32))


def report(device: ScriptedDevice, *log: Installed) -> None:
    device.say_birth(model_digest=log[-1].digest, installations=log)


def record(fleet: Fleet, name: str = "a") -> list[tuple[int | None, str, float]]:
    """List each entry's version and cause, and how many hours ago it began."""
    rows = sorted((row for row in fleet.rows(Installation) if row.device == name), key=lambda row: row.number)
    return [(row.version, row.cause, (fleet.shared.clock() - row.installed_at) / HOUR_S) for row in rows]


@pytest.fixture
def fleet(open_fleet: Opener) -> Fleet:
    return open_fleet()


@pytest.fixture
def device(fleet: Fleet) -> ScriptedDevice:
    """It installed its first model ten hours ago."""
    (device,) = fleet.connected("a")
    assert record(fleet) == []
    report(device, change(1, cause=Cause.FIRST))
    fleet.clock.pass_(10 * HOUR_S)
    return device


@pytest.fixture
def http(fleet: Fleet) -> Iterator[httpx.Client]:
    with client_of(api_context_of(fleet)) as client:
        yield client


def test_changes_without_a_connection_get_their_own_times_once(fleet: Fleet, device: ScriptedDevice) -> None:
    for _ in range(2):
        report(device, change(1, 10 * HOUR_S), change(2, 7 * HOUR_S, Cause.ADAPTED), change(3, 2 * HOUR_S))
        device.connect()
    assert record(fleet) == [(1, "first", 10), (2, "adapted", 7), (3, "new-version", 2)]
    assert [row.reported_at for row in fleet.rows(Installation)][1:] == [fleet.shared.clock()] * 2


def test_a_clock_that_jumps_cannot_date_a_change_before_the_last_report(fleet: Fleet, device: ScriptedDevice) -> None:
    report(device, change(2, 1e9), change(3, HOUR_S), change(4, 5 * HOUR_S))
    assert [hours for _, _, hours in record(fleet)] == [10, 10, 1, 1]


@pytest.mark.parametrize(("is_retained", "hours"), [(True, 5), (False, 1)])
def test_only_a_message_that_has_waited_is_dated_by_the_devices_clock(
    fleet: Fleet, device: ScriptedDevice, is_retained: bool, hours: int
) -> None:
    with fleet.shared.store.transaction() as session:
        session.get_one(Device, "a").report = DeviceReport(clock_ahead_s=2 * HOUR_S)
    birth = replace(BIRTH, session=device.session, installations=(change(2, HOUR_S),))
    topic = TOPICS.device("a", "birth")
    time_ms = int(1000 * (fleet.shared.clock() - 2 * HOUR_S))
    data = seal(birth, topic=topic, sender="a", stamp=device.stamp, time_ms=time_ms, key=device.key)
    handlers.on_message(fleet.shared, topic, data, retained=is_retained)
    assert record(fleet)[-1] == (2, "new-version", pytest.approx(hours))


def test_changes_that_were_never_reported_leave_a_gap(fleet: Fleet, device: ScriptedDevice) -> None:
    report(device, change(5, HOUR_S))
    assert record(fleet) == [(1, "first", 10), (None, "unknown", 10), (5, "new-version", 1)]


def test_a_new_card_continues_the_record(fleet: Fleet, device: ScriptedDevice) -> None:
    report(device, change(2), change(3))
    device.say_birth(model_digest=b"", installations=())
    report(device, change(1, cause=Cause.FIRST))
    assert record(fleet)[3:] == [(None, "removed", 0), (1, "first", 0)]


@pytest.mark.scenario
def test_an_earlier_agent_and_an_upgrade_give_the_common_file(fleet: Fleet) -> None:
    trained(fleet)
    (file,) = fleet.rows(Export)
    for _ in range(2):
        fleet.devices["a"].say_birth(model_digest=bytes.fromhex(file.digest))
    assert record(fleet) == [(1, "reported", 0)]
    assert "Of the common file" in drawn(fleet, "/devices/a").text
    with fleet.shared.store.transaction() as session:
        session.execute(text("DROP TABLE installations"))
        for column in ("installations", "last_installation", "announced_at"):
            session.execute(text(f"ALTER TABLE devices DROP COLUMN {column}"))
    fleet.clock.pass_(HOUR_S)
    fleet.upgrade()
    fleet.devices["a"].connect()
    (row,) = fleet.rows(Installation)
    assert (row.job, row.rung, row.sha256, row.common_sha256) == ("main", "W8A8", "", file.digest)
    report(fleet.devices["a"], change(9))
    assert record(fleet) == [(1, "found", 1), (9, "new-version", 0)]


def test_only_the_oldest_entries_of_a_busy_device_go(fleet: Fleet, device: ScriptedDevice, monkeypatch) -> None:
    monkeypatch.setattr(stored_installations, "KEPT", 3)
    (busy,) = fleet.connected("b")
    report(busy, *map(change, range(1, 8)))
    assert [version for version, _, _ in record(fleet, "b")] == [5, 6, 7]
    assert record(fleet) == [(1, "first", 10)]


def test_a_batch_of_installations_takes_one_more_statement(fleet: Fleet) -> None:
    devices = fleet.connected(*"abcde")

    def statements_for(number: int) -> int:
        before = statements.executed()
        with fleet.shared.store.together():
            for device in devices:
                report(device, change(number))
        return statements.executed() - before

    statements_for(1)
    assert statements_for(2) == statements_for(2) + 1


def test_a_revoked_device_keeps_its_record_until_it_is_forgotten(fleet: Fleet, device: ScriptedDevice, http) -> None:
    fleet_commands.revoke(fleet.shared, "a")
    assert http.get("/api/v1/installations").json() == []
    assert len(http.get(f"/api/v1/installations?at={fleet.shared.clock() - HOUR_S}").json()) == 1
    fleet_commands.forget(fleet.shared, "a")
    assert record(fleet) == []


@pytest.mark.scenario
def test_a_backup_has_the_record(fleet: Fleet, device: ScriptedDevice, tmp_path: Path) -> None:
    state_dir.server_key(fleet.folder)
    back_up(fleet.folder, tmp_path / "backup.tar", lambda *_: None)
    restore(tmp_path / "backup.tar", tmp_path / "restored", lambda *_: None)
    with closing(StoreReader(state_dir.database_of(tmp_path / "restored"))) as store, store.reading() as session:
        assert stored_installations.in_force(session, ["a"], None)["a"].sha256 == change(1).own_digest.hex()


@pytest.mark.smoke
def test_commands_routes_page_and_python_agree(fleet: Fleet, device: ScriptedDevice, http: httpx.Client) -> None:
    report(device, change(2, 4 * HOUR_S, Cause.ADAPTED))
    report(fleet.connected("b")[0], change(7))
    python = bitfleet.connect(str(http.base_url), token=TOKEN)
    then = datetime.fromtimestamp(fleet.shared.clock() - 5 * HOUR_S, UTC)
    cases = {("a", None): [2, 1], ("a", then): [1], ("b", then): [], (None, None): [2, 7], (None, then): [1]}
    for (name, at), versions in cases.items():
        words = [*filter(None, [name]), *(["--at", at.isoformat()] if at else [])]
        printed = json.loads(run_command(http, "device", "installations", *words, "--json"))
        digests = [change(version).own_digest.hex() for version in versions]
        assert [(row["version"], row["sha256"]) for row in printed] == list(zip(versions, digests, strict=True))
        assert [row.sha256 for row in python.installations(name, at=at)] == digests
    assert python.installations("a")[0].installed_at.timestamp() == pytest.approx(fleet.shared.clock() - 4 * HOUR_S)

    newest = change(2).own_digest.hex()[:16]
    assert f"{newest} own classifier changed" in " ".join(run_command(http, "device", "installations").split())
    assert "it begins later" in run_command(http, "device", "installations", "b", "--at", then.isoformat())
    assert f"{newest} own classifier changed" in drawn(fleet, "/devices/a").text
    earlier = drawn(fleet, f"/devices/a?at={then:%Y-%m-%dT%H:%M}").text
    assert ("first model" in earlier, newest in earlier) == (True, False)
    assert "next" in http.get("/api/v1/installations?limit=1").headers["Link"]
    is_problem(http.get("/api/v1/devices/c/installations"), 404, "not known")
    is_problem(http.get("/api/v1/installations?at=nan"), 422, "at")


def test_a_time_is_typed_in_iso_8601_or_in_seconds() -> None:
    assert parse_time("2026-11-03T14:30+01:00") == parse_time("1793712600") == 1793712600
    assert parse_time("2026-11-03 14:30") == datetime(2026, 11, 3, 14, 30).astimezone().timestamp()
    for typed in ("tuesday", "38", "0001-01-01", "1969-01-01", ""):
        with pytest.raises(typer.BadParameter, match="expected a time"):
            parse_time(typed)
