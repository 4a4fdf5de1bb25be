"""A symmetric integer matrix of low rank, given by a few of its columns (BF-291).

S. Goreinov, E. Tyrtyshnikov, N. Zamarashkin, "A theory of pseudoskeleton approximations", Linear Algebra and its
Applications 261, 1997. If M has the rank R, then R independent columns C, and their rows W at the same places, give

    M = C·W⁻¹·Cᵀ = Σ e·eᵀ / e[j]        e is column j, less what the earlier terms put there

The division is modulo a prime, so nothing is rounded, and all processors agree. Residues are kept as float64, because
BLAS multiplies those many times faster than NumPy multiplies integers.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.errors import Malformed

PRIME: Final = (1 << 22) - 3
MAX_VALUE: Final = PRIME // 2
"""Residues range from minus this to this. It is the largest change of P that 2,047 pictures can make."""
MAX_RANK: Final = 512
"""This many products of residues add up exactly in float64. More columns would save little of 1,024."""
_BLOCK_ROWS: Final = 32
"""Rows that are computed together, so that they stay in the processor's cache."""

_Residues = npt.NDArray[np.float64]


@dataclass(frozen=True)
class Columns:
    """Some columns of a matrix. Each is 0 at the places of the earlier ones, which have those values already."""

    places: tuple[int, ...]
    values_RI: Int64


def spanning_columns(matrix_II: Int64) -> Columns | None:
    """Select columns from which `rebuild` returns a symmetric matrix. None if its rank or its values are too large."""
    if max(matrix_II.max(), -matrix_II.min()) > MAX_VALUE:
        return None
    by_size_I = np.argsort(np.einsum("ij,ij->i", matrix_II, matrix_II), kind="stable")  # small ones compress best
    terms = _Terms(len(matrix_II), MAX_RANK)
    diagonal_I = matrix_II.diagonal().astype(np.float64)
    while diagonal_I.any():
        if len(terms.places) == MAX_RANK:
            return None
        place = int(by_size_I[(diagonal_I[by_size_I] != 0).argmax()])
        diagonal_I = _reduced(diagonal_I - terms.add(place, matrix_II[place]))
    if not np.array_equal(_total([terms]), matrix_II):  # the rest has a diagonal of zeros, and other values beside it
        return None
    values_RI = matrix_II[terms.places]
    values_RI[:, terms.places] = np.triu(values_RI[:, terms.places])
    return Columns(tuple(terms.places), values_RI)


def rebuild(several: Sequence[Columns]) -> Int64:
    """Return the sum of at least one matrix, modulo `PRIME`. Together they have at most `MAX_RANK` columns.

    Raises:
        Malformed: a value is too large, or the columns of a matrix are singular.
    """
    return _total([_terms_of(columns) for columns in several])


class _Terms:
    """The vectors e of one matrix, and each divided by its e[j]."""

    def __init__(self, inputs: int, most: int) -> None:
        self.places = list[int]()
        self._both_2RI = np.empty((2, most, inputs))

    @property
    def both_2RI(self) -> _Residues:
        return self._both_2RI[:, : len(self.places)]

    def add(self, place: int, column_I: Int64) -> _Residues:
        """Add a column's term, and return that term's diagonal."""
        vectors_RI, divided_RI = self.both_2RI
        vector_I = _reduced(column_I - divided_RI[:, place] @ vectors_RI)
        vector_I[self.places] = 0
        if not vector_I[place]:
            raise Malformed(f"patch of sums: column {place} is singular")
        divided_I = _reduced(vector_I * pow(int(vector_I[place]), -1, PRIME))
        self._both_2RI[:, len(self.places)] = vector_I, divided_I
        self.places.append(place)
        return vector_I * divided_I


def _terms_of(columns: Columns) -> _Terms:
    rank, inputs = columns.values_RI.shape
    if ((columns.values_RI < -MAX_VALUE) | (columns.values_RI > MAX_VALUE)).any():
        raise Malformed(f"patch of sums: a column has a value beyond ±{MAX_VALUE}")
    terms = _Terms(inputs, rank)
    for place, column_I in zip(columns.places, columns.values_RI, strict=True):
        terms.add(place, column_I)
    return terms


def _total(several: Sequence[_Terms]) -> Int64:
    vectors_RI, divided_RI = np.concatenate([terms.both_2RI for terms in several], axis=1)
    inputs = vectors_RI.shape[1]
    total_II = np.empty((inputs, inputs), np.int64)
    for first in range(0, inputs, _BLOCK_ROWS):
        rows = slice(first, first + _BLOCK_ROWS)
        upper_BJ = _reduced(vectors_RI[:, rows].T @ divided_RI[:, first:])
        total_II[rows, first:] = upper_BJ
        total_II[first:, rows] = upper_BJ.T
    return total_II


def _reduced(values: _Residues) -> _Residues:
    return values - PRIME * np.rint(values / PRIME)
