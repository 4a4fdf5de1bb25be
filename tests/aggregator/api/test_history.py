"""The history: what a round adds, how it is thinned, and how it is filled in for an older database."""

import sqlite3
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from math import fsum
from zoneinfo import ZoneInfo

import pytest
from sqlalchemy import create_engine
from support.fleets.fleet import JOB, TOPICS, Fleet, Opener
from support.inputs.schema_4 import downgrade
from support.inputs.strategies import SMALL

from bitfleet.aggregator.api.queries.energy import history_view
from bitfleet.aggregator.api.views.energy import HistoryView, Step
from bitfleet.aggregator.scheduler import energy_ledger
from bitfleet.aggregator.storage import history
from bitfleet.aggregator.storage.history import DAY_S, HOUR_S
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.tables import Energy, History, HistoryDay, Update
from bitfleet.protocol.wire.messages import EnergySource, Purpose, Spent, Telemetry

MIDNIGHT = datetime(2027, 1, 4, tzinfo=UTC).timestamp()
"""The start of a Monday in winter."""


def seen(fleet: Fleet, **asked: object) -> HistoryView:
    now = fleet.clock.wall()
    with fleet.shared.store.reading() as session:
        return history_view(session, now, **({"since": now - 7 * DAY_S, "until": now + 1} | asked))


@pytest.fixture
def trained(open_fleet: Opener) -> Fleet:
    """Two devices have taken part in a round, and one of them in a second round an hour later."""
    fleet = open_fleet(replace(JOB, architecture=SMALL.spec, rounds=2))
    fleet.clock.wall_s = MIDNIGHT + 9 * HOUR_S
    a, b = fleet.connected("a", "b")
    fleet.run()
    for device in (a, b):
        offer = device.offer()
        spent = (Spent(Purpose.INFERENCE, 2.0, EnergySource.MEASURED),)
        device.upload(offer, device.train(offer), energy_mj=5.0, fetched_bytes=10, spent=spent, accuracy=0.5)
    fleet.run()
    return fleet


def test_a_round_is_in_the_history(trained: Fleet) -> None:
    view = seen(trained, step=Step.HOUR, each=True)
    (point,) = view.points
    assert (point.start, point.updates, point.accuracy) == (MIDNIGHT + 9 * HOUR_S, 2, 0.5)
    assert point.offers == 4, "the second round has begun"
    ledger = fsum(entry.energy_mj for entry in trained.rows(Energy))
    assert fsum(entry.energy_mj for entry in point.energy) == pytest.approx(ledger, rel=1e-9)
    assert {(entry.purpose, entry.source): entry.energy_mj for entry in point.energy}["inference", "measured"] == 4.0
    assert [device.device for device in view.devices] == ["a", "b"]
    assert seen(trained, device="a").points[0].updates == 1
    assert seen(trained, job="another").points == []


def test_each_kind_of_energy_that_can_be_reported_has_a_column() -> None:
    told = {f"{purpose}_{source}_mj" for purpose in energy_ledger.TOLD_BY_DEVICES for source in EnergySource}
    booked = {f"{purpose}_{EnergySource.MODELLED}_mj" for purpose in energy_ledger.AIR}
    of_accounts = {"learning_modelled_mj", "overhead_modelled_mj"}
    assert {name for name in history.FIGURES if name.endswith("_mj")} == told | booked | of_accounts


def test_traffic_is_the_growth_of_a_devices_counters(fleet: Fleet) -> None:
    (a,) = fleet.connected("a")
    for sent, received in ((1000, 50), (1500, 50), (1700, 90), (1600, 60), (1620, 64)):  # after a power cut
        a.send(TOPICS.device("a", "tele"), Telemetry("idle", "", 0.0, sent, received, 0, 0.0))
    (point,) = seen(fleet).points
    assert (point.sent_bytes, point.received_bytes) == (720, 44)


def test_old_hours_and_days_are_removed(fleet: Fleet) -> None:
    now = MIDNIGHT + 12 * HOUR_S
    fleet.clock.wall_s = now
    times = [now - history.DAYS_KEPT_S - DAY_S, *(now - 40 * DAY_S + hour * HOUR_S for hour in range(24)), now]
    with fleet.shared.store.transaction() as session:
        for at in times:
            history.add(session, at, "main", "a", updates=1, accuracy=0.25, sent_bytes=3)
    before = seen(fleet, since=now - 50 * DAY_S)
    for _ in range(2):
        with fleet.shared.store.transaction() as session:
            history.thin(session, now)
        assert seen(fleet, since=now - 50 * DAY_S) == before
    assert [row.start for row in fleet.rows(History) if row.device == "a"] == [now]
    assert [row.updates for row in fleet.rows(HistoryDay) if row.device == "a"] == [12, 12, 1]
    assert [point.start for point in seen(fleet, since=0.0, step=Step.HOUR).points] == [now]


def test_days_and_weeks_begin_at_local_midnight(fleet: Fleet) -> None:
    fleet.clock.wall_s = MIDNIGHT + DAY_S
    with fleet.shared.store.transaction() as session:
        for hour in (-3, -1, 1):  # Sunday evening and Monday in UTC; in Berlin all but the first on Monday
            history.add(session, MIDNIGHT + hour * HOUR_S, "main", "a", updates=1)
    berlin = ZoneInfo("Europe/Berlin")
    assert [point.updates for point in seen(fleet).points] == [2, 1]
    assert [(point.start, point.updates) for point in seen(fleet, zone=berlin).points] == [
        (MIDNIGHT - 25 * HOUR_S, 1),
        (MIDNIGHT - HOUR_S, 2),
    ]
    weeks = seen(fleet, zone=berlin, step=Step.WEEK)
    assert [point.start for point in weeks.points] == [MIDNIGHT - HOUR_S - 7 * DAY_S, MIDNIGHT - HOUR_S]


@pytest.mark.scenario
def test_an_older_database_gets_a_history_from_its_rounds(trained: Fleet) -> None:
    before = seen(trained, each=True)
    trained.context.store.close()
    engine = create_engine(f"sqlite:///{trained.folder / DATABASE}")
    with engine.begin() as connection:
        downgrade(connection)
    engine.dispose()
    trained.restart()
    after = seen(trained, each=True)
    sent = sum(update.payload_bytes for update in trained.rows(Update))
    assert after.points == [before.points[0].model_copy(update={"sent_bytes": sent})]
    assert len(after.devices) == 2


def test_a_row_is_small(fleet: Fleet) -> None:
    """As docs/guides/monitor.md says, for 672 hours and 365 days."""
    before, rows = fleet.shared.store.database.size_bytes, 5000
    with fleet.shared.store.transaction() as session:
        energies = {name: 1234.5 for name in history.FIGURES if name.endswith("modelled_mj")}
        for number in range(rows):
            device, at = f"device-{number % 50:03}", MIDNIGHT + number // 50 * HOUR_S
            history.add(session, at, "main", device, offers=9, updates=8, accuracy=6.5, sent_bytes=1 << 24, **energies)
    with closing(sqlite3.connect(fleet.folder / DATABASE)) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    size = (fleet.shared.store.database.size_bytes - before) / rows
    assert size < 170
