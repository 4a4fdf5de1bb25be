"""The payload header, and the order of tensors that it implies.

Weights are encoded individually. The small "side" tensors follow in two groups:

weights        in the order of the table
deltas         side tensors that are sent as changes: gains, offsets, biases, steps
absolutes      side tensors that are sent as absolute values: moments, or all side tensors of a whole model
"""

import struct
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import cached_property, lru_cache
from typing import Final

import numpy as np

from bitfleet.protocol import networks
from bitfleet.protocol.codec.floats import Sizes
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.architecture import MOMENTS, Architecture, Role, TensorSpec
from bitfleet.protocol.model.precision import FP32, Precision, join, parse_several
from bitfleet.protocol.wire.reader import Reader
from bitfleet.protocol.wire.schema import Choice, Int, Text, key, pack, unpack

MAGIC: Final = b"BF"
VERSION: Final = 1
MAX_HEADER_BYTES: Final = 512
"""A header has only a few short strings and integers, so no valid one comes near this limit."""
PLANS: Final = 64
"""The number of parsed headers to cache. In a round, all devices of one precision send almost the same header."""
MAX_PICTURES: Final = 1 << 32
PRECISIONS: Final = Text(64)
"""Long enough for `MAX_PROFILES` names of seven characters, plus separators."""
MAX_SEED: Final = (1 << 32) - 1


class Content(IntEnum):
    """The kind of data in a payload.

    WEIGHTS is a whole model and DELTA its changes. PROFILES holds calibration results, and HEAD only the classifier's
    changes. VOTES and HEAD_VOTES hold a random bit for every shared value or every classifier value
    (`protocol.privacy.votes`). The value 3 must stay unused, because the first conformance vectors reject it.
    """

    WEIGHTS = 0
    DELTA = 1
    PROFILES = 2
    HEAD = 4
    VOTES = 5
    HEAD_VOTES = 6


VOTED: Final = frozenset({Content.VOTES, Content.HEAD_VOTES})
"""Contents that hold votes. They cannot be decoded to values without the step from the offer."""


@dataclass(frozen=True, slots=True)
class Header:
    """The header of a payload.

    `precision` is one precision, or several joined by `+`, whose profiles follow in that order. `seed` seeds shared
    randomness such as rotations: weight tensor i, counted from 0, uses word i of its `rotation.stream`.
    """

    architecture: str = key(1, Text(128))
    recipe: str = key(2, Text(64))
    precision: str = key(3, PRECISIONS)
    content: Content = key(4, Choice(Content))
    pictures: int = key(5, Int(0, MAX_PICTURES))
    seed: int = key(6, Int(0, MAX_SEED), default=0)

    @property
    def network(self) -> Architecture:
        return networks.parse(self.architecture)

    @property
    def precisions(self) -> tuple[Precision, ...]:
        """The precisions whose profiles the payload contains."""
        return parse_several(self.precision)

    @property
    def layout(self) -> "Layout":
        if self.content in {Content.HEAD, Content.HEAD_VOTES}:
            return layout_of_head(self.architecture)
        if self.content is Content.VOTES:
            return layout_of_shared(self.architecture)
        whole = self.content is Content.WEIGHTS
        shared = self.content is not Content.PROFILES
        return layout_of(
            self.architecture, self.precision, whole=whole, shared=shared, moments=whole or self.pictures > 0
        )

    @property
    def specs(self) -> tuple[TensorSpec, ...]:
        """The tensors that follow, in wire order."""
        return self.layout.specs


def header_bytes(header: Header) -> bytes:
    """Encode the start of a payload: magic, version and header."""
    packed = pack(header)
    return MAGIC + struct.pack("<BH", VERSION, len(packed)) + packed


def header_seed(recipe: Recipe, seed: int) -> int:
    """Truncate a seed to fit the header. Return 0 if the recipe needs no seed."""
    return seed & MAX_SEED if recipe.is_seeded else 0


def fp32_bytes(header: Header) -> int:
    """The length of a payload with these tensors at full precision."""
    plain = replace(header, recipe="fp32", seed=0)
    return len(header_bytes(plain)) + 4 * sum(spec.size for spec in header.specs)


def read_header(data: bytes | memoryview) -> tuple[Header, Reader]:
    """Return the header and a reader positioned at the first tensor.

    Raises:
        RemoteProtocolError: not a payload of this version, or a header with unknown or contradictory values.
    """
    reader = Reader(data)
    reader.expect_format(MAGIC, VERSION, "a bitfleet payload")
    (length,) = struct.unpack("<H", reader.take(2, "header length"))
    if length > MAX_HEADER_BYTES:
        raise Malformed(f"header of {length} bytes: expected at most {MAX_HEADER_BYTES}")
    return _header(bytes(reader.take(length, "header"))), reader


@lru_cache(maxsize=PLANS)
def _header(packed: bytes) -> Header:
    header = unpack(Header, packed)
    if str(Recipe.parse(header.recipe)) != header.recipe or join(header.precisions) != header.precision:
        raise Malformed(f"header names {header.recipe!r} at {header.precision!r}: not canonical")
    if header.network.spec != header.architecture:
        raise Malformed(f"header names {header.architecture!r}: not canonical")
    return header


@dataclass(frozen=True)
class Segment:
    """The range of `deltas` or `absolutes` that belongs to one profile, or to the shared tensors."""

    profile: str
    specs: tuple[TensorSpec, ...]
    first: int
    start: int

    @property
    def tensors(self) -> slice:
        """The range of tensor indices."""
        return slice(self.first, self.first + len(self.specs))

    @cached_property
    def place(self) -> slice:
        """The range of value indices."""
        return slice(self.start, self.start + sum(spec.size for spec in self.specs))

    @cached_property
    def moments(self) -> tuple[Sizes, Sizes]:
        """The indices of the means and of their variances among the segment's values."""
        roles = np.repeat([spec.role for spec in self.specs], [spec.size for spec in self.specs])
        return np.flatnonzero(roles == Role.MEAN), np.flatnonzero(roles == Role.VARIANCE)


@dataclass(frozen=True)
class Layout:
    """The tensors of one kind of payload, in wire order."""

    weights: tuple[TensorSpec, ...]
    deltas: tuple[TensorSpec, ...]
    absolutes: tuple[TensorSpec, ...]

    @property
    def specs(self) -> tuple[TensorSpec, ...]:
        return self.weights + self.deltas + self.absolutes

    @cached_property
    def delta_sizes(self) -> Sizes:
        return np.array([spec.size for spec in self.deltas], dtype=np.int64)

    @cached_property
    def absolute_sizes(self) -> Sizes:
        return np.array([spec.size for spec in self.absolutes], dtype=np.int64)

    @cached_property
    def delta_segments(self) -> tuple[Segment, ...]:
        """`deltas`, split into one contiguous segment per profile."""
        return _segments(self.deltas)

    @cached_property
    def absolute_segments(self) -> tuple[Segment, ...]:
        """`absolutes`, split into one contiguous segment per profile."""
        return _segments(self.absolutes)

    @cached_property
    def variances(self) -> Sizes:
        """The indices of the variances among the absolute values."""
        return np.flatnonzero(np.repeat([spec.role is Role.VARIANCE for spec in self.absolutes], self.absolute_sizes))


@lru_cache(maxsize=32)
def layout_of(architecture: str, precision: str, *, whole: bool, shared: bool, moments: bool = True) -> Layout:
    """The layout of a payload.

    Args:
        architecture: spec of the network.
        precision: the precision whose profile is included, or several joined by `+`.
        whole: whether it is a whole model, whose side tensors are absolute.
        shared: whether the shared tensors are included.
        moments: whether means and variances are included.

    Raises:
        RemoteProtocolError: there is no such architecture or precision.
    """
    tensors = networks.parse(architecture).tensors(*parse_several(precision))
    specs = [spec for spec in tensors if (shared or spec.profile) and (moments or spec.role not in MOMENTS)]
    side = [spec for spec in specs if spec.role is not Role.WEIGHT]
    return Layout(
        weights=tuple(spec for spec in specs if spec.role is Role.WEIGHT),
        deltas=() if whole else tuple(spec for spec in side if spec.role not in MOMENTS),
        absolutes=tuple(spec for spec in side if whole or spec.role in MOMENTS),
    )


def layout_of_shared(architecture: str) -> Layout:
    """The layout of changes to the tensors that all precisions share, without moments and steps.

    Raises:
        RemoteProtocolError: there is no such architecture.
    """
    return layout_of(architecture, str(FP32), whole=False, shared=True, moments=False)


@lru_cache(maxsize=32)
def layout_of_head(architecture: str) -> Layout:
    """The layout of a payload that holds only the classifier's weight and bias.

    Raises:
        RemoteProtocolError: there is no such architecture.
    """
    network = networks.parse(architecture)
    owned = {spec.role: spec for spec in network.tensors(FP32) if spec.owner == network.layers[-1].name}
    return Layout(weights=(owned[Role.WEIGHT],), deltas=(owned[Role.BIAS],), absolutes=())


def _segments(specs: tuple[TensorSpec, ...]) -> tuple[Segment, ...]:
    segments: list[Segment] = []
    first = start = 0
    for profile in dict.fromkeys(spec.profile for spec in specs):
        segments.append(Segment(profile, tuple(spec for spec in specs if spec.profile == profile), first, start))
        first = segments[-1].tensors.stop
        start = segments[-1].place.stop
    return tuple(segments)
