"""The launcher's folder of agents, written by the running agent.

An agent on trial is recorded as failed until it passes. A kill at any moment therefore needs no repair: the previous
agent runs again and finds the reason in the record.
"""

import json
import lzma
import os
import shutil
import signal
import sys
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import Final, NoReturn, Self

from bitfleet.common.files.writing import sync_path, write_atomic
from bitfleet.edge.storage.files import remove
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.stored import from_stored
from bitfleet.protocol.wire.release import SLOT_FILE, SlotContents

BUNDLE_FILE: Final = "bundle.json"
"""Records which bundle a slot holds, and the attempt number."""
FAILED_FILE: Final = "failed.json"
SILENT: Final = "it did not start, or crashed at once"
NO_CONTACT: Final = "it started, but did not reach its fleet in time"
CRASH_LOOP: Final = "it crashed repeatedly within a minute"


class Role(StrEnum):
    """Why a slot runs."""

    PROVEN = "proven"
    TRIAL = "trial"
    RESCUE = "rescue"
    """The packaged agent, in place of one that kept crashing."""


@dataclass(frozen=True, slots=True)
class Launch:
    """How this process was started: by which launcher, in which slot of the folder `slots`, and in which role."""

    launcher: Path
    slots: Path
    slot: Path
    role: Role

    @classmethod
    def read(cls, environment: Mapping[str, str] = os.environ) -> Self | None:
        """Read the environment. Returns None if there was no launcher, in which case the agent cannot be updated."""
        try:
            launcher, slots, slot, role = (
                environment[f"BITFLEET_{name}"] for name in ("LAUNCHER", "SLOTS", "SLOT", "ROLE")
            )
        except KeyError:
            return None
        return cls(Path(launcher), Path(slots), Path(slot), Role(role))

    def again(self) -> NoReturn:
        """Replace this process with the launcher, passing on the arguments. Close everything first."""
        os.execv(sys.executable, [sys.executable, "-I", str(self.launcher), *sys.argv[1:]])  # noqa: S606 (no shell)


class BundleRejected(Exception):
    """A bundle cannot be installed. The current agent keeps running."""


@dataclass(frozen=True, slots=True)
class FailedBundle:
    """A bundle's SHA-256 in hex, the attempt number, and why it failed."""

    digest: str = ""
    attempt: int = 0
    failure: str = ""


def contents_of(slot: Path) -> SlotContents:
    """The manifest of a slot. Raises BundleRejected if the slot is incomplete."""
    try:
        return SlotContents.parse((slot / SLOT_FILE).read_bytes())
    except (OSError, Malformed) as error:
        raise BundleRejected(f"{slot} is not a complete slot: {error}") from error


class Slots:
    """The device's slots, as seen by the agent running in one of them.

    `running` is the bundle of this agent, empty for the packaged one.
    """

    def __init__(self, launch: Launch) -> None:
        self.launch = launch
        self._folder = launch.slots
        self.running = _read(launch.slot / BUNDLE_FILE)
        self.on_trial = launch.role is Role.TRIAL
        self._armed = ""
        if self.on_trial:
            self.fail(replace(self.running, failure=NO_CONTACT))
        if launch.role is Role.RESCUE and not (self._folder / FAILED_FILE).exists():  # keep a later failure
            self.fail(replace(_read(self._folder / "current" / BUNDLE_FILE), failure=CRASH_LOOP))

    @property
    def failed(self) -> FailedBundle:
        """The last bundle that failed, excluding one whose trial is still pending."""
        tried = _read(self._folder / FAILED_FILE)
        return FailedBundle() if tried.digest in {self.running.digest, self._armed} else tried

    def fail(self, tried: FailedBundle) -> None:
        """Record a bundle as failed. Passing its trial clears the record."""
        self._folder.mkdir(exist_ok=True, mode=0o700)
        write_atomic(self._folder / FAILED_FILE, _as_json(tried))

    def unpack(self, bundle: Path, tried: FailedBundle) -> Path:
        """Unpack a bundle into the free slot and sync it to disk.

        Raises BundleRejected if it is not an archive of a slot.
        """
        from bitfleet.common.files.tar import tarfile  # noqa: PLC0415 (only for updates)

        self.clear()
        slot = self._free
        try:
            with tarfile.open(bundle, "r|xz") as archive:
                archive.extractall(slot, filter="data")
        except (tarfile.TarError, lzma.LZMAError, EOFError) as error:
            raise BundleRejected(f"not a complete archive: {error}") from error
        write_atomic(slot / BUNDLE_FILE, _as_json(tried))
        os.sync()  # syncing thousands of files one by one would take minutes on an SD card
        return slot

    def clear(self) -> None:
        """Empty the free slot."""
        shutil.rmtree(self._free, ignore_errors=True)

    def arm(self, slot: Path, tried: FailedBundle) -> None:
        """Make the launcher try a slot, once."""
        self._armed = tried.digest
        self._link("trial", slot)  # first: a slot that was never tried must not count as failed
        self.fail(replace(tried, failure=SILENT))

    def prove(self) -> None:
        """Make the agent that has passed its trial the current one."""
        self._link("current", self.launch.slot)
        signal.alarm(0)  # set by the launcher
        remove(self._folder / FAILED_FILE)
        self.on_trial = False

    def live(self) -> None:
        """Tell the launcher that this agent is not crashing on startup."""
        if (starts := self._folder / "starts").exists():
            starts.unlink()

    @property
    def _free(self) -> Path:
        """The slot that would not run if this process ended now."""
        current = (self._folder / "current").resolve()
        return self._folder / ("b" if current.name == "a" else "a")

    def _link(self, name: str, slot: Path) -> None:
        partial = self._folder / f".{name}.partial"
        partial.unlink(missing_ok=True)
        partial.symlink_to(slot.name)
        partial.replace(self._folder / name)
        sync_path(self._folder)


def _read(path: Path) -> FailedBundle:
    """The record in a file; empty if it is missing or damaged."""
    try:
        return from_stored(FailedBundle, json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError):
        return FailedBundle()


def _as_json(tried: FailedBundle) -> bytes:
    return json.dumps(asdict(tried)).encode()
