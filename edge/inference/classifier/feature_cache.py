"""A file cache for the features (the classifier's inputs) of a device's pictures.

Running the backbone takes nearly all the time of any work on the classifier, so each picture goes through it only once.
Pictures are processed in blocks, and finished blocks survive if the agent is killed. Each file has one writer: the
agent and the camera have their own, and each takes from the other's the features that it lacks.

File layout: `BFFT`, version byte 2, a 32-byte key (`FeatureModel.key`), then one fixed-size record per picture. Each
record has a checksum, because a power cut may damage the last write. The record of a deleted picture is set to zero,
and the file is only rewritten when many are.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import sha256
from itertools import count, pairwise
from pathlib import Path
from threading import Lock
from typing import Any, Final
from zlib import crc32

import numpy as np
import numpy.typing as npt

from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets import parallel
from bitfleet.datasets.dataset import DataError, Labels, Numbers
from bitfleet.datasets.fit import Colours, is_grey
from bitfleet.datasets.groups import Groups
from bitfleet.datasets.source import LabelledPictures, Stored
from bitfleet.datasets.stamps import STAMP_BYTES
from bitfleet.edge.inference.classifier.feature_model import BATCH, FeatureModel
from bitfleet.edge.storage.files import CAMERA_FOLDER
from bitfleet.edge.training.task import TrainerError
from bitfleet.protocol.classifier import flips
from bitfleet.protocol.classifier.class_names import question_of, quoted
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums, coarse
from bitfleet.protocol.classifier.flips import Turn
from bitfleet.protocol.classifier.ridge import Rows
from bitfleet.protocol.model.precision import Float32, UInt8
from bitfleet.protocol.model.rungs import DEFAULT_RUNG_COUNT

MAGIC: Final = b"BFFT\x02"
BLOCK: Final = 8 * BATCH
"""Pictures that are decoded, computed and written together: 10 MB at 224×224."""
READ_RECORDS: Final = 1024
"""How many records are loaded into memory at a time."""
SUFFIX: Final = ".features"
SUMS_SUFFIX: Final = ".sums"
"""Ends the names of the files beside a cache that have sums of its features (`sums`)."""
SENT_SUFFIX: Final = ".sent"
"""The same for the sums that were sent."""
NOISE_SUFFIX: Final = ".noise"
"""Replaces `SUFFIX` for the features of noise (`evaluation.with_unknown`)."""
UNUSED_SHARE: Final = 0.25
"""The share of unused records above which the file is rewritten."""
SPARE_FILES: Final = DEFAULT_RUNG_COUNT
"""Cache files kept besides the one in use: for the default ladder's other rungs, and for a backbone on trial."""


@dataclass(frozen=True)
class Features:
    """The features of all usable pictures.

    Attributes:
        records: the cache file's records, read on demand.
        rows_N: the row of each picture in `records`.
        labels_N: the class of each picture.
        skipped: a message for each unreadable picture.
        contradictions: a message for each picture that was skipped because it is in two classes.
        notes: other messages for the user.
        groups: the pictures' groups, if they are files.
        copies_NT: the rows of each picture's turned copies, or −1. Those of its `turns_N` go into its sums.
        file: the cache file.
        unknown_rows_M: the rows of the pictures that validation counts as `unknown` (`evaluation.with_unknown`).
    """

    records: npt.NDArray[Any]
    rows_N: Numbers
    labels_N: Labels
    skipped: tuple[str, ...] = ()
    contradictions: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    groups: Groups | None = None
    copies_NT: Numbers | None = None
    turns_N: Numbers | None = None
    file: Path | None = None
    unknown_rows_M: Numbers | None = None

    def __len__(self) -> int:
        return len(self.rows_N)

    @property
    def inputs(self) -> int:
        """The number of features of a picture."""
        return int(self.records["values"].shape[1])

    @cached_property
    def folds_N(self) -> Numbers:
        return self.groups.folds_N if self.groups else self.records["fold"][self.rows_N].astype(np.int64)

    @property
    def is_unknown_N(self) -> npt.NDArray[np.bool_]:
        return np.isin(self.rows_N, () if self.unknown_rows_M is None else self.unknown_rows_M)

    def take(self, numbers_M: Numbers) -> "Features":
        groups = self.groups.take(numbers_M) if self.groups else None
        taken = replace(self, rows_N=self.rows_N[numbers_M], labels_N=self.labels_N[numbers_M], groups=groups)
        if self.copies_NT is None or self.turns_N is None:
            return taken
        return replace(taken, copies_NT=self.copies_NT[numbers_M], turns_N=self.turns_N[numbers_M])

    def sample(self, most: int) -> "Features":
        """Return up to `most` pictures, evenly spaced."""
        return self.take(np.linspace(0, len(self) - 1, min(most, len(self))).astype(np.int64))

    def blocks(self) -> Iterator[tuple[UInt8 | Float32, Labels, Numbers]]:
        """Yield the stored values [B, I], labels and folds int64[B] of all pictures, block by block."""
        for start in range(0, len(self), READ_RECORDS):
            block = slice(start, start + READ_RECORDS)
            yield self.records["values"][self.rows_N[block]], self.labels_N[block], self.folds_N[block]


def features_of(
    found: LabelledPictures,
    model: FeatureModel,
    folder: Path,
    progress: Callable[[float], None] = lambda _: None,
    file: "FeatureCache | None" = None,
) -> Features:
    """Return the features of all pictures, cached in `folder`. The pictures must have the fleet's labels.

    `progress` is called with the fraction done. `file` is the cache, if it is open already.

    Raises:
        DataError: no picture is usable, or there are no labels.
        ModelRefused: the model does not run on this device.
        OSError: the disk is full.
    """
    if found.labels_N is None:
        raise DataError(f"{found.source}: holds pictures, expected their classes too")
    stamps = found.pictures.stamps()
    file = file or cache_in(folder, model)
    missing_M = np.array([number for number, stamp in enumerate(stamps) if stamp not in file.rows], np.int64)
    colours = Colours()
    reasons = dict[int, str]()
    if len(missing_M):
        reasons = _compute(found.pictures.opened(), missing_M, stamps, model, file, colours, progress)
    file.forget_all_but(set(stamps))
    rows_N = np.array([file.rows.get(stamp, -1) for stamp in stamps], np.int64)
    readable_N = np.flatnonzero(rows_N >= 0)
    if not len(readable_N):
        first = next(iter(reasons.values()))
        raise DataError(f"{found.source}: none of {len(stamps)} files is a readable picture; the first: {first}")
    records = file.read()
    certain_N, contradictions = _without_contradictions(found, readable_N, records["pixels"][rows_N[readable_N]])
    if not len(certain_N):
        raise DataError(f"{found.source}: every picture is in several classes; the first: {contradictions[0]}")
    skipped = *reasons.values(), *found.left_out
    features = Features(records, rows_N, found.labels_N, skipped, contradictions, colours.notes, found.groups)
    return replace(features, file=file.path).take(certain_N)


def cache_in(folder: Path, model: FeatureModel) -> "FeatureCache":
    """Open the agent's cache."""
    return FeatureCache(folder, model, folder.parent / CAMERA_FOLDER)


def cache_below(folder: Path, name: str, model: FeatureModel) -> "FeatureCache":
    """Open the cache of other pictures than the labelled ones, in a subfolder of the work folder."""
    (folder / name).mkdir(exist_ok=True)
    return FeatureCache(folder / name, model, folder.parent / CAMERA_FOLDER)


def fill(
    cache: "FeatureCache", model: FeatureModel, pictures: Stored, stamps: list[bytes], progress: Callable[[float], None]
) -> None:
    """Add the readable pictures that a cache lacks."""
    for start in range(0, len(stamps), BLOCK):
        fill_block(cache, model, pictures, stamps, start)
        progress(min(1.0, (start + BLOCK) / len(stamps)))


def fill_block(cache: "FeatureCache", model: FeatureModel, pictures: Stored, stamps: list[bytes], start: int) -> None:
    missing = [number for number, stamp in enumerate(stamps[start : start + BLOCK], start) if stamp not in cache.rows]
    if missing:
        _compute(pictures, np.array(missing), stamps, model, cache, Colours(), lambda _: None)


def stamp_of_copy(pixels: bytes, turn: Turn) -> bytes:
    """A turned copy is found by its picture's pixel digest, so it survives a new name or label."""
    return pixels[:-1] + bytes([turn])


def _compute(
    pictures: Stored,
    missing_M: Numbers,
    stamps: Sequence[bytes],
    model: FeatureModel,
    file: "FeatureCache",
    colours: Colours,
    progress: Callable[[float], None],
) -> dict[int, str]:
    """Add the missing pictures to the cache. Returns the error for each unreadable picture, by index."""
    failed: dict[int, str] = {}
    for start in range(0, len(missing_M), BLOCK):
        block_B = missing_M[start : start + BLOCK]
        pictures_NCHW, reasons = pictures.read(block_B, model.network.input_shape, colours, lambda *_: None)
        failed |= reasons
        file.add([stamps[number] for number in block_B.tolist() if number not in reasons], pictures_NCHW, model)
        progress((start + len(block_B)) / len(missing_M))
    return failed


def _without_contradictions(
    found: LabelledPictures, numbers_N: Numbers, pixels_N: npt.NDArray[Any]
) -> tuple[Numbers, tuple[str, ...]]:
    """Return the pictures that are in only one class of each question, and a message for each of the others."""
    assert found.labels_N is not None
    labels = found.labels_N.tolist()
    first: dict[bytes, int] = {}
    twice: dict[bytes, str] = {}
    questions = {at: question_of(name).encode(errors="replace") for at, name in enumerate(found.class_names)}
    digests = [each.tobytes() + questions.get(labels[at], b"") for at, each in zip(numbers_N, pixels_N, strict=True)]
    for number, digest in zip(numbers_N.tolist(), digests, strict=True):
        other = first.setdefault(digest, number)
        if labels[number] != labels[other] and digest not in twice:
            names = " and ".join(map(found.pictures.name_of, (other, number)))
            classes = _named(found, labels[other], labels[number])
            twice[digest] = f"{names} are the same picture in two classes{classes}: keep the right one"
    certain = [number for number, digest in zip(numbers_N.tolist(), digests, strict=True) if digest not in twice]
    return np.array(certain, np.int64), tuple(twice.values())


def _named(found: LabelledPictures, *labels: int) -> str:
    return f", {' and '.join(quoted(found.class_names[label]) for label in labels)}" if found.class_names else ""


class FeatureCache:
    """The file in `folder` for a model's features; `beside` has the other writer's. Any thread may `find`.

    Raises OSError if the disk is full.
    """

    def __init__(self, folder: Path, model: FeatureModel, beside: Path) -> None:
        self.path = folder / f"{model.precision}-{model.key.hex()[:8]}{SUFFIX}"
        self._other = beside / self.path.name
        self._record = model.record
        self._head = MAGIC + model.key
        self._lock = Lock()
        self._other_index = _PixelIndex()
        self._retain([row for row, record in enumerate(self.read()) if _is_whole(record)])
        _forget_others(self.path)

    def read(self, path: Path | None = None) -> npt.NDArray[Any]:
        """Memory-map all complete records. Returns no records if the file belongs to another model."""
        with suppress(FileNotFoundError, PermissionError), (path or self.path).open("rb") as file:
            whole = (os.fstat(file.fileno()).st_size - len(self._head)) // self._record.itemsize
            if file.read(len(self._head)) == self._head and whole > 0:
                return np.asarray(np.memmap(file, self._record, "r", len(self._head), (whole,)))
        return np.empty(0, self._record)

    def find(self, stamps: Sequence[bytes]) -> tuple[list[int], npt.NDArray[Any]]:
        """Return the indices of the stamps that are known, and a copy of their records."""
        with self._lock:
            rows_N = [self.rows.get(stamp, -1) for stamp in stamps]
            records = self.read()  # after the rows, which `add` lists only once they are written
            known = [at for at, row in enumerate(rows_N) if 0 <= row < len(records)]
            return known, records[[rows_N[at] for at in known]]

    @property
    def is_intact(self) -> bool:
        """False if somebody has deleted the file, or cut it short."""
        return self.path.exists() and len(self.read()) >= self._count

    def add(
        self,
        stamps: Sequence[bytes],
        pictures_NCHW: UInt8,
        model: FeatureModel,
        similar_NI: UInt8 | Float32 | None = None,
    ) -> None:
        """Add pictures. `similar_NI` are features from before compression, which are close enough but never shared."""
        records = np.zeros(len(stamps), self._record)
        for record, stamp, picture_CHW in zip(records, stamps, pictures_NCHW, strict=True):
            digest = sha256(picture_CHW.tobytes()).digest()
            record["stamp"], record["fold"] = stamp, digest[0] % FOLDS  # as `fold_of` does, without hashing twice
            record["grey"] = is_grey(picture_CHW[:, ::8, ::8].transpose(1, 2, 0))
            record["pixels"] = digest[:16] if similar_NI is None else bytes(16)
        if similar_NI is None:
            if len(new_M := self._copy_known(records)):
                size = max(1, BATCH // parallel.threads())  # so that more threads need no more memory
                batches = (pictures_NCHW[new_M[first : first + size]] for first in range(0, len(new_M), size))
                records["values"][new_M] = np.concatenate(list(parallel.mapped(model.extractor.stored, batches)))
        else:
            records["values"] = similar_NI
        for record in records:
            record["check"] = crc32(record.tobytes()[:-4])
        with self.path.open("r+b") as file:
            file.seek(len(self._head) + self._count * self._record.itemsize)  # a full disk may have left half a record
            file.write(records.tobytes())
        self.rows.update(zip(stamps, count(self._count)))
        self._count += len(stamps)

    def _copy_known(self, records: npt.NDArray[Any]) -> Numbers:
        """Fill in the values of pictures that either file has under another name. Returns the other pictures."""
        missing = list(range(len(records)))
        for known, index in ((self.read(), self._own_index), (self.read(self._other), self._other_index)):
            index.follow(known)
            found = {at: index.find(known, records["pixels"][at].tobytes()) for at in missing}
            for at, record in found.items():
                if record is not None:
                    records["values"][at] = record["values"]
            missing = [at for at, record in found.items() if record is None]
        return np.array(missing, np.int64)

    def forget_all_but(self, stamps: set[bytes]) -> None:
        """Remove the records of pictures that were deleted, and of their turned copies."""
        rows = {row for stamp, row in self.rows.items() if stamp in stamps}
        records = self.read()
        if len(rows) < len(self.rows) and len(records) >= self._count:
            owners = {pixels[:-1] for pixels in records["pixels"][list(rows)].tolist()}
            rows.update(row for stamp, row in self.rows.items() if stamp[:-1] in owners)
        if len(rows) < len(self.rows):
            _forget_sums(self.path)
        self._retain(sorted(rows))

    def _retain(self, rows: Sequence[int]) -> None:
        """Keep only these records, and erase the others."""
        records = self.read()
        size = self._record.itemsize
        stamps = records["stamp"].tobytes()
        unused = sorted(set(range(len(records))).difference(rows))
        is_whole = self.path.exists() and self.path.stat().st_size == len(self._head) + len(records) * size
        self._own_index = _PixelIndex()
        with self._lock:
            if is_whole and len(records) and len(unused) <= UNUSED_SHARE * len(records):
                self._erase([row for row in unused if any(records[row].tobytes())])
                places = rows
                self._count = len(records)
            else:
                write_atomic(self.path, self._head, *_runs(records.view(np.uint8).data, rows, size))
                places = range(len(rows))
                self._count = len(rows)
            self.rows = {
                stamps[row * STAMP_BYTES : (row + 1) * STAMP_BYTES]: at for at, row in zip(places, rows, strict=True)
            }

    def _erase(self, rows: Sequence[int]) -> None:
        with self.path.open("r+b") as file:
            for row in rows:
                file.seek(len(self._head) + row * self._record.itemsize)
                file.write(bytes(self._record.itemsize))


class _PixelIndex:
    """Finds records by their pixels. It reads each record once, as long as its file only grows."""

    def __init__(self) -> None:
        self._rows: dict[bytes, int] = {}
        self._count = 0
        self._last = b""

    def follow(self, records: npt.NDArray[Any]) -> None:
        """Add the records that are new, or start again if the file was rewritten."""
        if records[: self._count][-1:].tobytes() != self._last or len(records) < self._count:
            self._rows.clear()
            self._count = 0
        self._rows.update(zip(records["pixels"][self._count :].tolist(), count(self._count)))
        self._count = len(records)
        self._last = records[-1:].tobytes()

    def find(self, records: npt.NDArray[Any], pixels: bytes) -> np.void | None:
        """The record is checked, because the other writer may have erased it."""
        row = self._rows.get(pixels)
        if row is None:
            return None
        record: np.void = records[row : row + 1].copy()[0]
        return record if record["pixels"].tobytes() == pixels and _is_whole(record) else None


def _is_whole(record: np.void) -> bool:
    return bool(crc32(record.tobytes()[:-4]) == record["check"])


def _runs(whole: memoryview, rows: Sequence[int], size: int) -> Iterator[memoryview]:
    """Yield the records of these rows, with consecutive rows joined into one slice."""
    ends = [at for at, (one, other) in enumerate(pairwise(rows), 1) if other != one + 1]
    for begin, end in pairwise([0, *ends, len(rows)]):
        if begin < end:
            yield whole[rows[begin] * size : (rows[end - 1] + 1) * size]


def _forget_others(path: Path) -> None:
    """Remove the least recently used cache files, which are for backbones that the fleet no longer uses."""
    path.touch()
    others = (other for other in path.parent.glob(f"*{SUFFIX}") if other != path)
    for other in sorted(others, key=lambda other: other.stat().st_mtime_ns, reverse=True)[SPARE_FILES:]:
        _forget_sums(other)
        _forget_sums(other, SENT_SUFFIX)
        other.with_suffix(NOISE_SUFFIX).unlink(missing_ok=True)
        other.unlink()


def _forget_sums(cache: Path, suffix: str = SUMS_SUFFIX) -> None:
    for file in cache.parent.glob(f"{cache.stem}.*{suffix}"):
        file.unlink(missing_ok=True)


def sums_of(features: Features) -> FeatureSums:
    """Sum the features of all pictures, block by block. Raises TrainerError for an fp32 model."""
    values = features.records["values"]
    if values.dtype != np.uint8:
        raise TrainerError(f"the model computes features of {values.dtype}: expected codes of 8 bits")
    total = FeatureSums.none(values.shape[1])
    for numbers_B, rows_VB in _orientations(features):
        total += flips.sums_of(values[rows_VB], features.labels_N[numbers_B], features.folds_N[numbers_B])
    return total


def few_rows_of(features: Features) -> Rows | None:
    """Return the rows behind `sums_of`, if there are fewer of them than features."""
    values = features.records["values"]
    blocks = list(_orientations(features))
    if values.dtype != np.uint8 or not 0 < sum(rows_VB.size for _, rows_VB in blocks) < values.shape[1]:
        return None
    parts = []
    for _, rows_VB in blocks:
        means_BI, contrasts_DI = flips.means_and_contrasts(values[rows_VB])
        is_picture = np.arange(rows_VB.size) < len(means_BI)
        parts.append(np.column_stack([np.vstack([coarse(means_BI), contrasts_DI]), is_picture]))
    numbers_R = np.concatenate([np.tile(numbers_B, len(rows_VB)) for numbers_B, rows_VB in blocks])
    return Rows(np.vstack(parts), features.labels_N[numbers_R], features.folds_N[numbers_R])


def _orientations(features: Features) -> Iterator[tuple[Numbers, Numbers]]:
    """Yield blocks of pictures that have the same turns, with their own rows followed by those of their copies."""
    turns_N = np.zeros(len(features), np.int64) if features.turns_N is None else features.turns_N
    rows_VN = np.vstack([features.rows_N, *(() if features.copies_NT is None else features.copies_NT.T)])
    for used in np.unique(turns_N).tolist():
        places_V = [0, *(at for at, turn in enumerate(Turn.ALL, 1) if turn & used)]
        numbers_M = np.flatnonzero(turns_N == used)
        size = READ_RECORDS // len(places_V)
        for start in range(0, len(numbers_M), size):
            numbers_B = numbers_M[start : start + size]
            yield numbers_B, rows_VN[:, numbers_B][places_V]
