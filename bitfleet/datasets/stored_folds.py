"""What a device stores to keep its folds steady (BF-240), in the work folder, where the trainer and camera read it."""

import os
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from hashlib import blake2b, file_digest
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from bitfleet.common.files.arrays import DamagedArrays, read_arrays, write_arrays
from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets.dataset import Numbers
from bitfleet.protocol.classifier.feature_sums import FOLDS, HELD_OUT_FOLDS
from bitfleet.protocol.wire.messages import FOLD_ORDERS

# --- The fold order ---
# It is settled when days or objects are first found, so that no training picture becomes a validation picture later.

OFFERED_ORDER_FILE: Final = "fold-order.offered"
ORDER_FILE: Final = "fold-order"
FEW_GROUPS: Final = 3
"""A device that begins with more uses order 0. Objects that several devices have then stay in one fold."""


def offer_fold_order(folder: Path, order: int) -> None:
    if order:
        folder.mkdir(parents=True, exist_ok=True)
        write_atomic(folder / OFFERED_ORDER_FILE, b"%d" % order)


def fold_order_for(folder: Path, groups: int) -> int:
    """Return the order for a device that has this many days or objects."""
    return _read_order(folder / ORDER_FILE, _read_order(folder / OFFERED_ORDER_FILE, 0) if groups <= FEW_GROUPS else 0)


def settle_fold_order(folder: Path, groups: int) -> None:
    if (folder / OFFERED_ORDER_FILE).exists():
        with suppress(OSError):  # a full disk must not fail the task
            write_atomic(folder / ORDER_FILE, b"%d" % fold_order_for(folder, groups))
            (folder / OFFERED_ORDER_FILE).unlink()


def _read_order(path: Path, default: int) -> int:
    try:
        return int(path.read_bytes()) % FOLD_ORDERS
    except (OSError, ValueError):
        return default


# --- The folds that the pictures were in when the device fine-tuned ---
# Folds follow from names and dates, and so may change with any new file. This record keeps the pictures that a backbone
# has learned from out of its validation. A picture is known by the digest of its file, and is never forgotten, because
# it may be deleted and come back.

TRAINED_FOLDS_FILE: Final = "trained-folds"
ASSUMED_FOLDS_FILE: Final = "trained-folds.assumed"
"""In the work folder. The second stands in for the first if that is missing."""
NEW: Final = -1
"""In place of the fold of a picture that the record does not have."""
STRAY_SHARE: Final = 0.1
"""A group may stay in validation if at most this share was trained on, such as a few copies. Only those leave it."""


class _Entry(NamedTuple):
    """`stamp` identifies a file's name, size and time, so that an unchanged file need not be read."""

    fold: int
    size: int
    stamp: int


_Record = dict[int, _Entry]
"""By the digest of each file."""


def keep_folds(groups_N: Numbers, folds_N: Numbers, remembered_N: Numbers) -> Numbers:
    """Return groups to their remembered folds. If that leaves no validation pictures, the first new group validates."""
    is_known_N = remembered_N != NEW
    if not is_known_N.any():
        return folds_N
    counts_GF = np.zeros((groups_N.max() + 1, FOLDS), np.int64)
    np.add.at(counts_GF, (groups_N[is_known_N], remembered_N[is_known_N]), 1)
    is_trained_G = counts_GF[:, HELD_OUT_FOLDS:].sum(axis=1) > STRAY_SHARE * counts_GF.sum(axis=1)
    counts_GF[is_trained_G, :HELD_OUT_FOLDS] = 0
    is_new_N = counts_GF.sum(axis=1)[groups_N] == 0
    kept_N = np.where(is_new_N, folds_N, counts_GF.argmax(axis=1)[groups_N])
    if kept_N.min() >= HELD_OUT_FOLDS and is_new_N.any():
        kept_N[groups_N == groups_N[is_new_N].min()] = 0
    is_stray_N = (kept_N < HELD_OUT_FOLDS) & (remembered_N >= HELD_OUT_FOLDS)
    return np.where(is_stray_N, remembered_N, kept_N)


def remembered_folds(folder: Path, paths: Sequence[Path]) -> Numbers:
    """Return the fold that each picture had in its last fine-tuning, or `NEW`."""
    record = _read_record(folder)
    folds_N = np.full(len(paths), NEW)
    if not record:
        return folds_N
    sizes = {entry.size for entry in record.values()}
    known = _digests_by_stamp(record)
    for at, path in enumerate(paths):
        with suppress(OSError):  # a picture that cannot be read is not validated either
            size, stamp = _size_and_stamp(path)
            if stamp in known:
                folds_N[at] = record[known[stamp]].fold
            elif size in sizes and (entry := record.get(_digest_file(path))):
                folds_N[at] = entry.fold
    return folds_N


def remember_folds(folder: Path, paths: Sequence[Path], folds_N: Numbers) -> None:
    """Add the pictures of a fine-tuning, before it begins. Raises OSError if the disk is full."""
    stored = _read_file(folder / TRAINED_FOLDS_FILE)
    before = stored or _read_file(folder / ASSUMED_FOLDS_FILE)
    record = before | _entries_of(paths, folds_N, before)
    if record != stored:
        _write_file(folder / TRAINED_FOLDS_FILE, record)
    (folder / ASSUMED_FOLDS_FILE).unlink(missing_ok=True)


def assume_folds(folder: Path, paths: Sequence[Path], folds_N: Numbers) -> None:
    """Take the present folds for those of a fine-tuning, if its record is missing or damaged."""
    if not _read_record(folder):
        with suppress(OSError):  # a full disk must not hold up the labels
            _write_file(folder / ASSUMED_FOLDS_FILE, _entries_of(paths, folds_N, {}))


def _entries_of(paths: Sequence[Path], folds_N: Numbers, record: _Record) -> _Record:
    """Of identical files, the one in the highest fold counts. Validation has the lowest."""
    entries = dict[Path, _Entry]()
    for fold, path in sorted(zip(folds_N.tolist(), paths, strict=True)):
        with suppress(OSError):  # a picture that cannot be read is not trained on either
            entries[path] = _Entry(fold, *_size_and_stamp(path))
    known = _digests_by_stamp(record)
    unique = _unique_stamps(entries.values())
    added = _Record()
    for path, entry in entries.items():
        with suppress(OSError):
            is_known = entry.stamp in known and entry.stamp in unique
            added[known[entry.stamp] if is_known else _digest_file(path)] = entry
    return added


def _digests_by_stamp(record: _Record) -> dict[int, int]:
    unique = _unique_stamps(record.values())
    return {entry.stamp: digest for digest, entry in record.items() if entry.stamp in unique}


def _unique_stamps(entries: Iterable[_Entry]) -> set[int]:
    """Uncompressed files from one archive may share their name, size and time."""
    return {stamp for stamp, count in Counter(entry.stamp for entry in entries).items() if count == 1}


def _size_and_stamp(path: Path) -> tuple[int, int]:
    found = os.stat(path)  # noqa: PTH116 (twice as fast)
    stamp = blake2b(os.fsencode(f"{path.name} {found.st_size} {found.st_mtime_ns}"))
    return found.st_size, _as_number(stamp.digest())


def _digest_file(path: Path) -> int:
    with path.open("rb") as file:
        return _as_number(file_digest(file, "sha256").digest())


def _as_number(digest: bytes) -> int:
    return int.from_bytes(digest[:8], "little")


def _read_record(folder: Path) -> _Record:
    return _read_file(folder / TRAINED_FOLDS_FILE) or _read_file(folder / ASSUMED_FOLDS_FILE)


def _read_file(path: Path) -> _Record:
    try:
        rows_N4 = read_arrays(path)[0]["pictures"]
    except (OSError, DamagedArrays, KeyError):
        return {}
    return {digest: _Entry(*entry) for digest, *entry in rows_N4.tolist()}


def _write_file(path: Path, record: _Record) -> None:
    rows_N4 = np.array([(digest, *entry) for digest, entry in record.items()], "<u8")
    write_arrays(path, {"pictures": rows_N4}, {}, lasting=True)
