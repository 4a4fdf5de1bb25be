"""The camera and the agent learn the same classifier from the same labels, and measure the same accuracy."""

import json
import os
from collections import Counter
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from camera_support import caught_up, install, model_bytes
from PIL import Image

from bitfleet.datasets.captures import DAY_S
from bitfleet.datasets.load import open_source
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.library import Library
from bitfleet.edge.inference.classifier import evaluation
from bitfleet.edge.inference.classifier.feature_cache import features_of, sums_of
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.feature_tasks import answer
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.inference.session import PersonalClassifier
from bitfleet.edge.storage import journal
from bitfleet.edge.storage.files import HELD_OUT_FILE, JOURNAL_FILE, WORK_FOLDER
from bitfleet.edge.training.process import FeaturesRequest
from bitfleet.edge.training.task import read_result
from bitfleet.protocol.classifier import held_out, ridge
from bitfleet.protocol.classifier.accuracy import Accuracy
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.classifier.site import for_stored_features
from bitfleet.protocol.wire.messages import Stage

CLASSES = ("ant", "bee", "cat", "dog")
NOON_S = 1_780_056_000
pytestmark = [pytest.mark.scenario, pytest.mark.parametrize("per_class", [14, 40], ids=["rows", "sums"])]


def pictures(site: int, label: int, count: int, seed: int = 0) -> np.ndarray:
    """Each site shows each class in its own colour. They are close enough to be confused."""
    colour_C = np.random.default_rng(label).uniform(90, 160, 3) + np.random.default_rng([site, label]).normal(0, 25, 3)
    rng = np.random.default_rng([site, label, seed])
    colours_NC = rng.normal(colour_C, 14, (count, 3))
    return rng.normal(colours_NC[:, None, None], 20, (count, 16, 16, 3)).clip(0, 255).astype("u1")


NEW_NCHW = np.concatenate([pictures(0, label, 100, seed=1) for label in range(4)]).transpose(0, 3, 1, 2)


class Device:
    """A state folder with the pictures of eight days, and the fleet's model."""

    def __init__(self, folder: Path, site: int, per_class: int) -> None:
        self.state = folder / f"site-{site}"
        self.data = self.state / "pictures"
        self.work = self.state / WORK_FOLDER
        self.work.mkdir(parents=True)
        for label, name in enumerate(CLASSES):
            (self.data / name).mkdir(parents=True)
            for number, picture_HWC in enumerate(pictures(site, label, per_class)):
                Image.fromarray(picture_HWC).save(file := self.data / name / f"{number}.png")
                os.utime(file, (NOON_S + number % 8 * DAY_S,) * 2)
        install(self.state, *CLASSES)
        self.model = FeatureModel(self.state / "models" / f"{sha256(model_bytes(*CLASSES)).hexdigest()}.onnx")

    def sums(self) -> FeatureSums:
        return sums_of(features_of(open_source(self.data).grouped(self.work), self.model, self.work))

    def receive(self, total: FeatureSums) -> ridge.Solved:
        """Solve the fleet's classifiers, and store them as the agent does."""
        solved = ridge.solve(total, float(self.model.scale.step))
        data = held_out.encode(solved.held_out)
        (self.work / HELD_OUT_FILE).write_bytes(data)
        judgement = journal.Evaluation(self.model.path.stem, sha256(data).hexdigest(), len(data))
        record = journal.Record(classes=CLASSES, judgement=judgement, fleet_pictures=total.count)
        (self.state / JOURNAL_FILE).write_bytes(journal.dump(record))
        return solved

    def run_agent(self, fleet_pictures: int) -> dict[str, np.ndarray]:
        """Evaluate, and write the device's own classifier where the camera does not see it yet."""
        files = {"held_out": self.work / HELD_OUT_FILE, "personal": self.work / "personal"}
        request = FeaturesRequest(
            self.model.path, self.data, self.work / "result", None, CLASSES, fleet_pictures=fleet_pictures, **files
        )
        answer(json.loads(request.to_json()), 1, lambda _: None)
        return read_result(request.result).tensors

    def start_camera(self) -> Learner:
        return caught_up(Learner(Library(self.data, 10**9), self.state))

    def answers(self, layer_KJ: np.ndarray) -> list[int]:
        """Classify the new pictures."""
        x_NI = self.model.extractor.features(NEW_NCHW)
        return LinearClassifier(CLASSES, layer_OJ=layer_KJ).logits(x_NI).argmax(axis=1).tolist()


@pytest.fixture(autouse=True)
def _without_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    """The camera has a test of its own for `unknown`, and its validation counts the most likely class."""
    monkeypatch.setattr(evaluation, "with_unknown", lambda features, *_: features)


def accuracy_of(results: dict[str, np.ndarray]) -> Accuracy:
    counts = Counter({(CLASSES[label], CLASSES[given]): count for label, given, count in results["answers"].tolist()})
    accuracy = Accuracy.of(counts)
    assert accuracy.pictures / 2 < accuracy.right < accuracy.pictures, "some pictures are hard"
    return accuracy


def by_class(accuracy: Accuracy) -> dict[str, tuple[int, int]]:
    return {each.name: (each.right, each.pictures) for each in accuracy.classes}


def test_a_camera_without_a_fleet_learns_like_a_fleet_of_one_device(tmp_path: Path, per_class: int) -> None:
    device = Device(tmp_path, 0, per_class)
    known = device.start_camera().of()
    sums = device.sums()
    assert device.answers(known.classifier.layer_KJ) == device.answers(device.receive(sums).layer_KJ)

    total = sums + Device(tmp_path, 1, 40).sums()
    device.receive(total)
    right, count, *_ = device.run_agent(total.count)[Stage.ALONE]
    assert (known.review.accuracy.right, known.review.accuracy.pictures) == (right, count)
    assert count / 2 < right < count


def test_a_camera_adapts_and_validates_like_its_agent(tmp_path: Path, per_class: int) -> None:
    device = Device(tmp_path, 0, per_class)
    total = device.sums() + Device(tmp_path, 1, 80).sums()
    common = device.receive(total)
    known = device.start_camera().of()
    assert by_class(known.review.accuracy) == by_class(accuracy_of(device.run_agent(total.count)))

    agents = PersonalClassifier.read(device.work / "personal")
    stored_KJ = for_stored_features(known.classifier.layer_KJ, device.model.facts)  # a file's weights have 8 bits
    codes_NI = device.model.extractor.stored(NEW_NCHW)
    of_camera_N, of_agent_N = (
        LinearClassifier(CLASSES, layer_OJ=each).logits(codes_NI).argmax(axis=1)
        for each in (stored_KJ, agents.layer_KJ)
    )
    assert of_camera_N.tolist() == of_agent_N.tolist()
    assert device.answers(known.classifier.layer_KJ) != device.answers(common.layer_KJ)


def test_a_pinned_camera_answers_with_the_agents_file_whatever_it_is_taught(tmp_path: Path, per_class: int) -> None:
    """BF-320."""
    device = Device(tmp_path, 0, per_class)
    total = device.sums() + Device(tmp_path, 1, 80).sums()
    device.receive(total)
    device.run_agent(total.count)
    camera = device.start_camera()
    runtime, _ = Runtime.restore(device.state / "models")
    runtime.personalize(PersonalClassifier.read(device.work / "personal"))
    of_file = [CLASSES[label] for label in runtime.infer(NEW_NCHW)[:, : len(CLASSES)].argmax(axis=1)]

    def answers() -> list[str]:
        classifier = caught_up(camera).of().classifier
        return [classifier.classes[classifier.logits(camera.model.run(each)).argmax()] for each in NEW_NCHW]

    runtime.set_pinned(is_pinned=True)
    (device.data / "ant").rename(device.data / "elk")
    assert answers() == of_file
    runtime.set_pinned(is_pinned=False)
    assert "elk" in answers()


def test_the_only_device_of_a_fleet_runs_and_validates_the_common_classifier(tmp_path: Path, per_class: int) -> None:
    device = Device(tmp_path, 0, per_class)
    sums = device.sums()
    device.receive(sums)
    camera = device.start_camera()
    accuracy = accuracy_of(device.run_agent(sums.count))
    (device.work / "personal").rename(device.model.path.with_suffix(".personal"))
    known = caught_up(camera).of()
    assert by_class(known.review.accuracy) == by_class(accuracy)
    common = held_out.decode((device.work / HELD_OUT_FILE).read_bytes())
    assert device.answers(known.classifier.layer_KJ) == device.answers(common.whole())
