"""Validation counts what a user would get: on pictures that the backbone has not seen, with `unknown` as wrong."""

import os
import random
import shutil
from contextlib import closing
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support.inputs.foreign_networks import write_network

from bitfleet.aggregator.models import scores
from bitfleet.aggregator.planner import judging, runs
from bitfleet.aggregator.rounds.kinds import tune
from bitfleet.datasets.captures import DAY_S
from bitfleet.edge.inference.classifier import feature_tasks
from bitfleet.edge.inference.classifier.feature_cache import NOISE_SUFFIX
from bitfleet.edge.inference.classifier.feature_model import Extractor
from bitfleet.edge.training import session
from bitfleet.learning import birth_of
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.wire.tasks import is_tuning
from bitfleet.simulation.local.in_process import Aggregator, fleet_settings
from bitfleet.simulation.local.lone_device import LoneDevice
from bitfleet.simulation.samples import write_samples

pytestmark = pytest.mark.scenario
RUNG = "W8A8"
NOON_S = 1_780_056_000


@pytest.fixture(scope="module")
def home(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("home")
    write_samples(folder / "digits")
    write_network(folder / "small")
    return folder


class Site:
    """One real device with handwritten digits, whose days are the times of their files."""

    def __init__(self, home: Path, folder: Path, rng: random.Random) -> None:
        self.data = folder / "pictures"
        (work := folder / "work").mkdir()
        self.work = work
        self._rng = rng
        self._unused = sorted(home.glob("digits/*/[3589]/*"))
        rng.shuffle(self._unused)

    def add(self, day: int, station: str = "", count: int = 18) -> None:
        for _ in range(count):
            self.place(self._unused.pop(), day, station)

    def place(self, file: Path, day: int, station: str = "") -> None:
        label = file.relative_to(self.data).parts[0] if file.is_relative_to(self.data) else file.parent.name
        path = self.data / label / station / f"{self._rng.getrandbits(20)}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, path)
        os.utime(path, (NOON_S + day * DAY_S,) * 2)

    def of_day(self, day: int) -> list[Path]:
        return sorted(path for path in self.data.rglob("*.png") if path.stat().st_mtime == NOON_S + day * DAY_S)

    def join(self, fleet: Aggregator) -> LoneDevice:
        device = LoneDevice(fleet, self.data, self.work, birth_of(self.data), lambda _: None)
        device.want(RUNG)
        return device

    def change_at_random(self) -> None:
        rng = self._rng
        files = sorted(self.data.rglob("*.png"))
        day = rng.randrange(20)
        station = rng.choice(["", "", "north", "south"])
        action = rng.choice(["add", "add", "delete", "move", "copy"])
        if action == "add":
            self.add(day, station, 24)
            return
        for path in rng.sample(files, len(files) // 3):
            if action != "delete":
                self.place(path, day, station)
            if action != "copy":
                path.unlink()


def fleet_in(home: Path, folder: Path, **job) -> closing[Aggregator]:
    settings = fleet_settings(folder / "state", home / "small", precisions=[RUNG], turns="none", **job)
    return closing(Aggregator(settings))


@pytest.mark.parametrize("seed", range(2))
def test_no_history_validates_a_backbone_with_its_training_pictures(home, tmp_path, monkeypatch, seed):
    trained = set()
    validations = []
    divide = session._without_held_back
    evaluate = feature_tasks.evaluate

    def note_training(dataset):
        training_M, held_back_M = divide(dataset)
        trained.update(sha256(each.tobytes()).digest()[:16] for each in dataset.pictures_NCHW[training_M])
        return training_M, held_back_M

    def note_validation(request, learner, *rest):
        model, features = learner.model, learner.features
        if model.is_trained:
            rows_M = features.rows_N[features.folds_N < (request.get("folds") or model.folds)]
            pictures = set(features.records["pixels"][rows_M].tolist())
            validations.append((len(pictures), len(pictures & trained)))
            assert trained & set(features.records["pixels"].tolist()), "both name a picture by the same digest"
        return evaluate(request, learner, *rest)

    monkeypatch.setattr(tune, "_divergence", lambda *_: "")
    monkeypatch.setattr(runs, "LEAST_PASSES", 16)
    monkeypatch.setattr(session, "_without_held_back", note_training)
    monkeypatch.setattr(feature_tasks, "evaluate", note_validation)
    monkeypatch.setattr(judging, "outcome_of", lambda _: judging.Outcome.LEVEL)  # random weights gain by chance
    site = Site(home, tmp_path, random.Random(seed))
    for day in (10, 11, 13):
        site.add(day)
    with fleet_in(home, tmp_path, training_share=1.0, training_passes=1) as fleet:
        device = site.join(fleet)
        for _ in range(5):
            fleet.settle({device.name: device})
            site.change_at_random()
            fleet.announce(device.name, birth_of(site.data))
    assert sum(pictures > 0 for pictures, _ in validations) >= 5
    assert not any(seen for _, seen in validations)


def test_a_day_that_the_others_would_call_unknown_counts_as_wrong(home, tmp_path, monkeypatch):
    site = Site(home, tmp_path, random.Random(0))
    for day in (10, 11, 12, 13):
        site.add(day)
    rng = np.random.default_rng(0)
    for path in site.of_day(11):
        status = path.stat()
        Image.new("RGB", (32, 32), (255, *rng.integers(0, 40, 2).tolist())).save(path)
        os.utime(path, (status.st_mtime,) * 2)
    with fleet_in(home, tmp_path, training_share=1.0) as fleet:
        device = site.join(fleet)
        for offers in fleet.rounds({device.name: device}):
            if is_tuning(offers[device.name]):
                break
        version, file = fleet.made(RUNG)
        assert list(site.work.glob(f"*{NOISE_SUFFIX}"))
        monkeypatch.setattr(Extractor, "__init__", None)  # the features of noise are kept
        found = device.evaluate(version, file)
    assert {each.taken_for for each in found.accuracy.classes} == {UNKNOWN}
    score = scores.total(scores.of_version(version))
    assert score.right == found.accuracy.right <= score.pictures - 18
