"""Questions on one device and in a fleet, and the owner's and the operator's changes to their classes (BF-170)."""

import shutil
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from camera_support import caught_up, confirmed, fill, install, learner_in, picture
from cameras.scenes import jpeg
from support.servers.mqtt_client import eventually

from bitfleet.aggregator.models.classes.growing import GrowingList
from bitfleet.datasets.fit import fit_picture
from bitfleet.datasets.load import open_source
from bitfleet.edge.camera import editing, model
from bitfleet.edge.camera.camera import Camera
from bitfleet.edge.camera.choices import Choices
from bitfleet.edge.camera.learning import NO_MODEL, Learner
from bitfleet.edge.camera.library import Library
from bitfleet.edge.camera.model import fleet_classifiers
from bitfleet.edge.camera.names import FleetClasses
from bitfleet.edge.inference.classifier.evaluation import count_answers
from bitfleet.edge.inference.classifier.feature_cache import features_of, sums_of
from bitfleet.edge.inference.classifier.learner import SiteLearner
from bitfleet.edge.settings.camera import CameraConfig, Region
from bitfleet.protocol.classifier import held_out, ridge
from bitfleet.protocol.classifier.class_names import decode_same, encode_same
from bitfleet.protocol.classifier.linear import UNKNOWN_ANSWER

pytestmark = pytest.mark.quick


@pytest.fixture
def camera(tmp_path: Path):
    """Asks `colour` and `warm` about the same pictures."""
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=True, question="colour", red=4, blue=4, green=4)
    for colour, answer in {"red": "yes", "blue": "no"}.items():
        added = [learner.library.add(jpeg(picture(colour, at)), list, "warm").name for at in range(4)]
        learner.library.label(added, answer)
    (tmp_path / "uploads").mkdir()
    table = {"source": str(tmp_path / "uploads"), "region": {name: {"question": name} for name in ("colour", "warm")}}
    choices = Choices(tmp_path / "camera" / "choices.json", CameraConfig.parse(table))
    with closing(Camera("door", "", tmp_path / "camera", learner, choices)) as made:
        caught_up(learner)
        yield made


def answer(learner: Learner, question: str, colour: str) -> str:
    outputs = caught_up(learner).model.run(fit_picture(picture(colour, 9), learner.model.input_shape))
    classifier = learner.of(question).classifier
    (at,) = learner.of(question).predict(outputs, learner.model, min_confidence=0).answers_N
    return "unknown" if at == UNKNOWN_ANSWER else classifier.classes[at]


def folders(camera: Camera) -> dict[str, int]:
    return {each.name: len(list(each.iterdir())) for each in camera.learner.library.folder.glob("[!.]*")}


def test_each_question_has_its_own_classes_and_learns_only_when_they_change(camera: Camera) -> None:
    learner = camera.learner
    assert [learner.of(name).classes for name in ("Colour", "warm", "")] == [
        ("blue", "green", "red"),
        ("no", "yes"),
        (),
    ]
    assert (answer(learner, "colour", "red"), answer(learner, "warm", "red")) == ("red", "yes")
    before = learner.of("warm")
    fill(learner.library, labelled=True, question="colour", red=1)
    assert caught_up(learner).of("warm") is before


def test_the_fleet_evaluates_a_picture_among_the_classes_of_its_question(camera: Camera, tmp_path: Path) -> None:
    source, model = open_source(camera.learner.library.folder), camera.learner.model
    features = features_of(source, model, tmp_path)
    assert len(features) == 20
    classifiers = ridge.solve(sums_of(features), float(model.scale.step)).held_out

    def confused(*names: str) -> set[tuple[str, str]]:
        found = count_answers(SiteLearner(model, features, names), classifiers).tolist()
        return {(source.class_names[label], source.class_names[given]) for label, given, _ in found if label != given}

    assert ("warm = yes", "colour = red") in confused() or ("colour = red", "warm = yes") in confused()
    assert all(label[0] == given[0] for label, given in confused(*source.class_names))


def test_a_class_is_renamed_merged_and_deleted(camera: Camera) -> None:
    assert confirmed(editing.rename_class, camera, "colour", "red", "Red") == "Red"
    assert confirmed(editing.rename_class, camera, "colour", "green", "BLUE") == "blue"
    assert (answer(camera.learner, "colour", "red"), answer(camera.learner, "colour", "green")) == ("Red", "blue")
    for old, new, message in (("green", "x", "no class 'green' any more"), ("Red", "a = b", "cannot contain")):
        with pytest.raises(ValueError, match=message):
            confirmed(editing.rename_class, camera, "colour", old, new)
    confirmed(editing.rename_class, camera, "warm", "no", "")
    assert folders(camera) == {"colour = Red": 4, "colour = blue": 8, "warm = yes": 4}
    assert caught_up(camera.learner).of("warm").classifier is None


def test_the_owners_change_holds_although_the_fleets_model_still_has_the_class(camera: Camera, tmp_path: Path) -> None:
    install(tmp_path, "colour = red", "colour = green", "warm = mild", "apple")
    assert caught_up(camera.learner).of("warm").classes == ("mild", "no", "yes")
    confirmed(editing.rename_class, camera, "colour", "green", "blue")
    confirmed(editing.rename_class, camera, "warm", "mild", "")
    again = caught_up(Learner(Library(tmp_path / "pictures", 10**9), tmp_path))
    assert [again.of(name).classes for name in ("colour", "warm")] == [("blue", "red"), ("no", "yes")]
    fill(again.library, labelled=True, question="colour", green=1)
    assert caught_up(again).of("colour").classes == ("blue", "green", "red")


def test_labels_follow_a_renamed_question_and_go_with_a_deleted_one(camera: Camera) -> None:
    library = camera.learner.library
    waiting = library.add(jpeg(picture("red")), list, "colour")
    confirmed(editing.save_region, camera, "warm", "Oven", Region(question="hot"))
    assert (camera.choices.regions["Oven"][1], answer(camera.learner, "hot", "red")) == ("warm", "yes")
    with pytest.raises(ValueError, match="already a region"):
        confirmed(editing.save_region, camera, None, "oven", Region(question="other"))
    assert confirmed(editing.delete_question, camera, "colour") == 13
    assert library.label([waiting.name], "late") == {}
    assert (folders(camera), list(camera.choices.regions)) == ({"hot = no": 4, "hot = yes": 4}, ["Oven"])


def test_labels_never_move_into_another_question(camera: Camera) -> None:
    before = folders(camera)
    for question in ("colour", "warm"):
        confirmed(editing.save_region, camera, "warm", "warm", Region(question=question))
        assert folders(camera) == before
    editing.choose_regions(camera, {"warm": Region(question="warm")})
    confirmed(
        editing.save_region, camera, "warm", "warm", Region(question="Colour")
    )  # no region asks it, but it has labels
    assert folders(camera) == before


@pytest.mark.parametrize("question", ["Recycler", "lost+found", "System Volume Information"])
def test_pictures_wait_for_a_question_named_like_a_system_folder(question: str, tmp_path: Path) -> None:
    waiting = Library(tmp_path, 10**9).add(jpeg(picture("red")), list, question)
    thumbnail = tmp_path / ".new" / "@eaDir" / "thumbnail.jpg"
    thumbnail.parent.mkdir()
    thumbnail.write_bytes(jpeg(picture("red")))
    restarted = Library(tmp_path, 10**9)
    assert restarted.all() == restarted.waiting(question) == [waiting]


def test_a_question_named_like_a_split_is_read_by_the_agent(tmp_path: Path) -> None:
    fill(Library(tmp_path, 10**9), labelled=True, question="train", red=1, blue=1)
    assert tuple(open_source(tmp_path).class_names) == ("train = blue", "train = red")


def test_the_operators_changes_reach_the_camera() -> None:
    listed = GrowingList.of(("pet = cat", "pet = cta", "pets = dog", "pet = dog", "pet = fox", "milk"), 10)
    listed = listed.joined("pet = cta", "pet = cat").joined("pets = dog", "pet = dog")
    listed = listed.renamed("pet = cat", "Katze").without("pet = fox")
    same = {at: to for at, to in enumerate(listed.same) if at != to} | dict.fromkeys(listed.removed, -1)
    fleet = FleetClasses(listed.names, listed.titles, decode_same(encode_same(same)))
    names = fleet.names_for("pet", {})
    assert [names.title(name) for name in ("Cat", "cta", "fox", "owl", "milk")] == ["Katze", "Katze", "", "owl", "milk"]
    assert (names.original("Katze"), sorted(filter(None, names.outputs))) == ("cat", ["Katze", "dog"])
    assert list(filter(None, fleet.names_for("pets", {}).outputs)) == ["dog"]
    assert decode_same({"same_classes": "1:x"}) == {}


def test_classifiers_of_merged_classes_are_added() -> None:
    layers_FKJ = np.arange(8 * 4 * 3, dtype=np.float32).reshape(8, 4, 3)
    found = fleet_classifiers(held_out.encode(held_out.HeldOut(np.arange(4), layers_FKJ)), ("b", "", "a", "b"))
    assert found.labels_K.tolist() == [0, 2]
    assert (found.layers_FKJ == np.stack([layers_FKJ[:, 0] + layers_FKJ[:, 3], layers_FKJ[:, 2]], axis=1)).all()


def test_a_network_that_cannot_be_fetched_is_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(tmp_path / "hub")
    (tmp_path / "camera").mkdir()
    script = 'test -e "$0.online" || { echo "no internet"; exit 1; }; cp -r "$0/models" "$1"'
    monkeypatch.setattr(model, "FETCH_COMMAND", ("sh", "-c", script, str(tmp_path / "hub")))
    assert caught_up(Learner(Library(tmp_path / "pictures", 10**9), tmp_path)).problem == NO_MODEL
    learner = Learner(Library(tmp_path / "pictures", 10**9), tmp_path, is_alone=lambda: True)
    eventually(lambda: caught_up(learner).problem == "cannot fetch the network: no internet", "the failure")
    (tmp_path / "hub.online").touch()
    eventually(lambda: caught_up(learner).model and not learner.problem, "the network")


def test_a_camera_goes_on_answering_after_it_has_left_its_fleet(camera: Camera, tmp_path: Path) -> None:
    shutil.rmtree(tmp_path / "models")
    assert (answer(camera.learner, "warm", "blue"), camera.learner.problem) == ("no", "")
