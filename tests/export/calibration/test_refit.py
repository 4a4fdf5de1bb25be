"""Weights of few bits are fitted to a teacher's outputs."""

import numpy as np
import pytest

from bitfleet.export.calibration import rounding, synthetic
from bitfleet.export.calibration.calibrate import calibrated, stepped
from bitfleet.export.calibration.refit import Network, can_refit, most_pictures, refit
from bitfleet.export.reference import reference_of
from bitfleet.export.weights import Weights
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32, Precision, code_book

NARROW = "resnet18-layout:width=0.125,stem=7x7,input=3x32x32,classes=16"
ONE = Precision(1, 4)


def weights_of(spec: str) -> Weights:
    network = networks.parse(spec)
    return Weights(network, (FP32,), initial_tensors(network, FP32, 0))


def refitted(weights: Weights, precision: Precision, pictures) -> Tensors:
    student = Network(weights.architecture, precision, stepped(weights, precision, pictures[:8]))
    refit(student, Network(weights.architecture, FP32, weights.at(FP32)), pictures)
    return student.tensors


@pytest.fixture(scope="module")
def pictures():
    return synthetic.varied(np.tile(synthetic.pictures(16, (3, 32, 32)), (8, 1, 1, 1)))


@pytest.mark.scenario
@pytest.mark.parametrize("name", ["W1A4", "W2A4", "W1A8"])
def test_a_refit_is_closer_to_the_float_network_than_rounding_each_layer(name: str, pictures) -> None:
    weights = weights_of(NARROW)
    precision = Precision.parse(name)
    seen, unseen = np.split(pictures, [96])
    exact = reference_of(weights.architecture, FP32, weights.at(FP32)).logits(unseen)

    def error(tensors: Tensors) -> float:
        return float(np.square(reference_of(weights.architecture, precision, tensors).logits(unseen) - exact).mean())

    assert error(refitted(weights, precision, seen)) < 0.8 * error(calibrated(weights, precision, seen))


@pytest.mark.scenario
@pytest.mark.parametrize(
    "spec",
    [
        NARROW,
        "resnet18:width=0.0625,stem=3x3,input=1x8x8,classes=2",
        "resnet18-8:width=0.125,stem=7x7,input=3x9x21,classes=3",
    ],
)
def test_other_resnets_with_dead_layers_and_negative_gains_give_valid_models(spec: str) -> None:
    weights = weights_of(spec)
    weights.tensors["layer1.0.conv1.gamma"][:] = 0
    weights.tensors["layer2.0.conv1.gamma"][::2] = -1
    weights.tensors["layer2.0.shortcut.weight"][0] = 0
    weights.tensors["layer3.1.conv2.gamma"][:] = 0
    pictures = synthetic.varied(synthetic.pictures(4, weights.architecture.input_shape))
    logits = reference_of(weights.architecture, ONE, refitted(weights, ONE, pictures)).logits(pictures)
    assert np.isfinite(logits).all()
    assert logits.std(axis=0).all()


def test_only_resnets_are_refitted() -> None:
    families = (NARROW, "binary18:width=1,input=3x32x32,classes=2", "cnn4:width=1,input=3x32x32,classes=2")
    assert [can_refit(networks.parse(each)) for each in families] == [True, False, False]


def test_larger_pictures_are_fewer() -> None:
    specs = (f"resnet18-layout:width=1,stem=7x7,input=3x{side}x{side},classes=2" for side in (96, 224))
    assert [most_pictures(networks.parse(each)) for each in specs] == [192, 35]


def problem():
    rng = np.random.default_rng(0)
    inputs = rng.standard_normal((600, 300), np.float32)
    return inputs.T @ inputs, rng.standard_normal((300, 5), np.float32)


def test_solving_in_blocks_agrees_with_numpy() -> None:
    products, goal = problem()
    factor = rounding.cholesky(products)
    assert np.allclose(factor, np.linalg.cholesky(products), atol=1e-4)
    assert np.allclose(rounding.solved(factor, goal), np.linalg.solve(products, goal), atol=1e-6)


@pytest.mark.parametrize("bits", [1, 2, 3])
def test_descent_lowers_the_error_and_stays_on_the_grid(bits: int) -> None:
    products, real = problem()
    codes = np.sign(real)

    def explained():
        return (codes * (products @ real)).sum(axis=0) ** 2 / (codes * (products @ codes)).sum(axis=0)

    before = explained()
    rounding.descend(codes, products, products @ real, bits)
    assert (explained() > before).all()
    assert np.isin(codes, code_book(bits)).all()
