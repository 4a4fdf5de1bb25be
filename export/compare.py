"""Compare the predictions and speed of two exported models on the same pictures.

Speed is single-thread CPU time per picture. The models alternate so that background load affects both, and the ratio is
computed per pair of runs. For publishable figures, run `bitfleet measure` on the device.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.export import ort
from bitfleet.export.arithmetic import UInt8
from bitfleet.export.describe import read_class_names
from bitfleet.export.errors import ExportError
from bitfleet.export.writer import LOGITS, parse, read_metadata
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Float32

BATCH: Final = 250
"""At this batch size, the activations of a full ResNet18 stay below 300 MB."""
WARM_UP: Final = 5
TURNS: Final = 31
"""Timed runs per model. The number is odd so that the median is an actual measurement."""
_NS_PER_MS: Final = 1e6


@dataclass(frozen=True, slots=True)
class Flip:
    """A picture that the models classify differently. `label` is its true class, if known."""

    picture: int
    first: int
    second: int
    label: int | None


@dataclass(frozen=True, slots=True)
class Speed:
    """CPU time per picture, and the median and quartiles of the second model's speed-up."""

    first_ms: float
    second_ms: float
    ratio: float
    quartiles: tuple[float, float]


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing two models.

    Attributes:
        pictures: how many were compared.
        agreement: the fraction on which the models agree.
        flips: the remaining pictures, in order.
        largest_difference: between two logits of the same picture and class.
        first_accuracy, second_accuracy: the fraction classified correctly, None without labels.
        speed: the timing results.
    """

    pictures: int
    agreement: float
    flips: tuple[Flip, ...]
    largest_difference: float
    first_accuracy: float | None
    second_accuracy: float | None
    speed: Speed

    @property
    def repaired(self) -> int:
        """Flips from wrong to right."""
        return sum(flip.second == flip.label for flip in self.flips)

    @property
    def broken(self) -> int:
        """Flips from right to wrong."""
        return sum(flip.first == flip.label for flip in self.flips)


def require_alike(first: Architecture, second: Architecture) -> None:
    """Raise ExportError unless two networks have the same input shape and number of classes."""
    for name in ("input_shape", "classes"):
        one = getattr(first, name)
        other = getattr(second, name)
        if one != other:
            raise ExportError(f"the first model has {name} {one}, the second {other}: expected the same task")


def compare(
    first: bytes, second: bytes, pictures_NCHW: UInt8, labels_N: npt.NDArray[np.integer[Any]] | None = None
) -> Comparison:
    """Run two models on the same pictures.

    Args:
        first: an exported file.
        second: an exported file for the same task (`require_alike`).
        pictures_NCHW: uint8[N, C, H, W], at least one.
        labels_N: their classes.

    Raises:
        ExportError: ONNX Runtime rejects a model.
    """
    sessions = [ort.session(model) for model in (first, second)]
    outputs = _classes(first, second)
    one_NK, other_NK = (logits(session, pictures_NCHW) for session in sessions)
    one_N = one_NK.argmax(axis=1)
    other_N = other_NK.argmax(axis=1)
    flips = tuple(
        Flip(int(n), int(one_N[n]), int(other_N[n]), None if labels_N is None else int(labels_N[n]))
        for n in np.flatnonzero(one_N != other_N)
    )
    return Comparison(
        pictures=len(pictures_NCHW),
        agreement=1.0 - len(flips) / len(pictures_NCHW),
        flips=flips,
        largest_difference=float(np.abs(one_NK - other_NK)[:, outputs].max()),
        first_accuracy=None if labels_N is None else float((one_N == labels_N).mean()),
        second_accuracy=None if labels_N is None else float((other_N == labels_N).mean()),
        speed=_speed(*(_single(session, pictures_NCHW) for session in sessions)),
    )


def _classes(*models: bytes) -> list[int] | slice:
    """Select the outputs that are named in every model, or all outputs if a model has no class names."""
    names = [read_class_names(read_metadata(parse(model))) for model in models]
    return [index for index, each in enumerate(zip(*names, strict=False)) if all(each)] or slice(None)


def logits(session: Any, pictures_NCHW: UInt8) -> Float32:
    """Run any number of pictures, in batches."""
    parts = (pictures_NCHW[start : start + BATCH] for start in range(0, len(pictures_NCHW), BATCH))
    return np.concatenate([ort.run(session, part, [LOGITS])[0] for part in parts])


def _single(session: Any, pictures_NCHW: UInt8) -> Callable[[int], float]:
    """Return a function that classifies picture n and returns the CPU time in milliseconds."""

    def show(number: int) -> float:
        picture_1CHW = pictures_NCHW[number % len(pictures_NCHW)][None]
        started_ns = time.thread_time_ns()
        ort.run(session, picture_1CHW, [LOGITS])
        return max(1, time.thread_time_ns() - started_ns) / _NS_PER_MS

    return show


def _speed(first: Callable[[int], float], second: Callable[[int], float]) -> Speed:
    turns_T2 = np.array([(first(number), second(number)) for number in range(WARM_UP + TURNS)])[WARM_UP:]
    low, middle, high = np.percentile(turns_T2[:, 0] / turns_T2[:, 1], (25, 50, 75))
    first_ms, second_ms = np.median(turns_T2, axis=0)
    return Speed(float(first_ms), float(second_ms), float(middle), (float(low), float(high)))
