"""`scripts/test --quick`: what it skips, and that it still covers every package."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
QUICK = (
    "protocol/test_topics.py",
    "export/test_graph.py",
    "edge/test_state.py",
    "aggregator/test_config.py",
)
LEFT_OUT = ("edge/classifier/test_classifier.py", "test_programs.py")
"""One loads torch, the other starts processes."""


def test_a_little_of_every_package_runs_and_nothing_slow(tmp_path: Path) -> None:
    files = [f"tests/{name}" for name in (*QUICK, *LEFT_OUT)]
    command = [sys.executable, "-m", "pytest", "--quick", "-v", "-n", "0", "-p", "no:cacheprovider", *files]
    command.append(f"--basetemp={tmp_path / 'own'}")  # otherwise it removes the folders of earlier runs
    done = subprocess.run(command, cwd=ROOT, env=os.environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    passed = {line.partition("::")[0].removeprefix("tests/") for line in done.stdout.splitlines() if " PASSED" in line}
    assert passed == set(QUICK)
    assert "loads torch" in done.stdout
