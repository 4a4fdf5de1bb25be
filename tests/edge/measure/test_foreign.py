"""`measure` takes the ONNX image classifiers of other programs."""

from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import TensorProto, helper, numpy_helper
from onnxruntime.quantization import quantize_dynamic
from support.commands.edge_support import export

import bitfleet
from bitfleet.edge.commands.measuring import subjects_of
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.session import ModelRefused
from bitfleet.edge.measure.assessment import entries_of
from bitfleet.edge.measure.document import Plan
from bitfleet.edge.measure.meters.base import ModelledMeter
from bitfleet.edge.measure.report import summary
from bitfleet.edge.measure.run import measure
from bitfleet.edge.measure.subject import ForeignFile, MeasureError, ModelFile, is_foreign
from bitfleet.edge.settings.config import read_config
from bitfleet.export.card import card
from bitfleet.export.describe import describe
from bitfleet.export.errors import ExportError

PLAN = Plan(1, 0.01, 0.01)


def write_model(path: Path, *shapes: list, kind: int = TensorProto.FLOAT, values: int = 1) -> Path:
    """Write a model that needs a multiple of `values` numbers, and has its weights in a second file."""
    nodes = [
        helper.make_node("Cast", ["x0"], ["floats"], to=TensorProto.FLOAT),
        helper.make_node("Constant", [], ["rows"], value_ints=[-1, values]),
        helper.make_node("Reshape", ["floats", "rows"], ["flat"]),
        helper.make_node("MatMul", ["flat", "weight"], ["scores"]),
    ]
    inputs = [helper.make_tensor_value_info(f"x{at}", kind, shape) for at, shape in enumerate(shapes)]
    outputs = [helper.make_tensor_value_info("scores", TensorProto.FLOAT, None)]
    weight = numpy_helper.from_array(np.ones((values, 2), np.float32), "weight")
    graph = helper.make_graph(nodes, "theirs", inputs, outputs, [weight])
    model = helper.make_model(graph, ir_version=9, opset_imports=[helper.make_opsetid("", 17)])
    onnx.save(model, path, save_as_external_data=True, location="weights.data", size_threshold=0)
    return path


def test_theirs_is_compared_with_ours_but_not_reported_to_the_fleet(tmp_path: Path) -> None:
    (tmp_path / "ours.onnx").write_bytes(export())
    files = [write_model(tmp_path / "their|s.onnx", ["N", 3, "H", "W"]), tmp_path / "ours.onnx"]
    subjects = subjects_of(read_config(None, {"state_dir": tmp_path}), PLAN, files, None, "1", None, "1")
    found = measure(subjects, ModelledMeter(), PLAN)
    assert found.subjects[0].label == "their-s.onnx@224, batch 1"
    assert "ours.onnx, ResNet18" in summary(found).replace("\\", "")
    assert "their|s" not in summary(found)
    assert all(each.energy.net_mj > 0 for each in found.subjects)
    assert [entry.precision for entry in entries_of(found)] == ["W8A8"]


@pytest.mark.parametrize(
    ("shape", "kind", "picture"),
    [
        ([2, 20, 30, 3], TensorProto.UINT8, "3x20x30"),
        ([None, None, None, 1], TensorProto.INT8, "1x224x224"),
        (["N", "C", 28, 28], TensorProto.FLOAT16, "3x28x28"),
    ],
)
def test_layout_and_type_follow_the_input(shape: list, kind: int, picture: str, tmp_path: Path) -> None:
    with ForeignFile(write_model(tmp_path / "a.onnx", shape, kind=kind), 2) as subject:
        assert subject.facts.architecture.endswith(picture)
        assert subject.first_call_ms > 0


@pytest.mark.parametrize(
    ("shapes", "message"),
    [
        ([[1, 3, 8, 8], [1, 2]], "it takes x0 .*, x1 .*: expected one input"),
        ([[1, 768]], "expected one input, of pictures"),
        ([[1, 12, 8, 8]], "1 or 3 channels"),
        ([[4, 3, 8, 8]], "give --batch 4"),
        ([[1, 3, "H", "W"]], "it fails on pictures of 224 pixels"),
    ],
)
def test_what_is_no_image_classifier_is_explained(shapes: list, message: str, tmp_path: Path) -> None:
    file = write_model(tmp_path / "a.onnx", *shapes, values=5 if "H" in shapes[0] else 1)
    with pytest.raises(MeasureError, match=f"model a.onnx: .*{message}"), ForeignFile(file, 1):
        pass


@pytest.mark.scenario
def test_a_file_for_an_accelerator_is_measured_and_rejected_for_a_true_reason(tmp_path: Path) -> None:
    file = bitfleet.Model(export()).export(tmp_path / "model.onnx", target="openvino").path
    subjects = subjects_of(read_config(None, {"state_dir": tmp_path}), PLAN, [file], None, "1", None, "1")
    assert measure(subjects, ModelledMeter(), PLAN).subjects[0].latency.p50_ms > 0
    with pytest.raises(bitfleet.Error, match="this file is for openvino"):
        bitfleet.load(file)


def test_our_file_with_a_fixed_batch_size_runs_at_that_size() -> None:
    model = onnx.load_from_string(export())
    model.graph.input[0].type.tensor_type.shape.dim[0].dim_value = 1
    assert bitfleet.Model(model.SerializeToString()).classify(np.zeros((8, 8), np.uint8)).probabilities
    with pytest.raises(MeasureError, match="give --batch 1"):
        ModelFile(model.SerializeToString(), "one.onnx", 8)


def test_a_dynamic_input_takes_the_size_that_is_asked_for(tmp_path: Path) -> None:
    def shape_at(pixels: str, *declared) -> tuple:
        files = [write_model(tmp_path / "a.onnx", list(declared))]
        settings = read_config(None, {"state_dir": tmp_path})
        return subjects_of(settings, PLAN, files, None, "1", None, "1", pixels=pixels)[0].facts.input_shape

    assert shape_at("64", "N", 3, "H", "W") == (3, 64, 64)
    assert shape_at("64x48", "N", "H", "W", 3) == (3, 48, 64)
    with pytest.raises(MeasureError, match="none of these models takes that size"):
        shape_at("64", "N", 3, 32, 32)
    for wrong in ("0", "x", "1x2x3", "5000", "-3", "9" * 5000):
        with pytest.raises(MeasureError, match="expected a size like"):
            shape_at(wrong, "N", 3, "H", "W")


def optimize(source: Path, target: Path) -> None:
    options = onnxruntime.SessionOptions()
    options.graph_optimization_level = onnxruntime.GraphOptimizationLevel.ORT_ENABLE_BASIC
    options.optimized_model_filepath = str(target)
    onnxruntime.InferenceSession(source, options, ["CPUExecutionProvider"])


def append_softmax(source: Path, target: Path) -> None:
    model = onnx.load(source)
    model.graph.node.append(helper.make_node("Softmax", ["logits"], ["scores"]))
    model.graph.output[0].name = "scores"
    onnx.save(model, target)


def insert_softmax(source: Path, target: Path) -> None:
    """The output keeps its name, and the new value has a name like ours."""
    model = onnx.load(source)
    model.graph.node[-1].output[0] = "logits_raw"
    model.graph.node.append(helper.make_node("Softmax", ["logits_raw"], ["logits"]))
    onnx.save(model, target)


def unpack_a_weight(source: Path, target: Path) -> None:
    model = onnx.load(source)
    cast = model.graph.node.pop(0)
    packed = next(constant for constant in model.graph.initializer if constant.name == cast.input[0])
    packed.CopyFrom(numpy_helper.from_array(numpy_helper.to_array(packed).astype(np.int8), cast.output[0]))
    onnx.save(model, target)


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("precision", "change"),
    [
        ("W8A8", optimize),
        ("fp32", quantize_dynamic),
        ("W8A8", append_softmax),
        ("W8A8", insert_softmax),
        ("W4A8", unpack_a_weight),
    ],
)
def test_a_graph_that_another_program_has_changed_is_no_longer_ours(tmp_path: Path, precision: str, change) -> None:
    ours = tmp_path / "ours.onnx"
    changed = tmp_path / "changed.onnx"
    onnx.save(onnx.load_from_string(export(precision=precision)), ours)
    assert not is_foreign(ours.read_bytes()), "saving it again changes nothing"
    change(ours, changed)
    assert is_foreign(changed.read_bytes())
    for read in (describe, card):
        with pytest.raises(ExportError, match="another program has changed"):
            read(changed.read_bytes())
    with pytest.raises(bitfleet.Error, match=r"another program has changed|the model gives scores"):
        bitfleet.load(changed)
    with pytest.raises(ModelRefused, match="another program has changed"):
        FeatureModel(changed)  # as the camera and `pick` open it
    if change in {quantize_dynamic, unpack_a_weight}:
        with pytest.raises(ExportError, match="another program has changed"):
            describe(changed.read_bytes(), may_be_changed=True)
