"""Stores updates on disk until their receipt arrives, along with their residuals.

Each update is a file `<task>.update`: the SHA-256 of the rest, then a msgpack map {1: shard, 2: manifest map, 3:
payload}. Files are written atomically before sending. Only the aggregator's signed receipt removes one, because the
broker may lose messages that it has acknowledged.

Feature sums stay in memory. They take a second to compute again, and the aggregator repeats its offer after a restart.
"""

import errno
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgpack
import numpy as np

from bitfleet.common.files.arrays import Arrays, DamagedArrays, read_arrays, write_arrays
from bitfleet.common.files.writing import sync_path, write_atomic
from bitfleet.edge.storage.files import remove, set_aside
from bitfleet.protocol.codec.payload import aged
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.wire.messages import Manifest
from bitfleet.protocol.wire.schema import from_map, to_map

_SUFFIX: Final = ".update"
_DIGEST_BYTES: Final = 32
_SHARD = 1
_MANIFEST = 2
_PAYLOAD = 3


class OutboxFull(Exception):
    """The update exceeds the quota or the free disk space. Nothing was written."""


@dataclass(frozen=True, slots=True)
class Entry:
    """An update that is waiting for its receipt."""

    shard: str
    manifest: Manifest
    payload: bytes

    @property
    def task(self) -> str:
        return self.manifest.task


class Outbox:
    """The updates of one folder, limited to `quota_bytes`.

    `on_damaged` is called with a message for each damaged file.
    """

    def __init__(self, folder: Path, quota_bytes: int, *, on_damaged: Callable[[str], None] = lambda _: None) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._quota_bytes = quota_bytes
        self._on_damaged = on_damaged
        self._in_memory: Entry | None = None

    def put(self, entry: Entry, *, lasting: bool = True) -> None:
        """Store an update durably, replacing any other for the same task. One that is not `lasting` stays in memory.

        Raises OutboxFull without changing anything.
        """
        if not lasting:
            self._in_memory = entry
            return
        path = self._path(entry.task)
        body = msgpack.packb({_SHARD: entry.shard, _MANIFEST: to_map(entry.manifest), _PAYLOAD: entry.payload})
        held = sum(other.stat().st_size for other in self._files() if other != path)
        size = len(body) + _DIGEST_BYTES
        if held + size > self._quota_bytes:
            raise OutboxFull(
                f"outbox {self._folder}: {size} bytes for task {entry.task} beside {held} bytes held,"
                f" expected at most {self._quota_bytes} together (outbox_quota_bytes)"
            )
        try:
            write_atomic(path, sha256(body).digest(), body)
        except OSError as error:
            if error.errno not in {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}:
                raise
            raise OutboxFull(
                f"outbox {self._folder}: not enough disk space for {size} bytes ({error.strerror})"
            ) from error

    def pending(self) -> Iterator[Entry]:
        """Updates without a receipt, oldest first. Damaged ones are renamed and not sent."""
        for path in self._files():
            try:
                yield _read(path.read_bytes())
            except ValueError as error:
                aside = set_aside(path)
                self._on_damaged(f"outbox file {path}: {error}; kept as {aside.name}, not sent")
        if self._in_memory is not None:
            yield self._in_memory

    def get(self, task: str) -> Entry | None:
        return next((entry for entry in self.pending() if entry.task == task), None)

    def remove(self, task: str) -> None:
        """Remove the update of `task`, after the aggregator's signed receipt.

        There is no fsync. If the update reappears after a power cut, it just receives the same receipt again.
        """
        self._path(task).unlink(missing_ok=True)
        if self._in_memory is not None and self._in_memory.task == task:
            self._in_memory = None

    def _path(self, task: str) -> Path:
        return self._folder / f"{task}{_SUFFIX}"

    def _files(self) -> list[Path]:
        files = self._folder.glob(f"[!.]*{_SUFFIX}")
        return sorted(files, key=lambda path: (path.stat().st_mtime_ns, path.name))


def _read(data: bytes) -> Entry:
    """The entry in a file. Raises ValueError if it is damaged."""
    digest = data[:_DIGEST_BYTES]
    body = data[_DIGEST_BYTES:]
    if sha256(body).digest() != digest:
        raise ValueError(f"{len(data)} bytes whose checksum does not match")
    try:
        values = msgpack.unpackb(body, strict_map_key=False)
        return Entry(values[_SHARD], from_map(Manifest, values[_MANIFEST]), values[_PAYLOAD])
    except (ProtocolError, KeyError, TypeError, ValueError) as error:
        raise ValueError(f"written by another version: {error}") from error


class Residuals:
    """The compression error of the last update, which is added to the next one (error feedback).

        residual of an update ── encode ──> pending ── receipt: accepted ──> committed
                                                    └── rejected ──────────> dropped

    A task trained again after a crash starts from the same committed residual, and so gives the same bytes.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._committed = folder / "committed.msgpack"

    def load(self, architecture: str, round_: int) -> Tensors:
        """Return the committed residual by weight name, decayed by its age in rounds (`aged`).

        The result is empty if the residual is missing, damaged, too old or for another architecture. Losing it costs
        some accuracy for a few rounds, but never correctness.
        """
        try:
            arrays, of = read_arrays(self._committed)
            tensors = dequantize_residual(arrays)
        except (FileNotFoundError, DamagedArrays, KeyError):
            return {}
        return aged(tensors, round_ - of["round"]) if of["architecture"] == architecture else {}

    def propose(self, task: str, architecture: str, round_: int, residual: Tensors, *, in_bytes: bool = False) -> None:
        """Store the residual to use if the update of `task` is accepted. `in_bytes` rounds it to a byte per weight."""
        of = {"architecture": architecture, "round": round_}
        write_arrays(self._pending(task), quantize_residual(residual) if in_bytes else residual, of, lasting=True)

    def promote(self, task: str) -> None:
        """Commit the residual of an accepted update. Idempotent."""
        pending = self._pending(task)
        if pending.exists():
            pending.replace(self._committed)
            sync_path(self._folder)

    def drop(self, task: str) -> None:
        remove(self._pending(task))

    def _pending(self, task: str) -> Path:
        return self._folder / f"pending-{task}.msgpack"


# --- A residual at one byte per weight ---
# That spares an SD card three quarters of the writing, and suits fine-tuning, which takes a few rounds. From scratch, a
# residual collects tiny changes over hundreds of rounds, which rounding would lose. The arrays have their own names,
# so an agent that cannot read them, as after a failed update, finds no residual.

_CODES: Final = "codes:"
_UNITS: Final = "units:"
_LARGEST_CODE: Final = 127


def quantize_residual(residual: Tensors) -> Arrays:
    """Round each tensor to int8, with a unit for each output channel."""
    arrays: Arrays = {}
    for name, values in residual.items():
        largest = np.abs(values).max(axis=tuple(range(1, values.ndim)), keepdims=True)
        units = np.maximum(largest / _LARGEST_CODE, np.finfo(np.float32).tiny)
        arrays[_CODES + name] = np.rint(values / units).astype(np.int8)
        arrays[_UNITS + name] = units
    return arrays


def dequantize_residual(arrays: Arrays) -> Tensors:
    """Undo `quantize_residual`. Arrays that it did not make are a residual in floats."""
    names = [key.removeprefix(_CODES) for key in arrays if key.startswith(_CODES)]
    return {name: arrays[_CODES + name] * arrays[_UNITS + name] for name in names} or arrays
