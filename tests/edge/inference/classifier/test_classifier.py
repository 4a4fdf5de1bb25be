"""Training the classifier without torch: the exported file computes the features, and the descent matches torch's."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.nn import functional

from bitfleet.datasets import Dataset
from bitfleet.edge.inference.classifier.feature_model import Extractor
from bitfleet.edge.inference.classifier.trainer import MOMENTUM, WEIGHT_DECAY, descend, judge, with_one
from bitfleet.edge.inference.session import ModelRefused
from bitfleet.edge.training import hyperparameters
from bitfleet.edge.training.process import Trainer, TrainerLimits, TrainingRequest
from bitfleet.edge.training.reference import optimizer
from bitfleet.edge.training.task import TrainerError, TrainingTask, read_result, write_tensors
from bitfleet.export.check import export_model
from bitfleet.export.passes import to_onnx
from bitfleet.export.reference import FloatNetwork, IntegerNetwork
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import binary18, cnn4, fedzip_cnn, resnet18, vgg_small

RNG = np.random.default_rng(0)
SHAPE = (1, 12, 12)
NETWORKS = (
    cnn4(width=0.25, input_shape=SHAPE, classes=3),
    resnet18(width=0.0625, input_shape=SHAPE, classes=3),
    vgg_small(width=0.0625, input_shape=SHAPE, classes=3),
    fedzip_cnn(width=0.125, input_shape=SHAPE, classes=3),
    binary18(width=0.0625, input_shape=SHAPE, classes=3),
    resnet18(width=0.5, input_shape=SHAPE, classes=3),
)
"""The last one is wide enough for our own convolutions."""
PICTURES = RNG.integers(0, 256, (11, *SHAPE), dtype=np.uint8)


@pytest.mark.scenario
@pytest.mark.parametrize("precision", ["W8A8", "W4A8", "W1A1", "fp32"])
@pytest.mark.parametrize("network", NETWORKS, ids=lambda network: network.spec.partition(",")[0])
def test_features_are_what_the_classifier_reads(network: Architecture, precision: str) -> None:
    """BF-087: the features and the classifier's integer weights reproduce the file's own logits."""
    parsed = Precision.parse(precision)
    tensors = initial_tensors(network, parsed, 1)
    model = export_model(network, parsed, tensors, pictures_NCHW=PICTURES, metadata={}).model
    seen: list[float] = []
    found = Extractor(model, network, parsed).features(PICTURES, seen.append)
    assert seen == [8 / 11, 1.0]
    name = network.at(parsed).layers[-1].inputs[0]
    if parsed.is_float:
        expected = FloatNetwork.of(network, tensors).activations(PICTURES)[name]
        np.testing.assert_allclose(found, expected.reshape(len(PICTURES), -1), rtol=1e-3, atol=1e-4)
        return
    reference = IntegerNetwork.of(network, parsed, tensors)
    coding = reference.graph.codings[name]
    stored = reference.activations(PICTURES)[name].reshape(len(PICTURES), -1)
    np.testing.assert_array_equal(found, (stored.astype(np.float32) - np.float32(coding.zero)) * coding.step)
    node = reference.graph.nodes[network.layers[-1].name]
    logits = found @ (node.codes_OX * node.scale_O[:, None]).T + node.bias_O * node.scale_O * coding.step
    np.testing.assert_allclose(logits, reference.logits(PICTURES), rtol=1e-4, atol=1e-5)


def test_a_file_that_does_not_say_how_to_read_it_is_rejected() -> None:
    network, precision = NETWORKS[0], Precision.parse("W4A8")
    model = to_onnx(network, precision, initial_tensors(network, precision, 1))
    with pytest.raises(ModelRefused, match="features = '': expected step and zero of pool"):
        Extractor(model, network, precision)


def test_the_descent_matches_torch() -> None:
    assert (optimizer.MOMENTUM, hyperparameters.WEIGHT_DECAY) == (MOMENTUM, WEIGHT_DECAY)
    x, labels = RNG.normal(size=(50, 7)).astype(np.float32), RNG.integers(0, 3, 50)
    start, ones = RNG.normal(size=(3, 8)).astype(np.float32), with_one(x)
    found = descend(start, ones, labels, 4, 16, 0.1, np.random.default_rng(5))
    weight, bias = (torch.tensor(value, requires_grad=True) for value in (start[:, :-1], start[:, -1]))
    groups = [optimizer.Group(0.1, hyperparameters.WEIGHT_DECAY), optimizer.Group(0.1)]
    for group, value in zip(groups, (weight, bias), strict=True):
        group.add(value)
    step = optimizer.Optimizer(groups)
    rng = np.random.default_rng(5)
    for _ in range(4):
        for part in np.array_split(rng.permutation(50), 4):
            step.zero_grad()
            logits = functional.linear(torch.from_numpy(x[part]), weight, bias)
            functional.cross_entropy(logits, torch.from_numpy(labels[part])).backward()
            step.step()
    np.testing.assert_allclose(found[:, :-1], weight.detach(), rtol=1e-4, atol=1e-5)
    np.testing.assert_allclose(found[:, -1], bias.detach(), rtol=1e-4, atol=1e-5)
    loss, accuracy = judge(found, ones, labels)
    logits = functional.linear(torch.from_numpy(x), weight, bias).detach()
    assert loss == pytest.approx(float(functional.cross_entropy(logits, torch.from_numpy(labels))), rel=1e-4)
    assert accuracy == float((logits.argmax(1).numpy() == labels).mean())


class Files:
    """A request with its files."""

    def __init__(self, folder: Path, network: Architecture) -> None:
        self.folder, self.network, precision = folder, network, Precision.parse("W4A8")
        tensors = initial_tensors(self.network, precision, 1)
        exported = export_model(self.network, precision, tensors, pictures_NCHW=PICTURES, metadata={})
        (folder / "model.onnx").write_bytes(exported.model)
        self.base = {name: tensors[f"classifier.{name}"] for name in ("weight", "bias")}
        write_tensors(folder / "base.msgpack", {f"classifier.{name}": value for name, value in self.base.items()})
        patterns = np.repeat(RNG.integers(0, 200, (3, *SHAPE)), 20, axis=0)
        pictures = (patterns + RNG.integers(0, 56, (60, *SHAPE))).astype(np.uint8)
        self.data = Dataset(pictures, np.repeat(np.arange(3), 20), ("a", "b", "c"))
        np.savez(folder / "data.npz", pictures=self.data.pictures_NCHW, labels=self.data.labels_N)

    def request(self, epochs: int = 100, model: str = "model.onnx") -> TrainingRequest:
        task = TrainingTask(self.network.spec, "W4A8", epochs, 16, 0.5, 7)
        base, data, result = (self.folder / name for name in ("base.msgpack", "data.npz", "result.msgpack"))
        return TrainingRequest(task, base, data, result, 3, self.folder / model)


@pytest.mark.processes
@pytest.mark.parametrize("network", [NETWORKS[0], NETWORKS[-1]], ids=["narrow", "wide"])
def test_a_device_without_torch_trains_its_classifier(
    network: Architecture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """BF-088: only weight and bias change, and the same task gives the same bits."""
    monkeypatch.setattr("importlib.util.find_spec", lambda _: None)
    files, seen = Files(tmp_path, network), []
    with Trainer(TrainerLimits()) as trainer:
        first = read_result(trainer.run(files.request(), seen.append, timeout_s=60))
        again = read_result(trainer.run(files.request(), seen.append, timeout_s=60))
        with pytest.raises(TrainerError, match=r"gone\.onnx"):
            trainer.run(files.request(model="gone.onnx"), seen.append, timeout_s=60)
    assert seen[-1].fraction == 1.0
    assert first.tensors.keys() == {"classifier.weight", "classifier.bias"}
    assert all(np.array_equal(first.tensors[name], again.tensors[name]) for name in first.tensors)
    assert (first.report.samples, first.report.architecture) == (54, files.network.spec)
    assert first.report.accuracy > 0.8


@pytest.mark.processes
def test_it_never_imports_torch() -> None:
    code = "import bitfleet.edge.inference.classifier.trainer, sys; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
