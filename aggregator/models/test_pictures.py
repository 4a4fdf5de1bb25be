"""A job's test pictures, and their features."""

import io
import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary
from zipfile import BadZipFile

import numpy as np
import numpy.typing as npt
from numpy.lib.npyio import NpzFile

from bitfleet.aggregator.context import HoldOut, JobContext
from bitfleet.aggregator.models import backbone, classes
from bitfleet.aggregator.models.classes.growing import GrowingList
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.number_formats import plural
from bitfleet.export.backbone import LabelledFeatures, compute_features
from bitfleet.export.errors import ExportError
from bitfleet.protocol.classifier.linear import select_labelled
from bitfleet.protocol.model.precision import UInt8

# --- the pictures that count, labelled as a device would label them: by every name that a class has had ---


@dataclass(frozen=True)
class LabelledPictures:
    """The pictures of `hold_out` at `positions_K`. Two of these are equal if they have the same pictures and labels."""

    key: str
    hold_out: HoldOut = field(compare=False)
    positions_K: npt.NDArray[np.intp] = field(compare=False)
    labels_K: npt.NDArray[np.int64] = field(compare=False)


def labels_by_name(session: JobSession) -> dict[str, int] | None:
    """Map every name of a growing list to the position of its class. A fixed list has no other names."""
    known = classes.known(session)
    return dict(zip(known.names, known.same, strict=True)) if isinstance(known, GrowingList) else None


def labelled_pictures(session: JobSession, context: JobContext) -> LabelledPictures | None:
    """Return the test pictures that belong to the job's classes, if there are any."""
    hold_out = context.hold_out
    if hold_out is None:
        return None
    names = classes.for_models(session)
    if hold_out.names_N is not None and names:
        positions_K, labels_K = select_labelled(hold_out.names_N, names, labels_by_name(session))
    else:
        labels_K = np.empty(0, np.int64) if hold_out.labels_N is None else hold_out.labels_N
        positions_K = np.arange(len(labels_K))
    if not len(positions_K):
        return None
    counting = b"unknown is wrong"  # so that no version is compared with one that an earlier release has tested
    key = sha256(counting + hold_out.fingerprint.encode() + positions_K.tobytes() + labels_K.tobytes()).hexdigest()
    return LabelledPictures(key, hold_out, positions_K, labels_K)


# --- their features, computed once for each backbone, so that any classifier is tested in no time ---
# They are also saved in the state folder, for a restart. A file there that is lost or damaged is only computed again.

FOLDER: Final = "test-features"
MOST_KEPT: Final = 12
"""The backbones of a long ladder and its candidates. Each takes 1 to 3 kB for a picture."""

log = logging.getLogger("bitfleet.aggregator")


@dataclass
class _Kept:
    """One backbone's features, for the test pictures with this fingerprint."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    fingerprint: str = ""
    features_NI: UInt8 = field(default_factory=lambda: np.empty((0, 0), np.uint8))


_KEPT: Final = WeakKeyDictionary[JobContext, dict[Path, _Kept]]()


def features_for_version(context: JobContext, row: Model) -> LabelledFeatures | None:
    """Return the test pictures' feature codes on a version's backbone, with the labels of the job's classes.

    The first call for a backbone may take minutes, so do not make it on the coordinator's thread.

    Raises:
        BlobError, ExportError: the backbone's file is damaged.
    """
    with context.store.reading() as session:
        pictures = labelled_pictures(session, context)
        file = backbone.features_file(session, row.backbone)
        if pictures is None or file is None:
            return None
        integers = backbone.integers_of(session, row)
    return labelled_features(context, pictures, integers, row.rung, partial(context.fleet.blobs.get, file.digest))


def labelled_features(
    context: JobContext, pictures: LabelledPictures, integers: str, rung: str, read_file: Callable[[], bytes]
) -> LabelledFeatures:
    """Return the features on the quantized backbone `integers`. `read_file` returns any of its ONNX files."""
    features_NI = _all_features(context, pictures.hold_out, integers, rung, read_file)
    return LabelledFeatures(features_NI[pictures.positions_K], pictures.labels_K)


def prefetch(context: JobContext, integers: str, rung: str, file: bytes) -> None:
    """Compute a new backbone's features while the devices compute theirs."""
    hold_out = context.hold_out
    if not context.fleet.has_background or hold_out is None or (hold_out.labels_N is None and hold_out.names_N is None):
        return

    def compute() -> None:
        with suppress(ExportError):  # the export that needs them tries again, and reports it
            _all_features(context, hold_out, integers, rung, lambda: file)

    threading.Thread(target=compute, name="test features").start()


def _all_features(
    context: JobContext, hold_out: HoldOut, integers: str, rung: str, read_file: Callable[[], bytes]
) -> UInt8:
    path = context.fleet.blobs.folder.parent / FOLDER / context.name / f"{integers}-{rung}.npz"
    kept = _kept_for(context, path)
    with kept.lock:
        if kept.fingerprint != hold_out.fingerprint:
            digests = [sha256(picture_CHW.tobytes()).digest() for picture_CHW in hold_out.pictures_NCHW]
            by_picture = _load(path)
            if missing := [at for at, digest in enumerate(digests) if digest not in by_picture]:
                log.info("computing the features of %s at %s, once", plural(len(missing), "test picture"), rung)
                computed = _compute(read_file(), (hold_out.pictures_NCHW[at] for at in missing))
                by_picture.update(zip((digests[at] for at in missing), computed, strict=True))
            kept.features_NI = np.stack([by_picture[digest] for digest in digests])
            kept.fingerprint = hold_out.fingerprint
            if missing:
                _save(path, digests, kept.features_NI)
        return kept.features_NI


def _kept_for(context: JobContext, path: Path) -> _Kept:
    of_job = _KEPT.setdefault(context, {})
    kept = of_job.setdefault(path, _Kept())
    for oldest in list(of_job)[:-MOST_KEPT]:
        of_job.pop(oldest, None)
    return kept


def _compute(file: bytes, pictures: Iterable[UInt8]) -> Iterator[UInt8]:
    for features_BI in compute_features(file, pictures):
        if not threading.main_thread().is_alive():  # the process is waiting for this thread, to exit
            raise ExportError("the aggregator is stopping")
        yield from features_BI


def _load(path: Path) -> dict[bytes, UInt8]:
    """Return the saved features by the digests of their pictures. The archive's checksums reveal damage."""
    try:
        with path.open("rb") as stream, NpzFile(stream, allow_pickle=False) as file:
            return {
                digest.tobytes(): values_I for digest, values_I in zip(file["digests"], file["features"], strict=True)
            }
    except (OSError, ValueError, KeyError, EOFError, RuntimeError, BadZipFile):
        return {}


def _save(path: Path, digests: list[bytes], features_NI: UInt8) -> None:
    """Save a backbone's features, and remove the oldest files."""
    archive = io.BytesIO()
    np.savez(
        archive, digests=np.frombuffer(b"".join(digests), np.uint8).reshape(len(digests), -1), features=features_NI
    )
    with suppress(OSError):  # on a full disk, memory is enough
        for folder in (path.parent.parent, path.parent):
            folder.mkdir(exist_ok=True)
        write_atomic(path, archive.getvalue())
        for oldest in sorted(path.parent.iterdir(), key=lambda file: file.stat().st_mtime_ns)[:-MOST_KEPT]:
            oldest.unlink()
