"""A device's feature sums, and the files that spare it from adding them up, or sending them, again."""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import reduce
from operator import add
from pathlib import Path
from typing import Final
from zlib import crc32

import numpy as np
import numpy.typing as npt

from bitfleet.common.files.arrays import Arrays, DamagedArrays, read_arrays, write_arrays
from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.inference.classifier.feature_cache import SENT_SUFFIX, SUMS_SUFFIX, Features, sums_of
from bitfleet.protocol.classifier import feature_sums, sums_patch
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums, SumsHeader, symmetric
from bitfleet.protocol.classifier.sums_patch import MAX_RANK, Patch, SumsUpload, is_patch
from bitfleet.protocol.errors import Malformed, RemoteProtocolError
from bitfleet.protocol.wire.messages import StoredSums

# --- The sums of each fold ---
# They are kept in files, so that a new label does not add up all of them again.
#
# A file names the pictures that it has. Those that were added since are summed on top, and the file is only rewritten
# when they are many, which spares the SD card. If any of its pictures has changed, the fold is summed again.

LEAST_UNSTORED: Final = 256
"""A fold is written when this many of its pictures are in no file. Fewer are summed as quickly as a file is read."""
Keys = npt.NDArray[np.uint64]


def total_sums(features: Features) -> FeatureSums:
    """Like `sums_of`."""
    if len(features) < FOLDS * LEAST_UNSTORED:
        return sums_of(features)
    return reduce(add, (fold_sums(features, fold) for fold in range(FOLDS)))


def fold_sums(features: Features, fold: int) -> FeatureSums:
    """Like `sums_of`, for the pictures of one fold."""
    is_many = len(features) >= FOLDS * LEAST_UNSTORED
    features = features.take(np.flatnonzero(features.folds_N == fold))
    if features.file is None or not is_many:
        return sums_of(features)
    kind = "plain" if features.turns_N is None else "flipped"
    path = features.file.with_suffix(f".{kind}-{fold}{SUMS_SUFFIX}")
    keys_N = _keys(features)
    stored = _read_fold(path, keys_N)
    if stored is None:
        added = features
        sums = sums_of(features)
    else:
        is_stored_N, sums = stored
        added = features.take(np.flatnonzero(~is_stored_N))
        if len(added):
            sums += sums_of(added)
    if len(added) >= LEAST_UNSTORED:
        with suppress(OSError):  # a full disk only costs time
            _write_fold(path, keys_N, sums)
    return sums


def _keys(features: Features) -> Keys:
    """Identify each picture's features together with its label and its flips."""
    checks_N = features.records["check"][features.rows_N].astype(np.uint64)
    pixels_N = np.frombuffer(features.records["pixels"][features.rows_N].tobytes(), np.uint64)[::2]
    flips_N = 0 if features.turns_N is None else features.turns_N
    kinds_N = (features.labels_N << 3 | flips_N).astype(np.uint64)
    return np.asarray(pixels_N ^ (checks_N << np.uint64(32)) ^ kinds_N, np.uint64)


def _write_fold(path: Path, keys_N: Keys, sums: FeatureSums) -> None:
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


def _read_fold(path: Path, keys_N: Keys) -> tuple[npt.NDArray[np.bool_], FeatureSums] | None:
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


# --- The sums that were sent ---
# From these, a device makes the patch for the next ones (BF-292).
#
# Each set is a file beside the feature cache, named by its digest. It has the bytes that were sent, so a label writes a
# few kilobytes. A patch names its base. A new chain begins when one has grown long, or has a deleted picture in it.
#
# An offer says which sums the aggregator has. So receipts play no part, and a lost or damaged file only costs bytes.

MOST_FILES: Final = 64
"""The longest chain. Applying its patches takes about as long as reading the whole sums at its start."""
PRODUCTS_PER_BYTE: Final = 16
"""A patch with fewer bytes than P has values, divided by this, is sent without encoding the whole sums to compare."""

Section = tuple[SumsHeader, FeatureSums]


@dataclass(frozen=True)
class _Base:
    """Earlier sums. `chain` has the digests of their files, newest first, and `rank` counts the columns in those."""

    sums: FeatureSums
    chain: tuple[bytes, ...] = ()
    rank: int = 0

    @property
    def digest(self) -> bytes:
        return self.chain[0] if self.chain else b""

    def has_room_for(self, patch: Patch) -> bool:
        return len(self.chain) < MOST_FILES and self.rank + patch.rank <= MAX_RANK


def encode_upload(
    cache: Path,
    stored: StoredSums | None,
    labelled: Section,
    plain: Section | None = None,
    model_labelled: Section | None = None,
) -> SumsUpload:
    """Encode each section as a patch or whole, whichever is smaller. `stored` is None if patches are not offered."""
    sent = _SentSums(cache, stored)
    upload = SumsUpload(
        plain=sent.encode(*plain) if plain else b"",  # first, because these show whether pictures were deleted
        labelled=sent.encode(*labelled),
        model_labelled=sent.encode(*model_labelled, is_model_labelled=True) if model_labelled else b"",
    )
    sent.forget_others()
    return upload


class _SentSums:
    """The files beside one cache, during one upload."""

    def __init__(self, cache: Path, stored: StoredSums | None) -> None:
        self._cache = cache
        self._stored = stored
        self._has_lost_pictures = False
        self._sent = list[bytes]()

    def encode(self, header: SumsHeader, sums: FeatureSums, *, is_model_labelled: bool = False) -> bytes:
        """Encode sums, and keep them for the next upload."""
        stored = self._stored
        if stored is None:
            return feature_sums.encode_with_header(header, sums)
        header = replace(header, digest=sums_patch.digest_of(sums))
        base = self._load(stored.model_labelled if is_model_labelled else _nearest(stored, sums), sums.inputs)
        if not (is_model_labelled or sums.turned):
            self._has_lost_pictures = bool((sums.products_II.diagonal() < base.sums.products_II.diagonal()).any())
        self._sent.append(header.digest)
        patch = None if stored.needs_whole else sums_patch.make(base.sums, base.digest, header, sums)
        if patch and self._extends_chain(base, patch):
            if header.digest not in base.chain:  # a change was undone, and its patch would close a circle
                self._write(header.digest, patch)
            return patch
        whole = feature_sums.encode_with_header(header, sums)
        without_base = patch if patch and not base.digest else _patch_if_few(header, sums)
        if without_base and 2 * len(without_base) <= len(whole):  # it is slower to read, so it must save half
            self._write(header.digest, without_base)
        else:
            self._write(header.digest, whole)
        return min(whole, patch or whole, key=len)

    def forget_others(self) -> None:
        """Delete the files that neither these sums nor the aggregator's need, and any that have deleted pictures."""
        wanted = list(self._sent)
        if self._stored is not None and not self._has_lost_pictures:
            wanted += self._stored.flipped, self._stored.plain, self._stored.model_labelled
        needed = self._files_of(wanted)
        for path in self._cache.parent.glob(f"{self._cache.stem}.*{SENT_SUFFIX}"):
            if path not in needed:
                path.unlink(missing_ok=True)

    def _extends_chain(self, base: _Base, patch: bytes) -> bool:
        is_small = PRODUCTS_PER_BYTE * len(patch) < base.sums.products_II.size
        return is_small and not self._has_lost_pictures and base.has_room_for(sums_patch.read(patch))

    def _load(self, digest: bytes, inputs: int) -> _Base:
        """Return empty sums if these cannot be read."""
        with suppress(OSError, RemoteProtocolError):
            files = self._read_chain(digest)
            patches = [sums_patch.read(data) for data in reversed(files.values()) if is_patch(data)]
            whole = [data for data in files.values() if not is_patch(data)]
            sums = feature_sums.read(whole[0])[1] if whole else FeatureSums.none(inputs)
            if patches:
                _, sums = sums_patch.apply(sums, patches)
            return _Base(sums, tuple(files), sum(patch.rank for patch in patches))
        return _Base(FeatureSums.none(inputs))

    def _read_chain(self, digest: bytes) -> dict[bytes, bytes]:
        """Read the files of some sums by digest, newest first. Raises OSError or RemoteProtocolError."""
        files = dict[bytes, bytes]()
        while digest:
            if digest in files:
                raise Malformed(f"{self._path(digest)}: it is its own base")
            data = files[digest] = self._path(digest).read_bytes()
            digest = sums_patch.read(data).base if is_patch(data) else b""
        return files

    def _files_of(self, digests: Collection[bytes]) -> set[Path]:
        paths = set[Path]()
        for digest in digests:
            if self._path(digest) not in paths:
                with suppress(OSError, RemoteProtocolError):
                    paths.update(map(self._path, self._read_chain(digest)))
        return paths

    def _write(self, digest: bytes, data: bytes) -> None:
        with suppress(OSError):  # a full disk must not hold up the labels
            write_atomic(self._path(digest), data, lasting=False)

    def _path(self, digest: bytes) -> Path:
        return self._cache.with_suffix(f".{digest.hex()}{SENT_SUFFIX}")


def _patch_if_few(header: SumsHeader, sums: FeatureSums) -> bytes | None:
    """Sums of few pictures are far smaller as a patch without a base."""
    least_rank = sums.count + sums.turned
    if least_rank > MAX_RANK // 2:
        return None
    return sums_patch.make(FeatureSums.none(sums.inputs), b"", header, sums)


def _nearest(stored: StoredSums, sums: FeatureSums) -> bytes:
    """Select the base for sums of labelled pictures. Flipping a picture takes one column more than adding it."""
    if not sums.turned:
        return stored.plain
    is_mostly_plain = 2 * sums.turned < sums.count
    return stored.flipped or (stored.plain if is_mostly_plain else b"")
