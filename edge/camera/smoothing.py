"""Turns the probabilities of single frames, which are often wrong for a moment, into a steady answer."""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.model.precision import Float32

WINDOW: Final = 4
SURE: Final = 0.6
"""The answer changes when another class has this mean probability over the window."""
UNLIKELY: Final = 0.15
"""If the answer falls below this and no other class is sure, it becomes unknown."""


@dataclass(frozen=True, slots=True)
class Answer:
    """What a region shows."""

    seen: str
    confidence: float


class Smoother:
    """Averages the last `window` frames."""

    def __init__(self, window: int = WINDOW) -> None:
        self._frames = deque[dict[str, float]](maxlen=window)
        self._seen = UNKNOWN

    def clear(self) -> None:
        self._frames.clear()

    def add(
        self, answers: Sequence[str], probabilities_K: Float32, factor: float = 1.0, *, is_alone: bool = False
    ) -> Answer | None:
        """Add a frame, and return the answer. None until the window is full. `factor` is that of the `Classifier`.

        A frame that `is_alone` fills the window.
        """
        self._frames.append(dict(zip(answers, probabilities_K.tolist(), strict=True)))
        if is_alone:
            self._frames.extend([self._frames[-1]] * (self._frames.maxlen or 0))
        if len(self._frames) != self._frames.maxlen:
            return None
        mean = {name: float(np.mean([frame.get(name, 0.0) for frame in self._frames])) for name in answers}
        best = max(mean, key=mean.__getitem__)
        if mean[best] >= SURE:
            self._seen = best
        elif mean.get(self._seen, 0.0) < UNLIKELY or len(self._frames) == 1 or is_alone:
            self._seen = UNKNOWN
        return Answer(self._seen, _calibrated(mean, factor).get(self._seen, 0.0))


def _calibrated(probabilities: Mapping[str, float], factor: float) -> dict[str, float]:
    """Return the probabilities as if the logits of the classes had been multiplied by `factor`."""
    unknown = probabilities.get(UNKNOWN, 0.0)
    powers = {name: value**factor for name, value in probabilities.items() if name != UNKNOWN}
    total = sum(powers.values()) or 1.0
    return {name: (1 - unknown) * value / total for name, value in powers.items()} | {UNKNOWN: unknown}
