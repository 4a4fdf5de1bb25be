"""`status` names a device whose program or commands answer `unknown`, until they no longer do."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support.inputs.photographs import photographs

from bitfleet.simulation.local.photo_fleet import PhotoFleet, infer
from bitfleet.simulation.local.processes import bitfleet_command

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(400)]
JOB = {"precisions": ["W8A8"], "gather_s": 0, "flips": "none", "training_share": 0}
LABELLED = {name: photographs(name)[:24] for name in ("person", "flower")}
PROGRAM = """
import sys, bitfleet
model = bitfleet.device(sys.argv[1])
print(sum(model.classify(file).is_unknown for file in sys.argv[2:]))
"""


def write_noise(folder: Path, count: int) -> list[Path]:
    folder.mkdir()
    rng = np.random.default_rng(0)
    for number in range(count):
        Image.fromarray(rng.integers(0, 256, (64, 64, 3), np.uint8)).save(folder / f"{number}.png")
    return sorted(folder.iterdir())


def output_of(*command: str | Path, **environment: str) -> str:
    return subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False).stdout


def test_unknown_answers_reach_status_and_the_warning_ends_by_itself(tmp_path: Path) -> None:
    """BF-224."""
    noise = write_noise(tmp_path / "noise", 30)
    with PhotoFleet(tmp_path / "fleet", lambda _: None, JOB) as fleet:

        def is_reported() -> bool:
            return any(each["kind"] == "often-unknown" for each in fleet.api.get("/api/v1/problems")["problems"])

        fleet.join("door", LABELLED, meter="none")
        fleet.learned(48)
        state = fleet.folder / "door"
        unknown = int(output_of(sys.executable, "-c", PROGRAM, state, *noise))
        rows = infer(tmp_path / "noise", "--state", state)[:-1]
        assert sum(row["class"] == "unknown" for row in rows) == unknown > 15
        fleet.wait(is_reported, "the problem")
        status = output_of(*bitfleet_command(), "status", BITFLEET_STATE=str(fleet.state), COLUMNS="200")
        assert f"door calls {unknown / len(noise):.0%} of its recent pictures 'unknown'" in status

        output_of(sys.executable, "-c", PROGRAM, state, *30 * LABELLED["flower"])
        fleet.wait(lambda: not is_reported(), "the problem has ended")
