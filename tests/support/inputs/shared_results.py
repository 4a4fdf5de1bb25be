"""Let the tests of a process share costly results: synthetic pictures, the steps of random weights, and parsers."""

from functools import lru_cache, wraps
from hashlib import blake2b

import typer.testing

from bitfleet.export.calibration import synthetic
from bitfleet.protocol.model import initial
from bitfleet.protocol.model.precision import fitted_step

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
    typer.testing._get_command = lru_cache(typer.testing._get_command)  # CliRunner builds every command at each call
