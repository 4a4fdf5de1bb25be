"""`learn --best`, with narrow networks under the names of the real ones."""

import shutil
from dataclasses import replace
from io import StringIO
from math import inf
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.inputs.foreign_networks import write_all_networks
from support.inputs.photographs import photographs

import bitfleet
from bitfleet.aggregator.jobs.pretrained.network import Repository, Unreachable
from bitfleet.commands.learn import learn
from bitfleet.export.weights import Weights, weights_file
from bitfleet.learning import search as search_module
from bitfleet.learning.attempt import choose_result, worth_fine_tuning
from bitfleet.learning.search import SearchCosts
from bitfleet.model import Measurement, NetworkResult
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.networks import PRETRAINED, parse
from bitfleet.simulation.local.photo_fleet import link

KINDS = ("flower", "pagoda", "person")
COSTS = {"resnet18": 10, "mobilenetv2": 1, "dinov2": 60}


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    home = write_all_networks(tmp_path_factory.mktemp("home"))
    link(home / "five", {kind: photographs(kind)[:5] for kind in KINDS})
    mixed = {kind: [*photographs(kind)[:20], *photographs(KINDS[at - 1])[20:22]] for at, kind in enumerate(KINDS)}
    link(home / "split" / "train", mixed)
    link(home / "split" / "test", {kind: photographs(kind)[22:26] for kind in KINDS})
    return home


@pytest.fixture(autouse=True)
def _at_home(home, monkeypatch):
    monkeypatch.chdir(home)
    monkeypatch.setattr(SearchCosts, "samples", 320)
    monkeypatch.setattr(
        SearchCosts, "classifier_s", lambda *_: 1.0
    )  # a narrow network says nothing about the real ones
    monkeypatch.setattr(SearchCosts, "sample_s", lambda *_: 0.001)


def search(pictures="five", **options):
    return bitfleet.learn(pictures, best=True, board="pi5", flips="none", **options)


def results(*accuracies):
    pairs = zip(COSTS.items(), accuracies, strict=True)
    return [NetworkResult(name, "W8A8", accuracy, Measurement(cost, 0, ""), cost) for (name, cost), accuracy in pairs]


@pytest.mark.parametrize(
    ("accuracies", "pictures", "chosen", "is_tuned"),
    [
        ((0.70, 0.68, 0.86), 200, "dinov2", False),
        ((0.60, 0.60, 0.68), 200, "dinov2", True),
        ((0.80, 0.70, 0.81), 200, "resnet18", True),
        ((0.90, 0.90, 0.95), 20, "mobilenetv2", True),
        ((1.00, 1.00, 1.00), 900, "mobilenetv2", False),
    ],
)
def test_the_rules(accuracies, pictures, chosen, is_tuned) -> None:
    tried = results(*accuracies)
    assert choose_result(tried, pictures).network == chosen
    assert worth_fine_tuning(tried, pictures) == (tried[1] if is_tuned else None)


def test_a_fine_tuned_rung_replaces_its_pretrained_form() -> None:
    tried = results(0.5, 0.8, 0.5)
    assert choose_result([*tried, replace(tried[1], fine_tuned=True)], 100).fine_tuned


@pytest.mark.smoke
def test_the_search_fine_tunes_and_tests_only_its_choice() -> None:
    leaders = []
    steps = []
    model = search("split", on_model=leaders.append, progress=lambda step, _: steps.append(step))
    assert [tried.network for tried in model.networks[:3]] == list(PRETRAINED)
    assert [tried.network for tried in model.networks if tried.chosen] == [model.network] == [leaders[-1].network]
    assert leaders[0].network == "resnet18"
    assert model.trainings[-1].losses
    is_tuned = any(tried.fine_tuned and tried.chosen for tried in model.networks)
    assert steps.count("choosing the test pictures") == 1 + is_tuned  # also before its fine-tuning
    assert steps.index("choosing the test pictures") > steps.index("fine-tuning MobileNetV2")
    assert model.accuracy.value == model.evaluation.accuracy


@pytest.mark.scenario
@pytest.mark.parametrize("message", ["interrupted", "the time is up"])
def test_an_early_end_keeps_the_best_so_far(message, caplog, monkeypatch) -> None:
    def end(step, _):
        if step == "trying DINOv2":
            if message == "interrupted":
                raise KeyboardInterrupt
            monkeypatch.setattr(search_module, "time", SimpleNamespace(monotonic=lambda: inf))

    model = search(progress=end)
    assert [tried.network for tried in model.networks] == ["resnet18", "mobilenetv2"]
    assert model.classes == KINDS
    assert message in caplog.text


@pytest.mark.scenario
def test_the_first_model_is_made_however_short_the_time(caplog) -> None:
    assert [tried.network for tried in search(minutes=0.001).networks] == ["resnet18"]
    assert "DINOv2 is left out: it needs" in caplog.text


@pytest.mark.scenario
def test_without_internet_it_goes_on_with_the_networks_that_are_here(home, tmp_path, monkeypatch, caplog) -> None:
    def unreachable(*_):
        raise Unreachable("the hub cannot be reached")

    mobilenet = PRETRAINED["mobilenetv2"].source.repository
    shutil.copytree(mobilenet, tmp_path / mobilenet)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Repository, "fetch", unreachable)
    assert search(home / "five").network == "mobilenetv2"
    assert all(f"{title} is left out: the hub" in caplog.text for title in ("ResNet18", "DINOv2"))


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"best": True, "board": "pi4", "max_ms": 1e-6}, "ResNet18 is left out: no rung fits.*DINOv2 is left out"),
        ({"best": True, "rung": "W8A8"}, "best chooses the rung"),
        ({"best": True, "minutes": 0}, "minutes = 0"),
        ({"minutes": 3}, "ask for best too"),
        ({"network": "dinov2", "train": True}, "DINOv2 cannot be fine-tuned"),
    ],
)
def test_what_cannot_be_done_is_rejected(options, message) -> None:
    with pytest.raises(bitfleet.Error, match=message):
        bitfleet.learn("five", **options)


@pytest.mark.scenario
@pytest.mark.parametrize("has_user", [False, True])
def test_the_command_leads_to_the_search(has_user, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setattr("bitfleet.commands.learn._has_user", lambda: has_user)
    monkeypatch.setattr("sys.stdin", StringIO("y\n"))
    learn(Path("five"), out=tmp_path / "my model.onnx", board="pi5", network="mobilenetv2")
    said = " ".join(capsys.readouterr().out.split())
    assert ("my model.onnx' --data five" in said) == has_user
    assert ("learn five --best --board pi5 --network mobilenetv2 --out '" in said) != has_user
    assert bitfleet.load(tmp_path / "my model.onnx").classes == KINDS


@pytest.mark.scenario
def test_the_old_classes_of_a_weights_file_are_no_limit(tmp_path) -> None:
    network = parse("resnet18:width=0.0625,stem=3x3,input=3x32x32,classes=2")
    file = tmp_path / "own.bf"
    file.write_bytes(weights_file(Weights(network, (FP32,), initial_tensors(network, FP32, 0))))
    assert bitfleet.learn("five", start=file, board="pi5").classes == KINDS
