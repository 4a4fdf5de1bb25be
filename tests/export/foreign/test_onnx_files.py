"""ONNX files as torch writes them, with folded and separate normalisation, and files from other sources."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import onnx
import pytest
import torch
from onnx import ModelProto, NodeProto, helper
from samples.foreign_resnet import ResNet, logits
from support.inputs.foreign_networks import Bottleneck, lively
from torch import nn

from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.adopt import adopt
from bitfleet.export.foreign.checkpoint import read_checkpoint
from bitfleet.export.foreign.found import Checkpoint
from bitfleet.export.foreign.preprocess import Preprocessing
from bitfleet.export.reference import FloatNetwork
from bitfleet.protocol.model.architecture import Shape
from bitfleet.protocol.networks import resnet18

Digits = tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]]
NONE = Preprocessing()
SHAPE = (1, 32, 32)

# torch's other exporter needs an extra package. This one is deprecated, and warns on every use.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def written(network: nn.Module, path: Path, *, folded: bool = True, shape: Shape = SHAPE, **options: Any) -> Path:
    keep = {"training": torch.onnx.TrainingMode.PRESERVE, "do_constant_folding": False}
    options |= {} if folded else keep
    torch.onnx.export(network, (torch.zeros(1, *shape),), path, dynamo=False, **options)
    return path


@pytest.fixture(scope="session")
def model(foreign: nn.Module, tmp_path_factory: pytest.TempPathFactory) -> ModelProto:
    """The small network with its normalisation folded."""
    return onnx.load(written(foreign, tmp_path_factory.mktemp("onnx") / "a.onnx"))


@pytest.mark.smoke
@pytest.mark.parametrize("folded", [True, False])
def test_logits_match_torch_whether_normalisation_is_folded_or_not(
    foreign: nn.Module, digits: Digits, tmp_path: Path, folded: bool
) -> None:
    path = written(foreign, tmp_path / "a.onnx", folded=folded)
    operators = {node.op_type for node in onnx.load(path).graph.node}
    assert ("BatchNormalization" in operators) != folded
    made = adopt(read_checkpoint(path), NONE)
    assert made.architecture == resnet18(width=0.25, input_shape=SHAPE)
    found = FloatNetwork.of(made.architecture, made.tensors).logits(digits[0][:40])
    np.testing.assert_allclose(found, logits(foreign, torch.from_numpy(digits[0][:40]).float() / 255), atol=1e-4)


@pytest.mark.scenario
def test_weights_in_a_second_file_are_read(model: ModelProto, tmp_path: Path) -> None:
    """torch's exporter since 2.9 uses its own names, ReduceMean and Reshape, and stores weights in `.onnx.data`."""
    newer, path = ModelProto(), tmp_path / "a.onnx"
    newer.CopyFrom(model)
    pool, flat = node_of(newer, "GlobalAveragePool"), node_of(newer, "Flatten")
    pool.op_type, flat.op_type = "ReduceMean", "Reshape"
    pool.input.append("axes")
    flat.input.append("shape")
    del flat.attribute[:]
    for name, values in (("axes", [-1, -2]), ("shape", [1, 128])):
        newer.graph.initializer.append(onnx.numpy_helper.from_array(np.array(values, np.int64), name))
    onnx.save(newer, path, save_as_external_data=True, location="a.onnx.data", size_threshold=1024)
    onnx.save(model, tmp_path / "whole.onnx")
    found, expected = (adopt(read_checkpoint(each), NONE).tensors for each in (path, tmp_path / "whole.onnx"))
    assert all(np.array_equal(found[name], values) for name, values in expected.items())
    place = {item.key: item for item in onnx.load(path, load_external_data=False).graph.initializer[0].external_data}
    assert place["location"].value == "a.onnx.data"
    for key, value, complaint in (
        ("location", "../a.onnx.data", "is in another file, '../a.onnx.data': expected that file beside this one"),
        ("location", "gone", "is in another file, 'gone': expected that file beside this one"),
        ("offset", "-4", "its location in a.onnx.data is invalid"),
        ("offset", str(1 << 40), "is damaged"),
        ("length", "many", "its location in a.onnx.data is invalid"),
    ):
        changed = onnx.load(path, load_external_data=False)
        next(item for item in changed.graph.initializer[0].external_data if item.key == key).value = value
        (tmp_path / "changed.onnx").write_bytes(changed.SerializeToString())
        with pytest.raises(ExportError, match=complaint):
            read_checkpoint(tmp_path / "changed.onnx")


def test_a_folded_weight_keeps_its_bits(model: ModelProto, tmp_path: Path) -> None:
    onnx.save(model, tmp_path / "a.onnx")
    made = adopt(read_checkpoint(tmp_path / "a.onnx"), NONE)
    folded = FloatNetwork.of(made.architecture, made.tensors).graph.nodes["stem.conv"]
    stem = model.graph.node[0]
    held = {tensor.name: onnx.numpy_helper.to_array(tensor) for tensor in model.graph.initializer}
    np.testing.assert_allclose(folded.weight_OX, held[stem.input[1]], rtol=1e-7)
    np.testing.assert_array_equal(folded.bias_O, held[stem.input[2]])


@pytest.mark.scenario
def test_stem_and_picture_size_come_from_the_file(digits: Digits, tmp_path: Path) -> None:
    torch.manual_seed(1)
    network = lively(ResNet(kernel=7, width=4, colours=3, classes=5))
    made = adopt(read_checkpoint(written(network, tmp_path / "a.onnx", shape=(3, 64, 64))), NONE)
    assert made.architecture == resnet18(width=0.0625, stem="7x7", input_shape=(3, 64, 64), classes=5)
    pictures = digits[0][:8].repeat(2, axis=2).repeat(2, axis=3).repeat(3, axis=1)
    found = FloatNetwork.of(made.architecture, made.tensors).logits(pictures)
    np.testing.assert_allclose(found, logits(network, torch.from_numpy(pictures).float() / 255), atol=1e-4)


@pytest.mark.scenario
def test_any_classifier_can_be_replaced(tmp_path: Path) -> None:
    network = lively(ResNet(width=4))
    expected = adopt(
        Checkpoint({name: v.numpy() for name, v in network.state_dict().items()}, "arrays"), NONE, classes=5
    )
    heads = {
        "a single linear one": nn.Sequential(nn.Linear(32, 16), nn.ReLU(), nn.Dropout(), nn.Linear(16, 10)),
        "no fc.weight": nn.Identity(),
    }
    for complaint, head in heads.items():
        network.fc = head.eval()
        found = read_checkpoint(written(network, tmp_path / "a.onnx", folded=False))
        made = adopt(found, NONE, classes=5)
        assert all(np.array_equal(made.tensors[name], values) for name, values in expected.tensors.items())
        with pytest.raises(ExportError, match=f"{complaint}.*--classes N makes a new classifier"):
            adopt(found, NONE)


@pytest.mark.scenario
def test_any_batch_size_is_accepted(foreign: nn.Module, tmp_path: Path) -> None:
    axes = {"picture": {0: "batch"}}
    path = written(foreign, tmp_path / "a.onnx", input_names=["picture"], dynamic_axes=axes)
    assert read_checkpoint(path).input_shape == SHAPE


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("shape", "complaint"),
    [
        ({"blocks": (3, 4, 6, 3)}, r"unsupported layers: layer1\.2\.bn1"),
        ({"blocks": (3, 4, 6, 3), "block": Bottleneck}, r"unsupported layers: layer1\.0\.bn3, layer1\.0\.conv3"),
    ],
)
def test_other_resnets_are_rejected_by_their_layers(tmp_path: Path, shape: dict[str, Any], complaint: str) -> None:
    with pytest.raises(ExportError, match=complaint):
        adopt(read_checkpoint(written(ResNet(**shape).eval(), tmp_path / "a.onnx")), NONE)


def node_of(model: ModelProto, operator: str, number: int = 0) -> NodeProto:
    return [node for node in model.graph.node if node.op_type == operator][number]


def set_attribute(node: NodeProto, name: str, value: Any) -> None:
    kept = [item for item in node.attribute if item.name != name]
    del node.attribute[:]
    node.attribute.extend([*kept, helper.make_attribute(name, value)])


def put_first(model: ModelProto, operator: str) -> None:
    picture = model.graph.input[0].name
    for node in model.graph.node:
        node.input[:] = ["before" if name == picture else name for name in node.input]
    model.graph.node.insert(0, helper.make_node(operator, [picture], ["before"], name="strange"))


def put_last(model: ModelProto) -> None:
    logits = model.graph.output[0].name
    model.graph.node.append(helper.make_node("Softmax", [logits], ["chances"], name="strange"))
    model.graph.output[0].name = "chances"


CHANGES: dict[str, tuple[Callable[[ModelProto], object], str]] = {
    "another activation": (
        lambda model: setattr(node_of(model, "Relu", 3), "op_type", "LeakyRelu"),
        "node /layer1/layer1.1/relu/Relu is LeakyRelu: expected Add or Relu",
    ),
    "preprocessing": (lambda model: put_first(model, "Neg"), "node strange is Neg: expected Conv"),
    "softmax": (put_last, "node strange is Softmax: expected nothing after the classifier"),
    "stride": (
        lambda model: set_attribute(node_of(model, "Conv", 1), "strides", [2, 2]),
        r"node /layer1/layer1.0/conv1/Conv is Conv: expected strides = \[1, 1\], not \[2, 2\]",
    ),
    "dilation": (lambda model: set_attribute(node_of(model, "Conv", 4), "dilations", [2, 2]), r"dilations = \[1, 1\]"),
    "groups": (lambda model: set_attribute(node_of(model, "Conv", 4), "group", 4), "expected group = 1, not 4"),
    "no padding": (
        lambda model: set_attribute(node_of(model, "Conv"), "pads", [0] * 4),
        r"expected pads = \[1, 1, 1, 1\]",
    ),
    "scaled": (lambda model: set_attribute(node_of(model, "Gemm"), "alpha", 2.0), "expected alpha = 1.0, not 2.0"),
    "out of order": (lambda model: model.graph.node.extend([model.graph.node[3]]), "in the order of computation"),
    "two inputs": (lambda model: model.graph.input.extend([model.graph.input[0]]), "2 inputs and 1 outputs"),
    "no weights": (lambda model: model.graph.initializer.pop(), "in the order of computation"),
    "elsewhere": (
        lambda model: setattr(model.graph.initializer[0], "data_location", onnx.TensorProto.EXTERNAL),
        "is in another file",
    ),
    "multiplied": (
        lambda model: setattr(node_of(model, "Add", 2), "op_type", "Mul"),
        "node /layer2/layer2.0/Add is Mul: expected Add or Relu",
    ),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_node_that_does_not_fit_is_reported(model: ModelProto, tmp_path: Path, change: str) -> None:
    alter, complaint = CHANGES[change]
    changed = ModelProto()
    changed.CopyFrom(model)
    alter(changed)
    (tmp_path / "a.onnx").write_bytes(changed.SerializeToString())
    with pytest.raises(ExportError, match=complaint):
        adopt(read_checkpoint(tmp_path / "a.onnx"), NONE)


@pytest.mark.scenario
def test_another_epsilon_is_rejected(tmp_path: Path) -> None:
    network = lively(ResNet(width=4))
    network.bn1.eps = 1e-3
    with pytest.raises(ExportError, match=r"node /bn1/\w+ is .* expected an epsilon of 1e-05, not 0.001"):
        read_checkpoint(written(network, tmp_path / "a.onnx", folded=False))
