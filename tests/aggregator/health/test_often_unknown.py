"""Devices that call many pictures `unknown` are named, for as long as they do."""

import re

import pytest
from support.fleets.fleet import TOPICS, Fleet, Opener
from support.fleets.solved_fleet import SOLVED, joined, problems, ready

from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.storage.history import DAY_S
from bitfleet.protocol.wire.messages import Telemetry

pytestmark = pytest.mark.scenario


def report(fleet: Fleet, name: str, pictures: int, unknown: int) -> None:
    telemetry = Telemetry("idle", "", 0.0, 0, 0, 0, 0.0, recent_pictures=pictures, recent_unknown=unknown)
    fleet.devices[name].send(TOPICS.device(name, "tele"), telemetry)


def test_over_a_tenth_of_enough_pictures_is_a_problem_until_it_ends(open_fleet: Opener) -> None:
    """BF-224."""
    fleet = ready(open_fleet(SOLVED))
    for name in ("door", "yard"):
        joined(fleet, name, ant=range(20), bee=range(20))
    report(fleet, "door", 49, 49)
    report(fleet, "yard", 1000, 100)
    assert Kind.OFTEN_UNKNOWN not in problems(fleet)

    report(fleet, "yard", 900, 300)
    assert problems(fleet)[Kind.OFTEN_UNKNOWN].summary == "yard calls 33% of its recent pictures 'unknown'"
    report(fleet, "door", 50, 6)
    problem = problems(fleet)[Kind.OFTEN_UNKNOWN]
    assert problem.summary == "yard and door call up to 33% of their recent pictures 'unknown'"
    assert all(len(sentence.split()) <= 30 for sentence in re.split(r"\. ", problem.remedy))

    report(fleet, "yard", 0, 0)
    assert problems(fleet)[Kind.OFTEN_UNKNOWN].devices == ("door",)
    fleet.clock.pass_(DAY_S + 1)
    assert Kind.OFTEN_UNKNOWN not in problems(fleet)
