"""Sends SIGKILL to the aggregator and the agents of a default fleet, while it sums, measures, trains and releases."""

import os
import signal
from pathlib import Path

import pytest
from federation import STRAIGHT
from fleets.digit_fleet import DEVICES, DigitFleet
from fleets.mortal import AGGREGATOR, STOP
from sqlalchemy import select

from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.storage.tables import Round, RoundCode

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

TASK = ["downloading", "training", "encoding", "uploading", "await-receipt"]
ON_TRIAL = ["merging", "validating", "committed"]
"""The states in which a round treats a version on trial differently from a released one."""
KILLS = {
    AGGREGATOR: [
        *(f"{kind}:{state}" for kind in ("solve", "score", "tune-trial") for state in STRAIGHT),
        *(f"{kind}:{state}" for kind in ("solve-trial", "score-trial") for state in ON_TRIAL),
        "tune:aborted",
        "tune:committed",
    ],
    DEVICES[0]: [f"{kind}:{state}" for kind in ("sum", "score") for state in TASK],
    DEVICES[1]: ["model:downloading", *(f"tune:{state}" for state in TASK)],
}


def test_a_killed_fleet_releases_a_trained_model_of_all_pictures(tmp_path: Path) -> None:
    """BF-024, BF-026, BF-190. A label pauses the first round of training."""
    paused = select(Round.number).where(Round.kind == RoundCode.TUNE, Round.ending == Ending.PAUSED)
    with DigitFleet(tmp_path, KILLS | {AGGREGATOR: [*KILLS[AGGREGATOR], f"tune:planned{STOP}"]}) as fleet:
        fleet.populate()
        slowest = fleet.agents[DEVICES[1]]
        with fleet.stopped(within_s=400):
            os.kill(slowest.pid, signal.SIGSTOP)  # keeps the round open until the label arrives
            fleet.label(DEVICES[0])
        fleet.until(lambda: fleet.rows(paused), "the training pauses", 120)
        os.kill(slowest.pid, signal.SIGCONT)
        fleet.until(fleet.is_done, "the devices run a trained version", 400)

        assert list(fleet.faults()) == []
        assert {name: each.points_left for name, each in fleet.mortals.items()} == {name: [] for name in KILLS}
        assert fleet.deaths() == {name: len(points) for name, points in KILLS.items()}
