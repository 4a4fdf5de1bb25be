"""The table of runs, the fleet's rest, and the wait for a teacher, from plain values."""

from dataclasses import replace
from inspect import getdoc
from pathlib import Path

import pytest

from bitfleet.aggregator.policy.actions import Train
from bitfleet.aggregator.policy.reasons import Wait, Why
from bitfleet.aggregator.policy.runs import Kind, Result, Run, next_run, rate_factor
from bitfleet.aggregator.policy.snapshot import RungState, Snapshot, Trainers, Training, Version
from bitfleet.aggregator.policy.training import awaits_teacher, next_round
from bitfleet.protocol.classifier.held_out import Score

pytestmark = pytest.mark.quick

MANUAL = Path(__file__).parents[3] / "docs" / "reference" / "learning.md"
FIRST = Run()
ALONE = Run(plans_second=False)
SECOND = Run(Kind.SECOND, plans_second=False)
REPEAT = Run(Kind.REPEAT, plans_second=False)


@pytest.mark.parametrize(
    ("last", "result", "expected"),
    [
        *((last, Result.OUTDATED, FIRST) for last in (Run(rate_share=1 / 9), ALONE, SECOND, REPEAT)),
        (FIRST, Result.DIVERGED, Run(rate_share=1 / 3)),
        (Run(rate_share=1 / 3), Result.DIVERGED, Run(rate_share=1 / 9)),
        (Run(rate_share=1 / 9), Result.DIVERGED, None),
        (FIRST, Result.RELEASED, SECOND),
        (FIRST, Result.GAINED, SECOND),
        (Run(rate_share=1 / 3), Result.RELEASED, replace(SECOND, rate_share=1 / 3)),
        (ALONE, Result.GAINED, REPEAT),
        (ALONE, Result.RELEASED, None),
        (FIRST, Result.FINAL, None),
        *((last, result, None) for last in (SECOND, REPEAT) for result in Result if result is not Result.OUTDATED),
    ],
)
def test_the_next_run(last: Run, result: Result, expected: Run | None) -> None:
    assert next_run(last, result) == expected


def test_only_a_second_run_is_longer_and_must_not_lose() -> None:
    assert [(run.length, run.tolerated_sigmas) for run in (FIRST, SECOND, REPEAT)] == [(1, 1), (2, 0), (1, 1)]


def test_the_manual_prints_the_same_table() -> None:
    _, table = getdoc(next_run).split("\n\n")
    assert f"\n\n{table}\n\n" in MANUAL.read_text()


TRAINED = Version(5, is_trained=True, score=Score(pictures=100, right=80, held_back=25))
PERFECT = replace(TRAINED, score=Score(pictures=100, right=100, held_back=25))
CURRENT = Training(100, 2, took_s=10, age_s=1000)
OUTGROWN = replace(CURRENT, pictures=80)
ONE_BIT = RungState("W1A4", TRAINED, last_training=OUTGROWN, teacher="W4A4")
TEACHER = RungState("W4A4", TRAINED, last_training=OUTGROWN)
TOP = RungState("W8A8", TRAINED, is_top=True, last_training=CURRENT)


def fleet_of(*rungs: RungState, without_trainers: str = "") -> Snapshot:
    return Snapshot(rungs, lambda name: Trainers(int(name != without_trainers)), 100, 2, training_share=0.1)


@pytest.mark.parametrize(
    ("teacher", "waits"),
    [
        (TEACHER, True),
        (replace(TEACHER, last_training=None), True),
        (replace(TEACHER, last_training=replace(CURRENT, age_s=1, result=Result.RELEASED)), True),
        (replace(TEACHER, last_training=CURRENT, candidate=Version(6)), True),
        (replace(TEACHER, shares_training=True, lacks_shared_layers=True), True),
        (replace(TEACHER, shares_training=True), False),
        (replace(TEACHER, last_training=CURRENT), False),
        (replace(TEACHER, released=PERFECT), False),
        (replace(TEACHER, may_train=False), False),
        (replace(TEACHER, name="W4A4@48"), False),
    ],
)
def test_one_bit_waits_while_its_teacher_has_a_next_run(teacher: RungState, waits: bool) -> None:
    expected = Wait(Why.AWAITS_TEACHER, "W1A4") if waits else Train("W1A4", 5)
    assert next_round(fleet_of(ONE_BIT, teacher, TOP), ONE_BIT) == expected


def test_one_bit_waits_for_the_run_that_its_teacher_shares() -> None:
    fleet = fleet_of(ONE_BIT, replace(TEACHER, shares_training=True), replace(TOP, last_training=OUTGROWN))
    assert awaits_teacher(fleet, ONE_BIT)


def test_one_bit_does_not_wait_untrained_or_for_a_teacher_that_cannot_be_trained() -> None:
    fleet = fleet_of(ONE_BIT, TEACHER, TOP)
    assert not awaits_teacher(fleet, replace(ONE_BIT, released=replace(TRAINED, is_trained=False)))
    assert not awaits_teacher(replace(fleet, training_share=0), ONE_BIT)
    assert not awaits_teacher(fleet_of(ONE_BIT, TEACHER, TOP, without_trainers="W4A4"), ONE_BIT)


@pytest.mark.parametrize(
    ("ages_s", "rest_s"), [((1000, 1000, 0), 90), ((20, 10, 0), 270), ((25, 10, 0), 265), ((1000, 40, 30), 150)]
)
def test_the_rests_of_all_rungs_add_up(ages_s: tuple[int, ...], rest_s: float) -> None:
    rungs = [RungState(str(at), TRAINED, last_training=replace(OUTGROWN, age_s=age)) for at, age in enumerate(ages_s)]
    assert [next_round(fleet_of(*rungs), rung).seconds for rung in rungs] == pytest.approx([rest_s] * 3)


@pytest.mark.parametrize(("trainers", "factor"), [(1, 1.0), (3, 1.0), (4, 1.155), (10, 1.5), (1024, 1.5)])
def test_the_rate_of_four_bits_rises_with_more_than_three_trainers(trainers: int, factor: float) -> None:
    assert rate_factor(trainers, 4) == pytest.approx(factor, abs=0.001)
    assert rate_factor(trainers, 8) == rate_factor(trainers, 1) == 1
