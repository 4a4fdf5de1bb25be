"""A residual at one byte per weight, which spares an SD card three quarters of the writing.

That suits fine-tuning, which takes a few rounds. From scratch, a residual collects tiny changes over hundreds of
rounds, which rounding would lose. The arrays have new names, so an older agent finds no residual in them.
"""

from typing import Final

import numpy as np

from bitfleet.common.files.arrays import Arrays
from bitfleet.protocol.model.architecture import Tensors

_CODES: Final = "codes:"
_UNITS: Final = "units:"
_LARGEST_CODE: Final = 127


def encode(residual: Tensors) -> Arrays:
    """Round each tensor to int8, with a unit for each output channel."""
    arrays: Arrays = {}
    for name, values in residual.items():
        largest = np.abs(values).max(axis=tuple(range(1, values.ndim)), keepdims=True)
        units = np.maximum(largest / _LARGEST_CODE, np.finfo(np.float32).tiny)
        arrays[_CODES + name] = np.rint(values / units).astype(np.int8)
        arrays[_UNITS + name] = units
    return arrays


def decode(arrays: Arrays) -> Tensors:
    """Undo `encode`. Arrays that it did not make are a residual in floats."""
    names = [key.removeprefix(_CODES) for key in arrays if key.startswith(_CODES)]
    return {name: arrays[_CODES + name] * arrays[_UNITS + name] for name in names} or arrays
