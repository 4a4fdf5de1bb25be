"""Base models sent as steps: chains survive restarts and lost files, and devices can return after a long time."""

from dataclasses import replace

import pytest
from compatibility.golden import RECIPES
from support.fleets.fleet import JOB, Fleet, Opener, collecting

from bitfleet.aggregator.models.base_models import first_recipe
from bitfleet.aggregator.planner.bits.policy import Downlink
from bitfleet.aggregator.storage.tables import BaseStep
from bitfleet.protocol.codec.payload import Content, decode
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.model.base_model import apply_step, cheapest, state_of
from bitfleet.protocol.wire.messages import Offer, Status

DELTA = replace(JOB, downlink="delta:stc:0.01", rounds=0)


def followed(fleet: Fleet, offer: Offer, held: dict[bytes, bytes]) -> bytes:
    """Rebuild the base as a device with these states would, without downloading the whole model."""
    steps = cheapest(offer.steps, offer.base, offer.base_bytes, held)
    assert steps
    state = held.get(steps[0].before)
    for step in steps:
        payload = fleet.shared.blobs.get(step.digest.hex())
        assert len(payload) == step.payload_bytes
        state = state_of(payload) if state is None else apply_step(state, payload)
    assert state is not None
    return state


def next_offer(fleet: Fleet, name: str) -> Offer:
    """Complete the open round, if there is one, and return the next round's offer."""
    fleet.run()
    offer = fleet.devices[name].offer()
    for device in fleet.devices.values():
        if device.name == name or device.inbox:
            chosen = offer if device.name == name else device.offer()
            device.upload(chosen, device.train(chosen))
    fleet.deliver()
    return offer


def whole(fleet: Fleet, offer: Offer) -> bytes:
    return fleet.shared.blobs.get(offer.base.hex())


@pytest.fixture
def fleet(open_fleet: Opener) -> Fleet:
    return open_fleet(DELTA)


def test_the_first_base_needs_no_previous_state_and_half_the_bytes(fleet: Fleet) -> None:
    """BF-028."""
    fleet.connected("a")
    offer = next_offer(fleet, "a")
    (step,) = offer.steps
    assert step.before == b""
    assert step.payload_bytes < 0.6 * offer.base_bytes
    assert followed(fleet, offer, {}) == whole(fleet, offer)


def test_the_next_base_is_a_step_with_the_changes(fleet: Fleet) -> None:
    """BF-028, BF-029."""
    fleet.connected("a")
    first, second = next_offer(fleet, "a"), next_offer(fleet, "a")
    last = second.steps[-1]
    assert last.before == first.base
    assert decode(fleet.shared.blobs.get(last.digest.hex())).header.content is Content.DELTA
    assert last.payload_bytes < 0.1 * second.base_bytes
    assert followed(fleet, second, {first.base: whole(fleet, first)}) == whole(fleet, second)


@pytest.mark.scenario
def test_a_device_that_missed_twenty_rounds_catches_up_to_the_same_bits(open_fleet: Opener) -> None:
    """BF-028, BF-029: the missed steps are kept, and are smaller than the whole model."""
    fleet = open_fleet(replace(DELTA, downlink="delta:klt:0.1", export_every=100))
    fleet.connected("a")
    first = next_offer(fleet, "a")
    held = {first.base: whole(fleet, first)}
    for _ in range(20):
        next_offer(fleet, "a")
    offer = next_offer(fleet, "a")
    assert offer.round == first.round + 21
    assert followed(fleet, offer, held) == whole(fleet, offer)


@pytest.mark.scenario
def test_steps_larger_than_the_whole_model_are_not_offered(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(DELTA, downlink="delta:uniform:8"))
    fleet.connected("a")
    for _ in range(8):
        offer = next_offer(fleet, "a")
        assert sum(step.payload_bytes for step in offer.steps) < offer.base_bytes
    assert len(offer.steps) < 8


def test_devices_of_one_precision_share_every_step(fleet: Fleet) -> None:
    a, b = fleet.connected("a", "b")
    (c,) = fleet.connected("c", precisions=("W2A8",))
    fleet.run()
    one, other, third = a.offer(), b.offer(), c.offer()
    assert one.steps == other.steps
    assert one.steps != third.steps
    assert len(fleet.rows(BaseStep)) == 2


def test_a_restart_continues_the_chain(fleet: Fleet) -> None:
    fleet.connected("a")
    first = next_offer(fleet, "a")
    fleet.restart()
    second = next_offer(fleet, "a")
    assert second.steps[-1].before == first.base


def test_a_lost_state_begins_a_new_chain(fleet: Fleet) -> None:
    """A lost file costs extra traffic, but the round still succeeds."""
    fleet.connected("a")
    first = next_offer(fleet, "a")
    fleet.shared.blobs.path(first.base.hex()).unlink()
    second = next_offer(fleet, "a")
    (step,) = second.steps
    assert step.before == b""
    assert followed(fleet, second, {}) == whole(fleet, second)


def test_a_base_requested_again_in_its_round_is_the_same(open_fleet: Opener) -> None:
    """A starved round offers the same state to devices that arrive later."""
    fleet, (a,) = collecting(open_fleet, "a", downlink=DELTA.downlink)
    offer = a.offer()
    a.say_state(Status.OFFLINE)
    for wait_s in (100.0, 20.0, 20.0):
        fleet.clock.pass_(wait_s)
        fleet.run()
    (b,) = fleet.connected("b")
    fleet.run()
    again = b.offer()
    assert (again.round, again.base, again.steps) == (offer.round, offer.base, offer.steps)
    assert len(fleet.rows(BaseStep)) == 1


def test_the_calibration_round_has_the_model_itself(open_fleet: Opener) -> None:
    """Calibration must measure the model that is exported, and a step only approximates it."""
    fleet = open_fleet(replace(DELTA, rounds=1, calibrate_last=True))
    fleet.connected("a")
    next_offer(fleet, "a")
    offer = next_offer(fleet, "a")
    assert (offer.epochs, offer.steps) == (0, ())
    assert decode(whole(fleet, offer)).header.recipe == "half"


@pytest.mark.parametrize("text", ["sign", "delta:ef+sign", "delta:", "delta:dgc+topk:0.1", "eden:2"])
def test_an_invalid_downlink_is_rejected(text: str) -> None:
    with pytest.raises(Unsupported, match=r"downlink|recipe"):
        Downlink.parse(text)


@pytest.mark.parametrize(
    "text", ["fp32", "half", "uniform:8", "delta:eden:2", "delta:stc:0.01+rc", "delta:step:0.0005+rc", "delta:klt:0.02"]
)
def test_a_downlink_is_printed_as_it_was_parsed(text: str) -> None:
    assert str(Downlink.parse(text)) == text


@pytest.mark.parametrize("text", RECIPES)
def test_there_is_a_first_step_before_steps_of_any_recipe(text: str) -> None:
    recipe = first_recipe(Recipe.parse(text))
    assert Recipe.parse(str(recipe)) == recipe
