"""Health notices what is not as it should be, whatever the cause."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator import health
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.health import Kind, Problem
from bitfleet.aggregator.health.differences import GRACE_S
from bitfleet.aggregator.planner import next_work
from bitfleet.aggregator.scheduler import decisions
from bitfleet.protocol.wire.messages import ModelOffer

RIGHT = {"W8A8": (80, 90)}


def problems(ladder: Ladder) -> list[Problem]:
    with ladder.fleet.context.store.reading() as session:
        return [each for each in health.current(session, ladder.fleet.shared) if each.needs_attention]


def later(ladder: Ladder) -> list[Problem]:
    """Check now and after the grace time, as the aggregator's thread does."""
    ladder.fleet.clock.pass_(health.CHECK_EVERY_S)
    problems(ladder)
    ladder.fleet.clock.pass_(GRACE_S + 1)
    return problems(ladder)


@pytest.fixture
def ladder(open_fleet: Opener) -> Ladder:
    made = Ladder.of(open_fleet, RIGHT, "ab", training_share=0.0)
    made.rest()
    assert later(made) == []
    return made


def stop_deciding(monkeypatch: pytest.MonkeyPatch) -> None:
    """Plant a fault that no rule knows."""
    monkeypatch.setattr(decisions, "next_action", lambda *_, **__: next_work.WorkPlan(None))


@pytest.mark.smoke
def test_labels_that_are_never_asked_for_are_a_problem_until_they_arrive(ladder, monkeypatch):
    stop_deciding(monkeypatch)
    ladder.label("b", cat=range(5))
    ladder.step()
    assert problems(ladder) == []
    (problem,) = later(ladder)
    assert (problem.kind, problem.devices) == (Kind.OUT_OF_DATE, ("b",))
    assert problem.since == ladder.fleet.shared.clock() - GRACE_S - 1
    monkeypatch.undo()
    ladder.rest()
    assert problems(ladder) == []


@pytest.mark.scenario
def test_changes_of_mind_that_do_not_arrive_are_problems(open_fleet, monkeypatch):
    def says() -> str:
        return " ".join(each.summary for each in later(ladder) if each.kind is Kind.OUT_OF_DATE)

    ladder = Ladder.of(open_fleet, RIGHT, "ab")
    ladder.rest()
    assert not says()
    stop_deciding(monkeypatch)
    fleet_commands.go_back(ladder.fleet.context, 1)
    assert "have not been released" in says()
    fleet_commands.forget(ladder.fleet.shared, "b")
    assert "still has layers from before a reset, or from a forgotten device" in says()
    assert "lacks the newest pictures or class names" in says()


@pytest.mark.scenario
def test_a_device_that_keeps_an_old_model_is_a_problem(ladder):
    old = ladder.models["a"][-1]
    ladder.label("b", cat=range(5))
    ladder.rest()
    device = ladder.fleet.devices["a"]
    device.say_birth(model_digest=old.digest)
    ladder.fleet.run()
    assert device.take(ModelOffer), "it is offered the right one, which gets lost"
    (problem,) = later(ladder)
    assert (problem.kind, problem.devices) == (Kind.OUT_OF_DATE, ("a",))


@pytest.mark.scenario
def test_steady_labels_are_no_problem_although_every_check_finds_a_difference(ladder):
    for count in range(1, 5):
        ladder.label("b", cat=range(count))
        assert problems(ladder) == []
        while ladder.step():
            pass
        ladder.fleet.clock.pass_(GRACE_S / 2)


@pytest.mark.scenario
def test_an_offline_device_is_reported_once(ladder):
    ladder.label("b", cat=range(5))
    ladder.sleep("b")
    ladder.step()
    assert [each.kind for each in later(ladder)] == [Kind.OFFLINE]
