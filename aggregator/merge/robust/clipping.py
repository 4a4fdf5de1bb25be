"""Clip the norm of updates, to limit how far a single device can move the model.

Z. Sun, P. Kairouz, A. T. Suresh, H. B. McMahan, "Can You Really Backdoor Federated Learning?", 2019, arXiv 1911.07963:
Δ·min(1, τ/‖Δ‖), over all shared tensors together. Clipping alone has no breakdown point: f of n clipped updates can
still move the mean by τ·f/n. Using the median norm as τ needs no tuning, and works while fewer than half of the updates
are malicious.

Updates are still weighted by their number of pictures. Devices can lie about it, so it is capped at the median.
"""

from collections.abc import Sequence
from dataclasses import replace
from math import hypot

import numpy as np

from bitfleet.aggregator.merge.fixed_point import Float64
from bitfleet.protocol.codec.coded import Coded, Dense, RotatedSigns, Signs
from bitfleet.protocol.codec.payload import CodedPayload
from bitfleet.protocol.codec.together import Grouped, Ranged


def norm_of(update: CodedPayload) -> float:
    """Euclidean norm of an update's shared tensors, or an upper bound; steps and moments do not count."""
    shared = [part for part in update.header.layout.delta_segments if not part.profile]
    sides = [update.deltas.part(segment.tensors, segment.place).norm() for segment in shared]
    return hypot(*sides, *(coded.norm() for coded in update.weights.values()))


def whole_norm(update: CodedPayload) -> float:
    """Euclidean norm of all deltas, steps included, or an upper bound; moments do not count."""
    weights = [coded.norm() for coded in update.apart.values()] if update.run is None else [update.run.norm()]
    return hypot(update.deltas.norm(), *weights)


def factors(norms_K: Float64, limit: float | None) -> Float64:
    """Return each update's clipping factor, float64[K]. `limit` is None for no clipping, 0 for the median norm."""
    if limit is None or not norms_K.size:
        return np.ones_like(norms_K)
    most = limit or float(np.median(norms_K))
    return np.divide(most, norms_K, out=np.ones_like(norms_K), where=norms_K > most)


def weights(samples: Sequence[int]) -> list[int]:
    """Cap each update's number of pictures at the median."""
    most = int(np.median(samples)) if samples else 0
    return [min(count, most) for count in samples]


def scaled(update: CodedPayload, factor: float) -> CodedPayload:
    """Multiply an update's deltas by `factor`, without decoding them if possible. Moments are unchanged."""
    if factor == 1:
        return update
    run = update.run and replace(update.run, scales_B=update.run.scales_B * np.float32(factor))
    apart = {name: _scaled(coded, factor) for name, coded in update.apart.items()}
    return replace(update, run=run, apart=apart, deltas=_grouped(update.deltas, factor))


def _scaled(coded: Coded, factor: float) -> Coded:
    match coded:
        case Signs():
            return replace(coded, scale=coded.scale * factor)
        case RotatedSigns():
            return replace(coded, scales_B=coded.scales_B * np.float32(factor))
        case _:
            return Dense(coded.values() * np.float32(factor))


def _grouped(deltas: Grouped, factor: float) -> Grouped:
    if isinstance(deltas, Ranged):
        return replace(deltas, low_S=deltas.low_S * factor, high_S=deltas.high_S * factor)
    return Dense(deltas.values() * np.float32(factor))
