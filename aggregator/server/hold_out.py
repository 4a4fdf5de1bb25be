"""Read a job's test pictures, and again when their files change, or its scale of brightness."""

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import sha256
from pathlib import Path
from stat import S_ISDIR
from typing import Final
from zipfile import BadZipFile

import numpy as np
from numpy.lib.npyio import NpzFile

from bitfleet.aggregator.config import ConfigError
from bitfleet.aggregator.context import FleetContext, HoldOut, JobContext
from bitfleet.aggregator.models import ratings
from bitfleet.aggregator.server.assembly import Submit
from bitfleet.datasets.test_split import state_of_tests
from bitfleet.export.errors import ExportError
from bitfleet.export.pictures import load_pictures
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.networks import parse, with_levels

LOOK_EVERY_S: Final = 5.0
LOOKING_SHARE: Final = 0.005
"""The share of a processor that looking at a large folder may take."""

log = logging.getLogger("bitfleet.aggregator")


def load_hold_out(path: Path, network: Architecture | None = None, *, by_name: bool = False) -> HoldOut:
    """Load held-out pictures from class folders, IDX files, or an .npz file with `pictures` and optional `labels`.

    Args:
        path: the file or folder.
        network: the network that reads them; without it, only .npz files work, with pictures uint8[N, C, H, W].
        by_name: whether folders are matched by name to classes that are added later.

    Raises:
        ConfigError: it cannot be read, or has the wrong content.
    """
    if network is None:
        return _load_npz(path)
    try:
        found = load_pictures(path, network, names=() if by_name else None)
    except (ExportError, OSError) as error:
        raise ConfigError(f"holdout {error}") from error
    if path.is_dir() and found.labels_N is None and not (by_name and found.names_N is not None):
        raise ConfigError(
            f"holdout {path}: expected a folder for each of the network's {network.classes} classes,"
            f" or folders named 0 to {network.classes - 1}"
        )
    for note in found.notes:
        log.warning("holdout %s: %s", path, note)
    return HoldOut(found.pictures_NCHW, found.labels_N, found.names_N, state_of_tests(path.absolute(), None))


def _load_npz(path: Path) -> HoldOut:
    try:
        with path.open("rb") as stream, NpzFile(stream, allow_pickle=False) as file:
            arrays = {name: file[name] for name in file.files}
    except (OSError, ValueError, EOFError, BadZipFile) as error:
        raise ConfigError(f"holdout {path}: not a readable .npz file: {error}") from error
    pictures = arrays.get("pictures")
    labels = arrays.get("labels")
    if pictures is None or pictures.dtype != np.uint8 or pictures.ndim != 4 or not len(pictures):
        found = "none" if pictures is None else f"{pictures.dtype}{list(pictures.shape)}"
        raise ConfigError(f"holdout {path}: pictures are {found}, expected uint8[N, C, H, W] with N above 0")
    if labels is None:
        return HoldOut(pictures)
    if labels.shape != pictures.shape[:1] or labels.dtype.kind not in "iu":
        raise ConfigError(
            f"holdout {path}: labels are {labels.dtype}{list(labels.shape)}, expected whole numbers [{len(pictures)}]"
        )
    return HoldOut(pictures, labels.astype(np.int64))


class HoldOutFiles:
    """The files of a job's test pictures. `read` reads them for a network, and raises ConfigError."""

    def __init__(self, path: Path, read: Callable[[Architecture], HoldOut], network: Architecture) -> None:
        self._path = path
        self._read = read
        self._network = network
        self.looking_s = 0.0
        self._seen = self._used = _stamp(path)

    def load(self) -> HoldOut:
        return self._read(self._network)

    def follow(self, context: JobContext, submit: Submit) -> None:
        """Give the job the new pictures, once the files have changed and then stayed the same between two calls."""
        before = self._seen
        began_s = time.thread_time()
        self._seen = _stamp(self._path)
        self.looking_s = time.thread_time() - began_s
        network = parse(with_levels(self._network.spec, context.job.network.levels))
        if self._seen != before or (self._seen == self._used and network.spec == self._network.spec):
            return
        try:
            hold_out = self._read(network)
        except ConfigError as error:
            context.hold_out_error = str(error).removeprefix("holdout ")
        else:
            _ = hold_out.fingerprint  # hashes all pictures here, rather than on the coordinator's thread
            submit(partial(_replace, context, hold_out))
            context.hold_out_error = ""
        self._used = self._seen
        self._network = network


def _replace(context: JobContext, hold_out: HoldOut) -> None:
    context.hold_out = hold_out
    context.has_exports = False  # the released versions are tested again
    ratings.record_settings(context)


def _stamp(path: Path) -> bytes:
    """Hash the names, sizes and times of a file, or of all files in a folder. Links are followed."""
    digest = sha256()
    visited = set[tuple[int, int]]()
    waiting = [os.fspath(path)]
    while waiting:
        name = waiting.pop()
        with suppress(OSError):  # a file that cannot be seen counts as absent
            found = os.stat(name)  # noqa: PTH116 (several times faster than Path)
            digest.update(repr((name, found.st_size, found.st_mtime_ns, found.st_ctime_ns)).encode())
            if S_ISDIR(found.st_mode) and (found.st_dev, found.st_ino) not in visited:
                visited.add((found.st_dev, found.st_ino))
                with os.scandir(name) as entries:
                    waiting += sorted(entry.path for entry in entries)
    return digest.digest()


@contextmanager
def watching_hold_outs(fleet: FleetContext, files: Mapping[str, HoldOutFiles], submit: Submit) -> Iterator[None]:
    """Follow the files of each job in a thread."""
    stopping = threading.Event()

    def watch(context: JobContext, own: HoldOutFiles) -> None:
        while not stopping.wait(max(LOOK_EVERY_S, own.looking_s / LOOKING_SHARE)):
            try:
                own.follow(context, submit)
            except Exception as error:  # noqa: BLE001 (the coordinator or the database may be back next time)
                log.warning("job %s: the new test pictures are not in use yet: %s", context.name, error)

    for name, own in files.items():
        threading.Thread(target=watch, args=(fleet.jobs[name], own), name="test pictures", daemon=True).start()
    try:
        yield
    finally:
        stopping.set()
