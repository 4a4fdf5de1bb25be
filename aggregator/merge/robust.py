"""Merge a round with a robust rule.

Updates are read once into a `Spool` on disk and then processed in slices, so memory holds only the model, one update
and one slice. They are sorted by digest, so their order of arrival does not affect the result.

The rule combines the shared tensors (weights, gains, offsets, biases). It either works coordinate by coordinate, or
selects updates that are then averaged exactly, with equal weights. A user's rule gets whole updates, in a mapped file.
Steps and moments belong to a precision and are always combined coordinate by coordinate, with equal weights. Steps are
logarithms, which preserves their order. For moments μ_k, σ_k² and a rule R,

    μ = R(μ_k)        σ² = R(σ_k² + (μ_k − μ)²)

This is ordinary pooling if R is the mean, and σ² is never negative.

If some updates contain only the classifier, a second pass applies the rule to the classifiers of all updates. The other
tensors come from the full updates.
"""

import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

import numpy as np

from bitfleet.aggregator.merge import MergeError, PartialSum, rules
from bitfleet.aggregator.merge.fixed_point import Float64
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.partial_sum import split_tensors
from bitfleet.aggregator.merge.rules import MEAN, Coordinates, Merging, Selection
from bitfleet.protocol import plugins
from bitfleet.protocol.codec.bitpack import choose
from bitfleet.protocol.codec.coded import Coded, Dense, Raw, Signs
from bitfleet.protocol.codec.layout import Segment, layout_of, layout_of_head
from bitfleet.protocol.codec.payload import CodedPayload, Content, read
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.precision import FP32, Float32, Precision, UInt8
from bitfleet.protocol.plugins import Kind, PluginError

SLICE_BYTES: Final = 1 << 23
"""Size of a float32 slice across all devices. A rule needs several times as much memory."""
_LARGEST_CHANGE: Final = 1e6
"""Far above any weight. A plug-in must not make a model that cannot be encoded for the next round."""
_ONES: Final = np.array([-1, 1], dtype=np.float32)

Column = tuple[str, str]
"""Kind and name of values that are stored together: a weight tensor, or the side tensors of a profile."""


@dataclass(frozen=True, slots=True)
class _Place:
    """The file offset of one update's column. It holds one bit per value if `scale` is set, otherwise float32."""

    start: int
    scale: float | None


class Spool:
    """Buffers a round's decoded updates in a temporary file in `folder`, to be read in slices across all devices.

    As float32, 200 updates of a full ResNet18 would take 9 GB, so one-bit weights stay packed until a slice is read.
    The file has no name, so a killed process or a full disk leaves nothing behind.

    Raises:
        OSError: the disk is full or failing.
    """

    def __init__(self, folder: Path) -> None:
        self._file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115 (closed by `__exit__`)
        self._folder = folder
        self._end = 0
        self._places: dict[Column, dict[int, _Place]] = {}
        self._sizes: dict[Column, int] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    @property
    def size_bytes(self) -> int:
        return self._end

    def add(self, column: Column, update: int, size: int, values: Coded) -> None:
        """Store one update's column; the column has `size` values in every update."""
        self._sizes[column] = size
        scale = None
        packed = np.zeros(0, dtype=np.uint8)
        match values:
            case Signs():
                scale = values.scale
                packed = values.packed
            case Raw():
                packed = values.packed
            case _:
                packed = np.ascontiguousarray(values.values(), dtype="<f4").view(np.uint8)
        self._places.setdefault(column, {})[update] = _Place(self._end, scale)
        self._end += self._file.write(packed.data)

    def columns(self, kind: str) -> list[str]:
        """Names of the columns of a kind, in the order in which they were added."""
        return [name for found, name in self._places if found == kind]

    def updates(self, column: Column) -> list[int]:
        """The updates that have a column, ascending."""
        return sorted(self._places.get(column, {}))

    def slices(self, column: Column) -> Iterator[tuple[slice, Float32]]:
        """Yield each slice's range and its values, float32[K, B], from the K updates that have the column."""
        self._file.flush()
        places = [self._places[column][update] for update in self.updates(column)]
        size = self._sizes[column]
        length = max(SLICE_BYTES // (4 * len(places)) // 8, 1) * 8  # slices must start on a byte boundary
        for start in range(0, size, length):
            here = slice(start, min(start + length, size))
            values_KB = np.empty((len(places), here.stop - here.start), dtype=np.float32)
            for row_B, place in zip(values_KB, places, strict=True):
                self._read(row_B, place, start)
            yield here, values_KB

    def matrix(self, columns: Sequence[Column], factors_K: Float64) -> Float32:
        """Return the columns side by side, read-only float32[K, N], with each row multiplied by its factor."""
        self._file.flush()
        with tempfile.TemporaryFile(dir=self._folder) as file:  # written first: a full disk would crash a mapping
            for update, factor in zip(self.updates(columns[0]), factors_K, strict=True):
                for column in columns:
                    row_B = np.empty(self._sizes[column], dtype=np.float32)
                    self._read(row_B, self._places[column][update], 0)
                    file.write(np.multiply(row_B, factor, out=row_B, casting="same_kind").data)
            file.flush()
            return np.asarray(np.memmap(file, dtype=np.float32, mode="r")).reshape(len(factors_K), -1)

    def _read(self, row_B: Float32, place: _Place, start: int) -> None:
        if place.scale is None:
            self._fill(row_B.view(np.uint8), place.start + 4 * start)
            return
        packed = np.empty(-(-row_B.size // 8), dtype=np.uint8)
        self._fill(packed, place.start + start // 8)
        row_B[:] = choose(packed, row_B.size, _ONES * np.float32(place.scale))

    def _fill(self, buffer: UInt8, offset: int) -> None:
        done = os.preadv(self._file.fileno(), [buffer.data], offset)
        if done != buffer.size:
            raise OSError(f"spool of updates: {done} bytes at {offset}, expected {buffer.size}")


WEIGHT: Final = "weight"
DELTAS: Final = "deltas"
"""The column kind for a profile's side tensors. Shared side tensors use the empty name."""
MEANS: Final = "means"
VARIANCES: Final = "variances"
SHARED: Final = ""

Fetch = Callable[[str], bytes]
"""Returns the payload with a given digest."""


@dataclass(frozen=True, slots=True)
class Entry:
    """An accepted update: its name, the digest of its payload, and the number of pictures that it claims."""

    name: str
    digest: str
    samples: int


@dataclass(frozen=True)
class MergeResult:
    """The result of a robust merge.

    Attributes:
        distances: each update's distance from the others or from the result, by name; empty without shared tensors.
        left_out: names of the rejected updates.
        alone: names of the classifier-only updates.
        spool_bytes: temporary disk space used.
    """

    model: GlobalModel
    distances: Mapping[str, float]
    left_out: frozenset[str]
    alone: frozenset[str]
    spool_bytes: int


def merge_robustly(
    base: GlobalModel,
    merging: Merging,
    entries: Iterable[Entry],
    fetch: Fetch,
    folder: Path,
    seen: Callable[[CodedPayload], object] = id,
) -> MergeResult:
    """Merge a round.

    Args:
        base: the model that devices started from.
        merging: any rule but the plain mean.
        entries: all accepted updates, in any order.
        fetch: reads payloads, some of them several times.
        folder: a folder with enough free space for the round's updates.
        seen: called once with every update.

    Raises:
        MergeError: there are too few updates for the rule, one has the wrong architecture, or a plug-in fails.
        OSError: the disk is full or failing; nothing is left on it.
    """
    ordered = sorted(entries, key=lambda entry: (entry.digest, entry.samples, entry.name))
    if not ordered:
        raise MergeError("no update to merge: expected at least one")
    with Spool(folder) as spool:
        work = _Work(base, merging, ordered, fetch, spool)
        for update in work.read():
            seen(update)
        profiles = {name: work.profile(name) for name in sorted(work.precisions)}
        shared, distances, left_out = work.settled()
        size_bytes = spool.size_bytes
    alone = frozenset(ordered[index].name for index in work.alone)
    if alone:
        everyone = [ordered[index] for index in sorted([*work.sharing, *work.alone])]
        with Spool(folder) as spool:
            of_heads = _Work(base, merging, everyone, fetch, spool, heads=True)
            for _ in of_heads.read():
                pass
            classifier, apart, rejected = of_heads.settled()
        shared = shared | classifier
        left_out = left_out | (rejected & alone)
        distances |= {name: apart[name] for name in alone}
    model = GlobalModel(base.architecture, shared, {**base.profiles, **profiles})
    return MergeResult(model, distances, left_out, alone, size_bytes)


class _Work:
    """The state of a merge in progress. With `heads`, only the classifiers are merged.

    Attributes:
        precisions: the precisions for which profiles were sent.
        sharing: indices of the entries with shared tensors.
        alone: indices of the classifier-only entries, which are merged later.
    """

    def __init__(
        self,
        base: GlobalModel,
        merging: Merging,
        entries: Sequence[Entry],
        fetch: Fetch,
        spool: Spool,
        *,
        heads: bool = False,
    ) -> None:
        self._base = base
        self._merging = merging
        self._entries = entries
        self._fetch = fetch
        self._spool = spool
        whole = layout_of(base.architecture, str(FP32), whole=False, shared=True)
        self._layout = layout_of_head(base.architecture) if heads else whole
        self._heads = heads
        self._factors_K: Float64 = np.zeros(0)
        self._norms: list[float] = []
        self.precisions: set[str] = set()
        self.sharing: list[int] = []
        self.alone: list[int] = []

    def read(self) -> Iterable[CodedPayload]:
        """Read each update once, and spool the values that are needed later."""
        for index, entry in enumerate(self._entries):
            update = self._read(entry)
            if update.header.architecture != self._base.architecture:
                raise MergeError(f"update of {update.header.architecture}: expected {self._base.architecture}")
            if update.header.content is Content.HEAD and not self._heads:
                self.alone.append(index)
                yield update
                continue
            self.precisions |= set(map(str, update.header.precisions))
            self._keep_profiles(index, update)
            if update.header.content is not Content.PROFILES:
                self.sharing.append(index)
                self._norms.append(rules.norm_of(update))
                if self._merging.rule != MEAN:
                    self._keep_shared(index, update)
            yield update
        self._factors_K = rules.factors(np.array(self._norms), self._merging.clip)

    def _read(self, entry: Entry) -> CodedPayload:
        update = read(self._fetch(entry.digest))
        return update.head if self._heads else update

    def _keep_shared(self, index: int, update: CodedPayload) -> None:
        weights = update.weights
        for spec in self._layout.weights:
            self._spool.add((WEIGHT, spec.name), index, spec.size, weights[spec.name])

    def _keep_profiles(self, index: int, update: CodedPayload) -> None:
        layout = update.header.layout
        for segment in layout.delta_segments:
            values = update.deltas.part(segment.tensors, segment.place)
            self._spool.add((DELTAS, segment.profile), index, segment.place.stop - segment.place.start, values)
        for segment in layout.absolute_segments if update.header.pictures else ():
            values_N = update.absolutes_N[segment.place]
            for kind, at in zip((MEANS, VARIANCES), segment.moments, strict=True):
                self._spool.add((kind, segment.profile), index, at.size, Dense(values_N.take(at)))

    # --- shared tensors ---

    def settled(self) -> tuple[Tensors, dict[str, float], frozenset[str]]:
        """The shared tensors, the distance of each update by name, and the names of rejected updates."""
        if not self.sharing:
            return self._base.shared, {}, frozenset()
        shared, distances_K, accepted = self._shared()
        names = [self._entries[index].name for index in self.sharing]
        rejected = frozenset(names) - {names[index] for index in accepted}
        return shared, dict(zip(names, distances_K.tolist(), strict=True)), rejected

    def _shared(self) -> tuple[Tensors, Float64, Sequence[int]]:
        """The shared tensors, the distance of each update, and the indices of the accepted ones."""
        everyone = range(len(self.sharing))
        coordinates = self._merging.coordinates
        selection = self._merging.selection
        if coordinates is not None:
            return *self._by_coordinates(coordinates), everyone
        if selection is not None:
            return self._by_selection(selection)
        if self._merging.is_plugin:
            return *self._by_plugin(), everyone
        samples = rules.weights([self._entries[index].samples for index in self.sharing])
        return self._added(everyone, samples), np.array(self._norms), everyone

    def _by_coordinates(self, rule: Coordinates) -> tuple[Tensors, Float64]:
        squares_K = np.zeros(len(self.sharing))
        moved = {}
        for column, base_N in self._columns():
            moved_N = np.empty_like(base_N)
            for here, values_KB in self._spool.slices(column):
                np.multiply(values_KB, self._factors_K[:, None], out=values_KB, casting="same_kind")
                delta_B = rule.settle(np.ascontiguousarray(values_KB.T))
                moved_N[here] = base_N[here] + delta_B
                np.subtract(values_KB, delta_B, out=values_KB, casting="same_kind")
                squares_K += np.square(values_KB, out=values_KB).sum(axis=1, dtype=np.float64)
            moved[column] = moved_N
        return self._named(moved), np.sqrt(squares_K)

    def _by_selection(self, rule: Selection) -> tuple[Tensors, Float64, list[int]]:
        gram_KK = np.zeros((len(self.sharing), len(self.sharing)))
        for column, _ in self._columns():
            for _, values_KB in self._spool.slices(column):
                wide_KB = values_KB.astype(np.float64)
                gram_KK += wide_KB @ wide_KB.T
        scores_K = rule.scores(squares_of(gram_KK * np.outer(self._factors_K, self._factors_K)))
        chosen = rule.chosen(scores_K)
        return self._added(chosen, [1] * len(chosen)), np.sqrt(scores_K), chosen

    def _by_plugin(self) -> tuple[Tensors, Float64]:
        bases = dict(self._columns())
        updates_KN = self._spool.matrix(list(bases), self._factors_K)
        pictures_K = np.array([self._entries[index].samples for index in self.sharing], dtype=np.int64)
        try:
            rule = plugins.find(Kind.MERGE_RULE, self._merging.rule)
            delta_N = rule.array("merge", updates_KN.shape[1:], updates_KN, pictures_K).astype(np.float64)
            if (peak := np.abs(delta_N).max()) > _LARGEST_CHANGE:
                raise rule.error(f"merge returned a change of {peak:g}: expected at most {_LARGEST_CHANGE:g}")
        except PluginError as error:
            raise MergeError(str(error)) from error
        deltas = np.split(delta_N, np.cumsum([base_N.size for base_N in bases.values()])[:-1])
        moved = {
            column: (bases[column] + delta).astype(np.float32) for column, delta in zip(bases, deltas, strict=True)
        }
        return self._named(moved), np.sqrt([np.square(update_N - delta_N).sum() for update_N in updates_KN])

    def _added(self, chosen: Sequence[int], weights: Sequence[int]) -> Tensors:
        """The weighted mean of some updates, which are read again and clipped."""
        total = PartialSum(self._base.architecture)
        for index, weight in zip(chosen, weights, strict=True):
            update = self._read(self._entries[self.sharing[index]])
            total.add(rules.scaled(update, float(self._factors_K[index])), weight)
        shared = total.finish(self._base).shared
        return (
            {spec.name: shared[spec.name] for spec in self._layout.specs if not spec.profile} if self._heads else shared
        )

    def _columns(self) -> Iterable[tuple[Column, Float32]]:
        """The shared columns with the base's values."""
        for spec in self._layout.weights:
            yield (WEIGHT, spec.name), self._base.shared[spec.name].reshape(-1)
        for segment in self._layout.delta_segments:
            yield (DELTAS, SHARED), _together(self._base.shared, segment)

    def _named(self, moved: Mapping[Column, Float32]) -> Tensors:
        found = {spec.name: moved[WEIGHT, spec.name].reshape(spec.shape) for spec in self._layout.weights}
        for segment in self._layout.delta_segments:
            found |= split_tensors(segment.specs, moved[DELTAS, SHARED])
        return {name: found[name] for name in self._base.shared if name in found}

    # --- profiles ---

    def profile(self, name: str) -> Tensors:
        """The profile of a precision, combined from the devices that sent it."""
        rule = self._merging.for_profiles
        profile = dict(self._base.with_profile(Precision.parse(name)).profiles[name])
        layout = layout_of(self._base.architecture, name, whole=False, shared=False)
        for segment in layout.delta_segments:
            moved_N = _together(profile, segment)
            for here, values_KB in self._spool.slices((DELTAS, name)):
                moved_N[here] = moved_N[here] + rule.settle(np.ascontiguousarray(values_KB.T))
            profile |= split_tensors(segment.specs, moved_N)
        for segment in layout.absolute_segments if self._spool.updates((MEANS, name)) else ():
            profile |= split_tensors(segment.specs, self._moments(name, segment, rule))
        return profile

    def _moments(self, name: str, segment: Segment, rule: Coordinates) -> Float32:
        moments_N = np.empty(segment.place.stop - segment.place.start, dtype=np.float32)
        mean_at, variance_at = segment.moments
        slices = zip(self._spool.slices((MEANS, name)), self._spool.slices((VARIANCES, name)), strict=True)
        for (here, means_KB), (_, variances_KB) in slices:
            mean_B = rule.settle(np.ascontiguousarray(means_KB.T, dtype=np.float64))
            spread_KB = variances_KB + np.square(means_KB - mean_B)
            moments_N[mean_at[here]] = mean_B
            moments_N[variance_at[here]] = rule.settle(np.ascontiguousarray(spread_KB.T))
        return moments_N


def squares_of(gram_KK: Float64) -> Float64:
    """Squared distances between K vectors from their inner products, never below zero."""
    own_K = gram_KK.diagonal()
    return np.maximum(own_K[:, None] + own_K - 2 * gram_KK, 0.0)


def _together(base: Tensors, segment: Segment) -> Float32:
    return np.concatenate([base[spec.plain_name].reshape(-1) for spec in segment.specs])
