"""Measures the size, error and time of compression recipes on this device's latest update."""

import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.edge.storage import outbox
from bitfleet.edge.training.task import TrainerError, TrainingResult, read_result
from bitfleet.protocol.codec.payload import Content, Header, decode, encode
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.architecture import Role, Tensors

SHOWN: Final = (
    *("fp32", "half", "uniform:8", "uniform:4", "uniform:4+huffman", "uniform:4+rc", "sign", "stosign"),
    *("eden:0.5", "eden:1", "eden:2", "eden:4", "topk:0.01", "stc:0.01", "stc:0.0025", "stc:0.0025+rc"),
    *("global+stc:0.0025+context", "fedzip:z=0.2,k=3", "step:0.002+rc", "klt:0.02"),
)
"""One or two of each kind."""


@dataclass(frozen=True, slots=True)
class Measured:
    """One recipe measured on one update.

    `error` is ‖decoded − update‖²/‖update‖² of the weights, without error feedback.
    """

    recipe: str
    payload_bytes: int
    bpp: float
    error: float
    encode_ms: float
    decode_ms: float


def last_update(work: Path) -> TrainingResult:
    """Read the result of the latest training. Raises TrainerError if it is missing or damaged."""
    path = work / "result.msgpack"
    if not path.exists():
        raise TrainerError(f"no update in {path}: expected one after the first round that this device trains in")
    update = read_result(path)
    return TrainingResult(outbox.dequantize_residual(update.tensors), update.report)


def measure(update: TrainingResult, recipe: str) -> Measured:
    """Encode and decode an update once. Raises Unsupported if there is no such recipe."""
    report = update.report
    usual = str(Recipe.parse(recipe))
    header = Header(report.architecture, usual, report.precision, Content.DELTA, report.samples, seed=1)
    began_ns = time.perf_counter_ns()
    payload = encode(header, update.tensors, np.random.default_rng(0))
    encoded_ns = time.perf_counter_ns()
    decoded = decode(payload)
    decoded_ns = time.perf_counter_ns()
    return Measured(
        recipe=usual,
        payload_bytes=len(payload),
        bpp=8 * len(payload) / sum(spec.size for spec in header.specs),
        error=_error([spec.name for spec in header.specs if spec.role is Role.WEIGHT], decoded.tensors, update.tensors),
        encode_ms=(encoded_ns - began_ns) / 1e6,
        decode_ms=(decoded_ns - encoded_ns) / 1e6,
    )


def _error(names: list[str], decoded: Tensors, update: Tensors) -> float:
    lost = sum(float(np.square(decoded[name] - update[name], dtype=np.float64).sum()) for name in names)
    whole = sum(float(np.square(update[name], dtype=np.float64).sum()) for name in names)
    return lost / whole if whole else 0.0
