"""Weights that are read back from a file compute what the file computes."""

import numpy as np
import pytest

from bitfleet.export import ort
from bitfleet.export.errors import ExportError
from bitfleet.export.graph import float_numbers, integer_numbers
from bitfleet.export.passes.float_arithmetic import float_model
from bitfleet.export.passes.integer_arithmetic import integer_model
from bitfleet.export.positions import positions_from, resize_positions
from bitfleet.export.read_back import at_eight_bits, read_back
from bitfleet.export.weights import Weights
from bitfleet.export.writer import LOGITS, attach_metadata
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision

RESNET = "resnet18:width=0.0625,stem=3x3,input=3x16x16,classes=4"
CNN = "cnn4:width=0.25,input=1x8x8,classes=4"


def weights_of(spec: str, name: str) -> Weights:
    """Random weights, with gains of both signs and many sizes, and a dead channel in each layer."""
    network = networks.parse(spec)
    precision = Precision.parse(name)
    tensors = initial_tensors(network, precision, 0)
    rng = np.random.default_rng(0)
    for key, values in tensors.items():
        if key.endswith(Role.GAMMA):
            values[:] = rng.choice([1, 1, 1, -1, 1e-3], len(values)) * rng.uniform(0.5, 1.5, len(values))
            values[0] = 0
        elif key.endswith((Role.BETA, Role.BIAS)):
            values[:] = rng.uniform(0, 0.5, len(values))
    return Weights(network, (precision,), tensors)


def exported(weights: Weights, **facts: str) -> bytes:
    inputs = weights.architecture, weights.precision, weights.tensors
    bare = (
        float_model(float_numbers(*inputs)) if weights.precision.is_float else integer_model(integer_numbers(*inputs))
    )
    return attach_metadata(
        bare, {"architecture": weights.architecture.spec, "precision": str(weights.precision)} | facts
    )


def logits(weights: Weights) -> np.ndarray:
    pictures_NCHW = np.random.default_rng(1).integers(0, 256, (4, *weights.architecture.input_shape), np.uint8)
    return ort.run(ort.session(exported(weights)), pictures_NCHW, [LOGITS])[0]


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("spec", "precision"),
    [
        (RESNET, "W8A8"),
        (RESNET, "W3A3"),
        (RESNET, "W1A8"),
        (RESNET, "fp32"),
        (CNN, "W4A4"),
        (f"{CNN},codes=nested", "W2A8"),
    ],
)
def test_a_second_export_computes_the_same(spec: str, precision: str) -> None:
    weights = weights_of(spec, precision)
    expected_NL = logits(weights)
    assert np.ptp(expected_NL, axis=0).max() > 1e-3
    np.testing.assert_allclose(logits(read_back(exported(weights)).weights), expected_NL, rtol=1e-4, atol=1e-5)


def test_widening_changes_no_weight() -> None:
    weights = read_back(exported(weights_of(CNN, "W4A8"))).weights
    widened = at_eight_bits(weights)
    assert str(widened.precision) == "W8A8"
    np.testing.assert_allclose(logits(widened), logits(weights), atol=0.02)


def test_positions_are_enlarged_smoothly() -> None:
    positions_HWC = np.sin(np.add.outer(np.arange(37) / 6, np.arange(37) / 9))[..., None].astype(np.float32)
    stored_PC = resize_positions(positions_HWC, (16, 16))
    enlarged_HWC = positions_from(stored_PC, (16, 16), (37, 37))
    np.testing.assert_allclose(resize_positions(enlarged_HWC, (16, 16)), stored_PC, atol=1e-5)
    errors_PC = resize_positions(enlarged_HWC, (12, 12)) - resize_positions(positions_HWC, (12, 12))
    assert np.abs(errors_PC).mean() < 0.02  # the values are within ±1


@pytest.mark.parametrize(
    ("facts", "message"),
    [
        ({"target": "hailo"}, "is for hailo"),
        ({"precision": "W1A1"}, "one-bit activations"),
        ({"architecture": RESNET}, "damaged"),
        ({"architecture": CNN.replace("0.25", "0.5")}, "expected float32"),
    ],
)
def test_other_files_are_rejected(facts: dict[str, str], message: str) -> None:
    with pytest.raises(ExportError, match=message):
        read_back(exported(weights_of(CNN, "W8A8"), **facts))
