"""A device that is short of energy does not hold up richer ones, and any wait for it is shown."""

import pytest
from support.fleets.fleet import TOPICS, Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.web_page import drawn

from bitfleet.aggregator.api.queries.devices import live_views
from bitfleet.aggregator.api.queries.progress import progress_view
from bitfleet.aggregator.api.views.devices import doing
from bitfleet.aggregator.planner.runs import usual_passes
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler.ladder.wanted_sums import PACE_S
from bitfleet.aggregator.storage.tables import Round
from bitfleet.protocol.wire.messages import Offer, Telemetry
from bitfleet.protocol.wire.tasks import ENDS_EARLY, SAVING_ENERGY

pytestmark = pytest.mark.scenario

POOR_J = 3000
RICH_J = 1e6


def start_training(
    open_fleet: Opener, mains: str, *, older: str = "", **budgets_j: float
) -> tuple[Ladder, dict[str, Offer]]:
    """Return a fleet, and the unanswered offers of its first round of fine-tuning."""
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90)}, mains, training_passes=960, passes_per_picture=0)
    for name, budget_j in budgets_j.items():
        device = ladder.join_on_budget(name, budget_j)
        if name != older:
            device.say_birth(codecs=(*device.birth["codecs"], ENDS_EARLY))
    for _ in range(20):
        ladder.fleet.run_and_quantize()
        devices = [each for each in ladder.fleet.devices.values() if each.has_offer]
        offers = {each.name: offer for each in devices for offer in each.inbox if isinstance(offer, Offer)}
        if any(offer.epochs for offer in offers.values()):
            return ladder, offers
        for device in devices:
            ladder.answer(device)
    raise AssertionError("fine-tuning does not begin")


@pytest.mark.parametrize(("mains", "others"), [("ab", {}), ("", {"a": RICH_J, "b": RICH_J})])
def test_richer_devices_do_the_whole_round_and_a_poor_one_adds_what_it_can(
    open_fleet: Opener, mains: str, others: dict[str, float]
) -> None:
    """BF-233."""
    ladder, offers = start_training(open_fleet, mains, poor=POOR_J, **others)
    assert {name: offer.may_wait for name, offer in offers.items()} == {"a": False, "b": False, "poor": True}
    assert offers["a"].most_steps == usual_passes(ladder.fleet.job, 2) // ladder.fleet.job.batch


def test_an_older_agent_that_would_pause_is_left_out(open_fleet: Opener) -> None:
    _, offers = start_training(open_fleet, "ab", older="poor", poor=POOR_J, rich=RICH_J)
    assert offers.keys() == {"a", "b", "rich"}


def test_if_all_are_poor_they_save_up_and_the_pause_is_shown(open_fleet: Opener) -> None:
    ladder, offers = start_training(open_fleet, "", older="b", a=POOR_J, b=POOR_J)
    assert {name: offer.may_wait for name, offer in offers.items()} == {"a": False, "b": False}
    fleet = ladder.fleet
    fleet.clock.pass_(20)
    paused = Telemetry("training", offers["a"].task, 0.47, 0, 0, 0, 0.0, note=SAVING_ENERGY)
    fleet.devices["a"].send(TOPICS.device("a", "tele"), paused)
    with fleet.context.store.reading() as session:
        now = progress_view(session, fleet.context)
        live = live_views(session, fleet.context)
    assert now.left_s is None
    assert f"a is at 47% of this step: {SAVING_ENERGY}" in drawn(fleet, "/").text
    assert doing(live[0]) == "paused for energy"


@pytest.mark.parametrize(("older", "is_round_paused"), [("", False), ("", True), ("a", False)])
def test_a_pause_for_energy_ends_once_another_device_has_answered(open_fleet: Opener, older, is_round_paused) -> None:
    """BF-233."""

    def training_offers() -> list[tuple[str, bool]]:
        ladder.fleet.run_and_quantize()
        return [(offer.task, offer.may_wait) for offer in saving.take(Offer) if offer.epochs]

    ladder, offers = start_training(open_fleet, "", older=older, a=POOR_J, b=POOR_J)
    saving, other = ladder.fleet.devices.values()
    task = offers["a"].task
    saving.send(TOPICS.device("a", "tele"), Telemetry("training", task, 0.47, 0, 0, 0, 0.0, note=SAVING_ENERGY))
    if is_round_paused:
        ladder.label("b", ant=range(51))
        ladder.fleet.clock.pass_(PACE_S + 1)
        ladder.fleet.run_and_quantize()
        ladder.answer(other)
        assert Ending.PAUSED in [row.ending for row in ladder.fleet.rows(Round)]
    assert training_offers() == [(task, False)]
    ladder.answer(other)
    assert training_offers() == ([] if older else [(task, True)])
    assert training_offers() == []
