"""Files follow the ONNX specification, and those of earlier releases are mended."""

import random
import tarfile

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import helper, numpy_helper
from onnx.reference import ReferenceEvaluator
from support.fleets.stored_archives import COMPATIBILITY

from bitfleet.export.calibration import synthetic
from bitfleet.export.describe import describe
from bitfleet.export.errors import ExportError
from bitfleet.export.writer import attach_metadata, check_valid, parse, read_metadata, shape_faults
from bitfleet.protocol.classifier.confidence import without_centres
from bitfleet.protocol.model.precision import OF_AGENTS
from bitfleet.protocol.operators.mending import mended
from bitfleet.protocol.targets import ExactFile

NARROW = "resnet18:width=0.0625,stem=3x3,input=1x32x32,classes=10"
STORED = {
    "learned": ("2db4d125/patches.tar.xz", "./model.onnx"),
    "four bits": ("2db4d125/patches.tar.xz", "./exported/W4A8@32.onnx"),
    "MobileNetV2": ("ba948b20/start.tar.xz", "model.onnx"),
    "a device's own": ("ba948b20/start.tar.xz", "exported/W8A8-kitchen.onnx"),
    "first release": ("fafb807/stored.tar.xz", "models/model-2-W4A8.onnx"),
}
ONE_BIT = "one bit"


def stored(name: str) -> bytes:
    if name == ONE_BIT:
        return (COMPATIBILITY / "95ba9fc4" / "one-bit.onnx").read_bytes()
    archive, member = STORED[name]
    with tarfile.open(COMPATIBILITY / archive) as files:
        return files.extractfile(member).read()


def logits(model: bytes) -> np.ndarray:
    session = onnxruntime.InferenceSession(model)
    pictures = synthetic.pictures(4, tuple(session.get_inputs()[0].shape[1:]))
    return session.run(["logits"], {"pictures": pictures})[0]


@pytest.mark.parametrize("precision", OF_AGENTS)
def test_the_reference_evaluator_of_onnx_agrees_with_the_runtime(exported, precision):
    model, pictures = exported(NARROW, precision)
    (defined,) = ReferenceEvaluator(parse(model)).run(["logits"], {"pictures": pictures})
    (computed,) = onnxruntime.InferenceSession(model).run(["logits"], {"pictures": pictures})
    assert np.ptp(computed, axis=0).any()
    np.testing.assert_allclose(defined, computed, rtol=0, atol=1e-5 if precision == "fp32" else 0)


@pytest.mark.parametrize(
    ("operator", "position", "shape", "fault"),
    [
        ("QLinearConv", 5, (), r"zero point has the shape \[\]: expected its scale's, \[\d+\]"),
        ("QLinearConv", 1, (1,), "expected a scalar"),
        ("Clip", 2, (1,), "expected a scalar"),
        ("DequantizeLinear", 2, (1,), "zero point has the shape"),
    ],
)
def test_a_shape_that_the_checker_of_onnx_misses_is_rejected(exported, operator, position, shape, fault):
    model = parse(exported(NARROW, "W4A4")[0])
    constants = {each.name: numpy_helper.to_array(each) for each in model.graph.initializer}
    node = next(each for each in model.graph.node if each.op_type == operator and len(each.input) > position)
    model.graph.initializer.append(numpy_helper.from_array(np.resize(constants[node.input[position]], shape), "wrong"))
    node.input[position] = "wrong"
    onnx.checker.check_model(model, full_check=True)
    with pytest.raises(ExportError, match=fault):
        check_valid(model.SerializeToString())


def test_setting_a_key_replaces_it(exported):
    model = parse(exported(NARROW, "W8A8")[0])
    helper.set_model_props(model, {"note": "another program's"})
    once = attach_metadata(model.SerializeToString(), {"device": "door", "moments": "synthetic"})
    twice = attach_metadata(once, {"device": "yard"})
    check_valid(twice)
    entries = sorted((each.key, each.value) for each in parse(twice).metadata_props)
    assert entries == [("bitfleet.device", "yard"), ("bitfleet.moments", "synthetic"), ("note", "another program's")]


@pytest.mark.parametrize("name", [*STORED, ONE_BIT])
def test_a_stored_file_is_mended_and_stays_the_same_model(name):
    old = stored(name)
    with pytest.raises(ExportError, match="not a valid ONNX model"):
        check_valid(old)
    new = mended(old)
    check_valid(new)
    assert mended(new) == new
    assert np.array_equal(logits(new), logits(old))
    assert read_metadata(parse(new)) == without_centres(read_metadata(parse(old)))
    assert describe(new).bops == describe(old).bops


def test_the_definition_of_a_one_bit_convolution_is_checked_and_mended(exported):
    old = stored(ONE_BIT)
    assert any("stem" not in fault for fault in shape_faults(parse(old)))
    assert parse(mended(old)).functions == parse(exported(NARROW, "W1A1")[0]).functions


def test_an_engine_compiled_for_a_stored_file_fits_the_mended_one():
    old = stored("learned")
    assert ExactFile(mended(old)).features_id() == ExactFile(old).features_id()


@pytest.mark.parametrize("name", ["first release", ONE_BIT])
def test_damage_does_not_make_the_mending_fail(name):
    old, chance = stored(name), random.Random(0)
    for _ in range(150):
        damaged = bytearray(old[: chance.choice([len(old), chance.randrange(len(old))])])
        for at in chance.sample(range(len(damaged)), min(3, len(damaged))):
            damaged[at] = chance.randrange(256)
        assert len(mended(bytes(damaged))) < 2 * len(old)
