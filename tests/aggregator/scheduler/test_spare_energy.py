"""Devices on a budget fine-tune each other's rungs with their spare energy."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import ENERGY_MJ, Ladder

from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.models import evaluation
from bitfleet.aggregator.planner.team import LeftOut
from bitfleet.aggregator.storage import entries, stored_tasks
from bitfleet.export.card import card
from bitfleet.export.card_facts import FLEET_UNTRAINED_SITES
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.tasks import ENDS_EARLY

pytestmark = pytest.mark.scenario

RIGHT = {"W8A8": (90, 96), "W4A4": (80, 86), "W1A4": (70, 76)}
RICH = 2_000_000
POOR = 50_000
"""Inferences a day, from which the budgets follow."""


def fleet_of(open_fleet: Opener, mains: str = "") -> Ladder:
    return Ladder.of(open_fleet, RIGHT, mains, training_passes=960, batch=8, epochs=16, medium="wifi")


def join(ladder: Ladder, name: str, rung: str, inferences: int, *, is_older: bool = False, **birth) -> None:
    """Add a device that has a third of its budget to spare on this rung."""
    budget_j = 1.5 * ENERGY_MJ[rung] * inferences / 1000
    device = ladder.join_on_budget(name, budget_j, inferences_per_day=inferences, **birth)
    if not is_older:
        device.say_birth(codecs=(*device.birth["codecs"], ENDS_EARLY))


def merged_into(ladder: Ladder, rung: str) -> set[str]:
    rounds = tuple(ladder.released(rung).trained_in[-1:])
    with ladder.fleet.context.store.reading() as session:
        return set(stored_tasks.devices_merged_in(session, rounds))


def last_offers(ladder: Ladder, rung: str) -> dict[str, Offer]:
    return {name: offer for name, offer in ladder.offers if offer.epochs and offer.precision == rung}


@pytest.mark.parametrize("inferences", [RICH, POOR])
def test_all_train_every_rung_and_only_its_own_device_saves_up_for_it(open_fleet: Opener, inferences: int) -> None:
    ladder = fleet_of(open_fleet)
    rungs = dict(zip("abc", RIGHT, strict=True))
    for name, rung in rungs.items():
        join(ladder, name, rung, inferences)
    ladder.rest()
    for name, rung in rungs.items():
        assert ladder.runs(name) == rung
        assert merged_into(ladder, rung) == set(rungs)
        assert [device for device, offer in last_offers(ladder, rung).items() if not offer.may_wait] == [name]


def test_a_rich_device_carries_the_rung_of_a_poor_one_whose_energy_is_spread_over_the_run(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet)
    join(ladder, "rich", "W8A8", RICH)
    join(ladder, "poor", "W4A4", 4 * POOR)
    ladder.rest()
    offers = last_offers(ladder, "W4A4")
    assert (offers["rich"].may_wait, offers["rich"].most_steps) == (False, 30)
    assert (offers["poor"].may_wait, offers["poor"].most_steps) == (True, 4)


@pytest.mark.parametrize(
    ("device", "why"),
    [
        ({"inferences": 1000}, LeftOut.OTHER_RUNG),
        ({"inferences": RICH, "is_older": True}, LeftOut.OLD_AGENT),
        ({"inferences": RICH, "metered_mb_per_month": 0.01, "precisions": ("W8A8", "W4A4")}, LeftOut.METERED),
    ],
)
def test_who_stays_out_of_another_rung(open_fleet: Opener, device: dict, why: str) -> None:
    ladder = fleet_of(open_fleet, "m")
    join(ladder, "a", "W4A4", **device)
    ladder.rest()
    assert merged_into(ladder, "W8A8") == {"m"}
    with ladder.fleet.context.store.reading() as session:
        assert why == entries.LEFT_OUT.get(session)["W8A8"]["a"]


def test_a_budget_that_is_added_in_mid_run_shortens_the_next_task(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet, "m")
    join(ladder, "a", "W8A8", POOR)
    device_changes.set_budget(ladder.fleet.shared, "a", MAINS_J_PER_DAY)
    ladder.until_training()
    device_changes.set_budget(ladder.fleet.shared, "a", 8000)
    ladder.rest()
    assert [offer.most_steps for offer in ladder.trainings("a")] == [15, 3, 3, 3]
    assert merged_into(ladder, "W8A8") == {"a", "m"}


def test_the_card_counts_a_device_that_slept_through_the_training(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet, "m")
    join(ladder, "a", "W8A8", RICH, pictures={"ant": range(3), "bee": range(3)})
    ladder.step()
    ladder.sleep("a")
    ladder.fleet.clock.pass_(600)
    ladder.rest()
    row = ladder.released()
    with ladder.fleet.context.store.reading() as session:
        facts = evaluation.card_facts(session, row, "W8A8")
    model = ladder.fleet.shared.blobs.get(ladder.models["m"][-1].digest.hex())
    assert "fine-tuned without the pictures of 1 of the devices that use it" in card(model, facts)


def test_a_device_with_all_the_pictures_trains_the_rung_of_another(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet)
    join(ladder, "a", "W8A8", POOR)
    join(ladder, "b", "W4A4", RICH, samples=0)
    ladder.rest()
    assert merged_into(ladder, "W4A4") == {"a"}
    row = ladder.released("W4A4")
    with ladder.fleet.context.store.reading() as session:
        assert FLEET_UNTRAINED_SITES not in evaluation.card_facts(session, row, "W4A4")
