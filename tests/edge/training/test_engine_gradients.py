"""The engine against PyTorch: activations and gradients of every kind of layer, on networks of awkward sizes.

A sum that differs in its last bit can round to another code, after which the two have different inputs. So PyTorch
continues from the engine's activations, once they are known to be close to its own.
"""

from collections import defaultdict

import numpy as np
import pytest
import torch

from bitfleet.edge.training.engine.methods import step_search
from bitfleet.edge.training.engine.model import Model, Profile, unpacked
from bitfleet.edge.training.engine.network import Pass
from bitfleet.edge.training.engine.workspace import Workspace
from bitfleet.edge.training.reference.methods import method_for
from bitfleet.edge.training.reference.network import Model as TorchModel
from bitfleet.protocol import networks
from bitfleet.protocol.costs.training_memory import layout, trained_owners
from bitfleet.protocol.model.architecture import LOG_STEPS, Architecture, Role, Tensors
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.method import Method, trained_part
from bitfleet.protocol.model.precision import Precision

TOLERANCE = 1e-4
RESNET = "resnet18:width=0.125,stem=3x3,input=3x18x21,classes=5"
PHOTOGRAPHS = "resnet18:width=0.125,stem=7x7,input=3x75x70,classes=19,zero=114"
BINARY = "binary18:width=0.125,input=3x17x20,classes=3"
MOBILENET = "mobilenetv2-layout:width=0.3,input=3x40x37,classes=3,zero=114"
CASES = [
    (RESNET, "fp32", "fp32"),
    (RESNET, "W8A8", "oqfl"),
    (RESNET, "W1A8", "oqfl"),
    (RESNET, "W2A2", "oqfl+stored"),
    (f"{RESNET},norm=group", "fp32", "fp32"),
    (f"{RESNET},norm=group", "W1A4", "oqfl"),
    (f"{RESNET},codes=nested", "W3A8", "oqfl+stored"),
    ("resnet18-8:width=0.07,stem=3x3,input=1x19x19,classes=2", "W4A4", "oqfl"),
    ("resnet18-layout:width=0.07,stem=3x3,input=1x22x19,classes=3", "W4A4", "oqfl+stored"),
    ("resnet18-layout:width=0.07,stem=3x3,input=1x22x19,classes=3", "fp32", "fp32"),
    (PHOTOGRAPHS, "fp32", "fp32+stored+last"),
    (PHOTOGRAPHS, "fp32", "fp32+stored+body"),
    (PHOTOGRAPHS, "W4A8", "oqfl+stored"),
    (PHOTOGRAPHS, "W4A4", "oqfl+stored+tune+centres"),
    (BINARY, "fp32", "fp32"),
    (BINARY, "W1A1", "oqfl"),
    (BINARY, "W3A3", "oqfl"),
    ("mobile:width=0.3,input=2x37x40,classes=4", "fp32", "fp32"),
    ("mobile8:width=0.15,input=3x40x33,classes=4", "W4A4", "oqfl"),
    (MOBILENET, "fp32", "fp32"),
    (MOBILENET, "W8A8", "oqfl"),
    (MOBILENET.replace("0.3", "1"), "W4A8", "oqfl+stored+tune"),
    (MOBILENET.replace("0.3", "0.5"), "W8A8", "oqfl+stored+last"),
    ("vgg-small:width=0.16,input=3x17x26,classes=7", "W1A1", "oqfl"),
    ("cnn4:width=0.7,input=1x28x28,classes=10", "W3A3", "oqfl+last"),
    ("fedzip-cnn:width=0.25,input=1x14x11,classes=10", "fp32", "fp32"),
    ("fedzip-cnn:width=0.4,input=1x14x11,classes=10", "W5A8", "oqfl"),
    ("fedzip-cnn:width=0.4,input=1x14x11,classes=10", "W7A8", "oqfl"),
]


def lively(network: Architecture, precision: Precision, rng: np.random.Generator) -> Tensors:
    """Initial tensors, with none of them left at a value like 0 or 1 that would hide a mistake."""
    tensors = initial_tensors(network, precision, 1)
    for spec in network.tensors(precision):
        if spec.role is not Role.WEIGHT:
            tensors[spec.name] = tensors[spec.name] + rng.uniform(-0.2, 0.2, spec.shape).astype(np.float32)
        if spec.role is Role.BETA and network.by_name[spec.owner].relu6:
            tensors[spec.name][::3] += 5.5
    return tensors


def error(found: np.ndarray, expected: np.ndarray, scale: float = 0.0) -> float:
    return float(np.linalg.norm(found - expected) / max(np.linalg.norm(expected), scale, 1e-30))


def compare(spec: str, precision_name: str, method_name: str, count: int = 5, seed: int = 0) -> None:
    network, precision, method = networks.parse(spec), Precision.parse(precision_name), Method.parse(method_name)
    rng, owners = np.random.default_rng(seed), trained_owners(network, method)
    pictures = rng.integers(0, 256, (count, *network.input_shape), dtype=np.uint8)
    gradient_NK = rng.standard_normal((count, network.classes), np.float32)
    model, places = (
        Model(network, (precision,), lively(network, precision, rng), owners, method),
        layout(network, precision, owners, stored=method.stored),
    )
    profile, space = Profile(model, precision), Workspace(1, count * places.size, 1 << 20)
    if not precision.is_float:
        Pass(profile, space, places, stored=method.stored, watch=step_search(profile)).forward(pictures)
    for name in list(network.largest_log_steps(precision))[::2]:
        model.values[name] += 0.3  # the ceiling is now below the last code

    shown, found = {}, defaultdict(float)
    ours = Pass(profile, space, places, stored=method.stored, watch=lambda layer, x: shown.update({layer.name: x}))
    logits_NK = ours.forward(pictures)
    for name, gradient in ours.backward(gradient_NK):
        found[name] = found[name] + gradient
    if places.fused:  # a pass that is watched does not fuse its forward kernels
        assert np.array_equal(Pass(profile, space, places, stored=True).forward(pictures), logits_NK)

    trained_layers, model.trained_layers = model.trained_layers, network.by_name
    reference = TorchModel(network, (precision,), model.take_tensors())
    normalise = method_for(method, reference, 0).normaliser(reference.own)

    def follow(layer, x):
        engine = torch.from_numpy(shown[layer.name]).transpose(1, 2).reshape(x.shape)
        assert error(engine.numpy(), x.detach().numpy()) < TOLERANCE, layer.name
        return reference.own.activate(layer, engine + (x - x.detach()))

    expected_NK = reference.own(torch.from_numpy(pictures), normalise, follow)
    assert error(logits_NK, expected_NK.detach().numpy()) < TOLERANCE
    expected_NK.backward(torch.from_numpy(gradient_NK))
    expected = {name: value.grad.numpy() for name, value in reference.values.items() if value.grad is not None}
    assert set(found) == set(expected)
    # Normalisation cancels the gradient of some shifts and steps. What remains is rounding, so those are compared with
    # the typical gradient of their kind.
    by_role = defaultdict(list)
    for each in reference.specs:
        by_role[each.role] += [np.linalg.norm(expected[each.name])] if each.name in expected else []
    for each in (each for each in reference.specs if each.name in expected):
        is_weight = each.role is Role.WEIGHT
        gradient = unpacked(found[each.name], trained_layers[each.owner]) if is_weight else found[each.name]
        scale = 0.0 if is_weight else max(by_role[each.role]) if each.role in LOG_STEPS else np.mean(by_role[each.role])
        assert error(gradient, trained_part(expected[each.name], gradient.shape), scale) < TOLERANCE, each.name


@pytest.mark.smoke
@pytest.mark.usefixtures("rough_steps")
@pytest.mark.parametrize(("spec", "precision", "method"), CASES)
def test_every_kind_of_layer_has_pytorchs_gradients(spec: str, precision: str, method: str) -> None:
    compare(spec, precision, method)


@pytest.mark.usefixtures("rough_steps", "instructions")
@pytest.mark.parametrize("seed", range(4))
def test_random_networks_have_pytorchs_gradients(seed: int) -> None:
    rng = np.random.default_rng(seed)
    family = ("resnet18:width={:g},stem=3x3", "mobile:width={:g}", "vgg-small:width={:g}")[seed % 3]
    shape = "x".join(map(str, (rng.integers(1, 5), *rng.integers(33, 42, 2))))
    spec = f"{family.format(rng.integers(5, 20) / 100)},input={shape},classes={rng.integers(2, 40)}"
    compare(spec, rng.choice(["fp32", "W8A8", "W4A4"]), "oqfl", rng.integers(1, 4), seed)
