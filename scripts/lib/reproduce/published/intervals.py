"""The confidence interval of a difference in accuracy, between fleets with the same seeds and test pictures.

Shapes: S seeds, N pictures.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import sqrt
from statistics import fmean
from typing import Final

import numpy as np
import numpy.typing as npt
from scipy.stats import t

CONFIDENCE: Final = 0.95

Points = npt.NDArray[np.float64]


@dataclass(frozen=True)
class Interval:
    """A difference in points, and its bounds."""

    mean: float
    low: float
    high: float


@dataclass(frozen=True)
class _Error:
    """The variance of a mean, and its degrees of freedom."""

    variance: float
    freedom: int


def of_differences(by_set: Sequence[Points]) -> Interval:
    """Average the sets' differences, each [S, N] in points.

    The variances from drawing pictures and from drawing seeds are added, with Welch's degrees of freedom. A set with
    one seed has only the first, which includes a training's chance on single pictures but not on all together.
    """
    return _interval(by_set, [])


def against_accuracies(by_set: Sequence[Points], baselines: Sequence[Sequence[float]]) -> Interval:
    """Compare the points of each set with a baseline of which only each seed's accuracy is known, in percent.

    Pictures cannot be paired, so the baseline adds a binomial variance, and the interval is wider.
    """
    differences = list[Points]()
    errors = list[_Error]()
    for points_SN, percents_S in zip(by_set, baselines, strict=True):
        differences.append(points_SN - np.array(percents_S)[:, None])
        percent = fmean(percents_S)
        freedom = points_SN.shape[1] - 1
        errors.append(_Error(percent * (100 - percent) / freedom, freedom))
    return _interval(differences, errors)


def _interval(by_set: Sequence[Points], others: Sequence[_Error]) -> Interval:
    samples = [points_SN.mean(axis=axis) for points_SN in by_set for axis in (0, 1)]
    errors = [_Error(float(each.var(ddof=1)) / len(each), len(each) - 1) for each in samples if len(each) > 1]
    errors += others
    variance = sum(each.variance for each in errors)
    mean = fmean(float(points_SN.mean()) for points_SN in by_set)
    if not variance:
        return Interval(mean, mean, mean)
    freedom = variance**2 / sum(each.variance**2 / each.freedom for each in errors)
    reach = float(t.ppf((1 + CONFIDENCE) / 2, freedom)) * sqrt(variance) / len(by_set)
    return Interval(mean, mean - reach, mean + reach)
