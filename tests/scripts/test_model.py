"""A `Model` is evaluated on labelled pictures, and behaves well inside other programs."""

import csv
import io
import json
import pickle
import struct
import subprocess
import sys
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

import numpy as np
import pytest
from PIL import Image
from scipy.stats import binomtest
from sklearn.metrics import accuracy_score, confusion_matrix, precision_recall_fscore_support
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import park, photographs
from support.servers.chromium import chromium

import bitfleet
from bitfleet.datasets.picture_file import read_picture
from bitfleet.export.calibration import synthetic
from bitfleet.export.card import card
from bitfleet.protocol.operators import onnx_file
from bitfleet.simulation.local.photo_fleet import link

KINDS = ("flower", "pagoda", "person")
HOSTILE = "=1+1<img src=x onerror=alert(1)>.png"


@pytest.fixture(scope="module", autouse=True)
def _few_calibration_pictures() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(synthetic, "ENOUGH", 2)
        yield


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The test folder has 12 pictures that count, one of them in a wrong folder, and three that do not."""
    home = tmp_path_factory.mktemp("home")
    link(home / "set/train", {name: photographs(name)[:6] for name in KINDS})
    link(home / "set/test", {name: photographs(name)[6:10] for name in KINDS} | {"parcel": photographs("parcel")[:1]})
    min((home / "set/test/flower").iterdir()).rename(home / "set/test/pagoda" / HOSTILE)
    with Image.open(photographs("person")[0]) as learned:
        learned.save(home / "set/test/person/copy.tif")
    (home / "set/test/person/broken.jpg").write_text("")
    write_network(home / "small")
    return home


@pytest.fixture(scope="module")
def model(home: Path) -> bitfleet.Model:
    return bitfleet.learn(home / "set", start=home / "small", board="pi4")


@pytest.mark.scenario
def test_a_learned_file_has_regions_but_no_centres(home: Path, tmp_path: Path) -> None:
    link(tmp_path / "set", {name: photographs(name)[:10] for name in KINDS})
    learned = bitfleet.learn(tmp_path / "set", start=home / "small", board="pi4")
    facts = onnx_file.metadata(learned.export(tmp_path / "model.onnx").read_bytes())
    assert "bitfleet.known_regions" in facts
    assert "bitfleet.class_centres" not in facts
    assert (tmp_path / "model.onnx").read_bytes() == learned._onnx


@pytest.mark.scenario
def test_exact_classifies_the_pixels_that_learning_reads(model: bitfleet.Model, tmp_path: Path) -> None:
    with Image.open(photographs("flower")[0]) as small:
        large = small.resize((1500, 1100), Image.Resampling.NEAREST)
    large.save(file := tmp_path / "large.png")
    learned_HWC = read_picture(file, model._serving.slot.network.input_shape).transpose(1, 2, 0)
    expected = model.classify(learned_HWC)
    assert model.classify([file, file.read_bytes(), large, np.asarray(large)], exact=True) == [expected] * 4
    assert model.classify(file) != expected


def test_the_figures_are_those_of_scikit_learn() -> None:
    classes = ("a", "b", "never answered", "no pictures")
    random = np.random.default_rng(0)
    labels = random.choice(classes[:3], 200).tolist()
    answers = random.choice(["a", "b", "no pictures", "unknown"], 200).tolist()
    found = bitfleet.Evaluation(classes, tuple(map(bitfleet.Prediction, [""] * 200, labels, answers, [0.5] * 200)))
    precision, recall, _, support = precision_recall_fscore_support(
        labels, answers, labels=classes, zero_division=np.nan
    )
    ours = np.array([(each.precision, each.recall, each.pictures) for each in found.by_class], float)
    np.testing.assert_allclose(ours.T, [precision, recall, support])
    matrix = confusion_matrix(labels, answers, labels=[*classes, "unknown"])
    assert [list(row.values()) for row in found.confusion.values()] == matrix[:-1].tolist()
    assert found.accuracy == accuracy_score(labels, answers)
    assert found.range == pytest.approx(binomtest(found.right, 200).proportion_ci(0.9, "wilson"), abs=1e-4)


@pytest.mark.scenario
def test_learn_reports_the_test_folder_and_what_it_leaves_out(home: Path, model, tmp_path: Path) -> None:
    found = model.evaluation
    assert found == model.evaluate(home / "set")
    assert found.pictures == 12
    assert all(model(each.picture).label == each.answer for each in found.predictions)
    for note, words in zip(found.notes, ("no class 'parcel': 1 picture", "copy.tif", "broken.jpg"), strict=True):
        assert words in note
    assert (model.accuracy.value, model.accuracy.range) == (found.accuracy, found.range)
    file = model.export(tmp_path / "model.onnx")
    assert bitfleet.load(file).accuracy == model.accuracy
    assert f"| flower | {found.by_class[0].right} | 3 |" in card(file.read_bytes())
    assert len(json.loads(json.dumps(found.as_dict()))["mistakes"]) == 12 - found.right


@pytest.fixture(scope="module")
def ladder(home: Path, model) -> bitfleet.Model:
    """All rungs, of which the top one is too slow."""
    max_ms = 0.9 * model.rungs[0].cost.latency_ms
    return bitfleet.learn(home / "set", start=home / "small", board="pi4", max_ms=max_ms, all_rungs=True)


@pytest.mark.scenario
def test_a_board_is_predicted_and_all_rungs_are_tested(model, ladder) -> None:
    top = ladder.rungs[0].cost
    assert top.energy_source == "predicted"
    assert top.energy_mj == pytest.approx(top.latency_ms * (6.4 - 2.7) / 4)
    assert (ladder.precision, ladder.pixels) == ("W8A8", 24)
    assert ladder.others["W8A8"].evaluation == model.evaluation
    for rung in ladder.rungs:
        made = ladder.others.get(rung.name, ladder)
        assert (made.precision, made.pixels, made.evaluation.accuracy) == (
            rung.precision,
            rung.pixels,
            rung.accuracy.value,
        )
    assert [rung.accuracy for rung in model.rungs] == [model.accuracy, None, None, None, None, None]


@pytest.mark.scenario
def test_a_rung_is_taken_and_does_not_depend_on_the_test_folder(home: Path, ladder, tmp_path: Path, caplog) -> None:
    link(tmp_path / "set/train", {name: photographs(name)[:6] for name in KINDS})
    link(tmp_path / "set/test", {name: photographs(name)[:2] for name in KINDS})
    lowest = ladder.rungs[-1].name
    found = bitfleet.learn(tmp_path / "set", start=home / "small", board="pi4", rung=lowest)
    assert f"a fleet would not use {lowest}" not in caplog.text, "few bits alone are no objection"
    assert "all test pictures are copies" in caplog.text
    assert found.evaluation is None
    assert found.classify(files := list(photographs("parcel"))) == ladder.others[lowest].classify(files)
    assert "too few pictures" in card(found.export(tmp_path / "other.onnx").read_bytes())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"board": "pi9"}, "expected one of pi-zero-2, "),
        ({"rung": "W3"}, "has no precision 'W3': expected one of"),
        ({"rung": "W4A4@64"}, "expected at most the network's 32 pixels"),
        ({"rung": "fp32"}, "expected a quantized rung"),
        ({"rung": "W8A8", "max_ms": 5}, "only one of them"),
    ],
)
def test_an_impossible_choice_is_explained(home: Path, options, message) -> None:
    with pytest.raises(bitfleet.Error, match=message):
        bitfleet.learn(home / "set", start=home / "small", **options)


@pytest.mark.processes
def test_the_report_shows_everything_without_requests_or_markup(home: Path, ladder, tmp_path: Path) -> None:
    picture = str(home / "set/test/pagoda" / HOSTILE)
    results = [(picture, "items", "<b>", 0.99), (picture, "<b>", "unknown", 0.0), ("gone.jpg", "items", "<b>", 0.6)]
    predictions = tuple(bitfleet.Prediction(*each) for each in [*results, (picture, "<b>", "<b>", 0.9)])
    found = bitfleet.Evaluation(("items", "<b>"), predictions, ("<script>alert(1)</script>",))
    url = ladder.report(tmp_path / "report.html", found).as_uri()
    with chromium() as browser:
        page = browser.new_page(viewport={"width": 390, "height": 800})
        events = []
        page.on("request", lambda request: events.append(request.url))
        page.on("console", lambda message: events.append(message.text))
        page.goto(url)
        assert page.locator(".matrix td").all_inner_texts() == ["0", "2", "0", "0", "1", "1"]
        of_test, of_training = (
            page.locator("section", has=page.get_by_role("heading", name=title, exact=True))
            for title in ("Labels to check", "Training labels to check")
        )
        assert of_test.locator("figure").count() == 1
        assert of_training.locator("figure").count() == len(ladder.suspect_labels)
        widths = page.evaluate("[...document.images].map(each => each.naturalWidth)")
        assert widths == [144] * (4 + 2 * len(ladder.suspect_labels)), "each with its heat map"
        assert page.locator("svg", has_text="predicted").count() == 2
        assert all(text in page.inner_text("body") for text in (HOSTILE, *found.notes))
        assert page.evaluate("document.documentElement.scrollWidth") == 390
    assert events == [url]
    assert "&lt;b&gt;" in found._repr_html_()
    assert (
        "No test pictures" in bitfleet.load(ladder.export(tmp_path / "a.onnx")).report(tmp_path / "a.html").read_text()
    )


@pytest.mark.scenario
def test_pictures_of_other_classes_cannot_be_evaluated(model, tmp_path: Path) -> None:
    link(tmp_path, {"cat": photographs("parcel")[:1], "dog": photographs("parcel")[1:2]})
    with pytest.raises(bitfleet.Error, match="are of 'cat', 'dog': expected 'flower'"):
        model.evaluate(tmp_path)


@pytest.mark.scenario
def test_an_archive_with_numbers_for_classes_is_evaluated(model, tmp_path: Path) -> None:
    pictures_NHWC = np.random.default_rng(0).integers(0, 256, (4, 32, 32, 3), np.uint8)
    np.savez(tmp_path / "set.npz", pictures=pictures_NHWC, labels=[0, 1, 1, 7])
    found = model.evaluate(tmp_path / "set.npz")
    assert [each.label for each in found.predictions] == ["flower", "pagoda", "pagoda"]
    assert found.notes[-1] == "there is no test picture of 'person'"


def test_a_table_has_no_formulas() -> None:
    found = bitfleet.Evaluation(("@a",), (bitfleet.Prediction(HOSTILE, "@a", "@a", 1.0),))
    assert list(csv.reader(io.StringIO(found.as_csv())))[1] == [f"'{HOSTILE}", "'@a", "'@a", "1.0000", "1"]


@pytest.mark.scenario
def test_a_pickled_model_gives_the_same_answers(model) -> None:
    classify = pickle.loads(pickle.dumps(model.classify))
    files = list(photographs("flower")[:2])
    assert classify(files) == [model(file) for file in files]
    assert (classify.__self__.rungs, classify.__self__.evaluation) == (model.rungs, model.evaluation)


@pytest.mark.processes
def test_a_forked_child_answers_and_exits(model, tmp_path: Path) -> None:
    script = """if True:
        import os, signal, sys, bitfleet
        model = bitfleet.load(sys.argv[1], threads=2)
        answer = model(sys.argv[2])
        if not os.fork():
            signal.alarm(60)
            sys.exit(model([sys.argv[2]] * 20) != [answer] * 20)
        print(os.wait()[1])
    """
    command = [sys.executable, "-c", script, model.export(tmp_path / "model.onnx"), photographs("flower")[0]]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "0\n"


@pytest.mark.scenario
def test_a_list_is_spread_over_the_threads_and_keeps_its_order(model, tmp_path: Path, monkeypatch) -> None:
    files = [photographs(name)[0] for name in KINDS]
    expected = model.classify(files)
    both = Barrier(2, timeout=60)

    def read_together(*arguments, **options):
        both.wait()
        return read_picture(*arguments, **options)

    threaded = bitfleet.load(model.export(tmp_path / "model.onnx"), threads=2)
    with Image.open(files[2]) as lazy:
        assert [each.label for each in threaded.classify([lazy] * 9)] == [expected[2].label] * 9
    with pytest.raises(bitfleet.Error, match="No such file"):
        threaded.classify([*files, tmp_path / "none.png"])
    monkeypatch.setattr("bitfleet.model.read_picture", read_together)
    assert threaded.classify(files[:2]) == expected[:2]


def test_threads_leave_the_warning_filters_alone(model) -> None:
    before = list(warnings.filters)
    with ThreadPoolExecutor(4) as pool:
        assert len(set(map(str, pool.map(model, [photographs("flower")[0]] * 40)))) == 1
    assert warnings.filters == before


@pytest.mark.scenario
def test_an_image_with_odd_exif_is_turned_like_its_file(model, tmp_path: Path) -> None:
    turned_with_text_for_a_number = struct.pack("<IH HHII HHI4s I", 8, 2, 0x112, 3, 1, 6, 0x11A, 2, 3, b"72", 0)
    with Image.open(photographs("person")[0]) as image:
        unreduced = image.convert("RGB").resize((model.pixels + 20, model.pixels + 10))
    unreduced.save(tmp_path / "a.jpg", exif=b"Exif\0\0II*\0" + turned_with_text_for_a_number)
    with Image.open(tmp_path / "a.jpg") as image:
        assert model([image, image]) == [model(tmp_path / "a.jpg")] * 2


@pytest.mark.scenario
def test_a_large_file_its_bytes_and_an_evaluation_get_the_same_answer(model, tmp_path: Path) -> None:
    (tmp_path / "pagoda").mkdir()
    park().save(file := tmp_path / "pagoda" / "a.jpg")
    answer = model(file)
    assert model([file.read_bytes(), bytearray(file.read_bytes())]) == [answer] * 2
    (prediction,) = model.evaluate(tmp_path).predictions
    assert (prediction.answer, prediction.confidence) == (answer.label, answer.confidence)


@pytest.mark.scenario
def test_bad_input_raises_only_our_error(home: Path, model, tmp_path: Path) -> None:
    with Image.open(photographs("flower")[0]) as closed:
        pass
    for picture in (
        None,
        b"",
        "a\0",
        [[[1], [2, 3]]],
        np.zeros((2, 9, 9, 3), np.uint8),
        closed,
        Image.new("L", (0, 0)),
    ):
        with pytest.raises(bitfleet.Error):
            model(picture)
    for function in (bitfleet.load, bitfleet.learn, model.evaluate, model.export):
        with pytest.raises(bitfleet.Error, match="None: expected a path"):
            function(None)
    with pytest.raises(bitfleet.Error, match="threads = 0"):
        bitfleet.load(model.export(tmp_path / "model.onnx"), threads=0)
    with pytest.raises(bitfleet.Error, match="max_ms = '5'"):
        bitfleet.learn(home / "set", max_ms="5")
    with pytest.raises(bitfleet.Error, match=r"not \.tflite: name it model\.onnx"):
        model.export(tmp_path / "model.tflite")
