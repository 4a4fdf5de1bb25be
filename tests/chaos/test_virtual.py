"""Virtual devices with a service that is killed at random, a bad network, a dead broker or a full disk.

Each case must end with every update counted once, and with the same models as an undisturbed run. `scripts/bench/chaos`
does the same with hundreds of kills.
"""

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from lossy import LossyNetwork, available
from support.servers.programs import needs_mosquitto
from virtual import accountant, ledger
from virtual.killing import Kills, digests, job, killed, undisturbed
from virtual.local_fleet import LocalFleet

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(240), needs_mosquitto]

DEVICES, ROUNDS = 4, 2
WITHIN_S = 90.0


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> dict[int, str]:
    """The model digests of an undisturbed run, for as many rounds as any test needs."""
    outcome = undisturbed(tmp_path_factory.mktemp("expected"), DEVICES, ROUNDS + 1, WITHIN_S)
    assert outcome.verdict.faults == []
    return outcome.digests


def test_the_service_is_killed_at_random(tmp_path: Path, expected: dict[int, str]) -> None:
    """BF-024, BF-026."""
    outcome = killed(tmp_path, DEVICES, Kills(4, mean_life_s=0.8, seed=3, within_s=WITHIN_S))
    assert outcome.verdict.faults == []
    assert outcome.killed_in.total() == 4
    both = outcome.digests.keys() & expected.keys()
    assert both
    assert {number: outcome.digests[number] for number in both} == {number: expected[number] for number in both}


@pytest.mark.skipif(not available(), reason="network namespaces need root and /dev/net/tun")
def test_packets_are_delayed_and_lost_the_network_splits_and_the_broker_dies(
    tmp_path: Path, expected: dict[int, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """BF-020, BF-024, BF-025, BF-027: real packets between two namespaces."""
    with LossyNetwork(delay_s=0.03, loss=0.05) as network:
        where = {"http_host": network.near, "broker_host": network.near, "tls": "off"}
        with LocalFleet(tmp_path, job(DEVICES, ROUNDS), where) as fleet:
            fleet.populate(DEVICES, 1, prefix=network.prefix, training_s=1.0)
            fleet.until(
                lambda: "round 1: collecting" in fleet.aggregator.last_lines(200), "a round", WITHIN_S, every_s=0.05
            )
            network.parted.set()
            broker = fleet.broker()
            assert broker is not None
            broker.kill()
            time.sleep(2)
            network.parted.clear()
            _finish(fleet, expected)
        assert network.lost > 5
        assert network.carried > 100


@contextmanager
def small_disk(folder: Path, kilobytes: int) -> Iterator[None]:
    folder.mkdir(parents=True)
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={kilobytes}k", "tmpfs", str(folder)], check=False)
    if mounted.returncode:
        pytest.skip("mounting a small disk needs root")
    try:
        yield
    finally:
        subprocess.run(["umount", str(folder)], check=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small disk needs root")
def test_the_disk_is_full_for_a_while(tmp_path: Path, expected: dict[int, str]) -> None:
    """BF-026: no accepted update is lost, and rounds resume by themselves once there is space."""
    with (
        small_disk(tmp_path / "aggregator", kilobytes=8192),
        LocalFleet(tmp_path, job(DEVICES, ROUNDS), {"keep_free_mb": 0}) as fleet,
    ):
        fleet.populate(DEVICES, 1, training_s=1.0)
        fleet.until(
            lambda: "round 1: collecting" in fleet.aggregator.last_lines(200), "a round", WITHIN_S, every_s=0.05
        )
        ballast = fleet.state / "ballast"
        _fill(ballast)
        fleet.until(lambda: "is full" in fleet.aggregator.last_lines(200), "the service says so", WITHIN_S)
        ballast.unlink()
        _finish(fleet, expected)


def _fill(path: Path) -> None:
    with path.open("wb", buffering=0) as file:
        try:
            while True:
                file.write(bytes(4096))
        except OSError:
            return


def _finish(fleet: LocalFleet, expected: dict[int, str]) -> None:
    fleet.until(lambda: max(digests(fleet), default=0) >= ROUNDS, "the rounds end", WITHIN_S)
    fleet.settle(WITHIN_S)
    assert accountant.judge(ledger.read(fleet.ledgers), fleet.state).faults == []
    assert digests(fleet) == {number: expected[number] for number in range(1, ROUNDS + 1)}
