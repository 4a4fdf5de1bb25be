"""Find the pictures that a model would call `unknown` if it had not learned from them.

A file's rule is fitted to all labelled pictures, and so knows them. Here it is fitted again, without each fold.
A device has only its own pictures for that, whereas the fleet's rule covers more.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final

import numpy as np

from bitfleet.common.files.arrays import DamagedArrays, read_arrays, write_arrays
from bitfleet.edge.inference.classifier.feature_cache import NOISE_SUFFIX, Features
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.protocol.classifier import confidence
from bitfleet.protocol.classifier.feature_sums import HELD_OUT_FOLDS, FeatureSums
from bitfleet.protocol.classifier.regions import Region, noise_pictures
from bitfleet.protocol.model.precision import UInt8

MOST_PICTURES: Final = 1000
"""The rule is fitted to a sample. More pictures would hardly change it."""


def with_unknown(features: Features, model: FeatureModel, folds: int) -> Features:
    """Mark the unknown pictures among those of the first `folds` folds. A float model has no rule."""
    if model.precision.is_float:
        return features
    is_unknown_N = np.zeros(len(features), bool)
    for part in _held_back_together(features, folds):
        is_held_N = np.isin(features.folds_N, part)
        if region := _region_of(features.take(np.flatnonzero(~is_held_N)), model):
            blocks = features.take(np.flatnonzero(is_held_N)).blocks()
            residuals = [region.residuals(codes_BI.astype(np.uint8)) for codes_BI, *_ in blocks]
            is_unknown_N[is_held_N] = np.concatenate(residuals) > region.limit
    return replace(features, unknown_rows_M=features.rows_N[is_unknown_N])


def _held_back_together(features: Features, folds: int) -> Iterator[list[int]]:
    """Each validation fold is held back alone, and the others in two halves, since every fit takes time."""
    present = [fold for fold in np.unique(features.folds_N).tolist() if fold < folds]
    yield from ([fold] for fold in present if fold < HELD_OUT_FOLDS)
    others = [fold for fold in present if fold >= HELD_OUT_FOLDS]
    yield from filter(None, (others[::2], others[1::2]))


def _region_of(features: Features, model: FeatureModel) -> Region | None:
    """None if the pictures are too few for a rule, or in one fold, which cannot show how days or objects differ."""
    some = features.sample(MOST_PICTURES)
    classes = len(np.unique(some.labels_N))
    if len(some) - classes < confidence.LEAST_PICTURES or len(np.unique(some.folds_N)) < 2:
        return None
    codes_NI = some.records["values"][some.rows_N][:, : model.roots or None]
    sums = FeatureSums.of(codes_NI, some.labels_N, some.folds_N)
    noise_NI = _noise_codes(features, model)
    return confidence.region_for(sums, 0, noise_NI, model.network.spec, is_fine_tuned=model.is_trained)


def _noise_codes(features: Features, model: FeatureModel) -> UInt8:
    """They are kept beside the cache, because loading the model takes seconds on a small board."""
    assert features.file is not None, "they come from `features_of`"
    path = features.file.with_suffix(NOISE_SUFFIX)
    with suppress(OSError, DamagedArrays, KeyError):
        return read_arrays(path)[0]["codes"].astype(np.uint8)
    codes_NI = model.extractor.stored(noise_pictures(model.network.input_shape)).astype(np.uint8)
    with suppress(OSError):  # a full disk only costs time
        write_arrays(path, {"codes": codes_NI}, {}, lasting=False)
    return codes_NI
