"""Training under budgets: who trains, and what stops a round that is under way."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import ONE_CHUNK, Ladder
from support.fleets.solved_fleet import problems

from bitfleet.aggregator import rounds
from bitfleet.aggregator.api.control import device_changes, fleet_commands
from bitfleet.aggregator.planner.next_work import MOST_FAILURES
from bitfleet.aggregator.planner.waits import Ending, Why
from bitfleet.aggregator.problems import Kind
from bitfleet.aggregator.rounds.schedulers import CHECK_EVERY_S
from bitfleet.aggregator.storage import history
from bitfleet.aggregator.storage.tables import MAIN, Round, Update
from bitfleet.protocol.costs.budget import DAY_S, MAINS_J_PER_DAY
from bitfleet.protocol.wire.messages import DeclineReason, Offer, Receipt

RIGHT = {"W8A8": (90, 95), "W4A4": (88, 93), "W1A4": (50, 90)}
open_or_paused = pytest.mark.parametrize("is_paused", [False, True], ids=["open", "paused"])


def training(ladder: Ladder, *, is_paused: bool = False) -> dict[str, Offer]:
    """Go on until devices train, and return their offers. A label pauses the round."""
    devices = ladder.fleet.devices
    for _ in range(30):
        ladder.fleet.clock.pass_(CHECK_EVERY_S)
        ladder.silent = set(devices)
        ladder.step()
        ladder.silent.clear()
        asked = [device for device in devices.values() if device.has_offer]
        if ladder.fleet.rows(Round)[-1].kind == "tune" and asked:
            break
        for device in asked:
            ladder.answer(device)
    offers = {device.name: device.offer() for device in asked}
    assert offers
    if is_paused:
        ladder.join("labeller", {"ant": range(4)}, trains=False, trains_classifier=True, budget_j_per_day=60.0)
        ladder.rest()
        assert "still learns new labels" in ladder.says()
    return offers


def is_cancelled(ladder: Ladder, name: str, offer: Offer) -> bool:
    ladder.fleet.clock.pass_(CHECK_EVERY_S)
    ladder.fleet.run()
    receipts = ladder.fleet.devices[name].take(Receipt)
    return any(each.task == offer.task and each.outcome == "refused" for each in receipts)


def finish(ladder: Ladder, name: str, offer: Offer, **manifest) -> None:
    device = ladder.fleet.devices[name]
    device.upload(offer, device.train(offer), loss=0.5, chunk_bytes=ONE_CHUNK, **manifest)
    assert device.receipt().outcome == "accepted"


def is_merged(ladder: Ladder, offer: Offer) -> bool:
    return any(row.task == offer.task and row.merged for row in ladder.fleet.rows(Update))


def has_failed(ladder: Ladder) -> bool:
    return any(row.ending == Ending.FAILED for row in ladder.fleet.rows(Round))


@pytest.mark.smoke
@open_or_paused
def test_a_lower_budget_cancels_only_the_task_of_an_older_agent(open_fleet: Opener, is_paused: bool) -> None:
    ladder = Ladder.of(open_fleet, RIGHT, "a")
    ladder.join_on_budget("b", 1e6)
    offers = training(ladder, is_paused=is_paused)
    for name in offers:
        device_changes.set_training_budget(ladder.fleet.shared, name, 0.0)
    assert is_cancelled(ladder, "a", offers["a"])
    assert not is_cancelled(ladder, "b", offers["b"])
    ladder.wake("a")
    finish(ladder, "b", offers["b"])
    ladder.rest()
    assert is_merged(ladder, offers["b"])
    assert not ladder.trainings()


@pytest.mark.scenario
@open_or_paused
def test_training_stops_when_nobody_needs_its_rung(open_fleet: Opener, is_paused: bool) -> None:
    ladder = Ladder.of(open_fleet, RIGHT | {"W8A8": (100,), "W4A4": (96,)}, "a")
    ladder.budget("a", 60)
    offer = training(ladder, is_paused=is_paused)["a"]
    fleet_commands.pause(ladder.fleet.context)
    for name in ladder.fleet.devices:
        ladder.budget(name, MAINS_J_PER_DAY)
    assert is_cancelled(ladder, "a", offer)
    fleet_commands.resume(ladder.fleet.context)
    ladder.rest()
    assert not has_failed(ladder)
    assert not ladder.trainings()


@pytest.mark.scenario
@open_or_paused
@pytest.mark.parametrize("has_update", [False, True])
def test_an_abort_holds_training_but_not_labels(open_fleet: Opener, is_paused: bool, has_update: bool) -> None:
    ladder = Ladder.of(open_fleet, RIGHT, "ab", extension_s=600.0)
    context = ladder.fleet.context
    offers = training(ladder, is_paused=is_paused)
    if has_update:
        finish(ladder, "b", offers["b"])
    number = fleet_commands.abort_round(context)
    assert rounds.resting_until(context, ladder.fleet.rows(Round)[number - 1]) == ladder.fleet.clock.wall() + 600
    assert is_cancelled(ladder, "a", offers["a"])
    ladder.label("a", cat=range(20))
    ladder.rest()
    assert "cat" in ladder.released().coverage
    assert ladder.says().startswith("Fine-tuning was aborted. It resumes in")
    assert not ladder.trainings()
    if is_paused:
        fleet_commands.resume(context)
    else:
        ladder.fleet.clock.pass_(600)
    training(ladder)
    assert is_merged(ladder, offers["b"]) == has_update


@pytest.mark.scenario
def test_declines_for_energy_are_no_failures_and_a_new_budget_ends_the_pause(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT, "")
    device = ladder.join_on_budget("a", 1e5)
    for attempt in range(MOST_FAILURES + 1):
        device.decline(training(ladder)["a"], 3600.0, DeclineReason.THROTTLED)
        ladder.rest()
        assert "a has put it off" in ladder.says()
        device_changes.set_budget(ladder.fleet.shared, "a", 2e5 + attempt)
    assert not has_failed(ladder)


@pytest.mark.scenario
def test_a_failed_training_is_a_problem_until_it_is_repeated_even_if_labels_arrive(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT)
    ladder.fleet.devices["a"].decline(training(ladder)["a"], 600.0, DeclineReason.TRAINING_FAILED)
    ladder.label("a", cat=range(20))
    ladder.rest()
    assert "cat" in ladder.released().coverage
    assert problems(ladder.fleet)[Kind.DECLINED].needs_attention
    ladder.fleet.clock.pass_(600)
    training(ladder)
    assert Kind.DECLINED not in problems(ladder.fleet)


@pytest.mark.scenario
def test_the_next_round_is_estimated_from_what_the_last_one_cost(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT, "a")
    device_changes.set_training_budget(ladder.fleet.shared, "a", 1500.0)
    finish(ladder, "a", training(ladder)["a"], energy_mj=900_000.0)
    ladder.rest()
    assert "about 938 J, and it has 600 J left" in ladder.says()


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("birth", "trains"),
    [
        ({"j_per_day": 1e5}, True),
        ({"j_per_day": 300}, False),
        ({"j_per_day": 1e5, "max_latency_ms": 60.0}, False),
        ({"j_per_day": 1e5, "max_latency_ms": 60.0, "training_budget_j_per_day": 1e4}, True),
    ],
    ids=["ample", "slow", "other rung", "training budget"],
)
def test_who_trains_beside_a_device_on_mains(open_fleet: Opener, birth: dict, trains: bool) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (98,), "W4A4": (100,)}, "")
    ladder.join("m", precisions=("W8A8",))
    ladder.join_on_budget("a", **birth)
    offers = training(ladder)
    assert ("a" in offers) == trains
    if not trains:
        ladder.fleet.devices["m"].decline(offers["m"], 3600.0, DeclineReason.THROTTLED)
        assert set(training(ladder)) == {"a"}


@pytest.mark.scenario
def test_the_fleets_limit_reserves_the_planned_answers(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90,)}, "", fleet_j_per_day=130.0)
    ladder.join("a", precisions=("W8A8",))
    ladder.rest()
    assert not ladder.trainings()
    assert 0 < ladder.waits(Why.FLEET_LIMIT).left_j <= 30


@pytest.mark.scenario
def test_training_stops_at_the_fleets_limit_and_goes_on_the_next_day(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90,)}, "", fleet_j_per_day=1000.0)
    ladder.join("a", precisions=("W8A8",))
    offer = training(ladder)["a"]
    assert not is_cancelled(ladder, "a", offer)
    with ladder.fleet.context.store.transaction() as session:
        history.add(session, ladder.fleet.clock.wall(), MAIN, "a", training_modelled_mj=900_000.0)
    assert is_cancelled(ladder, "a", offer)
    assert "fleet_j_per_day leaves 0.0 J today" in ladder.says()
    assert not has_failed(ladder)
    ladder.fleet.clock.pass_(DAY_S)
    assert training(ladder)
