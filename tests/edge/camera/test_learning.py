"""From labels to a classifier, its review, and the rows that the page shows."""

import os
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from camera_support import caught_up, fill, install, learner_in, model_bytes, picture
from cameras.scenes import jpeg
from scipy.cluster.hierarchy import fcluster, ward

from bitfleet.datasets.fit import fit_picture
from bitfleet.datasets.groups import Groups
from bitfleet.datasets.load import open_source
from bitfleet.edge.camera.classifier import AccuracyHistory, Classifier, Labelled, fit
from bitfleet.edge.camera.learning import NO_MODEL, Learner
from bitfleet.edge.camera.library import Library
from bitfleet.edge.camera.model import Model
from bitfleet.edge.camera.page.views import rows_of
from bitfleet.edge.camera.similarity import groups, unit
from bitfleet.edge.inference.classifier.feature_cache import features_of
from bitfleet.edge.inference.classifier.feature_model import Extractor, FeatureModel
from bitfleet.edge.storage.files import WORK_FOLDER
from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.accuracy import Accuracy
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.linear import UNKNOWN_ANSWER
from bitfleet.protocol.costs.budget import DAY_S

pytestmark = pytest.mark.quick
CENTRES = dict(zip("abcd", np.random.default_rng(0).uniform(0, 1, (4, 64)) ** 4, strict=True))


@pytest.fixture
def model(tmp_path: Path) -> Model:
    (tmp_path / "model.onnx").write_bytes(model_bytes())
    return Model(tmp_path / "model.onnx")


def labelled(seed: int, **counts: int) -> Labelled:
    names = [name for name, count in counts.items() for _ in range(count)]
    records = np.zeros(len(names), [("values", "u1", 64)])
    records["values"] = 100 * np.abs(np.random.default_rng(seed).normal([CENTRES[name] for name in names], 0.1))
    return Labelled(records, names, Groups(np.arange(len(names)), np.arange(len(names)) % 8))


def answers(model: Model, classifier: Classifier, pictures: Labelled) -> list[str]:
    x_NI = model.scale.real(pictures.records["values"])
    return [classifier.answers[at] for at in classifier.classify_features(x_NI).argmax(axis=1)]


def fleet_of(model: Model, pictures: Labelled) -> HeldOut:
    labels_N = np.unique(pictures.names, return_inverse=True)[1]
    sums = FeatureSums.of(pictures.records["values"], labels_N, pictures.groups.folds_N)
    return ridge.solve(sums, float(model.scale.step)).held_out


def answer_of(learner: Learner, colour: str) -> str:
    outputs = learner.model.run(fit_picture(picture(colour, 3), learner.model.input_shape))
    (at,) = learner.of().predict(outputs, learner.model, min_confidence=0).answers_N
    assert at in {UNKNOWN_ANSWER, learner.of().classifier.logits(outputs).argmax()}
    return "unknown" if at == UNKNOWN_ANSWER else learner.of().classifier.classes[at]


@pytest.mark.parametrize("seed", range(3))
def test_groups_match_those_of_scipy(seed: int) -> None:
    x_NI = np.random.default_rng(seed).uniform(0, 1, (80, 16)).astype(np.float32)
    expected_N = fcluster(ward(unit(x_NI)), 9, "maxclust")
    expected = {frozenset(np.flatnonzero(expected_N == group).tolist()) for group in set(expected_N)}
    assert {frozenset(rows.tolist()) for rows in groups(x_NI, 9)} == expected


def test_a_stranger_that_looks_alike_is_unknown_by_its_layout_once_labels_span_days(model: Model) -> None:
    known, stranger = labelled(1, a=40, b=40), labelled(2, a=50)
    stranger.records["values"][:, 32:40] += 100
    model.roots = 32
    of_days = known._replace(groups=replace(known.groups, held_back="days"))
    assert set(answers(model, fit(model, of_days).best, stranger)) == {"unknown"}
    assert answers(model, fit(model, known).best, stranger).count("unknown") < 10


def test_a_stranger_is_unknown(model: Model) -> None:
    classifier = fit(model, labelled(1, a=40, b=40)).best
    assert set(answers(model, classifier, labelled(2, c=50))) == {"unknown"}
    known = labelled(3, a=100, b=100)
    assert np.mean(np.array(answers(model, classifier, known)) == known.names) > 0.85


def test_a_few_labels_keep_the_classes_of_other_homes(model: Model) -> None:
    classifier = fit(model, labelled(1, a=12, d=12), "abc", fleet_of(model, labelled(2, a=30, b=30, c=30))).best
    assert classifier.classes == ("a", "b", "c", "d")
    assert answers(model, classifier, labelled(3, b=5, c=5)) == [*"bbbbbccccc"]
    assert (classifier.validation.right, len(classifier.validation.rows_M)) == (24, 24)


def test_a_class_that_the_fleet_lacks_is_learned_from_one_visit_but_not_judged(model: Model) -> None:
    pictures = labelled(1, a=8, b=8, d=3)
    pictures.groups.folds_N[-3:] = 0
    classifier = fit(model, pictures, "ab", fleet_of(model, labelled(2, a=30, b=30))).best
    assert answers(model, classifier, labelled(3, d=3)) == [*"ddd"]
    assert classifier.validation.rows_M.tolist() == list(range(16))


@pytest.mark.parametrize("has_fleet", [False, True])
def test_labels_of_a_single_visit_are_learned_but_not_validated(model: Model, has_fleet: bool) -> None:
    pictures = labelled(1, a=3, b=3)
    pictures.groups.folds_N[:] = 0
    fleet = fleet_of(model, labelled(2, a=30, b=30)) if has_fleet else None
    classifier = fit(model, pictures, "ba", fleet, 60).best
    assert (answers(model, classifier, labelled(3, a=2, b=2)), classifier.validation) == ([*"aabb"], None)


def test_the_devices_labels_win_over_a_fleet_that_is_wrong_here(model: Model) -> None:
    classifier = fit(model, labelled(1, a=2, b=3), "ba", fleet_of(model, labelled(2, a=30, b=30))).best
    assert answers(model, classifier, labelled(3, a=3, b=3)) == [*"aaabbb"]


def test_random_labels_are_not_reported_as_accurate(model: Model) -> None:
    names = np.random.default_rng(0).choice(["x", "y"], 200).tolist()
    assert fit(model, labelled(1, a=200)._replace(names=names)).best.validation.right < 125


def test_features_that_can_be_negative_are_learned_too(model: Model) -> None:
    model.scale = replace(model.scale, zero=np.float32(128))
    classifier = replace(fit(model, labelled(1, a=10, b=10)).best, familiar=None)
    assert answers(model, classifier, labelled(3, a=3, b=3)) == [*"aaabbb"]
    assert classifier.validation.right == 20


@pytest.mark.parametrize("count", [4, 80], ids=["rows", "sums"])
def test_pictures_without_any_features_teach_nothing(model: Model, count: int) -> None:
    pictures = labelled(1, a=count, b=count)
    pictures.records["values"] = 0
    assert fit(model, pictures).best is None


def test_labels_give_answers_and_a_wrong_one_is_found(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=True, red=9)
    assert caught_up(learner).of().classifier is None
    fill(learner.library, labelled=True, blue=9)
    assert caught_up(learner).of().review.at_night.pictures == 0
    (wrong,) = learner.library.label([learner.library.labelled()[-1].name], "red").values()
    review = caught_up(learner).of().review
    assert (answer_of(learner, "red"), answer_of(learner, "blue")) == ("red", "blue")
    assert (review.accuracy.right, review.accuracy.pictures) == (17, 18)
    ((label, answer, is_mislabelled, pictures),) = review.confusions
    assert (label, answer, is_mislabelled, [each.name for each in pictures]) == ("red", "blue", True, [wrong])


def test_pictures_that_are_copied_into_an_unsorted_folder_are_not_learned(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=True, red=3, blue=3)
    (folder := learner.library.folder / "to sort").mkdir()
    picture("red", 20).save(folder / "copied.png")
    learner.library.scan()
    learner.library.label([learner.library.add(jpeg(picture("green", 1)), list).name], "inbox")
    assert caught_up(learner).of().classes == ("blue", "inbox", "red")


def test_a_class_of_one_visit_is_not_counted_as_wrong(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=True, red=9, blue=9)
    visit = [learner.library.add(jpeg(picture("green", number)), list).name for number in range(10)]
    for name in visit:
        os.utime(learner.library.folder / name, (1.7e9, 1.7e9))
    learner.library.label(visit, "green")
    review = caught_up(learner).of().review
    assert (review.accuracy.right, review.accuracy.pictures, review.unjudged) == (18, 18, ("green",))
    assert review.claim is None
    assert answer_of(learner, "green") == "green"


def test_pictures_of_several_days_give_a_range(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=True, red=9, blue=9)
    for each in learner.library.labelled():
        os.utime(learner.library.folder / each.name, (1.7e9 + DAY_S * (each.number % 3),) * 2)
    assert str(caught_up(learner).of().review.claim) == "69 to 100% accuracy on other days"


def test_rows_are_pure_at_first_and_later_start_with_strangers(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=False, red=20, blue=20)
    rows = rows_of(caught_up(learner))
    assert (len(rows), sum(len(row.pictures) for row in rows)) == (12, 40)
    for row in rows:
        (is_red,) = {each.number <= 20 for each in row.pictures}
        learner.library.label([each.name for each in row.pictures], "red" if is_red else "blue")
    fill(learner.library, labelled=False, red=4, green=1)
    first, *_, last = rows_of(caught_up(learner))
    assert ([each.number for each in first.pictures], first.is_uncertain, last.suggestion) == ([45], True, "red")


def test_the_first_few_pictures_share_rows(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=False, red=6, blue=5)
    assert len(rows_of(caught_up(learner))) == 4


def test_features_survive_a_restart_but_not_another_backbone(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=True, red=3, blue=3)
    caught_up(learner)
    again = Learner(Library(tmp_path / "pictures", 10**9), tmp_path)
    assert not again.step(0)
    assert answer_of(again, "blue") == "blue"
    install(tmp_path, seed=1)
    assert again.step(10)
    assert again.of().classifier is None
    while again.step(10):
        pass
    assert answer_of(again, "blue") == "blue"


def test_features_that_are_deleted_while_it_runs_are_computed_again(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=True, red=3, blue=3)
    caught_up(learner)
    next(tmp_path.glob("camera/*.features")).unlink()
    assert learner.features.of(learner.library.labelled())[0] == []
    assert len(caught_up(learner).features.of(learner.library.labelled())[0]) == 6
    assert answer_of(learner, "blue") == "blue"


def test_infrared_pictures_are_scored_separately(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=True, red=6, blue=6)
    night = [learner.library.add(jpeg(picture("red", number).convert("L")), list).name for number in range(5)]
    for name in night:
        os.utime(learner.library.folder / name, (1.7e9, 1.7e9))
    learner.library.label(night, "red")
    review = caught_up(learner).of().review
    assert (review.at_night.pictures, review.accuracy.pictures) == (5, 17)


def test_a_new_version_is_loaded_only_if_its_own_classifier_is_needed(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=True, red=3, blue=3)
    caught_up(learner)
    install(tmp_path, "a", "b", "c", "d")
    assert (caught_up(learner).model.has_logits, answer_of(learner, "red")) == (False, "red")
    learner.library.delete([each.name for each in learner.library.labelled()])
    assert (caught_up(learner).model.has_logits, learner.of().classifier.classes) == (True, ("a", "b", "c", "d"))


def test_camera_and_agent_run_the_network_once_for_each_picture(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    learner, seen, stored = learner_in(tmp_path), [], Extractor.stored
    monkeypatch.setattr(Extractor, "stored", lambda self, pictures: seen.extend(pictures) or stored(self, pictures))
    (tmp_path / WORK_FOLDER).mkdir(exist_ok=True)

    def of_agent() -> list[bytes]:
        found = open_source(learner.library.folder)
        features = features_of(found, FeatureModel(learner.model.path), tmp_path / WORK_FOLDER)
        return sorted(
            row.tobytes() for values_BI, _, _ in features.blocks() for row in learner.model.scale.real(values_BI)
        )

    fill(learner.library, labelled=True, red=3, blue=3)
    caught_up(learner)
    assert (len(of_agent()), len(seen)) == (6, 6)
    fill(learner.library, labelled=True, green=2)
    theirs = of_agent()
    _, ours_NI = caught_up(learner).features.of(learner.library.labelled())
    assert (sorted(row.tobytes() for row in ours_NI), len(seen)) == (theirs, 8)


def test_a_damaged_model_falls_back_to_the_previous_one_and_is_retried(tmp_path: Path) -> None:
    learner = Learner(Library(tmp_path / "pictures", 10**9), tmp_path)
    assert caught_up(learner).problem == NO_MODEL
    install(tmp_path)
    (first,) = tmp_path.glob("models/*.onnx")
    intact = first.read_bytes()
    first.write_bytes(intact[:-9])
    assert "damaged" in caught_up(learner).problem
    first.write_bytes(intact)
    assert caught_up(learner).problem == ""
    install(tmp_path, "a", "b", "c", "d")
    next(path for path in tmp_path.glob("models/*.onnx") if path != first).write_bytes(b"")
    assert caught_up(learner).model.path == first


def test_last_weeks_accuracy_survives_restarts_and_wrong_clocks(tmp_path: Path) -> None:
    start = 21_000 * DAY_S
    for day, right in ((-21_000, 1), (900, 2), (0, 30), (1, 41), (5, 46)):
        AccuracyHistory(tmp_path / "history").add(Accuracy(50, right), start + day * DAY_S)
    history = AccuracyHistory(tmp_path / "history")
    assert [history.last_week(start + day * DAY_S) for day in (6, 8, 999)] == [None, Accuracy(50, 41), Accuracy(50, 46)]
