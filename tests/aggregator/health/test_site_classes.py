"""A fleet says when its model may have learned the sites instead of the classes."""

from dataclasses import replace

import pytest
from support.fleets.fleet import Fleet, Opener
from support.fleets.mask_helpers import answer_all, with_helpers
from support.fleets.solved_fleet import SOLVED, has, joined, problems, ready, round_of

from bitfleet.aggregator.health import Kind, Problem, Severity

MANY = range(20)
OTHERS = range(20, 40)


def site_problem(fleet: Fleet) -> Problem | None:
    for _ in range(2):  # new classes take a second round
        round_of(fleet)
    return problems(fleet).get(Kind.SITE_CLASSES)


@pytest.fixture
def fleet(open_fleet: Opener) -> Fleet:
    return ready(open_fleet(SOLVED))


@pytest.mark.scenario
def test_the_warning_says_what_to_label_where_and_ends_with_those_labels(fleet: Fleet) -> None:
    door = joined(fleet, "door", ant=MANY, bee=MANY)
    assert site_problem(fleet) is None, "one device has one site"

    yard = joined(fleet, "yard", cat=MANY)
    problem = site_problem(fleet)
    assert problem.severity is Severity.WARNING
    assert problem.summary.endswith("'ant', 'bee' on door; 'cat' on yard")
    assert "'ant' on yard" in problem.remedy

    has(yard, cat=MANY, ant=range(20, 21))
    assert site_problem(fleet).severity is Severity.WARNING, "one picture is too few"

    has(yard, cat=MANY, ant=OTHERS)
    problem = site_problem(fleet)
    assert not problem.needs_attention
    assert problem.summary.endswith(": 'bee' on door; 'cat' on yard")

    has(yard, cat=MANY, ant=OTHERS, bee=OTHERS)
    has(door, ant=MANY, bee=MANY, cat=range(20, 23))
    assert site_problem(fleet) is None


@pytest.mark.scenario
def test_a_question_that_only_one_device_asks_is_no_problem(fleet: Fleet) -> None:
    joined(fleet, "door", ant=MANY, bee=MANY)
    joined(fleet, "yard", {"cat": "gate = open", "dog": "gate = shut"}, cat=MANY, dog=MANY)
    assert site_problem(fleet) is None


@pytest.mark.scenario
def test_a_masked_fleet_goes_by_the_class_folders(open_fleet: Opener) -> None:
    fleet = ready(open_fleet(replace(SOLVED, helpers=("hall", "library"), min_devices=3)))
    with_helpers(fleet, "hall", "library")
    joined(fleet, "a", ant=MANY, bee=MANY)
    joined(fleet, "b", ant=OTHERS, bee=OTHERS)
    joined(fleet, "c", cat=MANY)
    round_of(fleet)
    answer_all([fleet.devices["hall"], fleet.devices["library"]])
    fleet.run()
    assert problems(fleet)[Kind.SITE_CLASSES].summary.endswith(": 'cat' on c")
