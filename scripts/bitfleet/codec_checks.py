"""The contract of a codec, for `bitfleet.check_codec` and for our own. Each check raises PluginError."""

import tracemalloc
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import replace
from typing import Final

import numpy as np

from bitfleet.protocol.codec.base import decode_tensor, encode_tensor
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.plugins import Plugin, PluginError, describe

SEED: Final = 0x123456789ABCDEF0
"""Seeds have 64 bits, which is more than some generators accept."""
MEMORY_FACTOR: Final = 8
"""A device encodes beside its trainer, and the aggregator decodes whatever a device sends."""
LARGE: Final = (512, 512)
"""Large enough that a codec's tables do not count."""
LARGEST: Final = 1e4
"""An aggregator rejects updates with a larger norm."""
DAMAGED_BYTES: Final = 16
"""Lengths and counts come first."""


def check(codec: Plugin) -> None:
    for name, values in _tensors().items():
        try:
            check_round_trip(codec, values)
        except PluginError as error:
            raise PluginError(f"{error} (test tensor: {name})") from error
    _check_memory(codec)


def _tensors() -> dict[str, Float32]:
    columns = {
        "a single value": [3.5],
        "only zeros": np.zeros(17),
        "equal values": np.full(9, -2.25),
        "values of 1e-40": np.full(5, 1e-40),
        "values from 1e-30 to 1e4": [1e-30, -LARGEST, 0.0, -0.0, 7.0],
        "one value among zeros": np.eye(1, 5000, 4999)[0],
        "8193 values": np.sin(np.arange(8193)),
    }
    layers = {"a convolution": _noise((6, 5, 3, 3)), "a linear layer": _noise((3, 67))}
    return layers | {name: np.array(values, dtype=np.float32)[:, None] for name, values in columns.items()}


def check_round_trip(codec: Plugin, values: Float32) -> None:
    """Check that encoding is repeatable, and that the bytes are all that a decoder needs."""
    try:
        sender, twin, receiver = (replace(codec, instance=deepcopy(codec.instance)) for _ in range(3))
    except Exception as error:
        raise codec.error(f"it cannot be copied or pickled: {describe(error)}") from error
    data = _encode(sender, values)
    if _encode(twin, values) != data:
        raise codec.error("encode returned other bytes the second time: expected randomness only from rng and seed")
    at_sender = decode_tensor(sender, data, values.shape, SEED)
    try:
        at_receiver = decode_tensor(receiver, data, values.shape, SEED)
    except PluginError as error:
        raise codec.error(f"only the object that has encoded can decode: {_STATELESS}") from error
    if not np.array_equal(at_sender, at_receiver):
        raise codec.error(f"a copy of it decodes other values: {_STATELESS}")


_STATELESS: Final = "expected decode to depend only on its arguments"


def _check_memory(codec: Plugin) -> None:
    """Damaged data may raise any error. It catches a decoder that trusts a length."""
    values = _noise(LARGE)
    limit_bytes = MEMORY_FACTOR * values.nbytes
    with _memory_limit(codec, limit_bytes, f"a tensor of {values.nbytes:,} bytes"):
        decode_tensor(codec, _encode(codec, values), values.shape, SEED)
    small = _noise((20, 20))
    data = _encode(codec, small)
    with _memory_limit(codec, limit_bytes, "decoding damaged data"), warnings.catch_warnings(action="ignore"):
        for at in range(min(len(data), DAMAGED_BYTES)):
            try:
                decode_tensor(codec, data[:at] + bytes([data[at] ^ 0x7F]) + data[at + 1 :], small.shape, SEED)
            except PluginError as error:
                if isinstance(error.__cause__, MemoryError):
                    raise


@contextmanager
def _memory_limit(codec: Plugin, limit_bytes: int, task: str) -> Iterator[None]:
    was_tracing = tracemalloc.is_tracing()
    tracemalloc.start()
    tracemalloc.reset_peak()
    before_bytes, _ = tracemalloc.get_traced_memory()
    try:
        yield
        peak_bytes = tracemalloc.get_traced_memory()[1] - before_bytes
    finally:
        if not was_tracing:
            tracemalloc.stop()
    if peak_bytes >= limit_bytes:
        raise codec.error(f"it needs {peak_bytes:,} bytes of memory for {task}: expected below {limit_bytes:,}")


def _encode(codec: Plugin, values: Float32) -> bytes:
    return encode_tensor(codec, values, np.random.default_rng(0), SEED)


def _noise(shape: tuple[int, ...]) -> Float32:
    return np.random.default_rng(5).normal(size=shape).astype(np.float32)
