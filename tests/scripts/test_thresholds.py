"""Thresholds by class are found on test pictures, kept in a file, and turn doubtful answers into `unknown` (BF-330)."""

import json
import pickle
import tomllib
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support.commands.in_process import app
from typer.testing import CliRunner

import bitfleet
from bitfleet.export.card import card
from bitfleet.export.check import export_model
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import thresholds
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision

CLASSES = ("ant", 'b "é" [e]', "cat")
PICTURES_NHW = np.random.default_rng(0).integers(0, 256, (60, 2, 2), np.uint8).repeat(4, 1).repeat(4, 2)


@pytest.fixture(scope="module")
def model() -> bitfleet.Model:
    network, precision = networks.parse("cnn4:width=0.25,input=1x8x8,classes=3"), Precision(8, 8)
    tensors = initial_tensors(network, precision, seed=0)
    made = export_model(
        network, precision, tensors, pictures_NCHW=PICTURES_NHW[:2, None], metadata={}, class_names=CLASSES
    )
    return bitfleet.Model(made.model)


def evaluation_of(*results: tuple[float, bool]) -> bitfleet.Evaluation:
    """All pictures are taken for ants, with this confidence and result."""
    predictions = (bitfleet.Prediction("", "ant" if is_right else "cat", "ant", sure) for sure, is_right in results)
    return bitfleet.Evaluation(("ant", "cat"), tuple(predictions))


@pytest.mark.parametrize("seed", range(10))
def test_the_threshold_is_the_lowest_that_reaches_the_precision(seed: int) -> None:
    random = np.random.default_rng(seed)
    sure_N = random.integers(16, 65, 200) / 64  # with ties
    is_right_N = random.random(200) < 0.3 + 0.7 * sure_N
    found, never_predicted = evaluation_of(*zip(sure_N, is_right_N, strict=True)).thresholds(0.85)
    lowest = min(each for each in sure_N if is_right_N[sure_N >= each].mean() >= 0.85)
    assert 0 <= lowest - found.confidence < 1e-4
    assert (found.predicted, found.kept) == (200, (sure_N >= lowest).sum())
    assert found.range[0] < found.precision == is_right_N[sure_N >= lowest].mean() < found.range[1]
    assert never_predicted == bitfleet.Threshold("cat", None, 0)


@pytest.mark.parametrize(("right", "wrong", "confidence"), [(5, 0, 0.0), (5, 5, 0.75), (4, 5, None)])
def test_a_threshold_may_be_needless_or_lack_evidence(right: int, wrong: int, confidence: float | None) -> None:
    found, _ = evaluation_of(*[(0.75, True)] * right, *[(0.5, False)] * wrong).thresholds(0.9)
    assert found.confidence == confidence


def test_only_answers_below_their_threshold_become_unknown(model: bitfleet.Model, tmp_path: Path) -> None:
    before = model.classify(list(PICTURES_NHW))
    label, least = before[0].label, before[0].confidence
    strict = model.with_thresholds({label: least})
    file = strict.export(tmp_path / "strict.onnx")
    expected = ["unknown" if each.label == label and each.confidence < least else each.label for each in before]
    assert "unknown" in expected
    for copy in (strict, bitfleet.load(file), pickle.loads(pickle.dumps(strict))):
        assert copy.thresholds == {label: least}
        assert [each.label for each in copy.classify(list(PICTURES_NHW))] == expected
    assert card(file.read_bytes()).count("thresholds") == 2
    assert strict.with_thresholds({})._onnx == model._onnx


@pytest.mark.scenario
def test_the_classifier_of_a_target_has_them(model: bitfleet.Model, tmp_path: Path) -> None:
    written = model.with_thresholds({"cat": 0.5}).export(tmp_path / "float.onnx", target="float")
    with np.load(written.classifier) as classifier:
        assert classifier["thresholds"].tolist() == [0, 0, 0.5]


@pytest.mark.parametrize("wrong", [0.9, {"dog": 0.9}, {"ant": 95}, {"ant": "0.9"}, {"ant": float("nan")}, {0: 0.9}])
def test_wrong_thresholds_are_rejected(model: bitfleet.Model, wrong) -> None:
    with pytest.raises(bitfleet.Error, match=r"thresholds: .*expected"):
        model.with_thresholds(wrong)


@pytest.mark.parametrize("text", ["", "[0.9]", '{"ant": NaN}', '{"ant": 1' + "0" * 400 + "}", "[" * 10**5])
def test_malformed_metadata_gives_none(text: str) -> None:
    assert thresholds.of_outputs({"thresholds": text}, CLASSES) == ()


@pytest.mark.scenario
def test_evaluate_writes_a_file_that_keeps_what_it_says(model: bitfleet.Model, tmp_path: Path, monkeypatch) -> None:
    """The less confident half of the pictures is in a wrong folder."""
    monkeypatch.chdir(tmp_path)
    answers = model.classify(list(PICTURES_NHW))
    middle = np.median([each.confidence for each in answers])
    for number, answer in enumerate(answers):
        folder = Path("test", CLASSES[CLASSES.index(answer.label) - int(answer.confidence < middle)])
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(PICTURES_NHW[number]).save(folder / f"{number}.png")
    model.with_thresholds(dict.fromkeys(CLASSES, 1.0)).export("model.onnx")

    def typed(*options: str):
        return CliRunner().invoke(app, ["evaluate", "test", *options])

    shown = typed("--wanted-precision", "0.9", "--out", "strict.onnx")
    assert "without its present thresholds" in shown.stderr
    (line,) = (each for each in shown.stdout.splitlines() if each.startswith("thresholds = "))
    strict = bitfleet.load("strict.onnx")
    assert tomllib.loads(line)["thresholds"] == strict.thresholds != {}
    stated = json.loads(typed("--wanted-precision", "0.9", "--json").stdout)["thresholds"]
    for threshold, result in zip(stated, strict.evaluate("test").by_class, strict=True):
        if threshold["confidence"]:
            assert (result.right, result.precision) == (threshold["right"], threshold["precision"])
            assert result.precision >= 0.9
    with pytest.raises(bitfleet.Error, match="have hidden predictions"):
        strict.evaluate("test").thresholds(0.9)
    for file in sorted(Path("test").glob("*/*.png"))[4:]:
        file.unlink()
    assert typed("--wanted-precision", "0.9", "--out", "few.onnx").exit_code == 1
    assert not Path("few.onnx").exists()
    for options in (["--wanted-precision", "95"], ["--wanted-precision", "0"], ["--out", "other.onnx"]):
        assert "--wanted-precision" in str(typed(*options).exception) + typed(*options).stderr
