"""Let the tests of a process share two costly inputs: synthetic pictures, and the first steps of random weights."""

from functools import lru_cache, wraps
from hashlib import blake2b

from export.calibration import synthetic
from protocol.model import initial
from protocol.model.precision import fitted_step

_drawn = lru_cache(maxsize=32)(synthetic.pictures)
_steps = {}


@wraps(synthetic.pictures)
def _pictures(count, shape, seed=0):
    return _drawn(count, tuple(shape), seed).copy()


def _fitted_step(weight_OX, bits):
    key = blake2b(weight_OX.tobytes()).digest(), weight_OX.shape, bits
    if key not in _steps:
        _steps[key] = fitted_step(weight_OX, bits)
    return _steps[key].copy()


def share() -> None:
    synthetic.pictures = _pictures
    initial.fitted_step = _fitted_step
