"""The trained network is the shipped one: fake quantization is compared with the exporter's integer reference."""

import numpy as np
import pytest
import torch

from bitfleet.datasets import Dataset
from bitfleet.edge.training.engine import model as engine
from bitfleet.edge.training.engine.network import ExportedPass
from bitfleet.edge.training.engine.workspace import Workspace
from bitfleet.edge.training.reference.network import Network
from bitfleet.edge.training.reference.quantizers import step_of
from bitfleet.edge.training.reference.trainer import MomentPool, StepSearch
from bitfleet.export.graph import integer_numbers
from bitfleet.export.reference import FloatNetwork, IntegerNetwork
from bitfleet.protocol.costs.training_memory import layout
from bitfleet.protocol.model.architecture import Architecture, Layer, Norm, Role, Tensors
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import binary18, cnn4, fedzip_cnn, mobile, resnet18, vgg_small
from bitfleet.protocol.networks.mobilenet import mobilenetv2_layout

pytestmark = pytest.mark.usefixtures("rough_steps")

SMALL = {
    "resnet18": resnet18(width=0.0625, input_shape=(1, 16, 16)),
    "resnet18-7x7": resnet18(width=0.0625, stem="7x7", input_shape=(1, 16, 16)),
    "resnet18-nested": resnet18(width=0.0625, input_shape=(1, 16, 16), nested=True),
    "resnet18-group": resnet18(width=0.125, input_shape=(1, 16, 16), norm=Norm.GROUP),
    "binary18": binary18(width=0.0625, input_shape=(1, 16, 16)),
    "cnn4-grey": cnn4(width=0.25, input_shape=(1, 16, 16), zero=76),
    "binary18-group-nested": binary18(width=0.125, input_shape=(1, 16, 16), norm=Norm.GROUP, nested=True),
    "mobile": mobile(width=0.125, input_shape=(1, 16, 16)),
    "mobile-group": mobile(width=0.125, input_shape=(1, 16, 16), norm=Norm.GROUP),
    "vgg-small-nested": vgg_small(width=0.0625, input_shape=(1, 16, 16), nested=True),
    "cnn4": cnn4(width=0.25, input_shape=(1, 16, 16)),
    "fedzip-cnn": fedzip_cnn(width=0.125, input_shape=(1, 16, 16)),
    "fedzip-cnn-nested": fedzip_cnn(width=0.125, input_shape=(1, 16, 16), nested=True),
    "mobilenetv2": mobilenetv2_layout(width=0.25, input_shape=(1, 16, 16)),
}
PRECISIONS = ("W8A8", "W2A8", "W1A8", "W4A4", "W1A4", "W3A3", "W2A2", "W1A1")
HALF = [(table, name) for row, table in enumerate(list(SMALL)[:-1]) for name in PRECISIONS[row % 2 :: 2]]
"""Each network and each precision is combined with half of the others."""
MOBILENET = [("mobilenetv2", "W8A8"), ("mobilenetv2", "W4A8")]
SPREAD = frozenset(
    {Role.GAMMA, Role.BETA, Role.BIAS, Role.SHIFT_IN, Role.SHIFT_OUT, Role.SLOPE, Role.ACTIVATION_OFFSET}
)

BOUNDARY_TOLERANCE = 1e-4
"""A tolerance, as a fraction of a level.

The exporter folds normalisation into one float32 factor, so a value this close to a boundary may cross it. That can
affect many values if the factor happens to be a sixth.
"""


def settled(architecture: Architecture, precision: Precision, pictures: torch.Tensor) -> Tensors:
    """A fresh model with steps and moments fitted to the pictures, gains of both signs, and non-zero offsets."""
    tensors = initial_tensors(architecture, precision, seed=3)
    rng = np.random.default_rng(4)
    for spec in architecture.tensors(precision):
        if spec.role in SPREAD:
            tensors[spec.name] += (0.5 * rng.normal(size=spec.shape)).astype(np.float32)
        if spec.role is Role.BETA and architecture.by_name[spec.owner].relu6:
            tensors[spec.name][::3] += 5.5
    network = Network(architecture, precision, tensors)
    with torch.no_grad():
        network(pictures[:4], network.by_batch, StepSearch(network))  # they need not be the best
        for name in list(architecture.largest_log_steps(precision))[::2]:
            network.values[name] += 0.3  # the ceiling is now below the last code
        pool = MomentPool(network)
        network(pictures, pool)
    return network.tensors() | pool.tensors()


@pytest.mark.smoke
@pytest.mark.parametrize(("table", "name"), HALF + MOBILENET)
def test_each_layer_computes_what_the_exported_one_does(table: str, name: str, digits: Dataset) -> None:
    architecture, precision = SMALL[table], Precision.parse(name)
    pictures = digits.pictures_NCHW[:16]
    tensors = settled(architecture, precision, torch.from_numpy(pictures))
    network = Network(architecture, precision, tensors)
    stored = IntegerNetwork.of(architecture, precision, tensors).activations(pictures)
    codings = integer_numbers(architecture, precision, tensors).codings

    def compare(layer: Layer, x: torch.Tensor) -> torch.Tensor:
        """Compare a layer, then pass on the reference's output, so that the next layer gets identical inputs."""
        step = step_of(network.value(layer.scale, Role.ACTIVATION_LOG_STEP))
        codes = (network.activate(layer, x) / step).round().numpy()
        levels = (x / step).numpy()
        expected = stored[layer.name].astype(np.float32) - codings[layer.name].zero
        assert len(np.unique(expected)) > 1, layer.name
        apart = np.abs(codes - expected)
        assert apart.max() <= 1, layer.name
        assert np.all(np.abs(levels[apart > 0] % 1 - 0.5) < BOUNDARY_TOLERANCE), layer.name
        return torch.from_numpy(expected) * step

    with torch.no_grad():
        logits = network(torch.from_numpy(pictures), activate=compare).numpy()
    np.testing.assert_allclose(logits, stored[architecture.layers[-1].name], rtol=1e-4, atol=1e-2)


@pytest.mark.scenario
@pytest.mark.usefixtures("instructions")
@pytest.mark.parametrize(("table", "name"), [case for case in HALF[::3] if "group" not in case[0]] + MOBILENET)
def test_the_engine_evaluates_with_the_bits_of_the_exported_model(table: str, name: str, digits: Dataset) -> None:
    architecture, precision = SMALL[table], Precision.parse(name)
    pictures = digits.pictures_NCHW[:16]
    tensors = settled(architecture, precision, torch.from_numpy(pictures))
    for gamma_C in (value for key, value in tensors.items() if key.endswith(".gamma") and len(value) > 4):
        gamma_C[1], gamma_C[2] = 0, -gamma_C[2]
    profile = engine.Profile(engine.Model(architecture, (precision,), tensors, frozenset()), precision)
    space = Workspace(1, len(pictures) * layout(architecture, precision).size, 1 << 20)
    expected = IntegerNetwork.of(architecture, precision, tensors).logits(pictures)
    assert len(np.unique(expected, axis=0)) > 1
    np.testing.assert_array_equal(ExportedPass(profile, space).forward(pictures), expected)


@pytest.mark.scenario
@pytest.mark.parametrize("name", ["W8A8", "W1A8", "W4A4", "W1A1"])
@pytest.mark.parametrize("table", ["resnet18-nested", "binary18", "mobile", "vgg-small-nested", "fedzip-cnn"])
def test_both_predict_the_same_class(table: str, name: str, digits: Dataset) -> None:
    architecture, precision = SMALL[table], Precision.parse(name)
    tensors = settled(architecture, precision, torch.from_numpy(digits.pictures_NCHW))
    with torch.no_grad():
        ours = Network(architecture, precision, tensors)(torch.from_numpy(digits.pictures_NCHW)).argmax(1).numpy()
    theirs = IntegerNetwork.of(architecture, precision, tensors).logits(digits.pictures_NCHW).argmax(1)
    assert len(np.unique(theirs)) > 1
    assert (ours == theirs).mean() >= 0.99  # an untrained network has small margins


@pytest.mark.scenario
@pytest.mark.parametrize("table", SMALL)
def test_at_fp32_the_trained_network_is_the_exported_one(table: str, digits: Dataset) -> None:
    architecture, precision, pictures = SMALL[table], Precision.parse("fp32"), digits.pictures_NCHW[:64]
    tensors = settled(architecture, precision, torch.from_numpy(pictures))
    with torch.no_grad():
        logits = Network(architecture, precision, tensors)(torch.from_numpy(pictures)).numpy()
    np.testing.assert_allclose(logits, FloatNetwork.of(architecture, tensors).logits(pictures), rtol=1e-3, atol=1e-3)
