"""The sums of each fold of a device's pictures, kept in files so that a new label does not add up all of them again.

A file names the pictures that it has. Those that were added since are summed on top, and the file is only rewritten
when they are many, which spares the SD card. If any of its pictures has changed, the fold is summed again.
"""

from contextlib import suppress
from functools import reduce
from operator import add
from pathlib import Path
from typing import Final
from zlib import crc32

import numpy as np
import numpy.typing as npt

from bitfleet.common.files.arrays import Arrays, DamagedArrays, read_arrays, write_arrays
from bitfleet.edge.inference.classifier.feature_cache import SUMS_SUFFIX, Features, sums_of
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums, symmetric

LEAST_PICTURES: Final = 256
"""A fold is written when this many of its pictures are in no file. Fewer are summed as quickly as a file is read."""
Keys = npt.NDArray[np.uint64]


def total_sums(features: Features) -> FeatureSums:
    """Like `sums_of`."""
    if len(features) < FOLDS * LEAST_PICTURES:
        return sums_of(features)
    return reduce(add, (fold_sums(features, fold) for fold in range(FOLDS)))


def fold_sums(features: Features, fold: int) -> FeatureSums:
    """Like `sums_of`, for the pictures of one fold."""
    is_many = len(features) >= FOLDS * LEAST_PICTURES
    features = features.take(np.flatnonzero(features.folds_N == fold))
    if features.file is None or not is_many:
        return sums_of(features)
    kind = "plain" if features.turns_N is None else "flipped"
    path = features.file.with_suffix(f".{kind}-{fold}{SUMS_SUFFIX}")
    keys_N = _keys(features)
    stored = _read(path, keys_N)
    if stored is None:
        added = features
        sums = sums_of(features)
    else:
        is_stored_N, sums = stored
        added = features.take(np.flatnonzero(~is_stored_N))
        if len(added):
            sums += sums_of(added)
    if len(added) >= LEAST_PICTURES:
        with suppress(OSError):  # a full disk only costs time
            _write(path, keys_N, sums)
    return sums


def _keys(features: Features) -> Keys:
    """Identify each picture's features together with its label and its flips."""
    checks_N = features.records["check"][features.rows_N].astype(np.uint64)
    pixels_N = np.frombuffer(features.records["pixels"][features.rows_N].tobytes(), np.uint64)[::2]
    flips_N = 0 if features.turns_N is None else features.turns_N
    kinds_N = (features.labels_N << 3 | flips_N).astype(np.uint64)
    return np.asarray(pixels_N ^ (checks_N << np.uint64(32)) ^ kinds_N, np.uint64)


def _write(path: Path, keys_N: Keys, sums: FeatureSums) -> None:
    triangle_N = sums.products_II[~np.tri(sums.inputs, k=-1, dtype=bool)]
    is_small = np.abs(triangle_N).max() <= np.iinfo(np.int32).max
    arrays: Arrays = {
        "keys": keys_N,
        "products": triangle_N.astype(np.int32) if is_small else triangle_N,
        "rows": np.array([[*kind, count] for kind, count in sums.pictures.items()]),
        "labelled": np.stack([sums.labelled[kind] for kind in sums.pictures]),
        "flipped": np.array([sums.turned]),
    }
    write_arrays(path, arrays, {}, lasting=False)


def _read(path: Path, keys_N: Keys) -> tuple[npt.NDArray[np.bool_], FeatureSums] | None:
    """Return which of the pictures a file has, and their sums. None if it has others too, or is damaged."""
    try:
        arrays, values = read_arrays(path)
    except (OSError, DamagedArrays):
        return None
    if "checksum" in values and values["checksum"] != _earlier_checksum(arrays):
        return None
    is_stored_N = np.isin(keys_N, arrays["keys"])
    if not np.array_equal(np.sort(keys_N[is_stored_N]), np.sort(arrays["keys"])):
        return None
    pictures = {(label, fold): count for label, fold, count in arrays["rows"].tolist()}
    labelled = dict(zip(pictures, arrays["labelled"], strict=True))
    products_II = symmetric(arrays["products"], arrays["labelled"].shape[1])
    return is_stored_N, FeatureSums(products_II, labelled, pictures, turned=int(arrays["flipped"][0]))


def _earlier_checksum(arrays: Arrays) -> int:
    """Earlier releases stored this among the values, since their `write_arrays` had no checksum."""
    checksum = 0
    for name, array in arrays.items():
        checksum = crc32(f"{name} {array.dtype.str} {array.shape}".encode(), crc32(array.tobytes(), checksum))
    return checksum
