"""What `learn` and `evaluate` say and keep when they are run again and again, with a small network."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs

import bitfleet
from bitfleet.commands.learn import ModelFile
from bitfleet.export.calibration import synthetic
from bitfleet.export.commands.console import save
from bitfleet.export.writer import attach_metadata
from bitfleet.protocol.classifier.confidence import SCALE, usual_scale
from bitfleet.protocol.classifier.metadata import facts_in
from bitfleet.simulation.local.photo_fleet import link

pytestmark = pytest.mark.scenario
KINDS = ("flower", "pagoda", "person")


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    home = tmp_path_factory.mktemp("home")
    link(home / "sorted", {name: photographs(name)[:12] for name in KINDS})
    link(home / "sorted/unlabelled/unsure", {"flower": photographs("flower")[12:16]})
    min((home / "sorted/flower").iterdir()).rename(home / "sorted/person/wrong.png")
    link(home / "few", {name: photographs(name)[:4] for name in KINDS[:2]})
    write_network(home / "small")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(synthetic, "ENOUGH", 2)
        yield home


@pytest.fixture(scope="module")
def model(home: Path) -> bitfleet.Model:
    return bitfleet.learn(home / "sorted", start=home / "small", board="pi4", flips="none")


@pytest.fixture(scope="module")
def of_few(home: Path) -> bitfleet.Model:
    return bitfleet.learn(home / "few", start=home / "small", board="pi4", flips="none")


def test_few_pictures_get_no_figure_and_the_usual_confidence(of_few) -> None:
    assert (of_few.accuracy.figure, of_few.suspect_labels) == ("", ())
    assert "%" not in of_few.accuracy.summary
    assert facts_in(of_few._onnx)[SCALE] == f"{usual_scale(2):.1f}"


def test_the_result_says_that_hard_pictures_were_set_aside(model) -> None:
    assert (model.accuracy.figure, model.accuracy.range) == ("", None)
    assert "without the 4 hard pictures that sorting set aside" in model.accuracy.summary
    assert "bitfleet pick" in model.accuracy.advice


def test_a_wrong_label_is_named_and_shown_in_the_report(model, tmp_path: Path) -> None:
    first = model.suspect_labels[0]
    assert (Path(first.picture).name, first.label, first.answer) == ("wrong.png", "person", "flower")
    gallery = model.report(tmp_path / "report.html").read_text().partition("Training labels to check")[2]
    assert gallery.index("data:image/jpeg") < gallery.index("wrong.png")


def test_training_pictures_are_recognized_under_other_names(model, home: Path, tmp_path: Path) -> None:
    assert "the model has learned from all of these pictures" in str(model.evaluate(home / "sorted"))
    link(tmp_path, {"pagoda": photographs("pagoda")[12:15]})
    assert model.evaluate(tmp_path).learned == 0
    shutil.copyfile(photographs("pagoda")[0], tmp_path / "pagoda/renamed.png")
    assert model.evaluate(tmp_path).learned == 1


def variant(model: bitfleet.Model, **facts: str) -> bitfleet.Model:
    return bitfleet.Model(attach_metadata(model._onnx, facts))


def test_a_model_that_knew_more_stays_and_other_copies_do_not_pile_up(model, of_few, tmp_path: Path, capsys) -> None:
    file = tmp_path / "model.onnx"
    fine_tuned = variant(of_few, trained="1")
    later = [variant(of_few, note=str(number)) for number in range(4)]
    for each in (model, fine_tuned, *later, later[-1]):
        ModelFile(file).replace(each)
    assert {path.read_bytes() for path in tmp_path.iterdir()} == {
        each._onnx for each in (model, fine_tuned, *later[2:])
    }
    printed = capsys.readouterr().err
    assert "model.onnx is kept as" in printed
    assert "there are no pictures of 'person'" in printed


def test_an_export_keeps_a_learned_model_but_not_another_export(model, tmp_path: Path) -> None:
    file = model.export(tmp_path / "model.onnx")
    exported = model._onnx.replace(b"learned_accuracy", b"learned_nothing_")
    for _ in range(3):
        save(file, exported)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {
        "model.onnx": exported,
        "model.earlier.onnx": model._onnx,
    }
