"""The program's version, short help, and shell completion."""

import os
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes


@pytest.mark.fresh_interpreter
def test_the_program_has_a_version_short_help_and_completion() -> None:
    def said(*words: str, **environment: str) -> str:
        command = [Path(sys.executable).with_name("bitfleet"), *words]
        ran = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    assert said("--version") == f"bitfleet {version('bitfleet')}\n"
    assert "--version" in said("-h")
    begun = {"_BITFLEET_COMPLETE": "complete_bash", "COMP_WORDS": "bitfleet le", "COMP_CWORD": "1"}
    assert said(**begun).split() == ["learn"]
