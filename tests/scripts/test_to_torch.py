"""A loaded model gives a PyTorch module that behaves like any other."""

import io
import pickle
import sys

import bitfleet
import numpy as np
import pytest
import torch
from bitfleet._to_torch import torch_module
from PIL import Image
from safetensors.torch import load, save
from support.inputs.photographs import photographs
from torch import nn

from export import ort
from export._read_back import read_back
from export.batch import ExportJob
from export.calibration.calibrate import stepped
from export.weights import Weights
from export.writer import LOGITS
from protocol import networks
from protocol.model.initial import initial_tensors
from protocol.model.precision import FP32, Precision

RESNET = "resnet18-layout:width=0.0625,stem=7x7,input=3x32x32,classes=3,zero=114"
MOBILENET = "mobilenetv2-layout:width=0.25,input=3x32x32,classes=3,zero=114,crop=90"
CLASSES = ("ant", "bee", "cat")
PICTURES_NCHW = np.random.default_rng(0).integers(0, 256, (4, 3, 32, 32), np.uint8)


def file_at(spec, name):
    network = networks.parse(spec)
    precision = Precision.parse(name)
    tensors = initial_tensors(network, FP32, 0)
    if not precision.is_float:
        tensors = stepped(Weights(network, (FP32,), tensors), precision, PICTURES_NCHW)
    return ExportJob(network, precision, tensors, PICTURES_NCHW, None, {}, CLASSES).make().model


@pytest.fixture(scope="module")
def model():
    return bitfleet.Model(file_at(RESNET, "W8A8"))


def assert_has_the_files_logits(logits_NL, file):
    (expected_NL,) = ort.run(ort.session(file), PICTURES_NCHW, [LOGITS])
    np.testing.assert_allclose(np.asarray(logits_NL), expected_NL, atol=1e-5 * np.abs(expected_NL).max())


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("spec", "precision"),
    [
        *((RESNET, name) for name in ("fp32", "W4A4", "W2A4", "W1A4")),
        (MOBILENET, "W8A8"),
        ("cnn4:width=0.25,input=3x32x32,classes=3", "W4A4"),
        ("resnet18:width=0.0625,stem=3x3,input=3x32x32,classes=3", "W8A8"),
        ("binary18:width=0.0625,stem=3x3s2,input=3x32x32,classes=3", "W8A8"),
    ],
)
def test_the_module_computes_the_files_logits(spec, precision):
    file = file_at(spec, precision)
    assert_has_the_files_logits(bitfleet.Model(file).to_torch()(torch.from_numpy(PICTURES_NCHW)).detach(), file)


def exported(module, example):
    program = torch.export.export(module, (example,), dynamic_shapes=({0: torch.export.Dim("batch")},))
    values = [node.meta.get("val") for node in program.graph.nodes]
    assert {each.dtype for each in values if isinstance(each, torch.Tensor)} == {torch.float32}
    return program.module()


def traced(module, example):
    return torch.jit.load(io.BytesIO(torch.jit.trace(module, example).save_to_buffer()))


def as_onnx(module, example):
    file = io.BytesIO()
    names = {"input_names": ["x"], "dynamic_axes": {"x": {0: "batch"}}}
    torch.onnx.export(module, (example,), file, dynamo=False, **names)
    return lambda x: ort.session(file.getvalue()).run(None, {"x": x.numpy()})[0]


@pytest.mark.scenario
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")  # PyTorch is retiring its tracer
@pytest.mark.parametrize("convert", [exported, traced, as_onnx])
@pytest.mark.parametrize(("spec", "precision"), [(RESNET, "fp32"), (RESNET, "W1A4"), (MOBILENET, "W8A8")])
def test_a_converted_module_takes_another_batch_size(spec, precision, convert):
    file = file_at(spec, precision)
    pictures_NCHW = torch.from_numpy(PICTURES_NCHW).float()
    converted = convert(bitfleet.Model(file).to_torch(), pictures_NCHW[:2])
    with torch.no_grad():
        assert_has_the_files_logits(converted(pictures_NCHW), file)


@pytest.mark.scenario
def test_every_layer_is_called_and_a_new_head_trains(model):
    module = model.to_torch()
    module.classifier = nn.Linear(module.classifier.in_features, 4)
    layers = [each for each in module.modules() if not list(each.children())]
    called = set()
    for layer in layers:
        layer.register_forward_hook(lambda layer, *_: called.add(layer))
    optimizer = torch.optim.Adam(module.classifier.parameters(), 0.01)
    for _ in range(40):
        logits_NL = module(torch.from_numpy(PICTURES_NCHW))
        optimizer.zero_grad()
        nn.functional.cross_entropy(logits_NL, torch.arange(4)).backward()
        optimizer.step()
    assert logits_NL.argmax(1).tolist() == [0, 1, 2, 3]
    assert called == set(layers)
    assert {nn.Conv2d, nn.ReLU, nn.MaxPool2d} <= set(map(type, layers))


@pytest.mark.scenario
def test_the_module_runs_on_the_device_meta(model):
    assert model.to_torch().to("meta")(torch.empty(5, 3, 32, 32, device="meta")).shape == (5, 3)


@pytest.mark.scenario
def test_the_state_of_an_earlier_release_loads():
    """It held the tensors that are read back from the file."""
    file = file_at(RESNET, "W4A4")
    state = {name: torch.tensor(values) for name, values in read_back(file).weights.tensors.items()}
    module = bitfleet.Model(file).to_torch()
    nn.init.zeros_(module.stem.conv.weight)
    module.load_state_dict(state)
    assert_has_the_files_logits(module(torch.from_numpy(PICTURES_NCHW)).detach(), file)


@pytest.mark.scenario
def test_the_module_reads_a_photograph_as_the_model_does(model):
    module = model.to_torch()
    with Image.open(photographs("flower")[0]) as image:
        probabilities = module(module.preprocess(image)[None])[0].softmax(0).tolist()
        expected = model.classify(image).probabilities
    assert dict(zip(module.classes, probabilities, strict=True)) == pytest.approx(expected, abs=1e-3)
    with pytest.raises(ValueError, match=r"expected \[N, 3, 32, 32\]"):
        module(torch.zeros(1, 32, 32, 3))


@pytest.mark.scenario
def test_the_module_can_be_trained_copied_and_saved(model):
    pictures_NCHW = torch.from_numpy(PICTURES_NCHW).float()
    module = model.to_torch()
    copy = pickle.loads(pickle.dumps(module))
    before = module(pictures_NCHW).sum()
    before.backward()
    assert module.stem.conv.weight.grad.any()
    torch.optim.SGD(module.parameters(), 1e-3).step()
    assert module(pictures_NCHW).sum() < before == copy(pictures_NCHW).sum()
    copy.load_state_dict(load(save(module.state_dict())))
    assert torch.equal(copy(pictures_NCHW), module(pictures_NCHW))


@pytest.mark.scenario
def test_a_missing_pytorch_is_named_with_its_extra(model, monkeypatch):
    monkeypatch.delitem(sys.modules, "bitfleet._torch_module", raising=False)
    monkeypatch.setitem(sys.modules, "torch", None)
    with pytest.raises(bitfleet.Error, match=r"needs the extra 'edge-train' \(torch is not installed\)"):
        model.to_torch()


def test_a_frozen_network_has_no_module():
    with pytest.raises(bitfleet.Error, match="DINOv2 has no PyTorch module"):
        torch_module(b"", networks.parse(networks.PRETRAINED["dinov2"].imported))
