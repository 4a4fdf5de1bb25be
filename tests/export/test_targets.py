"""`--target`, in the commands and in Python."""

import json
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from support.fleets.stored_archives import COMPATIBILITY

import bitfleet
from bitfleet.cli import main
from bitfleet.export import targets
from bitfleet.export.check import export_model
from bitfleet.export.weights import Weights, weights_file
from bitfleet.export.writer import attach_metadata, check_valid, parse, read_metadata
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.confidence import Centres
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.targets import TARGETS, rewritten

SPEC = "resnet18-layout:width=0.125,stem=7x7,input=3x48x64,classes=4,zero=114"
NETWORK, W8A8 = networks.parse(SPEC), Precision(8, 8)


@pytest.fixture(autouse=True)
def pictures(exported, tmp_path, monkeypatch):
    """Work in a folder with a model and its pictures, on a machine without a fleet."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("bitfleet.aggregator.storage.state_dir.running", list)
    for name, value in {"HOME": tmp_path, "XDG_STATE_HOME": tmp_path, "COLUMNS": 300}.items():
        monkeypatch.setenv(name, str(value))
    model, pictures = exported(SPEC, "W8A8")
    Path("model.onnx").write_bytes(model)
    np.savez("test.npz", pictures=pictures)
    return pictures


@pytest.fixture
def export(capsys):
    def typed(words: str, *, fails: bool = False) -> str:
        with pytest.raises(SystemExit) as stopped:
            main(["export", *words.split()])
        shown = capsys.readouterr()
        assert bool(stopped.value.code) == fails, shown.err
        return shown.err if fails else shown.out

    return typed


@pytest.mark.parametrize("target", TARGETS)
def test_the_learned_model_is_written_for_a_target(export, pictures, target):
    facts = json.loads(export(f"--target {target} --pictures test.npz --json"))
    stated = read_metadata(parse(Path(f"models/model-{target}.onnx").read_bytes()))
    assert (stated["form"], stated["agreement"]) == (TARGETS[target], f"{facts['agreement']:.1%} of 4 real pictures")
    assert "bit_equal" not in stated
    assert (facts["calibration"] is not None) == (target in {"hailo", "imx500"})
    if facts["calibration"]:
        assert np.array_equal(np.load(facts["calibration"]), pictures.transpose(0, 2, 3, 1))


def test_the_float_target_has_the_graph_of_the_chips_that_take_floats(export):
    for target in ("float", "hailo"):
        export(f"--target {target} --pictures test.npz")
    plain, hailo = (parse(Path(f"models/model-{target}.onnx").read_bytes()) for target in ("float", "hailo"))
    assert plain.graph == hailo.graph


@pytest.mark.scenario
def test_weights_are_written_for_a_target(run, make_tensors):
    Path("w.bf").write_bytes(weights_file(Weights(NETWORK, (W8A8,), make_tensors(NETWORK, W8A8))))
    code, shown, _ = run("model", "build", "--weights", "w.bf", "--target", "TensorRT", "--out", "jetson.onnx")
    assert (code, "synthetic" in shown, "equal" in shown) == (0, True, False)
    assert "this file is for tensorrt" in run("card", "jetson.onnx")[2]
    assert "one unsigned model" in run("model", "build", "--weights", "w.bf", "--target", "rknn", "--out", "folder")[2]


@pytest.mark.scenario
def test_a_new_classifier_fits_the_old_file(make_tensors, pictures):
    def written(name: str):
        model = export_model(NETWORK, W8A8, tensors, pictures_NCHW=pictures, metadata={}).model
        facts = {"class_names": '["ant", "", "bee"]'} | Centres(np.ones((2, 64), np.uint8), 99).facts()
        return model, bitfleet.Model(attach_metadata(model, facts)).export(name, target="rknn", pictures="test.npz")

    tensors = make_tensors(NETWORK, W8A8)
    _, old = written("old.onnx")
    tensors[f"{NETWORK.layers[-1].name}.weight"] *= -1
    model, new = written("new.onnx")
    _, features = targets.answers(old.path.read_bytes(), "features", pictures)
    with np.load(new.classifier) as head:
        assert (head["features_id"], list(head["names"])) == (old.features_id, ["ant", "bee"])
        assert ("centres" in head, head["region_centres"].shape) == (False, (2, 64))
        assert (head["region_directions"].shape, list(head["region_limits"])) == ((2, 0, 64), [99, 99])
        logits = features @ head["weight"].T + head["bias"]
    assert logits == pytest.approx(targets.exact_answers(model, pictures)[0][:, [0, 2]], abs=0.01)
    tensors["layer2.0.conv1.weight"] *= -1
    assert written("trained.onnx")[1].features_id != old.features_id


def test_a_file_that_is_mended_in_place_keeps_its_accuracy_link_and_permissions(export):
    old = (COMPATIBILITY / "95ba9fc4" / "one-bit.onnx").read_bytes()
    Path("old.onnx").write_bytes(old)
    Path("old.onnx").chmod(0o600)
    Path("link.onnx").symlink_to("old.onnx")
    Path("devices.json").write_text(json.dumps({"metadata": {sha256(old).hexdigest(): {"fleet_accuracy": "0.95"}}}))
    assert "needed mending" in export("link.onnx --out link.onnx")
    new = Path("old.onnx").read_bytes()
    check_valid(new)
    assert read_metadata(parse(new))["fleet_accuracy"] == "0.95"
    assert (Path("link.onnx").is_symlink(), Path("old.onnx").stat().st_mode & 0o777) == (True, 0o600)
    assert "was valid already" in export("old.onnx")
    assert Path("models/old.onnx").read_bytes() == new


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("--target coral", "expected one of tensorrt"),
        ("model.onnx --pictures test.npz", "is for a --target"),
        ("model.onnx --target rknn --device pi", "takes no option"),
        ("--target rknn --device pi", "no fleet"),
        ("--target rknn --state elsewhere", "no fleet"),
        ("gone.onnx --target rknn", "gone.onnx"),
        ("test.npz --target rknn", "not an ONNX file"),
        ("--target rknn --pictures gone", "gone"),
    ],
)
def test_bad_arguments_write_nothing(export, words, cause):
    assert cause in export(words, fails=True)
    assert not Path("models").exists()


@pytest.mark.parametrize(
    ("precision", "target", "cause"),
    [
        ("W1A1", "tensorrt", "1-bit activations"),
        ("W4A4", "hailo", "use W8A8"),
        ("W4A4", "float", "use W8A8"),
        ("W8A8", "coral", "expected one of"),
    ],
)
def test_a_rung_that_the_target_cannot_express(exported, precision, target, cause):
    with pytest.raises(bitfleet.Error, match=cause):
        bitfleet.Model(exported(SPEC, precision)[0]).export("out.onnx", target=target)
    assert not list(Path().glob("out*"))


def test_a_file_that_computes_something_else_is_not_written(export, exported, monkeypatch):
    monkeypatch.setattr(targets, "rewritten", lambda _, form: rewritten(exported(SPEC, "fp32")[0], form))
    assert "features differ" in export("--target hailo --pictures test.npz", fails=True)
    assert not Path("models").exists()
