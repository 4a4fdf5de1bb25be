"""The last run of `learn --best`, and what `learn` says about fine-tuning if there are test pictures."""

import pytest
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs

import bitfleet
from bitfleet.aggregator.planner import judging
from bitfleet.aggregator.planner.judging import Outcome
from bitfleet.edge.training import session
from bitfleet.edge.training.task import TrainerError
from bitfleet.learning import last_run
from bitfleet.learning.search import SearchCosts
from bitfleet.protocol.operators import onnx_file
from bitfleet.simulation.local.lone_device import LoneDevice
from bitfleet.simulation.local.photo_fleet import link

pytestmark = pytest.mark.scenario
KINDS = ("flower", "pagoda", "person")
PICTURES = 66


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    home = tmp_path_factory.mktemp("home")
    mixed = {kind: [*photographs(kind)[:20], *photographs(KINDS[at - 1])[20:22]] for at, kind in enumerate(KINDS)}
    link(home / "set" / "train", mixed)
    link(home / "set" / "test", {kind: photographs(kind)[22:26] for kind in KINDS})
    write_network(home / "small")
    return home


@pytest.fixture(autouse=True)
def _short_and_accepted(monkeypatch):
    """Whether a narrow random network gains from fine-tuning is chance."""
    monkeypatch.setenv("BITFLEET_CACHE", "off")
    monkeypatch.setattr(SearchCosts, "samples", 320)
    monkeypatch.setattr(judging, "outcome_of", lambda _: Outcome.LEVEL)


def search(home, pictures="set"):
    """Return the result, and the models that have led."""
    leaders = []
    options = {"start": home / "small", "board": "pi5", "flips": "none"}
    return bitfleet.learn(home / pictures, best=True, on_model=leaders.append, **options), leaders


def backbone_of(model, folder):
    return onnx_file.metadata(model.export(folder / "model.onnx").read_bytes())["bitfleet.backbone"]


def test_it_trains_on_all_pictures_and_keeps_the_validation_from_before(home, tmp_path, monkeypatch) -> None:
    trained_on = []
    run = session._Session.run

    def counting(self, progress):
        trained_on.append(len(self.training_N))
        return run(self, progress)

    monkeypatch.setattr(session._Session, "run", counting)
    model, (_, validated, _) = search(home, "set/train")
    assert trained_on[0] < PICTURES
    assert trained_on[-last_run.ROUNDS :] == [PICTURES] * last_run.ROUNDS
    assert backbone_of(model, tmp_path) != backbone_of(validated, tmp_path)
    assert model.accuracy == validated.accuracy
    assert [training.after for training in model.trainings] == [training.after for training in validated.trainings]
    assert "A last run then trained on the validation pictures too" in model.trainings[-1].summary


def test_test_pictures_show_the_change_and_are_not_asked_for(home) -> None:
    model, (pretrained, *_) = search(home)
    before = pretrained.evaluate(home / "set").accuracy
    after = model.evaluation.accuracy
    summary = model.trainings[-1].summary
    assert summary.endswith(f"On the test pictures: {before:.0%} before any fine-tuning, {after:.0%} in the end")
    assert "Add " not in summary
    assert "unproven" not in summary


@pytest.mark.parametrize("failure", ["diverged", "rejected"])
def test_a_failed_last_run_leaves_the_validated_model(failure, home, tmp_path, monkeypatch, caplog) -> None:
    train = LoneDevice.train_on_all_pictures

    def failing(*arguments):
        if failure == "diverged":
            raise TrainerError("diverged")
        monkeypatch.setattr(judging, "outcome_of", lambda _: Outcome.WORSE)
        return train(*arguments)

    monkeypatch.setattr(LoneDevice, "train_on_all_pictures", failing)
    model, (_, validated) = search(home)
    assert backbone_of(model, tmp_path) == backbone_of(validated, tmp_path)
    assert "last run" not in model.trainings[-1].summary
    assert failure == "rejected" or failure in caplog.text
