"""Sums and scores of devices that keep a budget."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.solved_fleet import has, problems

from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.models import scores
from bitfleet.aggregator.planner.rungs.ranking import credited_accuracies
from bitfleet.aggregator.planner.waits import Ending, Why
from bitfleet.aggregator.scheduler.ladder.status import of_rungs
from bitfleet.aggregator.storage.tables import Model, Round
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.wire.messages import DeclineReason, ModelOffer

RIGHT = {"W8A8": (90, 95), "W4A4": (88, 93), "W1A4": (50, 90)}
AT_TOP_J = 500.0
AT_FOUR_BITS_J = 60.0


@pytest.fixture
def ladder(open_fleet: Opener) -> Ladder:
    return Ladder.of(open_fleet, RIGHT, "", training_share=0.0, medium="wifi")


def work(ladder: Ladder, name: str) -> set[str]:
    """Let the fleet come to rest, and describe what a device has done meanwhile."""
    ladder.offers.clear()
    ladder.rest()
    return {
        f"{'score' if each.held_out else 'sums'} {each.precision}{' setup' * each.is_setup}{' later' * each.may_wait}"
        for device, each in ladder.offers
        if device == name
    }


@pytest.mark.smoke
def test_a_training_budget_is_offered_until_the_device_repeats_it(ladder: Ladder) -> None:
    device = ladder.join_on_budget("a", AT_TOP_J)
    ladder.rest()
    for joules, text in ((0.0, "0 J a day"), (None, ""), (MAINS_J_PER_DAY, "mains")):
        device_changes.set_training_budget(ladder.fleet.shared, "a", joules)
        device.say_birth()
        device.say_birth(offered_training_budget=text)
        ladder.fleet.deliver()
        assert [offer.training_budget for offer in device.take(ModelOffer)] == [text, text]
    ladder.label("a", cat=range(20))
    ladder.rest()
    offer = ladder.models["a"][-1]
    assert offer.training_budget == "mains"
    assert (offer.sent_j_per_mb, offer.received_j_per_mb) == pytest.approx((2.264, 1.096))


@pytest.mark.scenario
def test_a_device_without_energy_reaches_its_rung_and_then_only_sends_labels(ladder: Ladder) -> None:
    device = ladder.join_on_budget("a", AT_FOUR_BITS_J, lacks_energy=True)
    assert work(ladder, "a") == {"sums W8A8", "score W8A8 setup", "sums W4A4 setup", "score W4A4 setup"}
    assert ladder.runs("a") == "W4A4"
    ladder.label("a", cat=range(20))
    assert work(ladder, "a") == {"sums W8A8", "sums W4A4"}
    device.say_birth(lacks_energy=False)
    assert work(ladder, "a") == {"score W8A8 later", "score W4A4 later"}


@pytest.mark.scenario
def test_a_rung_waits_for_the_energy_of_a_device_whose_pictures_it_needs(ladder: Ladder) -> None:
    device = ladder.join_on_budget("a", AT_TOP_J, lacks_energy=True)
    ladder.join_on_budget("b", AT_FOUR_BITS_J)
    assert work(ladder, "a") == {"sums W8A8"}
    problem = problems(ladder.fleet)[Kind.WORK_WAITS]
    assert (problem.devices, problem.needs_attention) == (("a",), False)
    assert "W4A4@8 waits for a to save up energy" in ladder.says()
    device.say_birth(lacks_energy=False)
    assert work(ladder, "a") == {"sums W4A4 later", "score W4A4 later", "score W8A8 later"}
    assert ladder.runs("b") == "W4A4"


@pytest.mark.scenario
def test_a_decline_for_energy_is_no_failure_and_is_not_repeated(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (100,)}, "")
    device = ladder.join_on_budget("a", AT_TOP_J)
    ladder.fleet.run()
    ladder.answer(device)
    ladder.silent.add("a")
    ladder.step()
    ladder.silent.clear()
    device.decline(device.offer(), reason=DeclineReason.THROTTLED)
    assert not work(ladder, "a")
    assert ladder.fleet.rows(Round)[-1].ending == Ending.PAUSED
    assert ladder.waits(Why.LACKS_ENERGY).names == ("a",)
    device.say_birth()
    assert work(ladder, "a") == {"score W8A8 later"}


@pytest.mark.scenario
def test_a_few_pictures_are_not_summed_for_another_rung_until_it_needs_them(ladder: Ladder) -> None:
    few = {"ant": range(5), "bee": range(5)}
    device = ladder.join_on_budget("a", AT_TOP_J, few)
    ladder.join_on_budget("b", AT_FOUR_BITS_J)
    assert work(ladder, "a") == {"sums W8A8", "score W8A8 later"}
    assert ladder.runs("b") == "W4A4"
    for _ in range(2):
        assert {Kind.OUT_OF_DATE, Kind.MISSING_PICTURES}.isdisjoint(problems(ladder.fleet))
        ladder.fleet.clock.pass_(600)
    has(device, codecs=device.birth["codecs"], cat=range(5), **few)
    assert "sums W4A4 later" in work(ladder, "a")
    assert "cat" in ladder.released("W4A4").coverage


@pytest.mark.scenario
def test_a_device_on_mains_measures_and_trains_the_rungs_of_others(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT, "m")
    ladder.join_on_budget("a", AT_FOUR_BITS_J)
    ladder.rest()
    assert ladder.rung("W8A8").trained
    assert ladder.rung("W4A4").trained
    assert sum(offer.is_setup and not offer.held_out for _, offer in ladder.offers) == 1
    ladder.label("m", ant=range(52))
    assert work(ladder, "a") == {"score W4A4 later"}
    assert set(ladder.released().scores) == {"m"}


@pytest.mark.scenario
def test_rungs_are_compared_on_the_devices_that_measured_both(ladder: Ladder) -> None:
    ladder.join("m")
    ladder.join_on_budget("a", AT_FOUR_BITS_J)
    ladder.rest()
    ladder.label("m", ant=range(1, 51))
    ladder.rest()
    version = ladder.released("W4A4").version
    with ladder.fleet.context.store.transaction() as session:
        row = session.get_one(Model, version)
        scores.store_for(session, row.backbone, row.scores | {"a": row.scores["a"] | {"right": 30}})
        found = of_rungs(session, ladder.fleet.job)
    assert found["W4A4"].blocked_reason is None
    assert credited_accuracies(found) == {"W8A8": 0.9, "W4A4": 0.88}


@pytest.mark.scenario
def test_without_fine_tuning_nobody_waits_for_a_rung_that_needs_it(ladder: Ladder) -> None:
    ladder.join_on_budget("a", 1.0)
    ladder.rest()
    assert ladder.runs("a") == "W4A4"
    assert not ladder.fleet.device("a").choice.alternative("W1A4").is_pending
    assert "turned off" in ladder.fleet.device("a").choice.alternative("W1A4").objection
