"""Input-aware rounding of weights, compared with rounding each weight separately and with the optimum."""

from collections.abc import Callable
from itertools import product
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from bitfleet.export.calibration.calibrate import calibrated
from bitfleet.export.calibration.rounding import rounded, rounded_layer
from bitfleet.export.reference import columns, patches
from bitfleet.export.weights import Weights
from bitfleet.protocol.model.architecture import Architecture, Kind, Tensors
from bitfleet.protocol.model.precision import FP32, Precision, binary_step, fitted_step, quantize_weight
from bitfleet.protocol.networks import mobile

Values = npt.NDArray[Any]
MakeTensors = Callable[[Architecture, Precision], Tensors]


def drawn(seed: int, outputs: int, inputs: int) -> tuple[Values, Values]:
    """Weights, and 500 windows of inputs that resemble one another, as pixels do."""
    rng = np.random.default_rng(seed)
    shared = rng.normal(0, 1, (500, 1 + inputs // 8)) @ rng.normal(0, 1, (1 + inputs // 8, inputs))
    weight = rng.normal(0, 0.1, (outputs, inputs)).astype(np.float32)
    return weight, (shared + rng.normal(0, 0.3, shared.shape)).astype(np.float32)


def steps(weight_OX: Values, bits: int) -> Values:
    return binary_step(weight_OX) if bits == 1 else fitted_step(weight_OX, bits)


def nearest(weight_OX: Values, step_O: Values, bits: int) -> Values:
    return quantize_weight(weight_OX, step_O, bits) * step_O[:, None]


def change(weight_OX: Values, instead_OX: Values, inputs_PX: Values) -> Values:
    """Return the squared change of each output's sums."""
    return np.square(inputs_PX @ (weight_OX - instead_OX).T).sum(axis=0)


@pytest.mark.parametrize("bits", [1, 2, 4, 8])
def test_sums_change_far_less_than_with_the_nearest_weights(bits: int) -> None:
    weight, inputs = drawn(bits, 30, 150)
    step = steps(weight, bits)
    found = rounded(weight, step, inputs.T @ inputs, bits)
    assert np.array_equal(found, nearest(found, step, bits))
    assert change(weight, found, inputs).sum() < 0.4 * change(weight, nearest(weight, step, bits), inputs).sum()


def test_it_comes_close_to_the_best_choice() -> None:
    weight, inputs = drawn(3, 20, 6)
    step = steps(weight, 2)
    found = change(weight, rounded(weight, step, inputs.T @ inputs, 2), inputs)
    every = np.unique(quantize_weight(np.linspace(-9, 9, 50, dtype=np.float32)[None], np.ones(1, np.float32), 2))
    codes = np.array(list(product(every, repeat=6)), np.float32)
    best = np.array([change(row[None], codes * own, inputs).min() for row, own in zip(weight, step, strict=True)])
    assert (found >= best * 0.999).all()
    assert found.sum() < 1.5 * best.sum()


def test_without_inputs_or_between_unrelated_ones_weights_become_the_nearest() -> None:
    weight, _ = drawn(0, 8, 20)
    step = steps(weight, 3)
    for products in (np.zeros((20, 20)), np.diag(np.arange(20.0))):
        assert np.array_equal(rounded(weight, step, products, 3), nearest(weight, step, 3))


def test_groups_of_channels_are_rounded_for_their_own_inputs() -> None:
    layer = next(row for row in mobile(width=0.125, input_shape=(1, 32, 32)).layers if row.groups > 1)
    rng = np.random.default_rng(0)
    x = (rng.uniform(0, 9, (40, layer.in_shape[0], 1, 1)) + rng.uniform(0, 1, (40, *layer.in_shape))).astype(np.float32)
    weight = rng.normal(0, 1, layer.weight_shape or ()).astype(np.float32)
    step = steps(weight, 3)
    found = rounded_layer(layer, x, weight, step, 3)
    errors = [
        np.square(patches(layer, x) @ columns(layer, weight - instead)).sum()
        for instead in (found, quantize_weight(weight, step, 3) * step.reshape(-1, 1, 1, 1))
    ]
    assert found.shape == weight.shape
    assert errors[0] < 0.5 * errors[1]


@pytest.mark.scenario
@pytest.mark.parametrize("pixel", [0, 200])
def test_nearly_identical_pictures_are_enough(small: Architecture, make_tensors: MakeTensors, pixel: int) -> None:
    pictures = np.full((60, *small.input_shape), pixel, np.uint8)
    pictures[1, 0, 5, 5] += 1
    tensors = calibrated(Weights(small, (FP32,), make_tensors(small, FP32)), Precision(4, 8), pictures)
    assert all(np.isfinite(values).all() for values in tensors.values())


def test_weights_stay_if_there_are_too_few_pictures(small: Architecture, make_tensors: MakeTensors) -> None:
    """A single picture gives the first convolution one window per pixel, but the last ones hardly any."""
    weights = Weights(small, (FP32,), make_tensors(small, FP32))
    pictures = np.random.default_rng(0).integers(0, 256, (1, *small.input_shape), np.uint8)
    tensors = calibrated(weights, Precision(4, 8), pictures)
    first, *_, last = [f"{row.name}.weight" for row in small.layers if row.kind is Kind.CONV]
    assert not np.array_equal(tensors[first], weights.tensors[first])
    assert np.array_equal(tensors[last], weights.tensors[last])
