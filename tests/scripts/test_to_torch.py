"""A loaded model gives a PyTorch module that behaves like any other."""

import copy
import io
import pickle
import sys
from functools import cache

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load, save
from support.fleets.stored_archives import unpack
from support.inputs.photographs import photographs
from torch import fx, nn

import bitfleet
from bitfleet.export import ort
from bitfleet.export.batch import ExportJob
from bitfleet.export.calibration.calibrate import stepped
from bitfleet.export.read_back import read_back
from bitfleet.export.weights import Weights
from bitfleet.export.writer import LOGITS
from bitfleet.model import as_torch_module
from bitfleet.protocol import networks
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32, Precision

RESNET = "resnet18-layout:width=0.0625,stem=7x7,input=3x32x32,classes=3,zero=114"
MOBILENET = "mobilenetv2-layout:width=0.25,input=3x32x32,classes=3,zero=114,crop=90"
CLASSES = ("ant", "bee", "cat")
PICTURES_NCHW = np.random.default_rng(0).integers(0, 256, (4, 3, 32, 32), np.uint8)
without_torchscript_warnings = pytest.mark.filterwarnings(
    "ignore::DeprecationWarning", "ignore::FutureWarning", "ignore:The TorchScript type system"
)
"""PyTorch is retiring TorchScript, which also warns about the source of `torch.fx`."""


@cache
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
    module = bitfleet.Model(file).to_torch()
    called = []
    for each in module.modules():
        each.register_forward_hook(lambda each, *_: called.append(each))
    assert_has_the_files_logits(module(torch.from_numpy(PICTURES_NCHW)).detach(), file)
    assert sorted(map(id, called)) == sorted(map(id, module.modules())), "every module is called once"


def exported(module, example, *, strict=False):
    program = torch.export.export(module, (example,), dynamic_shapes=({0: torch.export.Dim("batch")},), strict=strict)
    values = [node.meta.get("val") for node in program.graph.nodes]
    assert {each.dtype for each in values if isinstance(each, torch.Tensor)} == {torch.float32}
    return program.module()


def exported_strictly(module, example):
    """The default of PyTorch 2.6."""
    return exported(module, example, strict=True)


def traced_symbolically(module, _):
    return fx.symbolic_trace(module)


def scripted(module, _):
    return torch.jit.load(io.BytesIO(torch.jit.script(module).save_to_buffer()))


def traced(module, example):
    return torch.jit.load(io.BytesIO(torch.jit.trace(module, example).save_to_buffer()))


def as_onnx(module, example):
    file = io.BytesIO()
    names = {"input_names": ["x"], "dynamic_axes": {"x": {0: "batch"}}}
    torch.onnx.export(module, (example,), file, dynamo=False, **names)
    return lambda x: ort.session(file.getvalue()).run(None, {"x": x.numpy()})[0]


@pytest.mark.scenario
@without_torchscript_warnings
@pytest.mark.parametrize("convert", [exported, exported_strictly, traced_symbolically, scripted, traced, as_onnx])
@pytest.mark.parametrize(("spec", "precision"), [(RESNET, "fp32"), (RESNET, "W1A4"), (MOBILENET, "W8A8")])
def test_a_converted_module_takes_another_batch_size(spec, precision, convert):
    file = file_at(spec, precision)
    pictures_NCHW = torch.from_numpy(PICTURES_NCHW).float()
    converted = convert(bitfleet.Model(file).to_torch(), pictures_NCHW[:2])
    with torch.no_grad():
        assert_has_the_files_logits(converted(pictures_NCHW), file)


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("spec", "precision", "stage"),
    [(RESNET, "fp32", "layer4"), (RESNET, "W1A4", "layer4"), (MOBILENET, "W8A8", "blocks")],
)
def test_grad_cam_gets_the_output_and_gradient_of_the_last_stage_and_block(spec, precision, stage):
    module = bitfleet.Model(file_at(spec, precision)).to_torch()
    outputs = []
    for target in (module.get_submodule(stage), module.get_submodule(stage)[-1]):
        target.register_forward_hook(lambda _, __, output: outputs.append(output))
    logits_NL = module(torch.from_numpy(PICTURES_NCHW))
    assert len(outputs) == 2
    for output_NCHW, gradient_NCHW in zip(outputs, torch.autograd.grad(logits_NL[:, 0].sum(), outputs), strict=True):
        assert output_NCHW.dim() == 4
        assert gradient_NCHW.any()


@pytest.mark.scenario
def test_resnets_stages_run_alone_and_the_last_one_computes_the_last_feature_map(model):
    module = model.to_torch()
    calls = {}
    for name, child in module.named_children():
        child.register_forward_hook(lambda _, inputs, output, name=name: calls.update({name: (inputs[0], output)}))
    module(torch.from_numpy(PICTURES_NCHW))
    assert [name for name, (_, output) in calls.items() if output.dim() == 4][-1] == "layer4"
    expected_NCHW = calls["layer4"][1]
    backbone = nn.Sequential(module.stem, *module.layer1, module.layer2[:2], module.layer3, module.layer4)
    assert torch.equal(backbone(calls["stem"][0]), expected_NCHW)


@pytest.mark.scenario
@pytest.mark.parametrize(("spec", "block"), [(RESNET, "layer1.1"), (MOBILENET, "blocks.2.1")])
def test_a_block_can_be_replaced(spec, block):
    module = bitfleet.Model(file_at(spec, "W8A8")).to_torch()
    pictures_NCHW = torch.from_numpy(PICTURES_NCHW)
    before_NL = module(pictures_NCHW)
    stage, _, number = block.rpartition(".")
    module.get_submodule(stage)[int(number)] = nn.Identity()
    assert not torch.equal(module(pictures_NCHW), before_NL)
    assert torch.equal(copy.deepcopy(module)(pictures_NCHW), module(pictures_NCHW))


@pytest.mark.scenario
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
@pytest.mark.parametrize(("spec", "precision"), [(RESNET, "W8A8"), (RESNET, "W1A4"), (MOBILENET, "W8A8")])
def test_a_quantized_module_rejects_half_precision_and_stays_exact(spec, precision, dtype):
    file = file_at(spec, precision)
    module = bitfleet.Model(file).to_torch()
    pictures_NCHW = torch.from_numpy(PICTURES_NCHW).to(dtype)
    for whole in (module, nn.Sequential(module)):
        with pytest.raises(TypeError, match=f"cannot compute in {dtype}.*exported at fp32"):
            whole.to(dtype)
    with torch.no_grad(), torch.autocast("cpu", dtype):
        assert_has_the_files_logits(module(pictures_NCHW), file)
    part = nn.Sequential(*list(module.children())[:3]).to(dtype)
    with pytest.raises(TypeError, match=f"cannot compute in {dtype}"):
        part(pictures_NCHW)


@pytest.mark.scenario
@pytest.mark.parametrize("spec", [RESNET, MOBILENET])
def test_a_float_module_runs_in_half_precision(spec):
    module = bitfleet.Model(file_at(spec, "fp32")).to_torch().requires_grad_(requires_grad=False)
    pictures_NCHW = torch.from_numpy(PICTURES_NCHW)
    expected_NL = module(pictures_NCHW)
    for each in (fx.symbolic_trace(module), module):
        logits_NL = each.half()(pictures_NCHW)
        assert logits_NL.dtype == torch.float16
        assert torch.equal(logits_NL.argmax(1), expected_NL.argmax(1))
        assert (logits_NL - expected_NL).abs().max() < 0.03 * expected_NL.abs().max()


@pytest.mark.scenario
def test_an_unfolded_module_rejects_half_precision_and_ignores_autocast(model):
    module = model.to_torch(folded=False)
    pictures_NCHW = torch.from_numpy(PICTURES_NCHW)
    with torch.no_grad(), torch.autocast("cpu", torch.float16):
        assert_has_the_files_logits(module(pictures_NCHW), file_at(RESNET, "W8A8"))
    with pytest.raises(TypeError, match=r"cannot compute in torch\.float16"):
        module.half()(pictures_NCHW)


@pytest.mark.scenario
@pytest.mark.parametrize("folded", [True, False])
def test_the_module_has_a_devices_own_classifier(tmp_path, folded):
    unpack("ba948b20/start.tar.xz", tmp_path)
    with bitfleet.device(tmp_path / "kitchen") as own:
        common = bitfleet.load(tmp_path / "kitchen" / "models" / f"{own._serving.slot.digest}.onnx")
        module = own.to_torch(folded=folded)
        file = own.export(tmp_path / "own.onnx").read_bytes()
    pictures_NCHW = np.random.default_rng(0).integers(0, 256, (4, *module.input_shape), np.uint8)
    (expected_NL,) = ort.run(ort.session(file), pictures_NCHW, [LOGITS])
    with torch.no_grad():
        np.testing.assert_allclose(module(torch.from_numpy(pictures_NCHW)), expected_NL, atol=1e-3)
        assert not np.allclose(common.to_torch()(torch.from_numpy(pictures_NCHW)), expected_NL, atol=0.1)


@pytest.mark.scenario
@without_torchscript_warnings
def test_a_parent_keeps_its_state_when_it_is_scripted(model):
    parent = nn.Sequential(model.to_torch())
    torch.jit.script(parent)
    assert parent[0].classes == CLASSES
    nn.Sequential(model.to_torch()).load_state_dict(parent.state_dict())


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
    twin = pickle.loads(pickle.dumps(module))
    before = module(pictures_NCHW).sum()
    before.backward()
    assert module.stem.conv.weight.grad.any()
    torch.optim.SGD(module.parameters(), 1e-3).step()
    assert module(pictures_NCHW).sum() < before == twin(pictures_NCHW).sum()
    twin.load_state_dict(load(save(module.state_dict())))
    assert torch.equal(twin(pictures_NCHW), module(pictures_NCHW))


@pytest.mark.scenario
def test_a_missing_pytorch_is_named_with_its_extra(model, monkeypatch):
    monkeypatch.delitem(sys.modules, "bitfleet.torch_module", raising=False)
    monkeypatch.setitem(sys.modules, "torch", None)
    with pytest.raises(bitfleet.Error, match=r"needs the extra 'edge-train' \(torch is not installed\)"):
        model.to_torch()


def test_a_frozen_network_has_no_module():
    with pytest.raises(bitfleet.Error, match="DINOv2 has no PyTorch module"):
        as_torch_module(b"", networks.parse(networks.PRETRAINED["dinov2"].imported))
