"""A loaded model gives a PyTorch module that behaves like any other."""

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

from export import ort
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


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("spec", "precision"), [(RESNET, "fp32"), (RESNET, "W4A4"), (RESNET, "W2A4"), (RESNET, "W1A4"), (MOBILENET, "W8A8")]
)
def test_the_module_computes_the_files_logits(spec, precision):
    file = file_at(spec, precision)
    (expected_NL,) = ort.run(ort.session(file), PICTURES_NCHW, [LOGITS])
    logits_NL = bitfleet.Model(file).to_torch()(torch.from_numpy(PICTURES_NCHW)).detach().numpy()
    np.testing.assert_allclose(logits_NL, expected_NL, atol=1e-5 * np.abs(expected_NL).max())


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
    monkeypatch.delitem(sys.modules, "edge.training.reference._module", raising=False)
    monkeypatch.setitem(sys.modules, "torch", None)
    with pytest.raises(bitfleet.Error, match=r"needs the extra 'edge-train' \(torch is not installed\)"):
        model.to_torch()


def test_a_frozen_network_has_no_module():
    with pytest.raises(bitfleet.Error, match="DINOv2 has no PyTorch module"):
        torch_module(b"", networks.parse(networks.PRETRAINED["dinov2"].imported))
