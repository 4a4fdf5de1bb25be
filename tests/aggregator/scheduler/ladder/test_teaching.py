"""The top rung labels unlabelled pictures for a lower one. Real devices do their tasks, with a small network."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs

from bitfleet.aggregator import config
from bitfleet.aggregator.api.control import device_changes, fleet_commands
from bitfleet.aggregator.api.queries.ladder import ladder_view
from bitfleet.aggregator.models import backbone, scores, versions
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.scheduler.ladder import teaching
from bitfleet.datasets.class_folders import NEW_PICTURES
from bitfleet.edge.camera.model import fleet_classifiers
from bitfleet.edge.connection.downloads import DownloadError
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.learning import birth_of
from bitfleet.protocol.classifier import feature_sums, model_labelled, sums_patch
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.sums_patch import SumsUpload
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.wire.messages import Teacher
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.lone_device import LoneDevice
from bitfleet.simulation.local.photo_fleet import link

RUNG = "W4A8"
KINDS = ("flower", "pagoda", "person")
LABELLED = 8
UNLABELLED = [file for name in KINDS for file in photographs(name)[2 * LABELLED :]]


class School:
    """A fleet whose devices want the lower rung."""

    def __init__(self, folder: Path, network: Path, **job) -> None:
        job |= {"gather_s": 0.0, "training_share": 0.0, "precisions": ["W8A8", RUNG]}
        job["turns"] = "none"  # their rounds would renew the model-labelled sums
        given = {"state_dir": folder / "state", "start": network, "job": job}
        self.fleet = Aggregator(config.load(environment={}, overrides=given))
        self.folder, self.devices, self.notes = folder, {}, []

    def close(self) -> None:
        self.fleet.close()

    def join(self, name: str, first: int = 0, kinds=KINDS, **unlabelled) -> LoneDevice:
        data, work = self.folder / name / "pictures", self.folder / name / "work"
        link(data, {kind: photographs(kind)[first : first + LABELLED] for kind in kinds} | unlabelled)
        work.mkdir()
        device = LoneDevice(self.fleet, data, work, birth_of(data), self.notes.append, name)
        device.want(RUNG)
        self.devices[name] = device
        return device

    def rest(self):
        """Let the devices work, and return the lower rung's version."""
        self.fleet.settle(self.devices)
        with self.fleet.context.store.reading() as session:
            return versions.released(session)[RUNG]

    def model_labelled(self) -> list[int]:
        """Return the number of such pictures behind each rung, from the top."""
        self.rest()
        context = self.fleet.context
        with context.store.reading() as session:
            return [each.model_labelled for each in ladder_view(session, context.job, context=context).rungs]


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Path:
    write_network(folder := tmp_path_factory.mktemp("teaching") / "small")
    return folder


@pytest.fixture
def school(tmp_path: Path, network: Path) -> Iterator[School]:
    with closing(School(tmp_path, network)) as made:
        yield made


@pytest.mark.smoke
def test_they_change_the_lower_classifier_but_neither_its_accuracy_nor_its_pictures(school, tmp_path, network) -> None:
    """BF-162."""
    device = school.join("a", unlabelled=UNLABELLED)
    (tmp_path / "a/pictures/unlabelled/broken.jpg").write_bytes(b"no picture")
    taught = school.rest()
    with closing(School(tmp_path / "off", network, unlabelled_pictures=0)) as other:
        other.join("a", unlabelled=UNLABELLED)
        plain = other.rest()
        assert other.model_labelled() == [0, 0]
    assert school.model_labelled() == [0, len(UNLABELLED)]
    assert (taught.held_out, taught.coverage) == (plain.held_out, plain.coverage)
    assert scores.of_version(taught)["a"].score == scores.of_version(plain)["a"].score
    assert taught.digest != plain.digest

    (tmp_path / "model.onnx").write_bytes(school.fleet.blobs.get(device.made(RUNG)[1].digest))
    facts = FeatureModel(tmp_path / "model.onnx").facts
    of_camera = fleet_classifiers(school.fleet.blobs.get(taught.held_out), KINDS, facts).whole()
    of_file = backbone.classifier_of(school.fleet.context.models.read(taught.digest))[: len(KINDS)]
    assert np.abs(of_camera - of_file).max() < 0.01 * np.abs(of_file).max()


@pytest.mark.scenario
def test_their_sums_travel_as_patches_too(school: School, monkeypatch) -> None:
    """BF-290, BF-292."""
    device = school.join("a", unlabelled=UNLABELLED)
    data = school.folder / "a/pictures"
    upload = Mock(wraps=school.fleet.upload)
    monkeypatch.setattr(school.fleet, "upload", upload)
    for labelled in (1, 2):
        picture = min((data / "unlabelled").iterdir())
        picture.rename(data / KINDS[0] / picture.name)
        birth = birth_of(data)
        device._birth = replace(birth, codecs=(*birth.codecs, sums_patch.CAPABILITY))
        school.fleet.announce("a", device._birth)
        assert school.model_labelled() == [0, len(UNLABELLED) - labelled]
    *_, payload = (call.args[2] for call in upload.call_args_list if call.args[1].teachers)
    assert sums_patch.read(SumsUpload.split(payload).model_labelled).rank == 1


@pytest.mark.scenario
@pytest.mark.parametrize(("is_shared", "pictures"), [(False, len(UNLABELLED[::2])), (True, len(UNLABELLED))])
def test_those_of_a_camera_count_only_if_it_shares_them(school: School, *, is_shared: bool, pictures: int) -> None:
    device = school.join("a", unlabelled=UNLABELLED[::2], **{NEW_PICTURES: UNLABELLED[1::2]})
    device._site = replace(device._site, shares_camera_pictures=is_shared)
    assert school.model_labelled() == [0, pictures]


@pytest.mark.scenario
def test_a_device_with_a_budget_is_spared(school: School) -> None:
    school.join("a", unlabelled=UNLABELLED)
    device_changes.set_training_budget(school.fleet.context.fleet, "a", 1000.0)
    assert school.model_labelled() == [0, 0]


@pytest.mark.scenario
def test_labels_of_a_teacher_that_lacked_a_class_are_left_out(school: School) -> None:
    school.join("a", kinds=KINDS[:2], unlabelled=UNLABELLED)
    assert school.model_labelled() == [0, len(UNLABELLED)]
    school.join("b", kinds=KINDS[1:], first=LABELLED)
    assert school.model_labelled() == [0, 0]


@pytest.mark.scenario
def test_labels_of_a_teacher_that_knew_a_forgotten_device_are_left_out(school: School) -> None:
    school.join("a", unlabelled=UNLABELLED)
    school.join("b", first=LABELLED)
    assert school.model_labelled() == [0, len(UNLABELLED)]
    fleet_commands.forget(school.fleet.context.fleet, "b")
    school.join("c", first=LABELLED)
    assert school.model_labelled() == [0, 0]


@pytest.mark.scenario
def test_labels_do_not_wait_for_a_teacher_that_cannot_be_downloaded(school: School, monkeypatch) -> None:
    device = school.join("a", unlabelled=UNLABELLED)
    download = device._download

    def without_classifiers(digest: str) -> Path:
        with school.fleet.context.store.reading() as session:
            released = versions.released(session)
        if digest == released[TOP_RUNG].held_out and released[TOP_RUNG].scores:
            raise DownloadError("the network is down")
        for scored in device._site.folder.glob("*.classifiers"):  # they would serve as the teacher's
            scored.unlink()
        return download(digest)

    monkeypatch.setattr(device, "_download", without_classifiers)
    assert school.model_labelled() == [0, 0]
    assert school.rest().pictures == LABELLED * len(KINDS)


@pytest.mark.scenario
def test_pictures_for_which_there_is_no_time_are_left_for_later(school: School, monkeypatch) -> None:
    monkeypatch.setattr(teaching, "FIRST_WAIT_S", 0.0)
    school.join("a", unlabelled=UNLABELLED)
    assert school.model_labelled() == [0, 0]


def guessed_for(labels: list[int]) -> tuple[FeatureSums, FeatureSums]:
    """Return the sums of two clear classes, and of the same pictures under a teacher that gives them these labels."""
    truth_N = np.arange(40) % 2
    codes_NI = (
        np.random.default_rng(0).integers(0, 40, (40, 8)) + 200 * (truth_N[:, None] == np.arange(8) % 2)
    ).astype("u1")
    logits_NK = 12.0 * (np.array(labels)[truth_N][:, None] == np.arange(2))
    return FeatureSums.of(codes_NI, truth_N, 0 * truth_N), model_labelled.sums_of(codes_NI, logits_NK, np.arange(2))


@pytest.mark.parametrize(("labels", "expected"), [([0, 1], True), ([1, 0], False)])
def test_sums_that_contradict_the_labels_are_noticed(labels: list[int], expected: bool) -> None:
    labelled, guessed = guessed_for(labels)
    feature_sums.require_possible(guessed)
    assert model_labelled.agrees(labelled, guessed, 0) is expected


@pytest.mark.scenario
@pytest.mark.parametrize("teachers", [(), (Teacher(bytes(32), bytes(32), 1, bytes(32), 1, 39, 1.0),)])
def test_sums_that_were_not_asked_for_are_rejected(school: School, teachers) -> None:
    school.join("a")
    school.rest()
    inputs = school.fleet.context.job.network.layers[-1].weight_shape[1]
    guessed = model_labelled.sums_of(np.ones((40, inputs), "u1"), np.zeros((40, 2)), np.arange(2))
    inner = feature_sums.encode(guessed, bytes(32), bytes(32))
    with pytest.raises(RemoteProtocolError, match="sums over 40 model-labelled pictures"):
        teaching.check(
            school.fleet.context, teachers, bytes(32).hex(), feature_sums.encode(guessed, bytes(32), bytes(32), inner)
        )
