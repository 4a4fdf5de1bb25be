"""Quarantine: manual and automatic, how it ends, and what a quarantined device may still do."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from support.fleets.fleet import JOB, Fleet, Opener, collecting, refused

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.queries.devices import device_detail
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.storage.tables import Update
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.wire.messages import ModelOffer, Offer, Outcome

NAMES = ("a", "b", "c", "d", "e", "f")


def scaled(tensors: Tensors) -> None:
    for name in tensors:
        if not name.endswith((".mean", ".variance")):
            tensors[name] *= np.float32(50)


def play(fleet: Fleet, *liars: str) -> None:
    """Run a round in which some devices scale their updates by 50."""
    fleet.run()
    fleet.clock.pass_(1.0)
    for name, device in fleet.devices.items():
        offers = device.take(Offer)
        if offers:
            device.upload(offers[-1], device.train(offers[-1], spoil=scaled if name in liars else len))
    fleet.run()


def lying(open_fleet: Opener, **job: Any) -> Fleet:
    fleet = open_fleet(replace(JOB, rounds=0, recipe="fp32", merge="clip:median", quarantine="2/3", **job))
    fleet.connected(*NAMES)
    return fleet


def invited(fleet: Fleet) -> set[str]:
    """Return the devices that have an offer in the open round."""
    fleet.run()
    return {name for name, device in fleet.devices.items() if device.has_offer}


def detail(fleet: Fleet, name: str) -> Any:
    with fleet.context.store.reading() as session:
        return device_detail(session, fleet.shared, name)


@pytest.mark.smoke
def test_one_strike_is_forgiven_and_two_of_three_are_not(open_fleet: Opener) -> None:
    fleet = lying(open_fleet)
    play(fleet, "a")
    assert invited(fleet) == set(NAMES)
    assert len(detail(fleet, "a").quarantine.causes) == 1
    play(fleet)
    play(fleet, "a")
    assert invited(fleet) == set(NAMES) - {"a"}
    found = detail(fleet, "a").quarantine
    assert found.reason.startswith("suspect updates in 2 of its last 3 rounds, the last: its update is far larger")
    assert [cause.round for cause in found.causes] == [1, 3]
    assert found.until == 0
    assert detail(fleet, "b").quarantine.causes == []


@pytest.mark.scenario
def test_nothing_is_quarantined_if_quarantine_is_off(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=0, recipe="fp32"))
    fleet.connected(*NAMES)
    for _ in range(3):
        play(fleet, "a")
    assert invited(fleet) == set(NAMES)
    assert len(detail(fleet, "a").quarantine.causes) == 3  # it is still marked as seen


@pytest.mark.scenario
def test_rejected_updates_are_strikes_and_late_ones_are_not(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=0, recipe="fp32", norm_limit=5.0, quarantine="2/2", quorum=0.1))
    (a, b) = fleet.connected("a", "b")
    for number in (1, 2):
        fleet.run()
        offer = a.offer()
        a.upload(offer, a.train(offer, spoil=scaled))
        refused(a, "norm")
        assert bool(fleet.device("a").quarantined) == (number == 2)
        b.deliver_update()
        fleet.run()
    assert invited(fleet) == {"b"}
    assert "norm of the update is" in detail(fleet, "a").quarantine.reason


@pytest.mark.scenario
def test_after_expiry_a_device_is_on_probation_and_one_strike_is_enough(open_fleet: Opener) -> None:
    fleet = lying(open_fleet, quarantine_rest_s=1000.0)
    play(fleet, "a")
    play(fleet, "a")
    assert invited(fleet) == set(NAMES) - {"a"}
    fleet.clock.pass_(1000.0)
    play(fleet)  # was open already
    assert "a" in invited(fleet)
    assert detail(fleet, "a").quarantine.on_probation
    play(fleet, "a")
    assert "a" not in invited(fleet)


@pytest.mark.scenario
def test_an_operator_quarantines_immediately_and_releases_without_strikes(open_fleet: Opener) -> None:
    fleet = lying(open_fleet)
    play(fleet, "a")
    assert invited(fleet) == set(NAMES)
    fleet_commands.shut_out(fleet.shared, "a", "lens is broken")
    play(fleet)
    assert "a" not in invited(fleet)
    assert detail(fleet, "a").quarantine.reason == "lens is broken"
    fleet.clock.pass_(1.0)
    fleet_commands.release(fleet.shared, "a")
    play(fleet)
    play(fleet, "a")
    assert "a" in invited(fleet)  # the strike before the release no longer counts
    assert not detail(fleet, "a").quarantine.on_probation


def test_a_quarantined_device_is_notified_and_keeps_its_model(open_fleet: Opener) -> None:
    """BF-082."""
    fleet, (a, b) = collecting(open_fleet, "a", "b")
    offer = a.offer()
    fleet_commands.shut_out(fleet.shared, "a", "lens is broken")
    a.upload(offer, a.train(offer))
    receipt = refused(a, "quarantined")
    assert receipt.reason == "device a is in quarantine: lens is broken"
    a.connect()
    fleet.deliver()
    assert a.take(Offer) == []
    b.deliver_update()
    fleet.run()
    assert fleet.accepted() == ["b"]
    assert a.take(ModelOffer)


@pytest.mark.scenario
def test_pending_updates_of_a_quarantined_device_are_left_out(open_fleet: Opener) -> None:
    fleet, (a, b) = collecting(open_fleet, "a", "b", recipe="fp32")
    offer = a.offer()
    payload = a.train(offer)
    a.upload(offer, payload)
    fleet_commands.shut_out(fleet.shared, "a", "lens is broken")
    a.announce(a.manifest(offer, payload))
    assert a.receipt().outcome is Outcome.ACCEPTED  # it was judged before
    b.deliver_update()
    fleet.run()
    alone, (other,) = collecting(open_fleet, "b", recipe="fp32")
    other.deliver_update()
    alone.run()
    assert fleet.model().to_bytes() == alone.model().to_bytes()


@pytest.mark.scenario
def test_quarantine_survives_a_restart_and_a_kill_while_merging_counts_nothing_twice(open_fleet: Opener) -> None:
    fleet = lying(open_fleet)
    play(fleet, "a")
    fleet.run()
    for name, device in fleet.devices.items():
        offer = device.offer()
        device.upload(offer, device.train(offer, spoil=scaled if name == "a" else len))
    fleet.until("validating")
    fleet.restart()
    assert fleet.device("a").quarantined
    fleet.run()
    assert sum(bool(row.doubt) for row in fleet.rows(Update)) == 2


@pytest.mark.parametrize(
    ("command", "fault"),
    [
        (lambda context: fleet_commands.release(context, "a"), Fault.CONFLICT),
        (lambda context: fleet_commands.release(context, "ghost"), Fault.NOT_FOUND),
        (lambda context: fleet_commands.shut_out(context, "ghost", "why"), Fault.NOT_FOUND),
        (lambda context: fleet_commands.shut_out(context, "a", ""), Fault.INVALID),
    ],
)
def test_invalid_commands_are_explained(fleet: Fleet, command: Any, fault: Fault) -> None:
    fleet.connected("a")
    with pytest.raises(CommandRefused) as told:
        command(fleet.context)
    assert told.value.fault is fault
