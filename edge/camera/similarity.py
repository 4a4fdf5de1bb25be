"""Compares pictures by the angle between their features. Distance is 1 − cosine, so equal pictures have distance 0."""

from typing import Final

import numpy as np

from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.networks import DEFAULT_NETWORK, pretrained_of

ALIKE: Final = 0.015
"""Noise alone moves pooled features about this far. A different animal moves them by 0.04 or more."""
_BLOCK: Final = 100
"""Rows compared at a time, which bounds memory."""


def appearance(x_NI: Float32, roots: int) -> Float32:
    """Leave out the layout, so that it does not matter where things are."""
    return x_NI[..., :roots] if roots else x_NI


def alike(network: Architecture, activation_bits: int) -> float:
    """Return the distance up to which two pictures show the same."""
    likeness = (pretrained_of(network.spec) or DEFAULT_NETWORK).likeness
    if activation_bits < 8:
        return likeness.with_narrow_activations
    return likeness.at_eight_bits if roots_of(network) else ALIKE


def unit(x_NI: Float32) -> Float32:
    """Scale each row to length 1."""
    return x_NI / np.maximum(np.linalg.norm(x_NI, axis=-1, keepdims=True), np.float32(1e-9))


def distances(x_NI: Float32, others_MI: Float32) -> Float32:
    return 1 - unit(x_NI) @ unit(others_MI).T


def redundant_first(x_NI: Float32) -> Int64:
    """Order pictures, given oldest first, by their distance to the nearest newer one. Of two twins, one comes last."""
    z_NI = unit(x_NI)
    nearest_N = np.empty(len(x_NI), np.float32)
    for start in range(0, len(z_NI), _BLOCK):
        newer_BM = np.triu(1 + z_NI[start : start + _BLOCK] @ z_NI[start:].T, 1)
        nearest_N[start : start + _BLOCK] = newer_BM.max(axis=1)
    return np.argsort(-nearest_N, kind="stable")


def groups(x_NI: Float32, count: int) -> list[Int64]:
    """Divide pictures into groups, largest first. Within a group, the least typical picture comes last.

    J. H. Ward, "Hierarchical Grouping to Optimize an Objective Function", JASA 1963: repeatedly merge the two groups
    that add the least variance. The costs are updated with the formula of Lance and Williams. scikit-learn gives the
    same groups, but would take 129 MB.
    """
    z_NI = unit(x_NI)
    cost_NN = (1 - z_NI @ z_NI.T).astype(np.float64)
    size_N = np.ones(len(z_NI))
    group_N = np.arange(len(z_NI))
    np.fill_diagonal(cost_NN, np.inf)
    for _ in range(len(z_NI) - count):
        a, b = divmod(int(cost_NN.argmin()), len(z_NI))
        merged_N = (size_N[a] + size_N) * cost_NN[a] + (size_N[b] + size_N) * cost_NN[b] - size_N * cost_NN[a, b]
        cost_NN[a] = cost_NN[:, a] = merged_N / (size_N[a] + size_N[b] + size_N)
        cost_NN[b] = cost_NN[:, b] = np.inf
        size_N[a] += size_N[b]
        group_N[group_N == b] = a
    found = [np.flatnonzero(group_N == group) for group in np.unique(group_N)]
    return [rows[np.argsort(-z_NI[rows] @ z_NI[rows].mean(axis=0))] for rows in sorted(found, key=len, reverse=True)]


def worth_labelling(unlabelled_NI: Float32, labelled_MI: Float32, count: int) -> list[Int64]:
    """Return up to `count` groups of unlabelled pictures, largest first. The one to label is the first of its group.

    Each labelled picture adds a group, so that enough groups are left that have no label yet.

    G. Hacohen, A. Dekel, D. Weinshall, "Active Learning on a Budget: Opposite Strategies Suit High and Low Budgets",
    ICML 2022, arXiv 2202.02794. With few labels, typical pictures teach more than uncertain ones, and need no
    classifier.
    """
    x_AI = np.concatenate([unlabelled_NI, labelled_MI])
    centred_AI = x_AI - x_AI.mean(axis=0)  # a fixed camera's pictures differ by little beside their common background
    found = groups(centred_AI, count + len(labelled_MI))
    return [rows for rows in found if rows.max() < len(unlabelled_NI)][:count]
