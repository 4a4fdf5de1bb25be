"""The memory that the training engine needs, worked out from the layer table before it starts.

The engine places its buffers by `Layout`, and the aggregator uses `peak_bytes` to decide what a device can train.

A pass over L layers has 2L moments: layer i runs forward at moment i, and backward at moment 2L − 1 − i. Buffers that
are not needed at the same moment share memory. Layers before the first trained one have no backward pass, so they keep
nothing.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from math import ceil, prod
from typing import Final

from bitfleet.protocol.model.architecture import INPUT, Architecture, Kind, Layer, Norm
from bitfleet.protocol.model.method import Method, trained_network
from bitfleet.protocol.model.precision import Precision

ENGINE: Final = "engine"
"""A device that trains with the engine lists this among its codecs."""
TORCH_MEMORY_BYTES: Final = 1 << 30
"""The minimum memory for training with PyTorch. It needs half with its activations, and the system the rest."""
MEASURE_BATCH: Final = 64
"""The batch size outside training: large enough for batch statistics, small enough for a 1 GB board."""
MEASURE_PIXELS: Final = MEASURE_BATCH * 32 * 32
"""Larger pictures give the same statistics in smaller batches, down to the size of those that train."""
PIECE_BYTES: Final = 80 << 20
"""If pictures do not influence each other, a batch is trained in pieces whose buffers take at most this much.

A batch in one piece may also use the memory that gradients would take between pieces.
"""
PIECE_PIXELS: Final = 8 * 224 * 224
"""And a piece has at most this many pixels. Larger pieces are no faster."""
FROZEN_PIECE_BYTES: Final = 16 << 20
"""The limit for frozen layers, whose large activations would otherwise set the peak."""
PROCESS_BYTES: Final = 64 << 20
"""Python, NumPy, Pillow and the kernels' scratch memory."""
AGENT_BYTES: Final = 128 << 20
"""The agent beside its trainer, with its model and libraries. A device reports its memory without the system's."""
_MOST_FUSED_CHANNELS: Final = 2048
_MOST_FUSED_FLOATS: Final = 1 << 16
"""The limits of the kernels' scratch memory, as `can_fuse` in the engine's `engine.h` has them."""
_CACHE_LINE: Final = 64


class Buffer(StrEnum):
    """What a layer stores for each picture."""

    SUMS = "sums"  # float results, before normalisation and the quantizer
    OUT = "out"  # its output: one byte per value if quantized
    TRACE = "trace"  # one byte per value: where the gradient passes, or which input a pooling chose
    PASSED = "passed"  # the gradient of SUMS
    BACK = "back"  # the gradient of its input


@dataclass(frozen=True, slots=True, eq=False)
class Layout:
    """Where the buffers of a pass are, in bytes per picture.

    Attributes:
        places: the start and size of each buffer, by layer name and kind.
        size: the end of the last buffer.
        backward: the layers that have a backward pass.
        fused: the layers that one kernel convolves, normalises and quantizes. They keep no floats between the passes.
    """

    places: Mapping[tuple[str, Buffer], tuple[int, int]]
    size: int
    backward: frozenset[str]
    fused: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class _Need:
    key: tuple[str, Buffer]
    size: int
    first: int
    last: int

    def overlaps(self, other: "_Need") -> bool:
        return self.first <= other.last and other.first <= self.last


def trained_owners(network: Architecture, method: Method) -> frozenset[str]:
    """Return the layers and scale groups that a method trains.

    The last stage consists of the layers whose output has the same spatial size as the last convolution's.
    """
    body = network.layers[:-1]
    if method.tune:
        return frozenset(owner for layer in body[1:] for owner in (layer.name, layer.scale)) - {body[0].scale}
    if method.last:
        size = [layer.out_shape[1:] for layer in body if layer.kind is Kind.CONV][-1]
        return frozenset(layer.name for layer in body if layer.out_shape[1:] == size)
    return frozenset(layer.name for layer in body) if method.body else frozenset([*network.by_name, *network.scales])


@lru_cache(maxsize=64)
def layout(
    network: Architecture,
    precision: Precision,
    trained: frozenset[str] = frozenset(),
    first: int = 0,
    *,
    stored: bool = False,
) -> Layout:
    """Place the buffers of a pass, largest first, each at the lowest free address.

    By default nothing is trained. The pass begins with layer number `first`, and keeps its inputs elsewhere. Layers
    are fused only if it normalises by the `stored` moments.
    """
    rows = network.at(precision)
    learning = trained & {spec.owner for spec in network.tensors(precision)}
    backward: set[str] = set()
    for layer in rows.layers:
        if {layer.name, layer.scale} & learning or backward.intersection(layer.inputs):
            backward.add(layer.name)
    fuses = stored and network.norm is Norm.BATCH and 1 < precision.activation_bits <= 8
    fused = frozenset(layer.name for layer in rows.layers if fuses and _can_fuse(layer))
    placed: list[tuple[int, int, _Need]] = []
    needs = (need for need in _needs(rows, precision, backward, fused) if need.first >= first)
    for need in sorted(needs, key=lambda need: -need.size):
        start = 0
        size = ceil(need.size / _CACHE_LINE) * _CACHE_LINE
        for begin, end in sorted((begin, end) for begin, end, other in placed if other.overlaps(need)):
            if start + size > begin:
                start = max(start, end)
        placed.append((start, start + size, need))
    places = {need.key: (start, need.size) for start, _, need in placed}
    return Layout(places, max(end for _, end, _ in placed), frozenset(backward), fused)


def _can_fuse(layer: Layer) -> bool:
    """Whether a layer is a normalised depthwise or pointwise convolution of a size that the fused kernels take."""
    counts = layer.in_shape[0], layer.out_shape[0]
    if layer.kind is not Kind.CONV or not layer.norm:
        return False
    if any(count not in range(16, _MOST_FUSED_CHANNELS + 1, 8) for count in counts):
        return False
    window = layer.kernel, layer.stride, layer.padding
    if layer.groups > 1:
        return window in {(3, 1, 1), (3, 2, 1)} and layer.groups * layer.in_shape[2] <= _MOST_FUSED_FLOATS
    return window == (1, 1, 0) and prod(counts) <= _MOST_FUSED_FLOATS


def _needs(rows: Architecture, precision: Precision, backward: set[str], fused: frozenset[str]) -> Iterator[_Need]:
    forth = {layer.name: number for number, layer in enumerate(rows.layers)}
    back = {name: 2 * len(forth) - 1 - number for name, number in forth.items()}

    def last_read(name: str) -> int:
        readers = (layer for layer in rows.layers if name in layer.inputs)
        again = {layer.name: layer.name in backward and _reads_input_again(layer, precision) for layer in readers}
        return max(((back if twice else forth)[reader] for reader, twice in again.items()), default=len(forth) - 1)

    yield _Need((INPUT, Buffer.OUT), prod(rows.input_shape), 0, last_read(INPUT))
    for layer in rows.layers:
        name = layer.name
        count = prod(layer.out_shape)
        learns = layer.name in backward
        coded = bool(layer.scale) and rows.activation_bits(layer.scale, precision) <= 8
        weighted = layer.weight_shape is not None
        only_passes = layer.kind in {Kind.ADD, Kind.RECODE, Kind.PRELU}
        yield _Need((name, Buffer.OUT), count if coded else 4 * count, forth[name], last_read(name))
        if weighted and (coded or learns):
            keeps_sums = learns and name not in fused
            yield _Need((name, Buffer.SUMS), 4 * count, forth[name], (back if keeps_sums else forth)[name])
        if not learns:
            continue
        if coded or layer.relu or layer.kind is Kind.MAXPOOL:
            yield _Need((name, Buffer.TRACE), count, forth[name], back[name])
        used_until = max((back[source] for source in layer.inputs if source in backward), default=0)
        if name not in fused:
            yield _Need((name, Buffer.PASSED), 4 * count, back[name], max(back[name], used_until * only_passes))
        if used_until and not only_passes and layer.kind is not Kind.FEATURES:  # which has inputs of two shapes
            yield _Need((name, Buffer.BACK), 4 * prod(layer.in_shape), back[name], used_until)


def _reads_input_again(layer: Layer, precision: Precision) -> bool:
    return layer.weight_shape is not None or layer.kind is Kind.PRELU or takes_signs(layer, precision)


def takes_signs(layer: Layer, precision: Precision) -> bool:
    """Whether a layer's outputs are ±step."""
    return layer.kind is Kind.RECODE and layer.signed and precision.activation_bits == 1


@dataclass(frozen=True, slots=True)
class Plan:
    """How the engine runs a task. It depends only on the task, so every device adds up gradients in the same order.

    Attributes:
        trained: see `trained_owners`.
        frozen: the number of leading layers whose output depends only on the picture, and not on training. They run
            in a pass that does not train.
        piece: the most pictures in a pass that trains; `measured_piece` is for passes that do not.
        buffer_bytes: the memory for the buffers of any pass.
        keeps_gradients: whether weights' gradients are kept until the end of a step, to be added up or clipped.
            Otherwise each weight is updated as soon as its gradient is known.
    """

    trained: frozenset[str]
    frozen: int
    piece: int
    measured_piece: int
    buffer_bytes: int
    keeps_gradients: bool


def plan(network: Architecture, precisions: tuple[Precision, ...], method: Method, batch: int) -> Plan:
    trained = trained_owners(network, method)
    frozen = 0
    independent = method.stored or network.norm is Norm.GROUP
    if independent and method.base != "qat" and len(precisions) == 1:
        backward = layout(network, precisions[0], trained).backward
        frozen = next(number for number, row in enumerate(network.at(precisions[0]).layers) if row.name in backward)
    training = max(layout(network, precision, trained, frozen, stored=method.stored).size for precision in precisions)
    measuring = max(layout(network, precision).size for precision in precisions)
    is_clipped = method.stored and not method.tune
    needs_gradients = is_clipped or (method.base == "mqat" and len(precisions) > 1)
    piece = batch
    pixels = prod(network.input_shape[1:])
    measured_piece = min(MEASURE_BATCH, max(batch, MEASURE_PIXELS // pixels, 2))
    if independent:
        most = max(1, PIECE_PIXELS // pixels)
        if method.base != "qat":  # its steps follow the extremes of whole batches
            saved_bytes = _weight_bytes(network, method, trained) if method.tune and not needs_gradients else 0
            is_one_piece = batch * training <= PIECE_BYTES + saved_bytes
            piece = min(batch, most, batch if is_one_piece else max(1, PIECE_BYTES // training))
        measured_piece = max(1, min(MEASURE_BATCH, most, (FROZEN_PIECE_BYTES if frozen else PIECE_BYTES) // measuring))
    keeps_gradients = needs_gradients or piece < batch
    buffer_bytes = max(piece * training, measured_piece * measuring)
    return Plan(trained, frozen, piece, measured_piece, buffer_bytes, keeps_gradients)


def _weight_bytes(network: Architecture, method: Method, owners: frozenset[str]) -> int:
    """Return the size of the weights that train."""
    layers = trained_network(network.spec, str(method)).layers if method.centres else network.layers
    return sum(4 * prod(layer.weight_shape) for layer in layers if layer.weight_shape and layer.name in owners)


@lru_cache(maxsize=64)
def peak_bytes(network: Architecture, precisions: tuple[Precision, ...], method: Method, batch: int) -> int:
    """Predict the peak memory of the trainer process, without its pictures."""
    planned = plan(network, precisions, method, batch)
    weights = {layer.name: 4 * prod(layer.weight_shape) for layer in network.layers if layer.weight_shape}
    whole = sum(weights.values())
    trained = _weight_bytes(network, method, planned.trained)
    scratch = max(weights.values()) * (2 if network.norm is Norm.GROUP else 1)
    # NumPy computes PReLU and signs, and shows float activations to the search for steps, outside the layout.
    largest = 4 * max(prod(layer.out_shape) for layer in network.layers)
    copies = 3 if any(layer.kind is Kind.PRELU for layer in network.layers) else 0
    has_gradients = planned.keeps_gradients or method.tune  # not every agent frees them while it fine-tunes
    training = trained * (1 + method.tune + has_gradients) + max(copies, method.base == "qat") * largest * planned.piece
    measuring = max(copies, not precisions[0].is_float) * largest * planned.measured_piece
    return PROCESS_BYTES + whole + scratch + planned.buffer_bytes + max(training, trained + measuring)
