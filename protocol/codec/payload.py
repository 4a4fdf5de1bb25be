"""Encode and decode payloads: a device's update, or the global weights sent to devices.

Layout: `BF`, version byte 1, little-endian uint16 header length, msgpack header with integer keys, then the tensors
without names or lengths, since shapes come from the table: weights one by one, then small tensors in groups (`layout`).

Deltas carry new − base for every tensor but the moments; moments are absolute, as measured over `pictures` pictures,
and omitted if that is 0. Calibration results use the same format without the shared tensors. A device without PyTorch
sends only the classifier.

Error feedback: what a lossy codec drops this round is added to the next. S. P. Karimireddy, Q. Rebjock, S. U. Stich,
M. Jaggi, "Error Feedback Fixes SignSGD and other Gradient Compression Schemes", ICML 2019, arXiv 1901.09847. With delta
Δ, residual e and codec C:

    p = Δ + e        sent: C(p)        e' = p − C(p)

Momentum correction (`dgc`) lets the residual gain momentum as it would have in the model (Y. Lin et al.,
"Deep Gradient Compression", ICLR 2018, arXiv 1712.01887). The momentum u is reset wherever a value was sent:

    u = m·u + Δ        p = u + e        sent: C(p)        e' = p − C(p)        u' = 0 where C(p) ≠ 0

Only weights have a residual; side tensors are sent at 8 or 16 bits. The caller keeps e' and u' aside until the
aggregator's signed receipt says that C(p) was accepted, and discards them otherwise.

A residual goes stale as other devices change the model. It therefore decays with every round the device misses, and
after `MAX_AGE_ROUNDS` it is dropped.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.codec.base import PluginCodec, RowCodec, RunCodec, StepCodec, TensorCodec
from bitfleet.protocol.codec.coded import Coded, Dense, RunLayout, SignRun
from bitfleet.protocol.codec.layout import (
    MAGIC,
    MAX_HEADER_BYTES,
    MAX_PICTURES,
    MAX_SEED,
    PLANS,
    PRECISIONS,
    VERSION,
    VOTED,
    Content,
    Header,
    Layout,
    fp32_bytes,
    header_bytes,
    header_seed,
    read_header,
)
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.codec.rotation import stream
from bitfleet.protocol.codec.sparse import thinned
from bitfleet.protocol.codec.together import Grouped
from bitfleet.protocol.errors import LocalProtocolError, Malformed, RemoteProtocolError
from bitfleet.protocol.model.architecture import Role, Tensors, TensorSpec
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.wire.reader import Reader

__all__ = [
    "MAGIC",
    "MAX_HEADER_BYTES",
    "MAX_PICTURES",
    "MAX_SEED",
    "PRECISIONS",
    "VERSION",
    "VOTED",
    "CodedPayload",
    "Content",
    "Header",
    "Payload",
    "aged",
    "decode",
    "encode",
    "encode_with_feedback",
    "fp32_bytes",
    "header_bytes",
    "header_seed",
    "read",
    "read_header",
]

MOMENTUM: Final = 0.9
FADING: Final = 0.9
"""The decay of a residual for each round in which the device was not selected or its update was not accepted."""
MAX_AGE_ROUNDS: Final = 20
"""After this many rounds only an eighth of a residual would remain, and its direction would be out of date."""
_MOMENTUM_PREFIX: Final = "momentum/"
"""The name prefix of a weight's momentum u. It cannot clash with a tensor name."""
MAX_MAGNITUDE: Final = 1e30
"""Far above any value in a working network, yet representable by every codec."""


@dataclass(frozen=True, slots=True)
class Payload:
    """A decoded payload: its header and float32 tensors by name, in their table's shapes."""

    header: Header
    tensors: Tensors


@dataclass(frozen=True, slots=True)
class CodedPayload:
    """A validated payload whose weights are still compressed.

    Attributes:
        header: its header.
        apart: weights that were read one by one, by name.
        run: weights that were read in one pass, in the layout's order.
        deltas: all of `Layout.deltas`, concatenated.
        absolutes_N: all of `Layout.absolutes` likewise.
    """

    header: Header
    apart: Mapping[str, Coded]
    run: SignRun | None
    deltas: Grouped
    absolutes_N: Float32

    @property
    def weights(self) -> Mapping[str, Coded]:
        if self.run is None:
            return self.apart
        return {spec.name: part for spec, part in zip(self.header.layout.weights, self.run.parts(), strict=True)}

    @property
    def head(self) -> "CodedPayload":
        """The classifier's part of an update, as a separate payload."""
        if self.header.content is Content.HEAD:
            return self
        header = replace(self.header, content=Content.HEAD)
        layout = self.header.layout
        weight, bias = header.specs
        at = layout.deltas.index(bias)
        start = int(layout.delta_sizes[:at].sum())
        return CodedPayload(
            header,
            apart={weight.name: self.weights[weight.name]},
            run=None,
            deltas=self.deltas.part(slice(at, at + 1), slice(start, start + bias.size)),
            absolutes_N=np.zeros(0, dtype=np.float32),
        )

    def peaks_S(self) -> npt.NDArray[np.float64]:
        """Return each weight's largest magnitude, after rotation if it is rotated, in layout order."""
        if self.run is not None:
            return self.run.peaks().astype(np.float64)
        return np.array([self.apart[spec.name].peak() for spec in self.header.layout.weights], dtype=np.float64)


def encode_with_feedback(
    header: Header, tensors: Tensors, residual: Tensors, rng: np.random.Generator, steps: Sequence[float] = ()
) -> tuple[bytes, Tensors]:
    """Add the previous residual to the tensors and encode them. Tensors missing from `residual` count as zero.

    Returns:
        The payload, and the next residual, empty unless the recipe or its plug-in has feedback.
    """
    recipe = Recipe.parse(header.recipe)
    codec = recipe.weights
    if not (recipe.feedback or (isinstance(codec, PluginCodec) and codec.wants_feedback)):
        return encode(header, tensors, rng, steps), {}
    weights = [spec.name for spec in header.specs if spec.role is Role.WEIGHT]
    zero = np.float32(0)
    factor = np.float32(MOMENTUM if recipe.feedback == "dgc" else 0)
    speed = {name: tensors[name] + factor * residual.get(_MOMENTUM_PREFIX + name, zero) for name in weights}
    corrected = tensors | {name: speed[name] + residual.get(name, zero) for name in weights}
    payload = encode(header, corrected, rng, steps)
    sent = decode(payload).tensors
    left = {name: corrected[name] - sent[name] for name in weights}
    if factor:
        left |= {_MOMENTUM_PREFIX + name: np.where(sent[name] != 0, zero, speed[name]) for name in weights}
    return payload, left


def aged(residual: Tensors, rounds: int) -> Tensors:
    """Decay a residual that is `rounds` rounds old. A residual from the previous round is kept in full."""
    if not 0 <= rounds <= MAX_AGE_ROUNDS:
        return {}
    left = np.float32(FADING ** max(0, rounds - 1))
    return {name: left * values for name, values in residual.items()} if left < 1 else residual


def encode(header: Header, tensors: Tensors, rng: np.random.Generator, steps: Sequence[float] = ()) -> bytes:
    """Encode the tensors of one model.

    Args:
        header: names architecture, recipe, precision, content and the picture count of the moments.
        tensors: every tensor of `header.specs`, finite float32 in its shape.
        rng: for stochastic rounding.
        steps: one announced step per weight, for `stosign` or `step`. If empty, the codec's default applies.

    Raises:
        LocalProtocolError: a tensor is missing, has the wrong shape or is not finite, or the step count is wrong.
    """
    if header.content in VOTED:
        raise LocalProtocolError(f"content {header.content.name.lower()}: votes are drawn, not encoded")
    plan = _plan(header)
    body: list[bytes | memoryview] = []
    weights = [_checked(tensors, spec) for spec in plan.layout.weights]
    kept = thinned(weights, plan.recipe.share) if plan.recipe.together else weights
    for values_N, weight, codec in zip(kept, plan.weights, _codecs(plan, steps), strict=True):
        body.append(codec.encode(values_N, rng, weight.seed))
    for specs, sizes_S, group in (
        (plan.layout.deltas, plan.layout.delta_sizes, plan.recipe.deltas),
        (plan.layout.absolutes, plan.layout.absolute_sizes, plan.recipe.absolutes),
    ):
        if specs:
            body.append(group.encode(_concatenated(tensors, specs), sizes_S, rng))
    return b"".join([header_bytes(header), *body])


def _codecs(plan: "_Plan", steps: Sequence[float]) -> list[TensorCodec]:
    codecs = [weight.codec for weight in plan.weights]
    stepping = [codec for codec in codecs if isinstance(codec, StepCodec)] if steps else []
    if not stepping:
        return codecs
    if len(steps) != len(stepping):
        raise LocalProtocolError(f"{len(steps)} steps for {len(stepping)} weights: expected one per weight")
    return [codec.with_step(step) for codec, step in zip(stepping, steps, strict=True)]


def decode(data: bytes | memoryview) -> Payload:
    """Decode a payload.

    Raises:
        RemoteProtocolError: for any bytes that `encode` does not produce.
    """
    coded = read(data)
    layout = coded.header.layout
    weights = coded.weights
    tensors = {spec.name: weights[spec.name].values().reshape(spec.shape) for spec in layout.weights}
    for specs, values_N in ((layout.deltas, coded.deltas.values()), (layout.absolutes, coded.absolutes_N)):
        start = 0
        for spec in specs:
            tensors[spec.name] = values_N[start : start + spec.size].reshape(spec.shape)
            start += spec.size
    return Payload(coded.header, tensors)


def read(data: bytes | memoryview) -> CodedPayload:
    """Validate a payload like `decode`, but leave weights compressed if that saves work.

    Raises:
        RemoteProtocolError: for any bytes that `encode` does not produce.
    """
    header, reader = read_header(data)
    if header.content in VOTED:
        raise Malformed(f"content {header.content.name.lower()}: expected values, not votes")
    plan = _plan(header)
    nothing = np.zeros(0, dtype=np.float32)
    layout = plan.layout
    run = plan.run.read(reader) if plan.run else None
    apart = {} if run else _read_each(plan, reader)
    deltas = plan.recipe.deltas.read(reader, layout.delta_sizes) if layout.deltas else Dense(nothing)
    absolutes_N = plan.recipe.absolutes.read(reader, layout.absolute_sizes).values() if layout.absolutes else nothing
    if (absolutes_N[layout.variances] < 0).any():
        raise Malformed("a variance below zero")
    reader.finish()
    return CodedPayload(header, apart, run, deltas, absolutes_N)


def _read_each(plan: "_Plan", reader: Reader) -> dict[str, Coded]:
    weights = {}
    for weight in plan.weights:
        try:
            weights[weight.name] = weight.codec.read(reader, weight.count, weight.seed)
        except RemoteProtocolError as error:
            raise type(error)(f"tensor {weight.name}: {error}", error.refusal) from error
    return weights


@dataclass(frozen=True, slots=True)
class _Weight:
    """A weight tensor's name, size, seed and codec."""

    name: str
    count: int
    seed: int
    codec: TensorCodec


@dataclass(frozen=True)
class _Plan:
    """The layout and codecs that a header implies."""

    recipe: Recipe
    layout: Layout
    weights: tuple[_Weight, ...]

    @cached_property
    def run(self) -> RunLayout | None:
        """The layout for reading all weights in one pass, if the codec supports that."""
        codec = self.recipe.weights
        if not self.weights or not isinstance(codec, RunCodec):
            return None
        return codec.run([weight.count for weight in self.weights], [weight.seed for weight in self.weights])


def _plan(header: Header) -> _Plan:
    """Look up the cached plan. The picture count is capped at 1, so all devices in a round share one entry."""
    return _planned(replace(header, pictures=min(header.pictures, 1)))


@lru_cache(maxsize=PLANS)
def _planned(header: Header) -> _Plan:
    layout = header.layout
    recipe = Recipe.parse(header.recipe)
    seeds = stream(header.seed, 0, len(layout.weights)).tolist()
    counts = [spec.size for spec in layout.weights]
    codec = recipe.weights
    own: list[TensorCodec] = [codec] * len(counts)
    if isinstance(codec, RowCodec):  # outside the loop: this check is as slow as reading a tensor
        own = [codec.with_columns(spec.size // spec.shape[0]) for spec in layout.weights]
    elif isinstance(codec, PluginCodec):
        own = [replace(codec, shape=spec.shape) for spec in layout.weights]
    names = [spec.name for spec in layout.weights]
    return _Plan(recipe, layout, tuple(map(_Weight, names, counts, seeds, own)))


def _concatenated(tensors: Tensors, specs: Sequence[TensorSpec]) -> Float32:
    """Concatenate and check small tensors. They are checked individually only to name the invalid one."""
    values = np.concatenate([_shaped(tensors, spec) for spec in specs])
    if not _is_bounded(values):
        for spec in specs:
            _checked(tensors, spec)
    return values


def _checked(tensors: Tensors, spec: TensorSpec) -> Float32:
    values = _shaped(tensors, spec)
    if not _is_bounded(values):
        raise LocalProtocolError(f"tensor {spec.name} holds a value that is not finite or above {MAX_MAGNITUDE:g}")
    return values


def _is_bounded(values: Float32) -> bool:
    return bool(values.max() <= MAX_MAGNITUDE and values.min() >= -MAX_MAGNITUDE)  # also false for NaN


def _shaped(tensors: Tensors, spec: TensorSpec) -> Float32:
    if spec.name not in tensors:
        raise LocalProtocolError(f"tensor {spec.name} is missing")
    values = tensors[spec.name]
    if values.shape != spec.shape:
        raise LocalProtocolError(f"tensor {spec.name} has shape {values.shape}: expected {spec.shape}")
    return values.astype(np.float32, copy=False).reshape(-1)
