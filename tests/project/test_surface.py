"""Programs written for the last release keep working, because its documented interface still exists."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from compatibility import surface

import bitfleet

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.timeout(600)  # it imports every command

COMPATIBILITY = ROOT / "tests" / "golden" / "compatibility"
(LAST_RELEASE,) = COMPATIBILITY.glob("*/surface.json")
EARLIER = {
    "commands": {"bitfleet fly": [], "bitfleet run": ["--data", "--wings"]},
    "routes": {
        "GET /api/v1/wings": {"parameters": [], "answers": {}},
        "GET /api/v1/rounds": {"parameters": ["wings"], "answers": {"200": ["number", "feathers"]}},
    },
    "settings": {"aggregator": {"fleet": "home", "wings": 2}, "job": {"recipe": "feathers"}, "edge": {}},
    "python": {"bitfleet": {"WINGS": None, "load": ["wings"], "Model": {"classify": [], "fly": []}}},
}
"""Some existing things, and one missing thing of each kind."""
MISSING = [
    "command bitfleet fly",
    "command bitfleet run: --wings",
    "route GET /api/v1/wings",
    "route GET /api/v1/rounds: parameters: wings",
    "route GET /api/v1/rounds: answer 200: feathers",
    "setting wings = 2 of aggregator: ",
    'setting recipe = "feathers" of job: ',
    "name bitfleet.WINGS",
    "name bitfleet.load: arguments: wings",
    "name bitfleet.Model.fly",
]


@pytest.mark.processes
def test_nothing_is_missing_that_the_last_release_offered(tmp_path: Path) -> None:
    """Runs in a separate process, since it imports every command. An invented version shows that gaps are found."""
    (invented := tmp_path / "surface.json").write_text(json.dumps(EARLIER))
    command = [sys.executable, ROOT / "scripts" / "lib" / "compatibility" / "surface.py", LAST_RELEASE, invented]
    told = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert told.returncode == 0, told.stderr
    lines = told.stdout.splitlines()
    assert len(lines) == len(MISSING), told.stdout
    for line, expected in zip(lines, MISSING, strict=True):
        assert line.startswith(f"{invented}: {expected}")


def test_a_snapshot_has_the_one_command_and_its_api() -> None:
    assert list(surface.python_api()) == bitfleet.__all__
    assert "--best" in surface.commands()["bitfleet learn"]


@pytest.mark.processes
@pytest.mark.slow
def test_the_methods_of_a_researcher_run_unchanged(tmp_path: Path) -> None:
    command = [sys.executable, COMPATIBILITY / "b02f22ec" / "own_methods.py"]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    assert "the codec, the merge rule and the bit policy work" in ran.stdout
