"""A power cut hits the broker and 6 of 40 devices, so no last will is sent. All timeouts have their default values."""

import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.servers.mqtt_client import eventually
from support.servers.programs import needs_mosquitto
from virtual.agent import name_of
from virtual.local_fleet import LocalFleet

from bitfleet.protocol.wire.messages import TELEMETRY_S
from bitfleet.simulation.local.processes import AggregatorApi

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(400), needs_mosquitto]

JOB = {"architecture": "cnn4:width=0.25,input=1x8x8,classes=4", "rounds": 2, "precisions": ["W8A8"]}
LOST = {name_of(index) for index in range(34, 40)}


def test_lost_devices_go_offline_and_the_round_closes(tmp_path: Path) -> None:
    """One aggregator keeps running, and one is restored from a backup. Both wait for their timeouts at once."""
    with collecting(tmp_path / "running") as running, collecting(tmp_path / "restored") as restored:
        command(restored, "backup")
        cut_power(restored)
        restore(restored)
        assert offline(restored) >= LOST
        cut_power(running)
        cut_at_s = time.monotonic()
        fleets = (running, restored)
        running.until(lambda: all(offline(each) == LOST for each in fleets), "six are offline", 3 * TELEMETRY_S, 2.0)
        running.until(lambda: all(map(finished, fleets)), "the rounds close", cut_at_s + 120 - time.monotonic(), 2.0)
        assert [finished(each)[0] for each in fleets] == 2 * [{"accepted": 34, "missed": 6}]


@contextmanager
def collecting(folder: Path) -> Iterator[LocalFleet]:
    """A fleet whose round waits only for the devices that will be lost. They are its first crowd."""
    with LocalFleet(folder, JOB, {"page": False}, members=40) as fleet:
        fleet.api.post("/api/v1/rounds/pause", {})
        fleet.populate(len(LOST), begin=34, reports=True, training_s=1e9)
        doomed = fleet.crowds.pop()  # `populate` counts the devices of all crowds
        try:
            fleet.populate(34, reports=True)
        finally:
            fleet.crowds.insert(0, doomed)
        fleet.until(lambda: not offline(fleet), "all are online", 60)
        fleet.api.post("/api/v1/rounds/resume", {})
        fleet.until(lambda: "34 of 40" in fleet.api.get("/api/v1/status")["activity"], "the quorum", 90, 1.0)
        yield fleet


def cut_power(fleet: LocalFleet) -> None:
    broker = fleet.broker()
    assert broker is not None
    broker.send_signal(signal.SIGKILL)
    doomed = fleet.crowds.pop(0)
    doomed.kill()
    doomed.end()


def offline(fleet: LocalFleet) -> set[str]:
    return {row["id"] for row in fleet.api.every("/api/v1/devices") if row["status"] == "offline"}


def finished(fleet: LocalFleet) -> list[dict[str, int]]:
    return [row["tasks"] for row in fleet.api.get("/api/v1/rounds") if row["state"] == "announced"]


def restore(fleet: LocalFleet) -> None:
    fleet.aggregator.kill()
    shutil.rmtree(fleet.state)
    command(fleet, "restore-backup")
    fleet.aggregator = fleet.start_aggregator()
    fleet.api = AggregatorApi.awaited(fleet.state, fleet.aggregator, 60)
    fleet.until(fleet.api.answers, "the aggregator answers", 60)  # its address came with the backup


def command(fleet: LocalFleet, name: str) -> None:
    child = fleet.children.start(name, name, str(fleet.folder / "fleet.tar.gz"), "--state", str(fleet.state))
    eventually(lambda: child.exit_code is not None, name, 60)
    assert child.exit_code == 0, child.last_lines()
