"""An upper bound on the privacy loss of one round of votes. See docs/development/privacy-proof.md for the proof.

With n devices, limits ρ for ‖v‖ and θ for each |v| (`protocol.privacy.votes`), the Rényi divergence of order α between
the counts with the device's votes and with random ones in their place is at most ρ²·κ(α)/(α − 1) in both directions,

    κ(α) = max (E[(1 + θ·g)^β] − 1)/θ²        over β = α and β = 1 − α, and over how many of the other n − 1 devices
                                              lean as far as they can to 1, the rest leaning as far to 0

where g is the relative difference between a count's probabilities with and without one more vote, so 1 + θ·g is the
likelihood ratio. Losses add up over rounds. We compute integer orders only: (α − 1)·D is convex, so linear
interpolation also gives upper bounds.

I. Mironov, "Rényi Differential Privacy", CSF 2017, arXiv 1702.07476; ε from it as in C. Canonne, G. Kamath, T. Steinke,
"The Discrete Gaussian for Differential Privacy", NeurIPS 2020, arXiv 2004.00010, proposition 12.
"""

from functools import lru_cache
from math import sqrt
from typing import Final

import numpy as np

from bitfleet.aggregator.merge.fixed_point import Float64
from bitfleet.protocol.privacy.votes import LARGEST, UNIT

ORDERS: Final = (*range(2, 33), 64, 128, 256)
"""For an ε of 8 the best order is about 4, for 1 about 20, for 0.1 about 200."""
LEAN: Final = LARGEST / UNIT
"""θ."""
_GRID: Final = np.concatenate([np.linspace(1.05, 32, 600), np.linspace(32, 256, 225)[1:]])
_SPARE: Final = 1 + 1e-9
"""Margin for rounding errors in sums of a thousand doubles."""

NOTHING: Final = np.zeros(len(ORDERS))


def loss(squares: int, devices: int) -> Float64:
    """Return (α − 1) times the divergence of one round, for each α in `ORDERS`.

    Args:
        squares: the largest Σ k² of an update (`votes.squared_limit`).
        devices: the minimum number of votes in any sum.
    """
    return squares / UNIT**2 * _kappa(devices)


def epsilon(total: Float64, delta: float) -> float:
    """Return the smallest ε that holds for a sum of losses."""
    if not total.any():
        return 0.0
    divergence = np.interp(_GRID, (1, *ORDERS), (0, *total)) / (_GRID - 1)
    found = divergence + np.log1p(-1 / _GRID) - np.log(delta * _GRID) / (_GRID - 1)
    return max(0.0, float(found.min()))


def step_for(epsilon_: float, delta: float, rounds: int, clip: float, devices: int) -> float:
    """Return the smallest step that keeps `rounds` rounds within ε."""
    each = _kappa(devices)
    low, high = 0.0, 1.0  # bounds on ρ²
    while epsilon(rounds * high * each, delta) <= epsilon_:
        low = high
        high = 2 * high
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (middle, high) if epsilon(rounds * middle * each, delta) <= epsilon_ else (low, middle)
    return clip / sqrt(low) * (1 + 1e-6)  # margin for rounding each round's limit


@lru_cache(maxsize=8)
def _kappa(devices: int) -> Float64:
    """Return κ for each of `ORDERS`. Row a of axis A is the case in which a other devices lean towards 1."""
    likely = (1 + LEAN) / 2
    leaning = [np.ones(1)]
    for _ in range(devices - 1):
        leaning.append(np.convolve(leaning[-1], (1 - likely, likely)))
    others_AX = np.stack([np.convolve(leaning[a], leaning[devices - 1 - a][::-1]) for a in range(devices)])
    with_one = np.pad(others_AX, ((0, 0), (1, 0)))
    without = np.pad(others_AX, ((0, 0), (0, 1)))
    fair_AX = (with_one + without) / 2
    difference_AX = np.divide(with_one - without, 2 * fair_AX, out=np.zeros_like(fair_AX), where=fair_AX > 0)
    log_ratio_AX = np.log1p(LEAN * difference_AX)
    found = [
        max(float((fair_AX * np.expm1(power * log_ratio_AX)).sum(axis=1).max()) for power in (order, 1 - order))
        for order in ORDERS
    ]
    return np.array(found) * _SPARE / LEAN**2
