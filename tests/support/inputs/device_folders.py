"""A device's folders as the launcher expects them, and slots whose agents only print their name."""

import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path

import urllib3

from bitfleet.edge.agent.agent_update import Updater
from bitfleet.edge.agent.slots import Launch, Role, Slots
from bitfleet.edge.connection.downloads import Downloads
from bitfleet.protocol.wire.signing import SigningKey

LAUNCHER = Path(__file__).parents[3] / "edge" / "system" / "launch.py"
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
RELEASE_KEY = SigningKey(bytes(range(1, 33)))
PRINTS_ITS_NAME = """
import os, sys
from pathlib import Path
print(os.environ["BITFLEET_ROLE"], Path(os.environ["BITFLEET_SLOT"]).name, *sys.argv[1:])
"""
DIES = "raise SystemExit('no such thing')"


def write_slot(
    slot: Path,
    version: str = "1.0",
    python: str = PYTHON,
    code: str = PRINTS_ITS_NAME,
    self_test: str = "print('fine')",
) -> None:
    """An agent that consists of its command and its self-test."""
    for name, text in {"bitfleet/__main__.py": code, "edge/updating/self_test.py": self_test}.items():
        (slot / "site" / name).parent.mkdir(parents=True, exist_ok=True)
        (slot / "site" / name).write_text(text)
    for package in ("bitfleet", "edge"):
        (slot / "site" / package / "__init__.py").touch()
    facts = {"version": version, "architecture": "arm64", "python": python, "commit": "abc"}
    (slot / "slot.json").write_text(json.dumps(facts))


def broken_copy(good: Path, folder: Path, version: str) -> Path:
    """Copy a real slot. Its self-test passes, and its service dies."""
    shutil.copytree(good, folder)
    (folder / "site/bitfleet/edge/agent/service.py").write_text(DIES)
    facts = json.loads((folder / "slot.json").read_text())
    (folder / "slot.json").write_text(json.dumps(facts | {"version": version}))
    return folder


def bundle(slot: Path) -> bytes:
    """Pack a slot into one file."""
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w:xz", preset=0) as archive:
        for path in sorted(slot.iterdir()):
            archive.add(path, path.name)
    return data.getvalue()


@dataclass
class Board:
    """A device with system files in `lib`, and its own state in `state`."""

    folder: Path

    def __post_init__(self) -> None:
        self.lib, self.state = self.folder / "lib", self.folder / "state"
        self.slots = self.state / "agent"
        write_slot(self.lib / "slot")
        self.slots.mkdir(parents=True)
        self.release_key = self.folder / "release.pub"
        self.release_key.write_text(RELEASE_KEY.public.raw.hex() + "\n")
        self.launcher = self.lib / "launch"
        self.launcher.write_bytes(LAUNCHER.read_bytes())

    def link(self, name: str, slot: str) -> None:
        """Point a link at a slot, as the agent does."""
        (self.slots / name).unlink(missing_ok=True)
        (self.slots / name).symlink_to(slot)

    def updater(self, role: Role = Role.PROVEN, slot: Path | None = None, url: str = "http://127.0.0.1:9") -> Updater:
        """The updater of the agent that the launcher started, in this process."""
        slot = slot or self.lib / "slot"
        os.environ["PYTHONPATH"] = str(slot / "site")
        downloads = Downloads(self.state / "downloads", url, urllib3.PoolManager())
        return Updater(
            Slots(Launch(self.launcher, self.slots, slot, role)), downloads, self.release_key, self.state / "models"
        )

    def start(self, *arguments: str, before: str = "") -> subprocess.CompletedProcess[str]:
        """Run the launcher until it exits. `before` may change its settings."""
        load = (
            f"import runpy, sys; known = runpy.run_path({str(self.launcher)!r}); main = known['main']; {before}; main()"
        )
        command = ["-c", load] if before else [str(self.launcher)]
        environment = {**os.environ, "STATE_DIRECTORY": str(self.state)}
        return subprocess.run(
            [sys.executable, "-I", *command, *arguments], env=environment, capture_output=True, text=True, check=False
        )

    def says(self, *arguments: str) -> str:
        """Return which slot runs, and in which role."""
        done = self.start(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()
