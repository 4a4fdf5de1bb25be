"""Starts the camera process without the agent's libraries, which would take 20 MB for as long as it runs."""

import json
import os
import signal
import sys
from collections.abc import Mapping
from typing import Any, Final, NoReturn

SETTINGS: Final = "BITFLEET_CAMERA"
"""The settings are passed in this variable, because other users can read arguments."""
SMALL: Final = {"MALLOC_ARENA_MAX": "1", "MALLOC_MMAP_THRESHOLD_": "262144", "OPENBLAS_NUM_THREADS": "1"}
"""Freed pictures and models go back to the system immediately, and threads share their memory."""


def replace_process(settings: Mapping[str, Any]) -> NoReturn:
    sys.stdout.flush()
    environment = SMALL | os.environ | {SETTINGS: json.dumps(settings, default=str)}
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})  # until it has imported its modules
    os.execve(sys.executable, [sys.executable, "-P", "-m", "bitfleet.edge.camera"], environment)  # noqa: S606 (no shell)
