"""The replay is the same in each run, and notices a small change in each kind of fleet."""

import os
import subprocess
import sys

import pytest
from histories.fixed import HISTORIES
from support.commands.documents import ROOT
from support.servers.programs import needs

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]
PLANTED = {
    "pretrained": "patch('bitfleet.aggregator.planner.runs.RATE', 0.151)",
    "masked": "patch('bitfleet.protocol.classifier.ridge.RIDGE', 0.11)",
    "from-scratch": "patch('bitfleet.aggregator.rounds.kinds.train._learning_rate', return_value=0.09)",
    "private": "patch('bitfleet.aggregator.jobs.privacy.step_for', return_value=0.31)",
    "leaves": "patch('bitfleet.protocol.classifier.ridge.SHARPNESS', 12.5)",
}
PROGRAM = """
from contextlib import nullcontext
from unittest.mock import patch
from histories import replay
with {change}:
    replay.main()
"""


def replayed(*options, change="nullcontext()", hash_seed="0") -> subprocess.CompletedProcess[str]:
    search_path = os.pathsep.join(map(str, (ROOT, ROOT / "tests", ROOT / "scripts" / "lib")))
    environment = os.environ | {"PYTHONPATH": search_path, "PYTHONHASHSEED": hash_seed, "BITFLEET_CACHE": "off"}
    command = [sys.executable, "-P", "-c", PROGRAM.format(change=change), *map(str, options)]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("kind", HISTORIES)
def test_only_a_change_to_the_code_changes_the_replay(kind: str, tmp_path) -> None:
    if kind == "leaves":
        needs("initdb")
    options = "--kinds", kind, "--folder", tmp_path
    recorded = replayed(*options, "--record")
    assert recorded.returncode == 0, recorded.stderr
    same = replayed(*options, hash_seed="1")
    assert same.returncode == 0, same.stdout + same.stderr
    changed = replayed(*options, change=PLANTED[kind])
    assert changed.stdout.startswith(f"{kind}: changed"), changed.stderr
    assert changed.returncode == 1


def test_a_replay_without_a_record_says_how_to_make_one(tmp_path) -> None:
    assert "run scripts/replay --record" in replayed("--folder", tmp_path).stderr
