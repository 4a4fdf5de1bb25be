"""Turns: the ways to mirror a picture that may keep its class (BF-250).

In feature sums, a picture and its turned copies together count as one picture. With n orientations x₀ … xₙ₋₁,

    mean of x·xᵀ  =  m·mᵀ + Σ dₖ·dₖᵀ        m = mean of x        dₖ = (x₀ + … + xₖ₋₁ − k·xₖ) / √(n·k·(k + 1))

for k from 1 to n − 1 (Helmert's contrasts). So m takes the place of the picture's features, and the d only add to P.
Both are rounded for each picture, so that these sums are exact, and have the unit and the size of plain ones.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from enum import IntFlag
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier.feature_sums import COARSENESS_BITS, FeatureSums, Int64
from bitfleet.protocol.model.precision import UInt8

CAPABILITY: Final = "turns"
"""A device that supports `Offer.turns` lists this among its codecs."""
BY_LABEL: Final = "turns"
IN_WORDS: Final = "turns_in_words"
"""The keys in a model file's metadata."""


class Turn(IntFlag):
    """A set of turns. The values are on the wire."""

    NONE = 0
    HORIZONTAL = 1
    VERTICAL = 2
    DIAGONAL = 4
    BOTH = HORIZONTAL | VERTICAL
    ALL = BOTH | DIAGONAL


def possible(shape: Sequence[int]) -> Turn:
    """Return the turns that keep the shape of a picture."""
    return Turn.ALL if shape[-2] == shape[-1] else Turn.BOTH


def turned(pictures: UInt8, turns: Turn) -> UInt8:
    """Apply each of the turns to the last two axes."""
    if Turn.HORIZONTAL in turns:
        pictures = pictures[..., ::-1]
    if Turn.VERTICAL in turns:
        pictures = pictures[..., ::-1, :]
    if Turn.DIAGONAL in turns:
        pictures = pictures.swapaxes(-1, -2)
    return np.ascontiguousarray(pictures)


def of_pictures(by_label: Sequence[int], labels_N: Int64, shape: Sequence[int]) -> Int64:
    """Return each picture's turns. Labels beyond the list have none."""
    turns_K = np.array([*by_label, 0], np.int64) & int(possible(shape))
    return turns_K[labels_N.clip(max=len(by_label))]


def sums_of(codes_VNI: UInt8, labels_N: Int64, folds_N: Int64) -> FeatureSums:
    """Like `FeatureSums.of`, for V orientations of each picture."""
    means_NI, contrasts_DI = means_and_contrasts(codes_VNI)
    sums = FeatureSums.of(means_NI, labels_N, folds_N)
    if len(codes_VNI) == 1:
        return sums
    products_II = sums.products_II + (contrasts_DI.T @ contrasts_DI).astype(np.int64)
    return replace(sums, products_II=products_II, turned=sums.count)


def means_and_contrasts(codes_VNI: UInt8) -> tuple[UInt8, npt.NDArray[np.float64]]:
    """Return m as codes, and the d in the unit of feature sums: first d₁ of all pictures, then d₂ and so on."""
    count = len(codes_VNI)
    totals_VNI = codes_VNI.cumsum(axis=0, dtype=np.int16)
    k = np.arange(1.0, count)[:, None, None]
    contrasts = (totals_VNI[:-1] - k * codes_VNI[1:]) / (np.sqrt(count * k * (k + 1)) * (1 << COARSENESS_BITS))
    return (totals_VNI[-1] // count).astype(np.uint8), np.rint(contrasts).reshape(-1, codes_VNI.shape[-1])


def facts(by_label: Sequence[int], in_words: str) -> dict[str, str]:
    return {BY_LABEL: "".join(map(str, by_label)), IN_WORDS: in_words}


def in_facts(found: Mapping[str, str]) -> tuple[int, ...]:
    """Return the turns by label that a model file was solved with."""
    digits = found.get(BY_LABEL, "")
    return tuple(map(int, digits)) if digits.isdecimal() else ()
