"""What all programs share: a version, short help, and shell completion."""

import os
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    ("program", "typed", "completed"),
    [
        ("bitfleet", "le", "learn"),
        ("bitfleet-edge", "do", "doctor"),
        ("bitfleet-aggregator", "se", "serve"),
        ("bitfleet-export", "ad", "adopt"),
    ],
)
@pytest.mark.fresh_interpreter
def test_a_program_has_a_version_short_help_and_completion(program: str, typed: str, completed: str) -> None:
    def said(*words: str, **environment: str) -> str:
        command = [Path(sys.executable).with_name(program), *words]
        ran = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    assert said("--version") == f"{program} {version('bitfleet')}\n"
    assert "--version" in said("-h")
    variable = f"_{program.replace('-', '_').upper()}_COMPLETE"
    begun = {variable: "complete_bash", "COMP_WORDS": f"{program} {typed}", "COMP_CWORD": "1"}
    assert said(**begun).split() == [completed]
