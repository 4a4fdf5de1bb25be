"""Label test pictures by the names of their folders, as a device labels its own."""

from collections.abc import Mapping
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier.class_names import match
from bitfleet.protocol.classifier.questions import labels_by_question

NO_CLASS: Final = -1


def select_labelled(
    names_N: npt.NDArray[np.str_], classes: tuple[str, ...], labels: Mapping[str, int] | None = None
) -> tuple[npt.NDArray[np.intp], npt.NDArray[np.int64]]:
    """Return the positions of the pictures that count, and their labels.

    Args:
        names_N: the class name of each picture.
        classes: the model's classes. An output without a class has an empty name.
        labels: the output for every name that devices may use. By default, these are just the `classes`.
    """
    labels = labels or {name: at for at, name in enumerate(classes) if name}
    known = tuple(labels)
    found, which_N = np.unique(names_N, return_inverse=True)
    matched = {name: labels[known[at]] for name, at in match(tuple(found.tolist()), known).index.items()}
    labels_N = np.array([matched.get(name, NO_CLASS) for name in found.tolist()], np.int64)[which_N]
    positions_K = np.flatnonzero(np.isin(labels_N, _asked_labels(classes)))
    return positions_K, labels_N[positions_K]


def _asked_labels(classes: tuple[str, ...]) -> list[int]:
    """List the outputs that have a class. One of several questions is left out if it has one class: it cannot err."""
    named = ([label for label in labels if classes[label]] for labels in labels_by_question(classes))
    questions = [labels for labels in named if labels]
    return [label for labels in questions if len(labels) > 1 or len(questions) == 1 for label in labels]
