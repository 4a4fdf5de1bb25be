"""Fetches the network for a camera that has no fleet.

A child process quantizes it as a new fleet would. That takes the aggregator's libraries and 400 MB for a moment,
neither of which the camera process may keep.
"""

import subprocess
import sys
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from bitfleet.protocol.networks import PRETRAINED
from bitfleet.protocol.text import printable

NETWORK_FOLDER: Final = "network"
"""In the camera's folder. The file in it is named after its SHA-256, like the agent's models."""
RETRY_S: Final = (10.0, 30.0, 120.0, 600.0)
"""The pauses after failures. The last one repeats."""
FETCHING: Final = "fetching and preparing the network, once; this takes a few seconds, or minutes on a small board"
NO_EXTRA: Final = "without a fleet, a camera needs the extra 'local-fleet': install it, join a fleet, or give --model"
COMMAND: Final = (sys.executable, "-P", "-m", "bitfleet.camera_network")


class Fetcher:
    """Call `step` for as long as there is no model or it `replaces` the one in use, and `stop` afterwards."""

    def __init__(self, folder: Path, network: str = "") -> None:
        self._network = network
        self._folder = folder / NETWORK_FOLDER
        self._problem = ""
        self._child: subprocess.Popen[bytes] | None = None
        self._failures = 0
        self._due_s = float("-inf")

    def replaces(self, file: Path, spec: str) -> bool:
        """Whether a model is the camera's own, and not of the network that was asked for."""
        return bool(self._network) and file.parent == self._folder and not PRETRAINED[self._network].has_spec(spec)

    def step(self, now_s: float) -> str:
        """Start or check the child, and return what to tell the owner."""
        if self._child is None and now_s >= self._due_s:
            self._due_s = now_s + RETRY_S[-1]
            self._problem = self._start() or self._problem or FETCHING
        elif self._child is not None and self._child.poll() is not None:
            said = self._child.communicate()[0].decode(errors="replace").strip()
            code = self._child.returncode
            reason = printable(said) or "its process was killed, probably for lack of memory"
            self._problem = f"cannot fetch the network: {reason}" if code else FETCHING
            self._child, self._due_s = None, now_s + RETRY_S[min(self._failures, len(RETRY_S) - 1)]
            self._failures += 1
        return self._problem

    def _start(self) -> str:
        if not all(map(find_spec, ("bitfleet.camera_network", "huggingface_hub", "onnx", "sqlalchemy"))):
            return NO_EXTRA
        command = *COMMAND, self._folder, self._network
        try:
            # In its own session it does not get the terminal's Ctrl-C, which would interrupt it twice with `stop`.
            self._child = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True
            )
        except OSError as error:
            return f"cannot fetch the network: {error.strerror}"
        return ""

    def stop(self) -> None:
        if self._child is not None:
            with self._child, suppress(ProcessLookupError):
                self._child.terminate()
        self._child = None
        self._problem = ""
        self._failures = 0
        self._due_s = float("-inf")
