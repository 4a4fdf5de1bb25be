"""Sends SIGKILL to the aggregator in each round state, to the agent in each lifecycle state, and to the broker.

Each case must end with every update counted exactly once, and with the same model as an undisturbed run.
"""

import os
import signal
import subprocess
from pathlib import Path

import pytest
from federation import DEVICES, STRAIGHT, Federation
from fleets.mortal import AGGREGATOR
from support.servers.programs import needs

from bitfleet.aggregator.storage.tables import RoundState
from bitfleet.edge.storage.journal import Lifecycle

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]

ROUNDS = 3
LIVES = {
    "pi-0": ["joining", "idle", "downloading", "training"],
    "pi-1": ["encoding", "uploading", "await-receipt"],
}


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> dict[int, str]:
    """The weights after each round of an undisturbed run."""
    needs("mosquitto")
    with Federation(tmp_path_factory.mktemp("undisturbed"), ROUNDS, "mosquitto") as federation:
        federation.populate()
        digests = federation.finish()
        assert federation.everything_counted_once()
        return digests


def test_the_schedules_name_every_state() -> None:
    """Any new state must be added to the kill schedules."""
    patience = {"extended", "starved"}
    ends = {"aborted", "rolled-back"}  # nothing happens in these states
    with_helpers = {"unmasking"}  # killed in tests/journeys/test_masked_fleet.py
    assert {*STRAIGHT, *patience, *ends, *with_helpers} == set(RoundState)
    not_on_the_way = {"unprovisioned", "pending", "sleeping", "throttled", "safe-mode", "revoked"}
    not_on_the_way |= {"updating"}  # killed before every change of a file in edge/agent/updating/test_killed.py
    assert {state for states in LIVES.values() for state in states} | not_on_the_way == set(Lifecycle)


def test_the_aggregator_is_killed_in_every_state_of_a_round(tmp_path: Path, undisturbed: dict[int, str]) -> None:
    """BF-024, BF-026."""
    schedule = [f"{number}:{state}" for number in range(1, ROUNDS + 1) for state in STRAIGHT[number - 1 :: ROUNDS]]
    with Federation(tmp_path, ROUNDS, "mosquitto", {AGGREGATOR: schedule}) as federation:
        federation.populate()
        assert federation.finish() == undisturbed
        assert federation.everything_counted_once()
        assert federation.deaths() == {AGGREGATOR: len(schedule)}


def test_an_agent_is_killed_in_every_state_of_its_life(tmp_path: Path, undisturbed: dict[int, str]) -> None:
    """BF-021, BF-024, BF-025: an update in the outbox is resent, an earlier one is trained again, and never both."""
    with Federation(tmp_path, ROUNDS, "mosquitto", LIVES) as federation:
        federation.populate()
        assert federation.finish() == undisturbed
        assert federation.everything_counted_once()
        assert federation.deaths() == {name: len(states) for name, states in LIVES.items()}


@pytest.mark.parametrize("broker", ["mosquitto", "embedded"])
def test_the_broker_is_killed_while_updates_are_collected(
    tmp_path: Path, undisturbed: dict[int, str], broker: str
) -> None:
    """BF-020, BF-025, BF-027: connections, subscriptions and queued messages are lost, but updates are not."""
    if broker == "mosquitto":
        needs("mosquitto")
    stops = ["1:collecting:stop", "3:collecting:stop"]
    with Federation(tmp_path, ROUNDS, broker, {AGGREGATOR: stops}) as federation:
        federation.populate()
        for _ in stops:
            with federation.stopped() as aggregator:
                os.kill(_broker_of(aggregator.pid), signal.SIGKILL)
        assert federation.finish() == undisturbed
        assert federation.everything_counted_once()


def test_the_aggregator_is_killed_while_a_round_is_extended_and_starved(
    tmp_path: Path, undisturbed: dict[int, str]
) -> None:
    """One device is paused until both deadlines have passed. The other device's update is kept and counted."""
    impatient = {"deadline_s": 3.0, "extension_s": 3.0}
    dies_at = ["1:extended", "1:starved"]
    schedule = ["1:planned:stop", *dies_at]
    with Federation(tmp_path, ROUNDS, "mosquitto", {AGGREGATOR: schedule}, impatient) as federation:
        federation.populate()
        held_up = federation.agents[DEVICES[1]].pid
        with federation.stopped():
            os.kill(held_up, signal.SIGSTOP)
        federation.until_round(1, RoundState.STARVED)
        os.kill(held_up, signal.SIGCONT)
        assert federation.finish() == undisturbed
        assert federation.everything_counted_once()
        assert federation.deaths() == {AGGREGATOR: len(dies_at)}


def _broker_of(parent: int) -> int:
    """The process id of the aggregator's broker child."""
    found = subprocess.run(
        ["ps", "-ww", "-o", "pid=,args=", "--ppid", str(parent)], capture_output=True, text=True, check=True
    )
    (line,) = [
        line
        for line in found.stdout.splitlines()
        if "mosquitto" in line or "bitfleet.aggregator.transport.mqtt.embedded" in line
    ]
    return int(line.split()[0])
