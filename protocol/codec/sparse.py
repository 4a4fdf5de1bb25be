"""Sparsification: send only the largest values and treat the rest as zero.

    top-k       k = ⌈p·N⌉ values of the largest magnitude, ties going to the first (Y. Lin et al., "Deep Gradient
                Compression", ICLR 2018, arXiv 1712.01887; DGC's momentum correction is in `payload`)
    STC         the same, each ± the mean magnitude of those kept (F. Sattler et al., "Robust and Communication-
                Efficient Federated Learning from Non-IID Data", IEEE TNNLS 2020, arXiv 1903.02891): `sign` inside

    global      k = ⌈p·N⌉ of all weights together: small layers, whose weights move most, get more than their share

Layout: codes of N bits, 1 where a value is kept (`golomb`, or another coder), then the kept values, in order, in the
inner codec's layout. The second part is omitted if no value is kept.

FedZip: keep the largest values and quantize them with k-means.

A. Malekijoo et al., "FedZip: A Compression Framework for Communication-Efficient Federated Learning", arXiv
2102.01593. All but a fraction z of a tensor is set to zero. One-dimensional k-means then runs over the whole tensor,
zeros included, starting from centroids that are evenly spaced between the minimum and the maximum, for four Lloyd
iterations. Each value is replaced by its centroid. The zero cluster also absorbs most of the kept values.

Code 0 is the cluster of the centroid nearest to zero, the others follow in the order of their centroids.

Layout: k float32 centroids in the order of their codes, then the codes (`golomb`, the paper's differences of positions,
or another coder).
"""

from collections.abc import Iterator, Sequence
from math import ceil
from typing import Final

import numpy as np

from bitfleet.protocol.codec.base import Coder, TensorCodec
from bitfleet.protocol.codec.coded import Dense
from bitfleet.protocol.codec.golomb import Golomb
from bitfleet.protocol.codec.range_coder import ContextCoder
from bitfleet.protocol.model.precision import Float32, UInt8
from bitfleet.protocol.wire.reader import Reader

LLOYD_STEPS: Final = 4


class Sparse:
    """Keeps a fraction p of each tensor's values. With p = 1 it keeps all non-zero values."""

    def __init__(self, share: float, inner: TensorCodec, coder: Coder | None = None) -> None:
        self._share = share
        self._inner = inner
        self._coder = coder or Golomb()

    def with_columns(self, columns: int) -> "Sparse":
        """Pass the row length on to the position coder, if that coder uses it."""
        if not isinstance(self._coder, ContextCoder):
            return self
        return Sparse(self._share, self._inner, ContextCoder(columns))

    def encode(self, values_N: Float32, rng: np.random.Generator, seed: int) -> bytes:
        """Encode the positions, then the values. Zeros are never kept."""
        (kept_N,) = largest([values_N], self._share)
        positions = self._coder.encode(kept_N, 2)
        kept_K = values_N[kept_N.view(bool)]
        return positions + self._inner.encode(kept_K, rng, seed) if kept_K.size else positions

    def read(self, reader: Reader, count: int, seed: int) -> Dense:
        kept_N = self._coder.decode(reader, count, 2).view(bool)
        values_N = np.zeros(count, dtype=np.float32)
        number = int(kept_N.sum())
        if number:
            values_N[kept_N] = self._inner.read(reader, number, seed).values()
        return Dense(values_N)


def thinned(tensors: Sequence[Float32], share: float) -> Iterator[Float32]:
    """Yield each tensor with only the values that `largest` selects, and zeros elsewhere."""
    for values_N, kept_N in zip(tensors, largest(tensors, share), strict=True):
        yield values_N * kept_N


def largest(tensors: Sequence[Float32], share: float) -> Iterator[UInt8]:
    """Yield a mask per tensor that selects the ⌈share·N⌉ largest magnitudes across all tensors.

    N is the total number of values. Ties go to the first value, and zeros are never selected.
    """
    total = sum(values_N.size for values_N in tensors)
    wanted = ceil(share * total)
    tops = [_top(np.abs(values_N), wanted) for values_N in tensors] if wanted < total else [np.zeros(1, np.float32)]
    tops_T: Float32 = np.concatenate(tops)
    bound = _top(tops_T, wanted).min()
    equal = wanted - int(np.count_nonzero(tops_T > bound)) if bound else 0
    for values_N in tensors:
        magnitude_N = np.abs(values_N)
        kept_N = (magnitude_N > bound).view(np.uint8)
        if equal:
            ties = np.flatnonzero(magnitude_N == bound)[:equal]
            kept_N[ties] = 1
            equal -= ties.size
        yield kept_N


def _top(magnitude_N: Float32, wanted: int) -> Float32:
    """Return the `wanted` largest values in any order, or all values if there are fewer."""
    if wanted >= magnitude_N.size:
        return magnitude_N
    return np.partition(magnitude_N, -wanted)[-wanted:].copy()  # a view would keep the whole array in memory


class Clusters:
    """Quantizes a tensor to k distinct values."""

    def __init__(self, share: float, clusters: int, coder: Coder | None = None) -> None:
        self._share = share
        self._clusters = clusters
        self._coder = coder or Golomb()

    def encode(self, values_N: Float32, rng: np.random.Generator, seed: int) -> bytes:  # noqa: ARG002 (deterministic)
        (sparse_N,) = thinned([values_N], self._share)
        centroids_K = _centroids(sparse_N, self._clusters)
        order_K = np.argsort(np.arange(self._clusters) != np.abs(centroids_K).argmin(), kind="stable")
        codes_N = np.argsort(order_K)[_nearest(sparse_N, centroids_K)].astype(np.uint8)
        return centroids_K[order_K].astype("<f4").tobytes() + self._coder.encode(codes_N, self._clusters)

    def read(self, reader: Reader, count: int, seed: int) -> Dense:  # noqa: ARG002
        centroids_K = reader.floats(self._clusters, "centroids")
        return Dense(centroids_K[self._coder.decode(reader, count, self._clusters)])


def _centroids(sparse_N: Float32, clusters: int) -> Float32:
    """Run k-means and return the centroids in ascending order. An empty cluster keeps its centroid."""
    centroids_K = np.linspace(sparse_N.min(), sparse_N.max(), clusters, dtype=np.float64)
    ordered_N = np.sort(sparse_N)
    sums_N = np.concatenate([[0.0], np.cumsum(ordered_N, dtype=np.float64)])
    for _ in range(LLOYD_STEPS):
        inner = np.searchsorted(ordered_N, _borders(centroids_K), side="right")
        bounds = np.concatenate([[0], inner, [ordered_N.size]])
        sizes_K = np.diff(bounds)
        centroids_K = np.where(sizes_K > 0, np.diff(sums_N[bounds]) / np.maximum(sizes_K, 1), centroids_K)
    return centroids_K.astype(np.float32)


def _nearest(values_N: Float32, centroids_K: Float32) -> np.ndarray:
    return np.searchsorted(_borders(centroids_K), values_N, side="left")


def _borders(centroids_K: np.ndarray) -> np.ndarray:
    """Return the midpoints between centroids. A value on a midpoint belongs to the lower cluster."""
    return (centroids_K[1:].astype(np.float64) + centroids_K[:-1]) / 2
