"""When cross-validation cannot be trusted, because holding back a day or an object removes much of a small class."""

from collections.abc import Iterable
from statistics import median
from typing import Final

LEAST_PER_CLASS: Final = 10
"""With five pictures a class, it gave 18 % for a camera trap's model that was right 60 % of the time."""
TOO_FEW: Final = "as there are too few pictures"
ADVICE: Final = f"To measure it, each class needs about {LEAST_PER_CLASS} pictures, of several days or objects."


def are_too_few(pictures_K: Iterable[int]) -> bool:
    """Judge by the median class, so that neither one rare class nor one common class decides.

    `pictures_K` counts those that can be cross-validated, so it is 0 for a class that is all in one fold.
    """
    return median(list(pictures_K) or [0]) < LEAST_PER_CLASS
