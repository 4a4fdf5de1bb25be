"""Chooses the pictures that are most worth labelling: the most typical one of each group of similar pictures.

G. Hacohen, A. Dekel, D. Weinshall, "Active Learning on a Budget: Opposite Strategies Suit High and Low Budgets", ICML
2022, arXiv 2202.02794. With few labels, typical pictures teach more than uncertain ones, and need no classifier.
"""

import numpy as np

from bitfleet.edge.camera.similarity import groups
from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.model.precision import Float32


def worth_labelling(unlabelled_NI: Float32, labelled_MI: Float32, count: int) -> list[Int64]:
    """Return up to `count` groups of unlabelled pictures, largest first. The one to label is the first of its group.

    Each labelled picture adds a group, so that enough groups are left that have no label yet.
    """
    x_AI = np.concatenate([unlabelled_NI, labelled_MI])
    centred_AI = x_AI - x_AI.mean(axis=0)  # a fixed camera's pictures differ by little beside their common background
    found = groups(centred_AI, count + len(labelled_MI))
    return [rows for rows in found if rows.max() < len(unlabelled_NI)][:count]
