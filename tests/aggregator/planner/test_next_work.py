"""The decisions of `aggregator.planner.next_work`, from snapshots written by hand."""

from dataclasses import replace

import pytest

from bitfleet.aggregator.planner import next_work
from bitfleet.aggregator.planner.judging import (
    ENOUGH_DEVICES,
    PATIENCE_S,
    Comparison,
    Judgement,
    MissingData,
    covers,
    gap_of,
    judge,
)
from bitfleet.aggregator.planner.next_work import (
    FlipPictures,
    MakeRung,
    Measure,
    Merge,
    Solve,
    Train,
    next_action,
    reasons,
)
from bitfleet.aggregator.planner.runs import LastRun
from bitfleet.aggregator.planner.snapshot import PausedRound, RungState, Snapshot, Trainers, Version
from bitfleet.aggregator.planner.waits import LEAF, Wait, Why
from bitfleet.protocol.classifier.held_out import Score

pytestmark = pytest.mark.quick

SCORE = Score(pictures=100, right=80, held_back=25, merit=10)
RELEASED = Version(5, score=SCORE)
TOP = RungState("int8", RELEASED, is_top=True)
FLEET = Snapshot([TOP], lambda _: Trainers(1), pictures=100, classes=2, training_share=0.1)
"""Nothing keeps this fleet from training."""


def test_old_scores_do_not_keep_a_paused_round_from_merging():
    fleet = replace(with_released(can_measure=True), paused=PausedRound("int8", 4, updates=3))
    assert next_action(fleet).action == Merge("int8", 4)


def test_old_scores_are_not_renewed_while_devices_train():
    fleet = replace(with_released(can_measure=True), paused=PausedRound("int8", 4, working=1))
    assert next_action(fleet).action is None
    assert next_action(replace(fleet, paused=None), trains=False).action is None


def with_top(**changes):
    return replace(FLEET, rungs=[replace(TOP, **changes)])


def with_released(**changes):
    return with_top(released=replace(RELEASED, **changes))


@pytest.mark.parametrize(
    ("why", "fleet"),
    [
        (Why.TRAINING_OFF, replace(FLEET, training_share=0)),
        (Why.DEVICES_TRAIN, replace(FLEET, paused=PausedRound("int8", 4, updates=1, working=1))),
        (Why.NOT_NEEDED, with_top(is_wanted=False)),
        (Why.TRAINING_NOT_REQUESTED, with_top(may_train=False)),
        (Why.NOT_MEASURED, with_released(score=Score())),
        (Why.BEING_TRIED, with_top(candidate=Version(6))),
        (Why.QUEUED, with_released(is_withdrawn=True)),
        (Why.QUEUED, replace(FLEET, is_quantizing=True)),
        (Why.NO_ERRORS, with_released(score=Score(pictures=100, right=100, held_back=25))),
        (Why.TOO_FEW_PICTURES, with_released(score=Score(pictures=28, right=20, held_back=7))),
        (Why.UP_TO_DATE, with_top(last_training=LastRun(81, 2, took_s=10, age_s=1000))),
        (Why.RESTING, with_top(last_training=LastRun(80, 2, took_s=10, age_s=89))),
        (Why.GONE_DEVICES, replace(FLEET, gone=MissingData(classes=("cat",)))),
        (Why.TOO_MANY_FAILURES, replace(FLEET, failures=["late"] * next_work.MOST_FAILURES)),
        (Why.JUST_FAILED, with_released(just_failed=True)),
        (Why.NO_TRAINER, replace(FLEET, least_trainers=2)),
    ],
)
def test_each_obstacle_to_training_has_its_reason(why, fleet):
    assert next_work.next_round(fleet, fleet.top).why is why
    if why not in {
        Why.NOT_MEASURED,
        Why.BEING_TRIED,
        Why.QUEUED,
    }:  # the work before it has its own reason
        assert reasons(fleet)["int8"].why is why


def test_the_top_rung_is_trained_without_errors_for_a_requested_rung_that_shares_its_training():
    top = with_released(score=Score(pictures=100, right=100, held_back=25)).top
    lower = RungState("int4", top.released, shares_training=True, is_training_requested=True)
    assert next_work.next_round(replace(FLEET, rungs=[lower, top]), top) == Train("int8", 5)


def test_each_rung_keeps_its_own_reason_while_another_is_trained():
    perfect = RungState("int4", Version(4, score=Score(pictures=100, right=100, held_back=25)))
    fleet = replace(FLEET, rungs=[RungState("int2", RELEASED), perfect, TOP], paused=PausedRound("int2", 5, working=1))
    assert [wait.why for wait in reasons(fleet).values()] == [Why.DEVICES_TRAIN, Why.NO_ERRORS, Why.QUEUED]


@pytest.mark.parametrize(
    ("fleet", "action"),
    [
        (FLEET, Train("int8", 5)),
        (with_top(last_training=LastRun(80, 2, took_s=10, age_s=91)), Train("int8", 5)),
        (with_top(last_training=LastRun(100, 1, took_s=10, age_s=91)), Train("int8", 5)),
        (with_top(candidate=Version(6, is_in_training=True)), Train("int8", 6)),
        (replace(FLEET, paused=PausedRound("int8", 4)), Train("int8", 4)),
        (replace(FLEET, paused=PausedRound("int8", 4, updates=1)), Merge("int8", 4)),
    ],
)
def test_training_begins_and_goes_on(fleet, action):
    assert next_work.next_round(fleet, fleet.top) == action


def test_endless_labels_and_training_take_turns():
    solved_in = 0
    other_work_in = 0
    actions = []
    for number in range(1, 7):
        fleet = with_released(can_ask=True, solved_in=solved_in)
        action = next_action(replace(fleet, other_work_in=other_work_in)).action
        actions.append(action)
        if isinstance(action, Solve):
            solved_in = number
        else:
            other_work_in = number
    assert actions == [Solve("int8", 5), Train("int8", 5)] * 3


def test_labels_do_not_wait_for_their_turn_without_other_work():
    fleet = replace(with_released(can_ask=True, solved_in=9), training_share=0)
    assert next_action(fleet).action == Solve("int8", 5)


BETTER = Comparison(SCORE, Score(pictures=100, right=90, held_back=25, merit=11), devices=9)


@pytest.mark.parametrize(
    ("comparison", "expected"),
    [
        (BETTER, Judgement.APPROVED),
        (replace(BETTER, after=replace(SCORE, merit=SCORE.merit - 2)), Judgement.APPROVED),
        (replace(BETTER, after=replace(SCORE, merit=SCORE.merit - 3)), Judgement.NO_BETTER),
        (Comparison(Score(4000, 0, 1000, 1000), Score(4000, 0, 1000, 980), devices=9), Judgement.NO_BETTER),
        (replace(BETTER, before=Score()), Judgement.NOT_COMPARED),
        (replace(BETTER, outstanding=1), Judgement.APPROVED),
        (replace(BETTER, outstanding=2), Judgement.UNDECIDED),
        (replace(BETTER, outstanding=2, waited_s=PATIENCE_S), Judgement.APPROVED),
        (replace(BETTER, outstanding=1000, devices=ENOUGH_DEVICES), Judgement.APPROVED),
    ],
)
def test_a_trial_must_not_be_worse_beyond_chance_on_enough_devices(comparison, expected):
    assert judge(comparison, is_measured=True, has_baseline=True) is expected


def test_a_trial_without_a_rival_only_needs_measuring():
    assert judge(Comparison(), is_measured=False, has_baseline=False) is Judgement.UNDECIDED
    assert judge(Comparison(), is_measured=True, has_baseline=False) is Judgement.APPROVED


def test_a_gap_names_the_classes_that_lack_too_much_and_who_has_them():
    missing = {"a": {"cat": 6}, "b": {"cat": 5}, "c": {"dog": 10}, "d": {}}
    gap = gap_of(missing, {"cat": 100, "dog": 100}, online=["d"])
    assert gap == MissingData({"a": 6, "b": 5, "c": 10}, classes=("cat",), holders=("a", "b"))
    assert not gap.allows_release


def test_a_narrow_gap_delays_a_release_only_while_it_is_closing():
    missing = {"a": {"cat": 1}}
    assert gap_of(missing, {"cat": 100}).allows_release
    assert not gap_of(missing, {"cat": 100}, online=["a"]).allows_release


def test_a_model_covers_another_class_by_class():
    other = {"cat": 100, "dog": 10}
    assert covers({"cat": 90, "dog": 9}, other)
    assert not covers({"cat": 500, "dog": 8}, other)
    assert not covers({"cat": 500}, other)
    assert covers({}, other)


@pytest.mark.parametrize("why", Why)
def test_every_reason_has_a_sentence(why):
    sentence = str(Wait(why, "int8", [f"{LEAF}north"], ["cat"], count=2, seconds=60, detail="no memory"))
    assert sentence.endswith(".")
    assert "{" not in sentence


def test_the_hint_to_forget_names_a_device_and_not_a_leaf():
    assert str(Wait(Why.ABSENT_SUMS, names=[f"{LEAF}north", "porch"])).endswith("forget porch'.")


ABSENT = MissingData(classes=("cat",), holders=("a",))


@pytest.mark.parametrize(
    ("lower", "action"),
    [
        (RungState("int4", is_quantized=False), None),
        (RungState("int4", candidate=Version(6, gap=replace(ABSENT, is_arriving=True))), None),
        (RungState("int4", is_quantized=False, failure="no memory"), FlipPictures("int8", 5)),
        (RungState("int4", candidate=Version(6, gap=ABSENT)), FlipPictures("int8", 5)),
        (RungState("int4", RELEASED), FlipPictures("int8", 5)),
    ],
)
def test_flips_and_the_work_after_them_wait_only_for_a_rung_that_is_on_its_way(lower, action):
    top = with_released(lacks_flips=True, can_measure=True).top
    assert next_action(replace(FLEET, rungs=[lower, top])).action == action


def test_training_does_not_begin_together_with_the_quantizing_of_a_rung():
    plan = next_action(replace(FLEET, rungs=[RungState("int4", is_quantized=False), TOP]))
    assert (plan.action, plan.to_quantize) == (None, ("int4",))


def test_a_rung_is_finished_before_another_is_made():
    begun = RungState("int4", candidate=Version(6, can_measure=True))
    assert next_action(replace(FLEET, rungs=[RungState("int2"), begun, TOP])).action == Measure("int4", 6)


def test_a_missing_rung_comes_before_the_fine_tuned_version_of_a_cheaper_one():
    tuned = RungState("int2", RELEASED, Version(6, is_trained=True, has_classifier=False, can_ask=True))
    assert next_action(replace(FLEET, rungs=[tuned, RungState("int4"), TOP])).action == MakeRung("int4")
