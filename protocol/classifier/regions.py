"""The region of feature space in which a model's pictures lie (BF-161).

H. Wang, Z. Li, L. Feng, W. Zhang, "ViM: Out-Of-Distribution with Virtual-logit Matching", CVPR 2022, arXiv 2203.10807.
Pictures of one subject vary mostly along a few directions, so a picture's *residual* is what those leave unexplained:

    v = weights · (codes − centre)        residual = |v|² − |directions · v|²

The limit is the hard part. Pictures of other days show the usual residual, but nothing in the training pictures shows
that of another camera, and those of a fixed camera may hardly vary. So the limit also leaves room in proportion to the
residual of noise, which shows how far apart this backbone puts unrelated pictures. `scripts/bench/unknown` tests both.
Fine-tuning pulls the training pictures onto a few directions, which later pictures do not keep to. The limit then also
leaves room in proportion to the whole variance and to the worse validation fold, and may contain noise.
The direction towards noise adds to the residual as far as it takes to keep noise outside.

Shapes: I features, D directions, N pictures, and C or M cells. A cell has the pictures of one class in one fold.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier.feature_sums import COARSENESS_BITS, HELD_OUT_FOLDS, FeatureSums, Int64
from bitfleet.protocol.classifier.ridge import Float64
from bitfleet.protocol.model.architecture import Shape
from bitfleet.protocol.model.precision import Float32, Int8, UInt8

Mask = npt.NDArray[np.bool_]

REGIONS_KEY: Final = "known_regions"
"""The key in a model file's metadata."""
DIRECTIONS: Final = 16
"""Twice as many catch about as many unrelated pictures."""
TIMES_USUAL: Final = 2.1
"""The least limit, in mean residuals. About 2 % of the photographs of other days are further away."""
ONE_FOLD_SHARE: Final = 0.8
"""A class that cannot be cross-validated raises the limit to at most this share of the residual of noise."""
FINE_TUNED_SHARE: Final = 1.0
"""The least limit after fine-tuning, as a share of the variance. Later pictures of fixed cameras reach about 0.9."""
FEW_PICTURES: Final = 120
"""With this many, that at most doubles the limit. The more there are, the less fine-tuning learns them by heart."""
LEAST_IN_FOLD: Final = 10
"""A validation fold with fewer pictures may consist of strays, and does not widen the limit."""
OF_RANDOM_PIXELS: Final = 2
"""The first pictures of noise. The others are smoother."""
_NOISE_MARGIN: Final = 1.6
"""The least residual of their mean, in limits. Other such pictures lie less far in its direction."""
_MOST_GAIN: Final = 2.0
"""Noise that needs more resembles a class, and may stay known."""
_COMMON_VARIANCE: Final = 0.3
"""The share of the mean variance in each feature's. It limits the weight of features that never vary."""
_PASSES: Final = 3
_SPARE_DIRECTIONS: Final = 8
_UNIT: Final = 1 << COARSENESS_BITS
_ROUNDING_VARIANCE: Final = _UNIT**2 / 12
"""Sums are of rounded codes, so they cannot show a variance below this."""


@dataclass(frozen=True)
class Region:
    """Contains the pictures whose residual is at most `limit`.

    The square of the distance along each direction is multiplied by its factor, and subtracted.
    """

    centre_I: UInt8
    weights_I: UInt8
    directions_DI: Int8
    factors: tuple[float, ...]
    limit: float

    @classmethod
    def of(
        cls, sums: FeatureSums, roots: int, noise_NI: UInt8, noise_share: float, *, is_fine_tuned: bool = False
    ) -> Self:
        """Leave out the layout, so that it does not matter where things are."""
        spread = _Spread.of(sums, roots or sums.inputs)
        weights_I = spread.weights()
        spread = spread.weighted(weights_I)
        region = cls._around(spread, weights_I)
        to_noise = float(region.residuals(noise_NI).min())
        # The centre is that of rounded codes. If pictures hardly vary, each feature may be off by half a unit.
        of_rounding = float(np.square(weights_I * (_UNIT / 2)).sum())
        limit = max(TIMES_USUAL * max(spread.usual_residual(), of_rounding), noise_share * to_noise)
        limit = max(limit, min(TIMES_USUAL * spread.most_variance_in_one_fold(), ONE_FOLD_SHARE * to_noise))
        widening = 1.0
        if is_fine_tuned:
            for_variance = min(FINE_TUNED_SHARE * spread.variances().sum() / limit, 1 + FEW_PICTURES / sums.count)
            widening = max(1.0, float(for_variance), TIMES_USUAL * spread.worst_validation_residual() / limit)
        region = replace(region, limit=round(widening * limit))
        return region.excluding(noise_NI[:OF_RANDOM_PIXELS].mean(axis=0), widening * (1 + _MOST_GAIN) - 1)

    def excluding(self, codes_I: Float64, most_gain: float = _MOST_GAIN) -> Self:
        """Count the direction towards these codes more, if that is needed to keep them well outside."""
        v_I = self.weights_I * (codes_I[: len(self.centre_I)] - self.centre_I)
        v_I -= (self.factors * (self.directions_DI @ v_I)) @ self.directions_DI
        residual = float(v_I @ v_I)
        if not 0 < residual < _NOISE_MARGIN * self.limit:
            return self
        gain = min(_NOISE_MARGIN * self.limit / residual - 1, most_gain)
        towards_1I, (factor,) = _quantized(v_I[None])
        directions_DI = np.vstack([self.directions_DI, towards_1I])
        return replace(self, directions_DI=directions_DI, factors=(*self.factors, -gain * factor))

    def moved_to(self, sums: FeatureSums) -> Self:
        """Return a region with as much room around other pictures, of which one is enough."""
        spread = _Spread.of(sums, len(self.centre_I)).weighted(self.weights_I)
        return replace(self._around(spread, self.weights_I), limit=self.limit)

    def has_room_for(self, sums: FeatureSums) -> bool:
        """Whether the limit is as far above the mean residual of these pictures as it should be."""
        spread = _Spread.of(sums, len(self.centre_I))
        of_means = np.average(self.residuals(spread.means_CI), weights=spread.pictures_C)
        within = spread.weighted(self.weights_I).variance_beside(self.directions_DI, self.factors)
        return bool(TIMES_USUAL * (of_means + within) <= self.limit)

    @classmethod
    def ball(cls, centre_I: UInt8, limit: float) -> Self:
        """Return the region within a squared distance of a centre."""
        return cls(centre_I, np.ones_like(centre_I), np.zeros((0, len(centre_I)), np.int8), (), limit)

    @classmethod
    def _around(cls, spread: "_Spread", weights_I: UInt8) -> Self:
        centre_I, directions_DI = spread.main_directions()
        codes_I = np.rint(centre_I / weights_I).clip(0, 255).astype(np.uint8)
        return cls(codes_I, weights_I, *_quantized(directions_DI), 0.0)

    def residuals(self, codes_NI: UInt8 | Float64) -> Float32:
        """This follows every inference, so it takes as few kinds of NumPy operations as possible."""
        centre_I, squared_weights_I, directions_ID, factors_D = self._floats
        x_NI = codes_NI.reshape(len(codes_NI), -1)[:, : len(centre_I)].astype(np.float32) - centre_I
        along_ND = x_NI.dot(directions_ID)
        residuals_N: Float32 = (x_NI * x_NI).dot(squared_weights_I) - (along_ND * along_ND).dot(factors_D)
        return residuals_N

    @cached_property
    def _floats(self) -> tuple[Float32, Float32, Float32, Float32]:
        weights_I = self.weights_I.astype(np.float32)
        factors_D = np.array(self.factors, np.float32)
        return self.centre_I.astype(np.float32), weights_I**2, (self.directions_DI * weights_I).T, factors_D


def _quantized(directions_DI: Float64) -> tuple[Int8, tuple[float, ...]]:
    """Round directions to bytes. Their factors make up for their new lengths."""
    rounded_DI = np.rint(127 * directions_DI / np.abs(directions_DI).max(axis=1, keepdims=True))
    return rounded_DI.astype(np.int8), tuple((1 / np.square(rounded_DI).sum(axis=1)).tolist())


def encode_regions(regions: Sequence[Region]) -> str:
    return json.dumps([_record_of(region) for region in regions])


def decode_regions(text: str) -> tuple[Region, ...]:
    """Return no regions if any is unusable."""
    try:
        return tuple(map(_region_in, json.loads(text)))
    except (LookupError, TypeError, ValueError, OverflowError, RecursionError):
        return ()


def _record_of(region: Region) -> dict[str, object]:
    arrays = {"centre": region.centre_I, "weights": region.weights_I, "directions": region.directions_DI}
    texts = {name: b64encode(values.tobytes()).decode() for name, values in arrays.items()}
    return {**texts, "factors": region.factors, "limit": region.limit}


def _region_in(record: Any) -> Region:
    centre_I = np.frombuffer(b64decode(record["centre"], validate=True), np.uint8)
    weights_I = np.frombuffer(b64decode(record["weights"], validate=True), np.uint8).reshape(centre_I.shape)
    directions_DI = np.frombuffer(b64decode(record["directions"], validate=True), np.int8).reshape(-1, len(centre_I))
    factors_D = np.array(record["factors"], np.float64).reshape(len(directions_DI))
    return Region(centre_I, weights_I, directions_DI, tuple(factors_D.tolist()), float(record["limit"]))


@dataclass(frozen=True)
class _Spread:
    """Feature sums as the means of their cells, and the covariance of pictures around those."""

    means_CI: Float64
    pictures_C: Int64
    classes_C: Int64
    folds_C: Int64
    within_II: Float32

    @classmethod
    def of(cls, sums: FeatureSums, features: int) -> Self:
        cells = sorted(sums.pictures)
        labels_C, folds_C = np.array(cells).T
        pictures_C = np.array([sums.pictures[cell] for cell in cells])
        means_CI = _UNIT * np.stack([sums.labelled[cell][:features] for cell in cells]) / pictures_C[:, None]
        scatter_II = float(_UNIT**2) * sums.products_II[:features, :features] - (means_CI.T * pictures_C) @ means_CI
        classes_C = np.unique(labels_C, return_inverse=True)[1]
        return cls(means_CI, pictures_C, classes_C, folds_C, (scatter_II / sums.count).astype(np.float32))

    def variances(self) -> Float64:
        centred_CI = self.means_CI - np.average(self.means_CI, axis=0, weights=self.pictures_C)
        return np.asarray(self.within_II.diagonal() + np.average(centred_CI**2, axis=0, weights=self.pictures_C))

    def weights(self) -> UInt8:
        """Give more weight to the features that vary little."""
        variance_I = self.variances()
        common = _COMMON_VARIANCE * variance_I.mean() + _ROUNDING_VARIANCE
        deviation_I = np.sqrt((1 - _COMMON_VARIANCE) * variance_I + common)
        return np.asarray(np.ceil(254 * deviation_I.min() / deviation_I), np.uint8)

    def weighted(self, weights_I: UInt8) -> Self:
        within_II = self.within_II * weights_I * weights_I[:, None]
        return replace(self, means_CI=self.means_CI * weights_I, within_II=within_II)

    def main_directions(self) -> tuple[Float64, Float64]:
        """Return the centre and the principal directions. All classes weigh the same, so that rare ones are covered.

        N. Halko, P. G. Martinsson, J. A. Tropp, "Finding Structure with Randomness", SIAM Review 2011, algorithm 4.4.
        """
        shares_C = self.pictures_C / np.bincount(self.classes_C, self.pictures_C)[self.classes_C]
        shares_C /= shares_C.sum()
        centre_I = shares_C @ self.means_CI
        centred_CI = self.means_CI - centre_I

        def times_covariance(basis_ID: Float64) -> Float64:
            between_ID = centred_CI.T @ (shares_C[:, None] * (centred_CI @ basis_ID))
            return between_ID + self.within_II @ basis_ID.astype(np.float32)

        basis_ID = np.random.default_rng(0).standard_normal((len(centre_I), DIRECTIONS + _SPARE_DIRECTIONS))
        for _ in range(_PASSES):
            basis_ID = np.linalg.qr(times_covariance(basis_ID))[0]
        _, axes_DD = np.linalg.eigh(basis_ID.T @ times_covariance(basis_ID))
        count = min(DIRECTIONS, int(self.pictures_C.sum()) - 1, len(centre_I) // 4)
        return centre_I, (basis_ID @ axes_DD).T[::-1][:count]

    def usual_residual(self) -> float:
        """Estimate the mean residual of pictures of other days or sites. A rare class may raise it."""
        is_judged_C = self._spans_folds_C  # without its only fold, a class is a stranger
        if not is_judged_C.any():
            return float(np.trace(self.within_II))
        residuals_M = self._held_out_residuals(set(self.folds_C[is_judged_C].tolist()))[is_judged_C]
        pictures_M = self.pictures_C[is_judged_C]
        classes_M = self.classes_C[is_judged_C]
        of_all = np.average(residuals_M, weights=pictures_M) + self._residual_within()
        by_class_K = np.bincount(classes_M, pictures_M * residuals_M) / np.bincount(classes_M, pictures_M).clip(1)
        return float(max(of_all, by_class_K.max()))

    def worst_validation_residual(self) -> float:
        """Estimate the mean residual in the worse of the folds that fine-tuning has not seen. 0 if both are small."""
        pictures_C = self.pictures_C * self._spans_folds_C
        folds = {fold for fold in range(HELD_OUT_FOLDS) if pictures_C[self.folds_C == fold].sum() >= LEAST_IN_FOLD}
        if not folds:
            return 0.0
        residuals_C = self._held_out_residuals(folds)
        of_means = max(np.average(residuals_C, weights=pictures_C * (self.folds_C == fold)) for fold in folds)
        return float(of_means + self._residual_within())

    def most_variance_in_one_fold(self) -> float:
        """Bound the variance of the classes that have only one fold. A still scene may hide it in the common one."""
        pictures = self.pictures_C[~self._spans_folds_C].sum()
        return float(np.trace(self.within_II) * self.pictures_C.sum() / pictures) if pictures else 0.0

    @property
    def _spans_folds_C(self) -> Mask:
        return np.asarray(np.bincount(self.classes_C)[self.classes_C] > 1)

    def _held_out_residuals(self, folds: set[int]) -> Float64:
        """Return the residuals of these folds' means, each from the directions of the other folds."""
        residuals_C = np.zeros(len(self.means_CI))
        for fold in folds:
            is_held_C = self.folds_C == fold
            centre_I, directions_DI = self._only(~is_held_C).main_directions()
            v_MI = self.means_CI[is_held_C] - centre_I
            residuals_C[is_held_C] = np.square(v_MI - v_MI @ directions_DI.T @ directions_DI).sum(axis=1)
        return residuals_C

    def _residual_within(self) -> float:
        """Estimate the residual of pictures around their means.

        The sums cannot hold those back, so generalized cross-validation allows for the directions' fit to them.
        """
        _, directions_DI = self.main_directions()
        unfitted_share = 1 - len(directions_DI) / self.pictures_C.sum()
        return float(min(self.variance_beside(directions_DI) / unfitted_share**2, np.trace(self.within_II)))

    def variance_beside(self, directions_DI: Float64 | Int8, factors: npt.ArrayLike = 1) -> float:
        """Return the variance around the means that these directions leave unexplained."""
        along_D = ((directions_DI @ self.within_II) * directions_DI).sum(axis=1)
        return float(np.trace(self.within_II) - (along_D * factors).sum())

    def _only(self, is_kept_C: Mask) -> Self:
        return replace(
            self,
            means_CI=self.means_CI[is_kept_C],
            pictures_C=self.pictures_C[is_kept_C],
            classes_C=self.classes_C[is_kept_C],
            folds_C=self.folds_C[is_kept_C],
        )


# --- Pictures of noise ---
# Their features show how far away unrelated pictures are.
# Some backbones put random pixels much further away than any photograph, so there are smooth clouds too.

_CLOUD_GRIDS: Final = (2, 4, 8, 16, 32, 64)
"""A cloud adds up enlarged random pictures with these sides. Like a photograph, it has detail of every size."""
_CLOUD_CONTRAST: Final = 0.3
_GREY: Final = 128


def noise_pictures(shape: Shape) -> UInt8:
    """Return pictures of random pixels, followed by as many clouds."""
    channels, height, width = shape
    rng = np.random.default_rng(list(b"noise"))
    random_NCHW = rng.integers(0, 256, (OF_RANDOM_PIXELS, *shape), np.uint8)
    planes = [_cloud(rng, height, width) for _ in range(OF_RANDOM_PIXELS * channels)]
    return np.concatenate([random_NCHW, np.reshape(planes, random_NCHW.shape)])


def _cloud(rng: "np.random.Generator", height: int, width: int) -> UInt8:
    """The annotation is quoted, because loading `numpy.random` would cost a camera 3 MB."""
    from PIL import Image  # noqa: PLC0415 (an idle agent does without it)

    grids = (Image.fromarray(rng.integers(0, 256, (side, side), np.uint8)) for side in _CLOUD_GRIDS)
    layers_LHW = np.array([grid.resize((width, height)) for grid in grids], np.float32) - _GREY
    return np.asarray((_GREY + _CLOUD_CONTRAST * layers_LHW.sum(axis=0)).clip(0, 255), np.uint8)
