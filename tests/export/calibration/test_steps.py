"""Steps that several rows share, and rare large activations."""

from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from bitfleet.export.calibration.calibrate import SAMPLED_ACTIVATIONS, activations, best_step, shared_step
from bitfleet.protocol.model.precision import activation_range

Values = npt.NDArray[Any]
UNSIGNED, SIGNED = (activation_range(8, signed=signed) for signed in (False, True))


def stored(values: Values, step: float, codes: tuple[int, int]) -> Values:
    return np.clip(np.rint(values / step), *codes) * step


@pytest.mark.scenario
def test_rare_large_values_count_with_their_full_error() -> None:
    """They are one in ten thousand, so a sample would probably miss them."""
    values = np.abs(np.random.default_rng(0).normal(0, 0.1, 40 * SAMPLED_ACTIVATIONS)).astype(np.float32)
    values[::10_000] = 20
    best = best_step(values, 8, signed=False)

    def error(step: float) -> float:
        return float(np.square(stored(values, step, UNSIGNED) - values).mean())

    assert error(best) <= min(error(20 / 255 * share) for share in np.linspace(0.1, 1, 40)) * 1.05


def test_rows_share_the_step_that_is_best_for_all() -> None:
    rng = np.random.default_rng(1)
    rows = [np.abs(rng.normal(0, size, 3000)).astype(np.float32) for size in (1, 5)]
    alone = [float(best_step(row, 4, signed=False)) for row in rows]
    codes = activation_range(4, signed=False)
    assert alone[0] < shared_step(activations(row, codes) for row in rows) <= alone[1]


def test_values_that_a_relu_cuts_off_do_not_widen_the_step() -> None:
    """One addend goes down to -100, where the sum is zero however it is clipped."""
    rng = np.random.default_rng(2)
    left = rng.normal(0, 1, 20_000).astype(np.float32)
    left[::50] = -100
    right = np.abs(rng.normal(0, 1, 20_000)).astype(np.float32)
    total = np.maximum(left + right, 0)
    step = float(shared_step([activations(total, UNSIGNED, [(left, SIGNED), (right, UNSIGNED)])]))
    kept = np.maximum(stored(left, step, SIGNED) + stored(right, step, UNSIGNED), 0)
    assert step < 0.1 < best_step(left, 8, signed=True)
    assert np.square(kept - total).mean() < 5e-4 * total.var()


@pytest.mark.parametrize("signed", [False, True])
def test_rows_of_zeros_have_a_step(signed: bool) -> None:
    zeros = np.zeros(10, np.float32)
    codes = activation_range(8, signed=signed)
    assert shared_step([activations(zeros, codes, [(zeros, SIGNED), (zeros, codes)])]) > 0
