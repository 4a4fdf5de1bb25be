"""A site where the model fails is named, with or without labels."""

from dataclasses import replace

import pytest
from support.fleets.fleet import TOPICS, Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.solved_fleet import problems

from bitfleet.aggregator.api.queries.devices import device_detail
from bitfleet.aggregator.api.queries.energy import confidence_by_day
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.storage.history import DAY_S
from bitfleet.protocol.wire.messages import Telemetry
from bitfleet.protocol.wire.spending import Spending
from bitfleet.protocol.wire.testing import Answers, FileTest

pytestmark = pytest.mark.scenario


@pytest.fixture
def ladder(open_fleet: Opener) -> Ladder:
    ladder = Ladder.of(open_fleet, {"W8A8": (90,), "W4A4": (90,)}, "ab", training_share=0.0)
    ladder.budget("b", 60)
    ladder.rest()
    return ladder


def report(ladder: Ladder, name: str, answered: int, confidence: float) -> None:
    account = Spending(seconds=1.0 + answered)
    telemetry = Telemetry("idle", "", 0.0, 0, 0, 0, 0.0, account=account, answered=answered, confidence=confidence)
    ladder.fleet.devices[name].send(TOPICS.device(name, "tele"), telemetry)


def detail(ladder: Ladder, name: str):
    with ladder.fleet.context.store.reading() as session:
        return device_detail(session, ladder.fleet.shared, name)


def test_a_low_confidence_is_a_problem_until_the_site_has_new_labels(ladder: Ladder) -> None:
    """BF-342."""
    report(ladder, "a", 49, 20.0)
    report(ladder, "b", 1000, 850.0)
    assert Kind.LOW_CONFIDENCE not in problems(ladder.fleet)
    report(ladder, "a", 100, 55.0)
    problem = problems(ladder.fleet)[Kind.LOW_CONFIDENCE]
    assert problem.summary == "a is only 55% sure of its recent pictures; its model validated at 90%"
    assert problem.command == "bitfleet pick FOLDER"
    ladder.label("a", ant=range(60))
    assert Kind.LOW_CONFIDENCE not in problems(ladder.fleet)


def test_a_site_without_labels_is_named_sooner(ladder: Ladder) -> None:
    ladder.fleet.devices["a"].say_birth(samples=0)
    for name in "ab":
        report(ladder, name, 100, 78.0)
    assert problems(ladder.fleet)[Kind.LOW_CONFIDENCE].devices == ("a",)


def test_confidence_is_kept_by_day_and_impossible_totals_add_nothing(ladder: Ladder) -> None:
    report(ladder, "a", 100, 90.0)
    for answered, confidence in ((101, 90.5), (301, 190.5), (5, 4.0), (10, 1000.0)):
        ladder.fleet.clock.pass_(DAY_S if answered == 101 else 1)
        report(ladder, "a", answered, confidence)
    with ladder.fleet.context.store.reading() as session:
        means = [mean for _, mean in confidence_by_day(session, "a", 0.0)]
    assert (means[0], means[-1]) == pytest.approx((0.9, 0.5), abs=0.01)
    assert detail(ladder, "a").confidence == pytest.approx((25 * 0.9 + 201 * 0.5) / 226, abs=0.01)


def test_a_site_far_below_the_fleet_is_named_and_impossible_counts_are_ignored(ladder: Ladder) -> None:
    """BF-340."""
    result = FileTest(100, 50, 100, answers=(Answers(0, 0, 50), Answers(1, 0, 50)))
    ladder.fleet.devices["a"].say_birth(file_test=(result,))
    ladder.fleet.devices["b"].say_birth(file_test=(FileTest(100, 80, 100),))
    assert problems(ladder.fleet)[Kind.WEAK_SITE].devices == ("a",)
    assert detail(ladder, "a").accuracy.startswith("50% (42 to 58) on its 100 test pictures; the fleet's is 90%")
    by_class = [(each.name, each.precision, each.recall) for each in detail(ladder, "a").test.classes]
    assert by_class == [("ant", 0.5, 1.0), ("bee", None, 0.0)]

    ladder.fleet.devices["a"].say_birth(file_test=(replace(result, answers=(Answers(0, 0, 50), Answers(0, 1, 50))),))
    assert detail(ladder, "a").test.figure == "50% (42 to 58), one class"
    assert Kind.WEAK_SITE not in problems(ladder.fleet)

    ladder.fleet.devices["a"].say_birth(file_test=(replace(result, right=99),))
    assert detail(ladder, "a").test.classes == []
    ladder.fleet.devices["a"].say_birth(file_test=(replace(result, right=101),))
    assert detail(ladder, "a").test is None
    assert Kind.WEAK_SITE not in problems(ladder.fleet)
