"""Virtual devices come and go over a real broker. Every update is merged once, late, or rejected with a reason."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from support.servers.programs import needs_mosquitto
from virtual import accountant, ledger
from virtual.local_fleet import LocalFleet

from bitfleet.aggregator.storage.state_dir import DATABASE

pytestmark = [pytest.mark.processes, pytest.mark.slow, needs_mosquitto]

NETWORK = "resnet18:width=0.0625,stem=3x3,input=1x8x8,classes=10"
JOB = {
    "architecture": NETWORK,
    "rounds": 2,
    "downlink": "delta:eden:4",
    "precisions": ["W4A8"],
    "min_devices": 10,
    "deadline_s": 3.0,
    "extension_s": 3.0,
}


def test_no_update_of_devices_that_come_and_go_is_lost_or_counted_twice(tmp_path: Path) -> None:
    """BF-021, BF-024, BF-025. Also checks that the accountant detects a planted fault."""
    with LocalFleet(tmp_path, JOB) as fleet:
        fleet.populate(24, processes=2, churn=0.3, absence_s=2.0, training_s=0.5)
        fleet.command("churn")
        fleet.until(lambda: fleet.told("departures") > 0 and _over(fleet), "two rounds", within_s=90)
        fleet.settle()
    events = ledger.read(fleet.ledgers)
    verdict = accountant.judge(events, fleet.state)
    assert verdict.faults == []
    assert verdict.sent == verdict.merged + verdict.late + verdict.refused.total() > 10
    assert verdict.rounds_equal == verdict.rounds == 2
    _spoil(fleet.state)
    assert len(accountant.judge(events, fleet.state).faults) >= 1
    assert len(accountant.judge([event for event in events if event.kind != "receipt"], fleet.state).faults) > 10


def _over(fleet: LocalFleet) -> bool:
    status = fleet.api.get("/api/v1/status")
    return bool(status["model_version"] == 2 and status["state"] == "announced")


def _spoil(state: Path) -> None:
    """Mark an update as rejected in the database, although its device has a receipt."""
    with closing(sqlite3.connect(state / DATABASE)) as connection, connection:
        connection.execute(
            "UPDATE updates SET accepted = 0 WHERE task = (SELECT task FROM updates WHERE accepted LIMIT 1)"
        )
