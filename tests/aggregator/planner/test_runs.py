"""The table of runs, the fleet's rest, and the wait for a teacher, from plain values."""

from dataclasses import replace
from inspect import getdoc
from pathlib import Path
from types import SimpleNamespace

import pytest

from bitfleet.aggregator.planner.next_work import Train, awaits_teacher, next_round
from bitfleet.aggregator.planner.runs import (
    RETRY_S,
    LastRun,
    Outset,
    Run,
    RunKind,
    next_run,
    plan_second_run,
    rate_factor,
)
from bitfleet.aggregator.planner.snapshot import RungState, Snapshot, Trainers, Version
from bitfleet.aggregator.planner.waits import Wait, Why
from bitfleet.protocol.classifier.held_out import Score

pytestmark = pytest.mark.quick

MANUAL = Path(__file__).parents[3] / "docs" / "reference" / "learning.md"
FIRST = Run()
ALONE = Run(plans_second=False)
SECOND = Run(RunKind.SECOND, plans_second=False)
REPEAT = Run(RunKind.REPEAT, plans_second=False)


OUTDATED = [{"pictures": 80}, {"classes": 1}, {"is_refitted": True}]
DIVERGED = {"has_diverged": True}
REJECTED = {}
RELEASED = {"is_released": True}
GAINED = RELEASED | {"has_gained": True}
METERED = {"has_metered_links": True}


@pytest.mark.parametrize(
    ("last", "facts", "expected"),
    [
        *((last, facts, FIRST) for last in (Run(rate_share=1 / 9), ALONE, SECOND, REPEAT) for facts in OUTDATED),
        (FIRST, DIVERGED, Run(rate_share=1 / 3)),
        (Run(rate_share=1 / 3), DIVERGED, Run(rate_share=1 / 9)),
        (Run(rate_share=1 / 9), DIVERGED, None),
        (FIRST, RELEASED, SECOND),
        (FIRST, GAINED, SECOND),
        (Run(rate_share=1 / 3), RELEASED, replace(SECOND, rate_share=1 / 3)),
        (ALONE, GAINED, REPEAT),
        (ALONE, RELEASED, None),
        (FIRST, GAINED | METERED, REPEAT),
        (FIRST, RELEASED | METERED, None),
        (FIRST, REJECTED, None),
        (FIRST, GAINED | {"is_in_use": False}, None),
        (FIRST, GAINED | {"has_fixed_length": True}, None),
        *((last, facts, None) for last in (SECOND, REPEAT) for facts in (DIVERGED, REJECTED, RELEASED, GAINED)),
    ],
)
def test_the_next_run(last: Run, facts: dict, expected: Run | None) -> None:
    assert next_run(replace(CURRENT, run=last, **facts), 100, 2) == expected


def test_only_a_useless_rung_is_tried_again_after_a_day() -> None:
    rejected = replace(CURRENT, age_s=RETRY_S)
    assert next_run(rejected, 100, 2) is None
    assert next_run(rejected, 100, 2, is_useless=True) == FIRST


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, FIRST),
        ({"short_of_credit": lambda _: {"a"}}, FIRST),
        ({"short_of_credit": lambda _: {"a", "b"}}, ALONE),
        ({"at_leaves": 1}, ALONE),
        ({"is_derived": True}, ALONE),
        ({"has_metered_links": True}, ALONE),
    ],
)
def test_a_first_run_plans_a_second(changes: dict, expected: Run) -> None:
    job = SimpleNamespace(passes_per_picture=3, training_passes=2880)
    outset = Outset(2, 0, is_derived=False, has_metered_links=False, short_of_credit=lambda _: ())
    assert plan_second_run(job, FIRST, replace(outset, **changes)) == expected


def test_only_a_second_run_is_longer_and_must_not_lose() -> None:
    assert [(run.length, run.tolerated_sigmas) for run in (FIRST, SECOND, REPEAT)] == [(1, 1), (2, 0), (1, 1)]


def test_the_manual_prints_the_same_table() -> None:
    _, table = getdoc(next_run).split("\n\n")
    assert f"\n\n{table}\n\n" in MANUAL.read_text()


TRAINED = Version(5, is_trained=True, score=Score(pictures=100, right=80, held_back=25))
PERFECT = replace(TRAINED, score=Score(pictures=100, right=100, held_back=25))
CURRENT = LastRun(100, 2, took_s=10, age_s=1000)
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
        (replace(TEACHER, last_training=replace(CURRENT, age_s=1, is_released=True)), True),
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
