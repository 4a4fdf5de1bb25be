"""Test pictures: which of them count, and what they cost."""

import threading
from collections.abc import Iterator
from dataclasses import replace

import numpy as np
import pytest
from support.fleets.fleet import Fleet, Opener
from support.fleets.solved_fleet import SOLVED, has, joined, problems, ready, round_of

from bitfleet.aggregator.context import HoldOut
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.models import classes, scores, test_pictures
from bitfleet.aggregator.storage.tables import Export, Model
from bitfleet.export import ort
from bitfleet.export.writer import LOGITS
from bitfleet.protocol.classifier import confidence

NAMES_N = np.repeat(["ant", "bee", "cat"], 30)
PICTURES_NCHW = np.random.default_rng(0).integers(0, 256, (90, 1, 8, 8), np.uint8)
HOLD_OUT = HoldOut(PICTURES_NCHW, None, NAMES_N)
PATIENCE_S = 60


@pytest.fixture(autouse=True)
def _nothing_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scripted devices invent their features, so every real picture would be."""
    monkeypatch.setattr(confidence, "LEAST_PICTURES", 10**6)


@pytest.fixture
def computed(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The size of each batch of test pictures whose features were computed."""
    sizes = list[int]()
    compute = test_pictures.compute_features

    def counting(*arguments) -> Iterator[np.ndarray]:
        for features_BI in compute(*arguments):
            sizes.append(len(features_BI))
            yield features_BI

    monkeypatch.setattr(test_pictures, "compute_features", counting)
    return sizes


@pytest.fixture
def fleet(open_fleet: Opener, computed: list[int]) -> Fleet:
    fleet = ready(open_fleet(SOLVED, hold_out=HOLD_OUT))
    joined(fleet, "a", ant=range(20), bee=range(20))
    joined(fleet, "c", cat=range(20))
    round_of(fleet)
    return fleet


def add_label(fleet: Fleet) -> None:
    before = fleet.version()
    has(fleet.devices["a"], ant=range(21 + before), bee=range(20))
    round_of(fleet)
    assert fleet.version() > before


def answers(fleet: Fleet) -> np.ndarray:
    """Run the newest file on all test pictures."""
    session = ort.session(fleet.shared.blobs.get(fleet.rows(Export)[-1].digest))
    return ort.run(session, PICTURES_NCHW, [LOGITS])[0].argmax(axis=1)


def assert_accuracy(fleet: Fleet, labels: list[int | None]) -> None:
    """The newest version has the accuracy of its file, if the three folders have these labels."""
    labels_N = np.repeat([-1 if label is None else label for label in labels], 30)
    tested = scores.tested_accuracy(fleet.rows(Model)[-1])
    assert tested.pictures == (labels_N >= 0).sum()
    assert tested.value == pytest.approx((answers(fleet) == labels_N).sum() / tested.pictures)


@pytest.mark.smoke
def test_features_are_computed_once_also_across_a_restart(fleet: Fleet, computed: list[int]) -> None:
    add_label(fleet)
    fleet.restart()
    add_label(fleet)
    assert_accuracy(fleet, [0, 1, 2])
    assert sum(computed) == 90
    features_NI, labels_N = test_pictures.features_for_version(fleet.context, fleet.rows(Model)[-1])
    assert (features_NI.shape, np.bincount(labels_N).tolist()) == ((90, 32), [30, 30, 30])


@pytest.mark.scenario
def test_damaged_features_are_computed_again(fleet: Fleet, computed: list[int]) -> None:
    (file,) = (fleet.folder / test_pictures.FOLDER).glob("*/*")
    data = bytearray(file.read_bytes())
    data[-1000] ^= 1
    file.write_bytes(data)
    fleet.restart()
    add_label(fleet)
    assert_accuracy(fleet, [0, 1, 2])
    assert sum(computed) == 180


@pytest.mark.scenario
def test_only_new_pictures_are_computed(fleet: Fleet, computed: list[int]) -> None:
    more_NCHW = np.concatenate([PICTURES_NCHW, 255 - PICTURES_NCHW[:5]])
    fleet.context.hold_out = HoldOut(more_NCHW, None, np.append(NAMES_N, ["bee"] * 5))
    add_label(fleet)
    assert (sum(computed), scores.tested_accuracy(fleet.rows(Model)[-1]).pictures) == (95, 95)


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("change", "labels"),
    [({"new_name": "Katze"}, [0, 1, 2]), ({"same_as": "ant"}, [0, 1, 0]), ({"remove": True}, [0, 1, None])],
)
def test_pictures_follow_their_class(fleet: Fleet, change: dict, labels: list[int | None]) -> None:
    classes.change_class(fleet.context, "cat", **change)
    add_label(fleet)
    assert_accuracy(fleet, labels)


def test_a_question_with_one_answer_does_not_count() -> None:
    names = ("gate = open", "cat", "fox")
    shown = HoldOut(PICTURES_NCHW[:3], None, np.array(names)).in_fleet(names)
    assert shown.labels_N.tolist() == [1, 2]


@pytest.mark.scenario
def test_figures_on_other_pictures_are_not_compared(open_fleet: Opener) -> None:
    fleet = ready(open_fleet(SOLVED, hold_out=HOLD_OUT))
    joined(fleet, "a", ant=range(20), bee=range(20))
    round_of(fleet)
    easy_N = np.array(["ant", "bee"])[answers(fleet)]
    fleet.context.hold_out = HoldOut(np.tile(PICTURES_NCHW, (2, 1, 1, 1)), None, np.append(easy_N, ["cat"] * 90))
    has(fleet.devices["a"], ant=range(21), bee=range(20))
    round_of(fleet)
    joined(fleet, "c", cat=range(20))
    round_of(fleet)
    before, after = fleet.rows(Export)[-2:]
    assert (before.pictures, after.pictures) == (90, 180)
    assert before.accuracy - after.accuracy > 0.3
    assert Kind.ACCURACY_FELL not in problems(fleet)


@pytest.mark.scenario
def test_messages_are_handled_while_features_are_computed(fleet: Fleet, monkeypatch) -> None:
    may_go_on = threading.Event()
    woken = threading.Semaphore(0)
    compute = test_pictures.compute_features
    monkeypatch.setattr(
        test_pictures, "compute_features", lambda *given: may_go_on.wait(PATIENCE_S) and compute(*given)
    )
    fleet.context.hold_out = replace(HOLD_OUT, pictures_NCHW=255 - PICTURES_NCHW)
    has(fleet.devices["a"], ant=range(21), bee=range(20))
    fleet.clock.pass_(60)
    fleet.shared.wake = woken.release
    fleet.shared.has_background = True
    fleet.run()
    fleet.devices["a"].deliver_update()
    fleet.run()
    while fleet.state() == "merging":
        assert woken.acquire(timeout=PATIENCE_S)
        fleet.run()
    fleet.connected("b")
    fleet.run()
    assert (fleet.state(), fleet.version(), fleet.device("b").status) == ("validating", 1, "online")
    fleet.context.hold_out = HoldOut(PICTURES_NCHW[:70], None, NAMES_N[:70])
    may_go_on.set()
    while fleet.version() == 1:
        assert woken.acquire(timeout=PATIENCE_S)
        fleet.run()
    assert fleet.rows(Export)[-1].pictures == 70, "the export for the earlier pictures was not used"


@pytest.mark.scenario
def test_unknown_pictures_count_as_wrong(fleet: Fleet, monkeypatch) -> None:
    assert fleet.rows(Export)[-1].accuracy > 0.3
    monkeypatch.setattr(confidence, "LEAST_PICTURES", 20)
    add_label(fleet)
    assert fleet.rows(Export)[-1].accuracy == 0
