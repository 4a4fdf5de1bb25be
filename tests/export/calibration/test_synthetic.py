"""Synthetic photographs for calibration."""

from inspect import unwrap

import numpy as np
import pytest

from bitfleet.export.calibration.synthetic import pictures


@pytest.mark.smoke
@pytest.mark.parametrize("shape", [(3, 64, 64), (1, 28, 28), (3, 48, 96), (3, 1, 1)])
def test_the_same_seed_gives_the_same_pictures(shape):
    made = pictures(3, shape)
    assert made.shape == (3, *shape)
    assert made.dtype == np.uint8
    assert np.array_equal(made, unwrap(pictures)(3, shape))  # without the tests' cache
    assert not np.array_equal(made, pictures(3, shape, seed=1))


def test_neighbouring_pixels_are_alike_as_in_photographs():
    made = pictures(8, (3, 64, 64)).astype(float)
    steps = np.abs(np.diff(made, axis=3))
    assert np.median(steps) < 10, "mostly smooth"
    assert steps.max() > 60, "with edges"
    assert 30 < made.std() < 90
