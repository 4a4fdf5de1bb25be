"""An update is killed at every single change that it makes on the disk."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes
HERE = Path(__file__).parent
TESTS = HERE.parent.parent


def test_whenever_it_is_killed_a_complete_agent_runs(tmp_path: Path) -> None:
    """BF-085: either the previous agent runs, or one on trial that is abandoned automatically. Nothing needs repair."""
    path = os.pathsep.join([str(TESTS.parent), str(TESTS)])
    done = subprocess.run(
        [sys.executable, str(HERE / "killed_everywhere.py"), str(tmp_path)],
        env={**os.environ, "PYTHONPATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    installing, proving = map(int, done.stdout.split())
    assert installing > 25
    assert proving > 3
