"""`bitfleet export --device` writes the model that a device runs (BF-280, BF-281). The devices' tasks are real."""

import json
import shutil
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import pytest
from PIL import Image
from support.commands.in_process import app
from support.fleets.fleet import Fleet, Opener, ScriptedDevice
from support.fleets.solved_fleet import SOLVED, has, ready, round_of
from typer.testing import CliRunner

from bitfleet.aggregator.storage.tables import DeviceSums, Export, Installation, Model
from bitfleet.datasets.load import open_source
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.library import Library
from bitfleet.edge.inference.classifier.feature_tasks import answer
from bitfleet.edge.inference.runtime import ModelSlot, Runtime, carry_over, keep_unchanged, model_path
from bitfleet.edge.inference.session import PersonalClassifier
from bitfleet.edge.training.process import FeaturesRequest
from bitfleet.edge.training.task import read_result
from bitfleet.export.card import card
from bitfleet.export.writer import attach_metadata
from bitfleet.protocol.classifier import site as site_module
from bitfleet.protocol.classifier.metadata import facts_in
from bitfleet.protocol.errors import ExpectedError
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.wire.messages import Offer

pytestmark = pytest.mark.scenario
CLASSES = ("ant", "bee", "cat")


def pictures(site: int, label: int, count: int, seed: int = 0) -> np.ndarray:
    """Each site shows each class in its own way."""
    pattern_HW = np.random.default_rng(label).uniform(40, 215, (8, 8))
    pattern_HW += np.random.default_rng([site, label]).normal(0, 30, (8, 8))
    return np.random.default_rng([site, label, seed]).normal(pattern_HW, 45, (count, 8, 8)).clip(0, 255).astype("u1")


def save(folder: Path, pictures_NHW: np.ndarray, prefix: str = "") -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for number, picture_HW in enumerate(pictures_NHW):
        Image.fromarray(picture_HW).save(folder / f"{prefix}{number}.png")


NEW_NCHW = np.concatenate([pictures(0, label, 100, seed=1) for label in range(3)])[:, None]


@dataclass
class Site:
    """A scripted device whose sums and classifier come from the agent's code."""

    fleet: Fleet
    device: ScriptedDevice
    state: Path

    @classmethod
    def join(cls, fleet: Fleet, number: int, folder: Path, per_class: int) -> "Site":
        (device,) = fleet.join(f"site-{number}")
        site = cls(fleet, device, folder / f"site-{number}")
        (site.state / "work").mkdir(parents=True)
        for label, name in enumerate(CLASSES):
            save(site.data / name, pictures(number, label, per_class))
        has(device, **dict.fromkeys(CLASSES, range(per_class)))
        device.add_up = site.add_up
        site.announce(site_module.CAPABILITY, source=open_source(site.data).state(None))
        return site

    @property
    def data(self) -> Path:
        return self.state / "pictures"

    def announce(self, *codecs: str, **birth: object) -> None:
        others = (
            each
            for each in self.device.birth["codecs"]
            if each not in {site_module.CAPABILITY, site_module.HAS_GUESSES}
        )
        self.device.birth |= {"codecs": (*others, *codecs), **birth}
        self.device.connect()
        self.fleet.run()

    def download(self, digest: str) -> Path:
        (self.state / digest).write_bytes(self.fleet.shared.blobs.get(digest))
        return self.state / digest

    def run(self, model: Path, **more: object) -> dict[str, np.ndarray]:
        request = FeaturesRequest(model, self.data, self.state / "work" / "result", None, CLASSES, **more)
        answer(json.loads(request.to_json()), 1, lambda _: None)
        return read_result(request.result).tensors

    def add_up(self, offer: Offer) -> bytes:
        return self.run(self.download(offer.features.hex()), backbone=offer.backbone)["payload"].tobytes()

    def adapt(self, *, lacks_energy: bool = False) -> Runtime:
        """Install the newest model and learn the device's classifier, as the agent does."""
        version = self.fleet.rows(Model)[-1]
        (digest,) = (row.digest for row in self.fleet.rows(Export) if row.version == version.version)
        model = self.fleet.shared.blobs.get(digest)
        runtime = Runtime(self.state / "models")
        runtime.install(model, ModelSlot(digest, version.version, facts_in(model)["architecture"], "W8A8"))
        self.run(
            model_path(self.state / "models", digest),
            held_out=self.download(version.held_out),
            personal=self.state / "personal",
            fleet_pictures=version.pictures,
            lacks_energy=lacks_energy,
        )
        runtime.personalize(PersonalClassifier.read(self.state / "personal"))
        return runtime

    def export(self, *options: str) -> tuple[Path, str]:
        """Return the device's file according to the index, and the warnings."""
        out = self.state / "out"
        shutil.rmtree(out, ignore_errors=True)
        words = ["export", "--state", str(self.fleet.folder), "--out", str(out), *options]
        result = CliRunner().invoke(app, words, catch_exceptions=False)
        listed = {row["device"]: row["file"] for row in json.loads((out / "devices.json").read_text())["devices"]}
        return out / listed["site-0"], " ".join(result.stderr.split())


@pytest.fixture
def site(open_fleet: Opener, tmp_path: Path, request: pytest.FixtureRequest) -> Site:
    fleet = ready(open_fleet(replace(SOLVED, turns="none")))
    first = Site.join(fleet, 0, tmp_path, getattr(request, "param", 15))
    Site.join(fleet, 1, tmp_path, 40)
    round_of(fleet)
    round_of(fleet)  # the first one had opened before the second device joined
    return first


def plain_logits(file: Path) -> np.ndarray:
    return onnxruntime.InferenceSession(file).run(None, {"pictures": NEW_NCHW})[0][:, :3]


@pytest.mark.parametrize("site", [15, 8], indirect=True, ids=["from sums", "from rows"])
def test_a_device_and_its_exported_file_give_the_same_classes(site: Site) -> None:
    running_NC = site.adapt().infer(NEW_NCHW)[:, :3]
    file, warnings = site.export("--device", "site-0")
    assert ([each.name for each in file.parent.glob("*.onnx")], warnings) == (["W8A8-site-0.onnx"], "")
    onnx.checker.check_model(file)
    np.testing.assert_allclose(plain_logits(file), running_NC, atol=1e-3)
    assert "that of device site-0" in card(file.read_bytes())
    common, _ = site.export()
    assert common.name == "W8A8.onnx"
    assert (plain_logits(common).argmax(axis=1) != running_NC.argmax(axis=1)).any()


def test_the_file_of_a_time_has_the_sha_256_in_the_record_or_is_not_written(site: Site) -> None:
    runtime = site.adapt()
    own = runtime.serving.session.personal
    runtime.personalize(replace(own, facts={**own.facts, "device": "site-0"}))
    site.device.say_birth(model_digest=runtime.digest, installations=runtime.installations.since(0))
    entry = site.fleet.rows(Installation)[-1]
    assert (entry.cause, entry.sha256) == ("adapted", sha256(runtime.own_file()).hexdigest())
    then = datetime.fromtimestamp(site.fleet.shared.clock() + 1, UTC).isoformat()
    file, _ = site.export("--device", "site-0", "--at", then)
    assert file.read_bytes() == runtime.own_file()
    with pytest.raises(ExpectedError, match="has the own classifier of device site-0"):
        CliRunner().invoke(app, ["model", "check", str(file), "--weights", str(file)], catch_exceptions=False)

    save(site.data / "ant", pictures(0, 0, 5, seed=3))
    site.announce(site_module.CAPABILITY, source=open_source(site.data).state(None))
    round_of(site.fleet)
    with pytest.raises(ExpectedError, match="with its own classifier, which only the device had"):
        site.export("--device", "site-0", "--at", then)
    assert "ran another file of version" in site.export("--device", "site-0", "--round", str(entry.version))[1]


def test_a_plain_export_keeps_a_learned_model_of_the_same_name(site: Site) -> None:
    file, _ = site.export()
    learned = attach_metadata(file.read_bytes(), {"learned_accuracy": "{}"})
    file.write_bytes(learned)
    for _ in range(2):
        words = ["export", "--state", str(site.fleet.folder), "--out", str(file.parent)]
        CliRunner().invoke(app, words, catch_exceptions=False)
    assert [copy.read_bytes() for copy in file.parent.glob("*.earlier*")] == [learned]
    assert file.read_bytes() != learned


@pytest.mark.parametrize("folder", ["unlabelled", "."])
def test_a_device_with_guesses_writes_its_file_itself(site: Site, folder: str) -> None:
    for name in CLASSES:
        shutil.rmtree(site.data / name)
    save(site.data / folder, np.concatenate([pictures(0, label, 20, seed=2) for label in range(3)]))
    assert not site.adapt(lacks_energy=True).serving.session.personal.has_guesses
    runtime = site.adapt()
    assert runtime.serving.session.personal.has_guesses
    site.announce(site_module.CAPABILITY, site_module.HAS_GUESSES)
    file, warnings = site.export("--device", "site-0")
    assert file.name == "W8A8.onnx"
    assert "unlabelled pictures" in warnings
    assert "bitfleet agent save-model" in warnings
    saved = site.state / "saved.onnx"
    CliRunner().invoke(app, ["save-model", str(saved), "--state", str(site.state)], catch_exceptions=False)
    np.testing.assert_allclose(plain_logits(saved), runtime.infer(NEW_NCHW)[:, :3], atol=1e-3)
    assert onnx_file.metadata(saved.read_bytes())["bitfleet.device_learned_from"] == "guesses"

    for picture in site.data.rglob("*.png"):
        picture.unlink()
    assert site.adapt().own_file() == file.read_bytes(), "deleted pictures leave nothing behind"


def test_the_common_file_is_written_where_the_device_runs_it_or_with_a_reason(site: Site) -> None:
    site.announce()
    file, warnings = site.export("--device", "site-0")
    assert (file.name, warnings) == ("W8A8.onnx", ""), "an older agent, or --no-personal"
    site.announce(site_module.CAPABILITY, source=bytes(range(32)))
    assert "its pictures have changed" in site.export("--device", "site-0")[1]
    with site.fleet.context.store.transaction() as session:
        session.get_one(DeviceSums, ("site-0", "", site.fleet.rows(Model)[-1].backbone)).labels = {}
    assert "as with secure aggregation" in site.export("--device", "site-0")[1]


def test_the_camera_answers_with_the_agents_classifier_until_a_label_changes(site: Site) -> None:
    running_N = site.adapt().infer(NEW_NCHW).argmax(axis=1)
    learner = Learner(Library(site.data, 10**9), site.state)

    def camera_answers(now_s: float) -> list[int]:
        while learner.step(now_s):
            pass
        classifier = replace(learner.of().classifier, familiar=None)
        return [int(classifier.logits(learner.model.run(each)).argmax()) for each in NEW_NCHW]

    assert camera_answers(0.0) == running_N.tolist()
    for file in (site.data / "ant").iterdir():
        file.rename(site.data / "bee" / f"was-ant-{file.name}")
    assert camera_answers(1e6) != running_N.tolist()


def test_a_device_keeps_the_common_classifier_if_that_wins_its_validation(site: Site, monkeypatch) -> None:
    monkeypatch.setattr(site_module.Adapter, "_all_adapted", lambda _, _own, starts_SKJ: -starts_SKJ)
    runtime = site.adapt()
    assert runtime.serving.session.personal.keeps_common
    site.announce(site_module.CAPABILITY, site_module.KEEPS_COMMON)
    common_NC = plain_logits(site.export()[0])
    np.testing.assert_array_equal(runtime.infer(NEW_NCHW)[:, :3], common_NC)
    np.testing.assert_array_equal(plain_logits(site.export("--device", "site-0")[0]), common_NC)


def test_a_device_without_energy_keeps_its_change_and_gets_the_fleets_labels(site: Site, tmp_path: Path) -> None:
    before = site.adapt()
    old_file = site.export()[0].read_bytes()
    Site.join(site.fleet, 2, tmp_path, 10)
    round_of(site.fleet)
    new_file = site.export()[0].read_bytes()
    kept = keep_unchanged(before.serving.session.personal, old_file, new_file)
    np.testing.assert_allclose(plain_logits(kept.in_file(new_file)), before.infer(NEW_NCHW)[:, :3], atol=1e-3)
    carried = carry_over(before.serving.session.personal, old_file, new_file)
    adapted_NC = site.adapt().infer(NEW_NCHW)[:, :3]
    carried_NC = plain_logits(carried.in_file(new_file))
    assert np.abs(carried_NC - adapted_NC).mean() < np.abs(plain_logits(new_file) - adapted_NC).mean() / 2
    learned_NC = plain_logits(new_file) - plain_logits(old_file)
    assert np.corrcoef((carried_NC - before.infer(NEW_NCHW)[:, :3]).ravel(), learned_NC.ravel())[0, 1] > 0.9


def test_the_file_of_a_device_is_not_adapted_to_labels_that_are_held_back(site: Site) -> None:
    """BF-294."""
    before = plain_logits(site.export()[0])
    for old, new in (("ant", "moving"), ("bee", "ant"), ("moving", "bee")):
        (site.data / old).rename(site.data / new)
    site.announce(site_module.CAPABILITY, source=open_source(site.data).state(None))
    round_of(site.fleet)
    np.testing.assert_array_equal(plain_logits(site.export("--device", "site-0")[0]), before)
