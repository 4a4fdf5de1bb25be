"""A simulated user who types documented commands into a shell, in a separate home folder."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, Self

import numpy as np
from PIL import Image
from support.servers.programs import needs

from bitfleet.aggregator import ports
from bitfleet.aggregator.storage.state_dir import read_endpoint
from bitfleet.simulation.local.processes import bitfleet_command

ROOT: Final = Path(__file__).parents[3]
CLASSES: Final = ("apple", "bottle", "cat", "dog", "elk", "fox", "goat", "hat", "ink", "jar")
PICTURES_EACH: Final = 8
TIMEOUT_S: Final = 300.0
LONG_RUNNING: Final = {
    "bitfleet serve": "page and API at",
    "bitfleet run": "connected to broker|waits for approval|approval:",
    "bitfleet camera": "the page is at",
    "mosquitto": "running",
}
"""Long-running commands, and the log pattern that shows they are ready."""

NEEDS_AGGREGATOR: Final = re.compile(
    r"bitfleet (token|open|status|budget|explain|device|job"
    r"|export(?! \S+\.onnx)"
    r"|model (list|classes|restore|reset|undo|accept)"
    r"|service (backup|storage|user|audit|notify-test|leaves))\b"
)
"""Commands before which the reader starts the aggregator."""


class Reader:
    """Runs commands, and stops the long-running ones when the `with` block ends.

    Attributes:
        home: the home and working folder.
        instead: replacements for text that cannot run as written.
        variables: added to the environment of all commands.
        prefix: the words that precede all commands, to enter a namespace.
    """

    def __init__(
        self,
        home: Path,
        instead: Mapping[str, Callable[["Reader"], str]],
    ) -> None:
        self.home, self.instead = home, instead
        self.variables: dict[str, str] = {}
        self.prefix: list[str] = []
        self.database = ""
        """URL of an empty PostgreSQL database."""
        self.port = ports.free_port("127.0.0.1")
        """Port for a broker that the reader starts."""
        self._token = ""
        self._running: dict[str, tuple[subprocess.Popen[bytes], Path]] = {}
        self._started = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for command in reversed(list(self._running)):
            self.stop(command)

    def type(self, command: str) -> str:
        """Run a command until it succeeds, and return its output. A long-running one only has to get ready."""
        command = self._substitute(command)
        if NEEDS_AGGREGATOR.match(command) and not self.prefix:
            self.address()
        kind = next((kind for kind in LONG_RUNNING if command.startswith(kind)), "")
        if kind and "--once" not in command:
            self._start(kind, command)
            return ""
        done = subprocess.run(
            self._arguments(command), cwd=self.home, env=self._environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{command}\nended with {done.returncode}:\n{done.stdout}\n{done.stderr}"
        assert "Traceback" not in done.stderr, f"{command}\n{done.stderr}"
        if command.split()[:2] == ["bitfleet", "token"]:
            self._token = done.stdout.split()[0]
        return done.stdout + done.stderr

    def broker(self) -> str:
        """Start Mosquitto and return its URL."""
        self.type(f"mosquitto -v -p {self.port}")
        return f"mqtt://127.0.0.1:{self.port}"

    def write(self, file: str, text: str) -> None:
        """Write a file, with the same replacements as in commands."""
        (self.home / file).write_text(self._substitute(text))

    def until(self, what: str, *, of: str) -> None:
        """Wait until every running command that contains `of` has logged the pattern `what`."""
        for command, (process, log) in self._running.items():
            if of in command:
                give_up_at = time.monotonic() + TIMEOUT_S
                while not re.search(what, log.read_text()):
                    assert process.poll() is None, f"{command}\nended with {process.returncode}:\n{log.read_text()}"
                    assert time.monotonic() < give_up_at, f"{command}\nnever said {what!r}:\n{log.read_text()}"
                    time.sleep(0.05)

    def stop(self, command: str) -> None:
        """Stop a long-running command."""
        process, log = self._running.pop(command)
        process.send_signal(signal.SIGTERM)
        process.wait(TIMEOUT_S)
        assert "Traceback" not in log.read_text(), f"{command}\n{log.read_text()}"

    def address(self, scheme: str = "http") -> str:
        """Return the aggregator's URL, after starting it if it is not running or lacks the requested TLS."""
        runs = any("serve" in command and "--state" not in command for command in self._running)
        endpoint = read_endpoint(self.home / ".local/state/bitfleet") if runs else None
        if endpoint is None or not endpoint.http.startswith(scheme):
            self.type("bitfleet serve" + " --tls on" * (scheme == "https"))
            endpoint = read_endpoint(self.home / ".local/state/bitfleet")
            assert endpoint is not None
        return endpoint.http

    @property
    def token(self) -> str:
        """The most recent join token, created on first use."""
        if not self._token:
            self.type("bitfleet token")
        return self._token

    def _substitute(self, text: str) -> str:
        for part, instead in self.instead.items():
            if part in text:
                text = text.replace(part, instead(self))
        return text

    def _arguments(self, command: str, prefix: str = "") -> list[str]:
        """The shell only expands the words of a plain `bitfleet` command, so that the launcher can fork it."""
        if not re.fullmatch(r"bitfleet [^|&;<>\n]*", command):
            return [*self.prefix, "bash", "-c", prefix + command]
        expanding = ["bash", "-c", rf"printf '%s\0' {command}"]
        words = subprocess.check_output(expanding, cwd=self.home, env=self._environment, text=True).split("\0")
        return [*self.prefix, *bitfleet_command(), *words[1:-1]]

    def _start(self, kind: str, command: str) -> None:
        if kind == "mosquitto" or "--tls on" in command:  # the embedded broker has no TLS
            needs("mosquitto")
        for other in list(self._running):
            if other.startswith(kind) and kind != "bitfleet run":
                self.stop(other)
        self._started += 1
        log = self.home / f"log-{self._started}"
        with log.open("wb") as output:
            process = subprocess.Popen(
                self._arguments(command, "exec "), cwd=self.home, env=self._environment, stdout=output, stderr=output
            )
        self._running[command] = process, log
        self.until(LONG_RUNNING[kind], of=command)

    @property
    def _environment(self) -> dict[str, str]:
        kept = {name: value for name, value in os.environ.items() if not name.startswith("BITFLEET")}
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])
        return kept | {
            "HOME": str(self.home),
            "PATH": path,
            "PYTHONPATH": str(ROOT),
            "BITFLEET_CACHE": os.environ["BITFLEET_CACHE"],
            "BITFLEET_HTTP_PORT": "0",
            "BITFLEET_BROKER_PORT": "0",
            "BROWSER": "true",
            "no_proxy": "127.0.0.1",  # for curl
            "PYTHONDONTWRITEBYTECODE": "",  # otherwise every command recompiles all sources
            "OMP_NUM_THREADS": "1",
            **self.variables,
        }


def take_pictures(folder: Path) -> None:
    """Create class folders, with a different colour for each class."""
    random = np.random.default_rng(0)
    for index, name in enumerate(CLASSES):
        (folder / name).mkdir(parents=True)
        shade = np.array([25 * index, 255 - 25 * index, 128])
        for number in range(PICTURES_EACH):
            pixels = np.clip(shade + random.normal(0, 20, (32, 32, 3)), 0, 255).astype(np.uint8)
            Image.fromarray(pixels).save(folder / name / f"{number:04}.png")


def move_in(home: Path, furnished: Path) -> None:
    """Copy a home folder without its endpoint file, so that the aggregator picks new ports."""
    shutil.copytree(furnished, home, symlinks=True, ignore=shutil.ignore_patterns("log-*", "lock", "endpoint.json"))
