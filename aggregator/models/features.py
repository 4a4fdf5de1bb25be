"""All that solving a classifier needs to know about a backbone, besides its key and the file that devices run.

Only this module and `version_files` look at the backbone's table of layers for that.
"""

from typing import Final, NamedTuple

import numpy as np

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone
from bitfleet.aggregator.storage.tables import Model
from bitfleet.export.blas import one_thread
from bitfleet.export.reference import IntegerNetwork
from bitfleet.protocol.classifier.noise import noise_pictures
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.pooling import roots_of
from bitfleet.protocol.model.precision import Precision, UInt8

MOST_KEPT: Final = 256
"""Backbones whose scale is kept, so that a new label does not wait for it. Each takes a few kilobytes."""


class FeatureShape(NamedTuple):
    """The number of features, how many of them come before the layout's, and the most classes."""

    inputs: int
    roots: int
    outputs: int


class FeatureScale(NamedTuple):
    """The real value of one feature code, and the codes of pictures of noise."""

    step: float
    noise_NI: UInt8


_SCALES: Final = dict[tuple[str, str], FeatureScale]()


def feature_shape(network: Architecture) -> FeatureShape:
    weight_shape = network.layers[-1].weight_shape
    assert weight_shape is not None, "the last layer is a classifier"
    return FeatureShape(weight_shape[1], roots_of(network), network.classes)


def feature_scale(context: JobContext, row: Model) -> FeatureScale:
    """Raises BlobError or ModelError if the backbone has to be read, and is damaged."""
    with context.store.reading() as session:
        digest = backbone.integers_of(session, row)
    scale = _SCALES.get((digest, row.rung))
    if scale is None:
        integers = context.models.read(digest)
        precision = backbone.precision_at(row)
        scale = FeatureScale(backbone.features_step(integers, precision), _noise_codes(integers, precision))
        if len(_SCALES) >= MOST_KEPT:
            _SCALES.clear()
        _SCALES[digest, row.rung] = scale
    return scale


def _noise_codes(integers: GlobalModel, precision: Precision) -> UInt8:
    """Return the feature codes [N, I] of pictures of noise, which show how far away unrelated pictures are."""
    network = IntegerNetwork.of(integers.network, precision, integers.tensors(precision))
    features = network.architecture.layers[-1].inputs[0]
    pictures_NCHW = noise_pictures(network.architecture.input_shape)
    with one_thread():
        return np.array([network.activations(each[None])[features].ravel() for each in pictures_NCHW], np.uint8)
