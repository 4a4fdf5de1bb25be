"""Going on from a model that `learn` wrote: in a fleet, in another `learn`, and from the cache."""

import json
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from support.fleets.stored_archives import COMPATIBILITY, unpack
from support.inputs.foreign_networks import write_dinov2, write_network
from support.inputs.photographs import photographs

import bitfleet
from bitfleet.aggregator import config, health
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.config import ConfigError
from bitfleet.aggregator.models import classes, evaluation, versions
from bitfleet.aggregator.models.initial_model import JobMismatch
from bitfleet.aggregator.planner import judging, runs
from bitfleet.aggregator.planner.accuracy import Basis
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.rounds.kinds import tune
from bitfleet.aggregator.storage.tables import Device, Export
from bitfleet.commands.learn import ModelFile, learn
from bitfleet.common.files.tar import tarfile
from bitfleet.edge.agent.birth import abilities
from bitfleet.edge.inference.classifier.feature_model import Extractor
from bitfleet.edge.training.engine import trainer
from bitfleet.export.read_back import exported_facts
from bitfleet.export.writer import attach_metadata
from bitfleet.learning import birth_of, rung_maker
from bitfleet.learning import search as search_module
from bitfleet.model import Model
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.classifier.metadata import LearnedFrom
from bitfleet.protocol.classifier.regions import noise_pictures
from bitfleet.protocol.wire.tasks import TaskKind, kind_of
from bitfleet.simulation.local.in_process import BIRTH, Aggregator, fleet_settings
from bitfleet.simulation.local.lone_device import LoneDevice
from bitfleet.simulation.local.photo_fleet import link

pytestmark = pytest.mark.scenario
KINDS = ("flower", "pagoda", "person")
QUICK = {"board": "pi5", "flips": "none"}


def pictures_of(folder: Path, kinds=KINDS, count: int = 8) -> Path:
    link(folder, {kind: photographs(kind)[:count] for kind in kinds})
    return folder


def mixed_pictures(folder: Path) -> Path:
    """Some labels are wrong, because a fleet without mistakes does not fine-tune."""
    link(folder, {kind: [*photographs(kind)[:20], *photographs(KINDS[at - 1])[20:26]] for at, kind in enumerate(KINDS)})
    return folder


@pytest.fixture(scope="module")
def home(tmp_path_factory) -> Path:
    home = tmp_path_factory.mktemp("home")
    write_network(home / "small")
    bitfleet.learn(pictures_of(home / "pictures"), start=home / "small", **QUICK).export(home / "model.onnx")
    return home


def changed(file: Path, to: Path, **facts: str) -> Path:
    to.write_bytes(attach_metadata(file.read_bytes(), facts))
    return to


@contextmanager
def fleet_from(start: Path, folder: Path, **job) -> Iterator[Aggregator]:
    with closing(Aggregator(fleet_settings(folder / "fleet", start, turns="none", **job))) as fleet:
        yield fleet


def join(fleet: Aggregator, data: Path, birth=None) -> dict[str, LoneDevice]:
    work = data.with_name(f"{data.name}-work")
    work.mkdir()
    return {data.name: LoneDevice(fleet, data, work, birth or birth_of(data), lambda _: None, data.name)}


def model_of(fleet: Aggregator, rung: str = TOP_RUNG) -> Model:
    return Model(fleet.blobs.get(fleet.made(rung)[1].digest))


def assert_same_answers(model: Model, expected: Model, tolerance: float = 1e-3) -> None:
    for picture in (photographs(kind)[-1] for kind in KINDS):
        probabilities = expected.classify(picture).probabilities
        assert model.classify(picture).probabilities == pytest.approx(probabilities, abs=tolerance)


def rung_of(fleet: Aggregator, device: str) -> str:
    with fleet.context.store.reading() as session:
        return session.get_one(Device, device).precision


def problems(fleet: Aggregator) -> str:
    with fleet.context.store.reading() as session:
        return " ".join(problem.summary for problem in health.current(session, fleet.context.fleet))


@pytest.mark.smoke
def test_a_device_without_pictures_gets_the_model_at_once(home, tmp_path) -> None:
    with fleet_from(home / "model.onnx", tmp_path) as fleet:
        fleet.join("empty", replace(BIRTH, samples=0, **abilities()))
        assert fleet.next_offers() == {}
        assert rung_of(fleet, "empty") == TOP_RUNG
        assert_same_answers(model_of(fleet), bitfleet.load(home / "model.onnx"))
        assert "runs its start model" in problems(fleet)
        assert "round" not in problems(fleet)
    with fleet_from(home / "model.onnx", tmp_path) as fleet:
        assert fleet.made(TOP_RUNG)[0].version == 1
    with pytest.raises(JobMismatch, match="keeps its own model"):
        Aggregator(fleet_settings(tmp_path / "fleet", changed(home / "model.onnx", tmp_path / "other.onnx", round="9")))


def test_devices_run_a_start_with_narrow_activations_as_it_is(home, tmp_path) -> None:
    learned = bitfleet.learn(home / "pictures", start=home / "small", rung="W4A4@24", **QUICK)
    with fleet_from(learned.export(tmp_path / "narrow.onnx"), tmp_path) as fleet:
        fleet.join("empty", replace(BIRTH, samples=0, **abilities()))
        fleet.next_offers()
        assert rung_of(fleet, "empty") == "W4A4"
        assert_same_answers(model_of(fleet, "W4A4"), learned)
        fleet.settle(join(fleet, pictures_of(tmp_path / "owner")))
        assert not fleet.made("W4A4")[0].is_inherited
        assert rung_of(fleet, "empty") == "W4A4"


def test_labels_are_learned_beside_the_classes_that_only_the_start_has(home, tmp_path) -> None:
    link(tmp_path / "door", {"flower": photographs("flower")[:6], "visitor": photographs("parcel")[10:16]})
    with fleet_from(home / "model.onnx", tmp_path) as fleet:
        devices = join(fleet, tmp_path / "door")
        fleet.settle(devices)
        answers = model_of(fleet).classify([photographs(kind)[0] for kind in KINDS] + [photographs("parcel")[10]])
        assert [each.label for each in answers] == [*KINDS, "visitor"]
        assert "Only the start model knows pagoda, person" in problems(fleet)

        classes.change_class(fleet.context, "person", remove=True)
        classes.change_class(fleet.context, "pagoda", new_name="temple")
        fleet.settle(devices)
        assert model_of(fleet).classes == ("flower", "temple", "visitor")
        assert "Only the start model knows temple." in problems(fleet)

        devices |= join(fleet, pictures_of(tmp_path / "owner", KINDS[:2]))
        devices["owner"].want("W8A8@24")
        fleet.settle(devices)
        assert model_of(fleet).classes == model_of(fleet, "W8A8@24").classes == ("flower", "temple", "visitor")
        assert "start model" not in problems(fleet)


@pytest.mark.parametrize("rung", [TOP_RUNG, "W4A4@24"])
@pytest.mark.parametrize("count", [3, 9], ids=["few labels", "more than the start had"])
def test_the_start_returns_when_the_labels_are_gone(rung, count, home, tmp_path) -> None:
    start = bitfleet.learn(home / "pictures", start=home / "small", rung=rung, **QUICK)
    file = start.export(tmp_path / "start.onnx")
    link(tmp_path / "door", {kind: photographs(kind)[10 : 10 + count] for kind in KINDS})
    with fleet_from(file, tmp_path, precisions=["W8A8", "W4A4", "W4A4@16"]) as fleet:
        fleet.join("empty", replace(BIRTH, samples=0, **abilities()))
        devices = join(fleet, tmp_path / "door")
        if count > 8:
            devices["door"].want("W4A4@16")
        fleet.settle(devices)
        assert fleet.made(start.precision)[0].is_inherited == (count < 8)
        assert bool(fleet.made("W4A4@16")) == (count > 8)
    with fleet_from(None, tmp_path, precisions=["W8A8", "W4A4", "W4A4@16"]) as fleet:
        fleet_commands.forget(fleet.context.fleet, "door")
        assert fleet.next_offers() == {}
        assert rung_of(fleet, "empty") == start.precision
        assert_same_answers(model_of(fleet, start.precision), start)
        assert fleet.made("W4A4@16") is None


def test_only_other_rungs_are_fine_tuned_while_the_start_knows_more(home, tmp_path) -> None:
    learned = LearnedFrom("", dict.fromkeys(KINDS, 500), None)
    start = changed(home / "model.onnx", tmp_path / "large.onnx", **learned.facts())
    with fleet_from(start, tmp_path, training_share=1.0, training_passes=160) as fleet:
        devices = join(fleet, mixed_pictures(tmp_path / "owner"))
        devices["owner"].want(TOP_RUNG)
        devices["owner"].want("W4A4@24")
        offers = [each["owner"] for each in fleet.settle(devices)]
        assert {each.precision for each in offers if kind_of(each) is TaskKind.TUNE} == {"W4A4"}
        assert fleet.context.reasons[TOP_RUNG].why is Why.START_KNOWS_MORE
        files = start.read_bytes(), model_of(fleet)._onnx
        before, after = (LinearClassifier.from_file(each).layer_OJ[:, :-1] for each in files)
        assert 0.01 < np.linalg.norm(after - before) / np.linalg.norm(before) < 0.15, "26 pictures beside 500"
        assert LearnedFrom.parse(exported_facts(model_of(fleet).export(tmp_path / "next.onnx"))) == learned


def test_a_fine_tuned_start_is_neither_validated_nor_fine_tuned_on_its_own_pictures(home, tmp_path) -> None:
    data = mixed_pictures(tmp_path / "owner")
    learned = LearnedFrom("", dict.fromkeys(KINDS, 26), 0.9)
    start = changed(home / "model.onnx", tmp_path / "tuned.onnx", trained="yes", **learned.facts())
    with fleet_from(start, tmp_path, training_share=1.0) as fleet:
        rounds = fleet.settle(join(fleet, data))
        assert TaskKind.TUNE not in {kind_of(offers["owner"]) for offers in rounds}
        assert fleet.context.reasons[TOP_RUNG].why is Why.UP_TO_DATE
        with fleet.context.store.reading() as session:
            accuracy = evaluation.accuracy_of(session, fleet.context, versions.current(session))
        assert (accuracy.basis, accuracy.range) == (Basis.SEEN, None)
        second_hand = model_of(fleet).export(tmp_path / "second.onnx")
    accuracy = bitfleet.learn(data, start=second_hand, **QUICK).accuracy
    assert accuracy.value is None
    assert "may have learned from" in accuracy.summary


@pytest.mark.parametrize("network", ["W4A4@24", "dinov2"])
def test_learn_goes_on_with_the_same_features(network, home, tmp_path) -> None:
    options = (
        {"start": write_dinov2(tmp_path / "dinov2")}
        if network == "dinov2"
        else {"start": home / "small", "rung": network}
    )
    first = bitfleet.learn(home / "pictures", **options, **QUICK)
    copied = shutil.copytree(home / "pictures", tmp_path / "copied")  # the cache does not know these
    second = bitfleet.learn(copied, start=first.export(tmp_path / "first.onnx"), **QUICK)
    assert (second.precision, second.pixels) == (first.precision, first.pixels)
    assert_same_answers(second, first, tolerance=0.02)


def test_a_start_is_fine_tuned_further(home, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(search_module.SearchCosts, "samples", 160)
    model = bitfleet.learn(mixed_pictures(tmp_path), start=home / "model.onnx", best=True, minutes=600, **QUICK)
    losses = model.trainings[-1].losses
    assert losses[-1] < losses[0]


def test_the_start_is_not_replaced_by_a_model_that_lacks_its_classes(home, tmp_path, capsys) -> None:
    file = Path(shutil.copy(home / "model.onnx", tmp_path))
    fewer = pictures_of(tmp_path / "fewer", KINDS[:2])
    with pytest.raises(bitfleet.Error, match=r"no pictures of 'person'.*--out"):
        learn(fewer, start=file, out=file, **QUICK)
    learn(fewer, start=file, out=tmp_path / "new.onnx", **QUICK)
    said = capsys.readouterr()
    assert "no pictures of 'person'" in " ".join(said.err.split())
    assert bitfleet.load(tmp_path / "new.onnx").classes == KINDS[:2]


@pytest.mark.parametrize(
    ("facts", "message"),
    [
        ({"precision": "W1A4"}, "too few bits"),
        ({"target": "hailo"}, "is for hailo"),
        ({"class_names": '["a", "a"]'}, "appears twice"),
        ({"architecture": "resnet99"}, "no network"),
    ],
)
def test_what_is_no_start_is_rejected(facts, message, home, tmp_path) -> None:
    with pytest.raises(ConfigError, match=message):
        fleet_settings(tmp_path / "fleet", changed(home / "model.onnx", tmp_path / "bad.onnx", **facts))


@pytest.mark.parametrize("archive", ["bbac9d40/pretrained.tar.xz", "b02f22ec/ladder.tar.xz"])
def test_the_files_of_earlier_releases_are_starts(archive, tmp_path) -> None:
    unpack(archive, tmp_path)
    facts = {file: exported_facts(file) for file in sorted(tmp_path.rglob("*"))}
    file = next(file for file, each in facts.items() if each.get("precision") == "W8A8" and "class_names" in each)
    with fleet_from(file, tmp_path / "new") as fleet:
        fleet.next_offers()
        assert_same_answers(model_of(fleet), Model(file.read_bytes()))


def test_a_model_that_was_trained_from_scratch_goes_on_as_a_whole(tmp_path) -> None:
    with tarfile.open(COMPATIBILITY / "fafb807/stored.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    file = next(file for file in sorted(tmp_path.rglob("*")) if exported_facts(file).get("precision") == "W8A8")
    start = changed(file, tmp_path / "start.onnx", class_names=json.dumps(list("abcdefghij")))
    settings = config.load(environment={}, overrides={"state_dir": tmp_path / "new", "start": start})
    assert not settings.job.solves
    with closing(Aggregator(settings)) as fleet:
        fleet.join("empty", replace(BIRTH, samples=0, **abilities()))
        fleet.next_offers()
        with fleet.context.store.reading() as session:
            exported = session.get_one(Export, (0, TOP_RUNG))
        assert_same_answers(Model(fleet.blobs.get(exported.digest)), bitfleet.load(start))


# --- the cache ---


@pytest.fixture
def work(tmp_path, monkeypatch) -> dict[str, int]:
    """Count the user's pictures that go through a backbone, and the rounds of fine-tuning, with a new cache."""
    shutil.copytree(Path(os.environ["BITFLEET_CACHE"], "networks"), tmp_path / "cache" / "networks")
    monkeypatch.setenv("BITFLEET_CACHE", str(tmp_path / "cache"))
    counts = {"pictures": 0, "rounds": 0}
    stored = Extractor.stored
    answer = trainer.answer

    def count_pictures(self, pictures_NCHW):
        is_noise = np.array_equal(pictures_NCHW, noise_pictures(pictures_NCHW.shape[1:]))  # for the rule for unknown
        counts["pictures"] += 0 if is_noise else len(pictures_NCHW)
        return stored(self, pictures_NCHW)

    def count_round(*arguments):
        answer(*arguments)
        counts["rounds"] += 1

    monkeypatch.setattr(Extractor, "stored", count_pictures)
    monkeypatch.setattr(trainer, "answer", count_round)
    return counts


def test_only_new_pictures_go_through_the_backbone(home, work, tmp_path) -> None:
    data = pictures_of(tmp_path / "pictures")
    file = bitfleet.learn(data, start=home / "small", **QUICK).export(tmp_path / "model.onnx")
    assert work["pictures"] == 24
    link(data, {"flower": photographs("flower")[8:10]})
    cached = bitfleet.learn(data, start=file, **QUICK)
    assert work["pictures"] == 26

    folder = tmp_path / "cache" / "learned"
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    for entry in folder.iterdir():
        entry.write_bytes(entry.read_bytes()[:-1] + b"?!")
    assert_same_answers(bitfleet.learn(data, start=file, **QUICK), cached, tolerance=0)
    assert work["pictures"] == 52


def test_known_test_pictures_get_the_same_predictions_without_the_backbone(home, work, tmp_path) -> None:
    data = tmp_path / "pictures"
    pictures_of(data / "train", count=10)
    link(data / "test", {kind: photographs(kind)[10:14] for kind in KINDS})
    file = bitfleet.learn(data, start=home / "small", **QUICK).export(tmp_path / "model.onnx")
    link(data / "train", {"flower": photographs("flower")[14:18]})
    assert work["pictures"] == 30 + 12
    model = bitfleet.learn(data, start=file, **QUICK)
    assert work["pictures"] == 30 + 12 + 4
    assert model.evaluation.predictions == model.evaluate(data).predictions


def test_a_search_goes_on_where_it_was_interrupted(home, work, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(search_module.SearchCosts, "samples", 160)
    data = mixed_pictures(tmp_path / "pictures")

    def interrupt(*_) -> None:
        if work["rounds"] == 2:
            raise KeyboardInterrupt

    def search(progress=None) -> Model:
        return bitfleet.learn(data, best=True, minutes=600, start=home / "small", progress=progress, **QUICK)

    assert not search(interrupt).is_complete
    work["rounds"] = 100
    resumed = search()
    assert resumed.is_complete
    assert work["rounds"] > 100
    before = dict(work)
    assert_same_answers(search(), resumed, tolerance=0)
    assert work == before


@pytest.mark.parametrize("rounds", [2, 6])
def test_ctrl_c_keeps_the_first_run_of_a_fine_tuning(home, work, tmp_path, monkeypatch, caplog, rounds) -> None:
    monkeypatch.setattr(judging, "outcome_of", lambda _: judging.Outcome.LEVEL)  # random weights gain by chance
    monkeypatch.setattr(tune, "_divergence", lambda *_: "")
    monkeypatch.setattr(runs, "usual_passes", lambda *_: 16)
    monkeypatch.setattr(rung_maker, "_LEAST_ROUND_S", 0.0)
    steps = []

    def interrupt(step: str, _) -> None:
        steps.append(step)
        if work["rounds"] == rounds and step.startswith("fine-tuning"):
            raise KeyboardInterrupt

    def fine_tune() -> Model:
        data = mixed_pictures(tmp_path / "pictures")
        return bitfleet.learn(data, train=True, rung="W8A8", start=home / "small", progress=interrupt, **QUICK)

    if rounds < ROUNDS:
        with pytest.raises(KeyboardInterrupt):
            fine_tune()
    else:
        assert [each.state for each in fine_tune().trainings] == ["in-use"]
        assert "keeping the last validated result" in caplog.text
    assert any(step.endswith(" left in all") for step in steps)
    assert any("second run" in step for step in steps) == (rounds > ROUNDS)


def test_an_unfinished_search_keeps_a_better_model_of_the_same_pictures(home, tmp_path) -> None:
    def model(digest: str, validation: float) -> Model:
        facts = LearnedFrom(digest, {}, validation).facts()
        return Model(attach_metadata((home / "model.onnx").read_bytes(), facts))

    one = ModelFile(tmp_path / "model.onnx")
    other = ModelFile(tmp_path / "model.onnx")
    assert one.offer(model("same", 0.72))
    assert not other.offer(model("same", 0.64))
    assert one.offer(model("same", 0.71)), "a search may prefer a faster model to its own"
    assert other.offer(model("same", 0.8))
    assert not one.offer(model("same", 0.75))
    assert one.offer(model("more", 0.5))
    assert LearnedFrom.parse(exported_facts(tmp_path / "model.onnx")).validation == 0.5


def test_the_start_gets_the_jobs_thresholds(home, tmp_path) -> None:
    with fleet_from(home / "model.onnx", tmp_path, thresholds={"flower": 0.9}) as fleet:
        fleet.join("empty", replace(BIRTH, samples=0, **abilities()))
        assert fleet.next_offers() == {}
        assert model_of(fleet).thresholds == {"flower": 0.9}
