"""Find the compiled operators and register them with ONNX Runtime sessions."""

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from importlib import import_module
from types import ModuleType
from typing import Any, Final

from bitfleet.protocol import networks
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Architecture, Kind
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.operators.fusion import fused
from bitfleet.protocol.operators.onnx_file import metadata

BINARY: Final = "bitfleet.protocol.operators._binary"
QUANTIZED: Final = "bitfleet.protocol.operators._quantized"

_OURS: Final = b"\x12\x08bitfleet"
"""The producer's name, near the start of a file that `export.writer` wrote."""
NARROWEST: Final = 32
"""ResNet18's speed tables apply only to networks whose convolutions all have at least this many channels."""
FEWEST_OUTPUTS: Final = 20
"""Our kernels speed up low-bit convolutions that have at least this many output channels."""
AT_ONCE: Final = 32
"""Our kernels compute output channels in blocks of this size, even if a block is partly empty."""
LEAST_PRODUCTS: Final = 3_000_000
"""The fewest multiply-adds worth running in our kernels. Below this, converting layouts costs more than it saves."""
_CONVOLUTIONS: Final = (b"QLinearConv", b"BinaryConv", b"BinaryResidual")


@dataclass(frozen=True, slots=True)
class Operators:
    """The custom operators available to a runtime.

    Attributes:
        library: path of the library to register with a session's options, None without one.
        note: a human-readable explanation of how binary convolutions are computed.
    """

    library: str | None
    note: str


def operators(runtime_version: str) -> Operators:
    """Find the binary operators for this ONNX Runtime version. BITFLEET_KERNEL=plain disables them.

    They call ONNX Runtime's C functions by their index in its API table, so they are disabled for untested versions.
    """
    if os.environ.get("BITFLEET_KERNEL") == "plain":
        return Operators(None, "in standard operators, as BITFLEET_KERNEL=plain asks")
    module = _module(BINARY)
    if module is None:
        return Operators(None, "in standard operators: no C compiler was available when bitfleet was installed")
    if not module.runs_with(runtime_version):
        return Operators(
            None, f"in standard operators: ours were not tested with ONNX Runtime {runtime_version}, only up to 1.32"
        )
    return Operators(module.__file__, f"by our own kernels, path {module.chosen()}")


def register(options: Any, model: bytes, runtime_version: str, *, fuse: bool = True) -> bytes:
    """Register the operators that make a model faster with the `onnxruntime.SessionOptions` that will load it.

    Quantized convolutions are replaced with our operator where `speeds_up` says so, unless `fuse` is false.

    Returns:
        The model to load.
    """
    binary = operators(runtime_version).library
    if binary is None:
        return model
    options.register_custom_ops_library(binary)
    path = kernels(runtime_version)
    if not fuse or not path or _OURS not in model[:32] or not any(name in model for name in _CONVOLUTIONS):
        return model
    try:
        replaced = _replaced(path, metadata(model))
        if replaced is None:
            return model
        faster = fused(model, replaced)
    except (ValueError, LookupError):  # the model is corrupt; ONNX Runtime will report it
        return model
    options.register_custom_ops_library(import_module(QUANTIZED).__file__)
    return faster


def kernels(runtime_version: str) -> str:
    """Return this machine's kernel set, such as `avx2`, or an empty string if ONNX Runtime's kernels are used."""
    module = _module(QUANTIZED)
    return "" if module is None or operators(runtime_version).library is None else module.chosen() or ""


def speeds_up(path: str, network: Architecture, precision: Precision) -> bool:
    """Whether the kernel set `path` takes over any of a network at an integer precision.

    `register` applies this decision to a file, and `is_faster` selects the convolutions. A device's agent then times
    the result, and may keep ONNX Runtime's kernels instead.
    """
    is_ours = _selection(path, network, precision)
    ours = [row for row in network.layers if row.kind is Kind.CONV and is_ours(row.out_shape[0])]
    return sum(row.multiply_adds for row in ours) >= LEAST_PRODUCTS


def _selection(path: str, network: Architecture, precision: Precision) -> Callable[[int], bool]:
    """Return the predicate for `fused`. A network with depthwise convolutions is taken whole or not at all."""
    groups = [row.groups for row in network.layers if row.groups > 1]
    if not groups:
        return partial(is_faster, path, precision)
    return lambda _: bool(path) and min(groups) >= AT_ONCE and not precision.is_float


def is_faster(path: str, precision: Precision, outputs: int) -> bool:
    """Whether a convolution has enough output channels for the kernel set `path`. The limits were measured on x86."""
    weights = precision.weight_bits
    activations = precision.activation_bits
    if min(weights, activations) <= 4:
        return bool(path) and outputs >= FEWEST_OUTPUTS
    missing = -outputs % AT_ONCE
    return bool(path) and weights <= 8 and missing <= outputs / 4


def narrowest(network: Architecture) -> int:
    """Return the smallest number of output channels per group in any convolution."""
    return min(row.out_shape[0] // row.groups for row in network.layers if row.kind is Kind.CONV)


def _replaced(path: str, facts: dict[str, str]) -> Callable[[int], bool] | None:
    """Return the predicate for `fused`, or None to fuse nothing. Files without metadata are fused completely."""
    architecture = facts.get("bitfleet.architecture")
    precision = facts.get("bitfleet.precision")
    if architecture is None or precision is None:
        return lambda _: True
    try:
        parsed = Precision.parse(precision)
        network = networks.parse(architecture)
        return _selection(path, network, parsed) if speeds_up(path, network, parsed) else None
    except ProtocolError:
        return None


@cache
def _module(name: str) -> ModuleType | None:
    try:
        return import_module(name)
    except ImportError:  # not built everywhere
        return None
