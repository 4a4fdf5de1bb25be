"""Runs one of the agent's commands as a separate process."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
COMMAND = [sys.executable, "-m", "bitfleet"]
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("BITFLEET")} | {
    "BITFLEET_CACHE": os.environ["BITFLEET_CACHE"],
    "COLUMNS": "200",
}


def edge(*arguments: str | Path, expect: int = 0) -> subprocess.CompletedProcess[str]:
    """Run the command. It must exit with code `expect` and print no traceback."""
    done = subprocess.run(
        [*COMMAND, *map(str, arguments)], cwd=ROOT, env=ENVIRONMENT, capture_output=True, text=True, check=False
    )
    assert done.returncode == expect, done.stderr
    assert "Traceback" not in done.stderr
    return done
