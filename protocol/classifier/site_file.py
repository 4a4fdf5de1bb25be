"""A model file with a device's own classifier (BF-281). The device and the aggregator write the same one.

A device applies its classifier to the features of the common file. The weights are rounded as in a file first, so that
both give the same classes.
"""

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Final

import numpy as np

from bitfleet.protocol.classifier.confidence import factor_of
from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.metadata import PREFIX, facts_in, parse_step_and_zero
from bitfleet.protocol.classifier.ridge import Float64
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.model.precision import MAX_WEIGHT_CODE, Float32
from bitfleet.protocol.operators import onnx_file

DEVICE: Final = "device"
LEARNED_FROM: Final = "device_learned_from"
ACCURACY: Final = "device_accuracy"
"""The keys in a model file's metadata. The accuracy is `correct/pictures`."""
_OF_COMMON_FILE: Final = ("accuracy", "class_accuracy", "learned_accuracy", "pictures_checked", "checked_on")
"""What was measured with the fleet's classifier."""
_CONSTANTS: Final = ("classifier.weight", "classifier.bias", "classifier.logit_scale")
_MOST_BIAS: Final = 1 << 23
"""With the products, it stays a whole number in float32."""


class Source(StrEnum):
    """What a device's classifier has learned from."""

    LABELS = "labels"
    GUESSES = "guesses"


def changed_outputs(fleet: HeldOut, layer_KJ: Float64, facts: Mapping[str, str]) -> tuple[Int64, Float32]:
    """Return the outputs that a classifier of `site` replaces, and their weights: none if it is the fleet's own."""
    is_changed_K = np.full(len(layer_KJ), not np.array_equal(layer_KJ, fleet.whole()))
    return fleet.labels_K[is_changed_K], for_stored_features(layer_KJ[is_changed_K], facts)


def for_stored_features(layer_KJ: Float64, facts: Mapping[str, str]) -> Float32:
    """Convert a classifier of `site` to one that gives the logits of a file with this metadata from its features."""
    step, zero = parse_step_and_zero(facts)
    stored_KJ = layer_KJ * factor_of(facts)
    stored_KJ[:, :-1] *= step
    stored_KJ[:, -1] -= stored_KJ[:, :-1].sum(axis=1) * zero
    return rounded_as_in_file(stored_KJ)


def rounded_as_in_file(stored_KJ: Float64) -> Float32:
    codes_KJ, scale_K = _quantized(stored_KJ)
    return np.asarray(codes_KJ * scale_K[:, None], np.float32)


def _quantized(layer_KJ: Float64) -> tuple[Float64, Float64]:
    scale_K = np.maximum(np.abs(layer_KJ[:, :-1]).max(axis=1) / MAX_WEIGHT_CODE, np.abs(layer_KJ[:, -1]) / _MOST_BIAS)
    scale_K[scale_K == 0] = 1
    return np.rint(layer_KJ / scale_K[:, None]), scale_K


def owner_facts(device: str, answers: Iterable[tuple[int, int, int]]) -> dict[str, str]:
    """Return the metadata that says whose file this is. `answers` are the device's confusion counts, if it has any."""
    counts = [(count * (label == answer), count) for label, answer, count in answers]
    accuracy = {ACCURACY: "{}/{}".format(*map(sum, zip(*counts, strict=True)))} if counts else {}
    return {DEVICE: device, **accuracy}


def with_classifier(model: bytes, labels_K: Int64, stored_KJ: Float32, added: Mapping[str, str]) -> bytes:
    """Replace these outputs of a common file with a result of `for_stored_features`, and add metadata.

    Raises:
        Unsupported: the file's classifier does not have 8-bit weights.
    """
    parsed = onnx_file.Model(model)
    found = [parsed.constants.get(name) for name in _CONSTANTS]
    arrays = [constant.array().copy() for constant in found if constant]
    if len(arrays) < len(_CONSTANTS) or found[0] is None or found[0].kind != onnx_file.INT8:
        raise Unsupported("this model's classifier is not stored in 8 bits, so it cannot be replaced")
    weight_IO, bias_O, scale_O = arrays
    codes_KJ, scale_K = _quantized(stored_KJ.astype(np.float64))
    known = facts_in(model)
    _, zero = parse_step_and_zero(known)
    weight_IO[:, labels_K] = codes_KJ[:, :-1].T
    bias_O[labels_K] = codes_KJ[:, -1] + zero * codes_KJ[:, :-1].sum(axis=1)
    scale_O[labels_K] = scale_K
    kept = {key: value for key, value in known.items() if key not in _OF_COMMON_FILE}
    constants = map(onnx_file.Tensor.of, _CONSTANTS, arrays)
    return onnx_file.edited(model, constants, {PREFIX + key: value for key, value in {**kept, **added}.items()})
