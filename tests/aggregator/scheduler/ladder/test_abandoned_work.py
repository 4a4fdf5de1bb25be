"""An offer that was lost is repeated, and work that nobody waits for ends."""

from dataclasses import replace

import pytest
from support.fleets.fleet import TOPICS, Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.model_states import TrainingState
from bitfleet.aggregator.models import calibrating, quantizing
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.scheduler.ladder import requests, training_history
from bitfleet.protocol.wire.messages import Offer, Telemetry


def test_an_offer_is_repeated_until_the_device_works_on_it(open_fleet: Opener) -> None:
    fleet = Ladder.of(open_fleet, {"W8A8": (100,)}).fleet
    fleet.run()
    device = fleet.devices["a"]
    lost = device.offer()

    def offers_after(seconds: float, lifecycle: str, task: str = "") -> list[str]:
        fleet.clock.pass_(seconds)
        device.send(TOPICS.device("a", "tele"), Telemetry(lifecycle, task, 0.0, 0, 0, 0, 0.0))
        fleet.run()
        return [offer.task for offer in device.take(Offer)]

    assert offers_after(1, "idle") == []
    assert offers_after(30, "idle") == [lost.task]
    assert offers_after(300, "training", lost.task) == []
    fleet.clock.pass_(300)
    fleet.run()
    assert fleet.state() == "aborted"
    assert offers_after(30, "idle") == [lost.task]


@pytest.mark.smoke
def test_a_training_whose_request_is_cancelled_is_listed_as_stopped(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (100,), "W4A4": (80,)})
    context = ladder.fleet.context
    ladder.rest()
    requests.request_rung(context, "W4A4", train=True)
    ladder.until_training()
    requests.cancel_rung_request(context, "W4A4")
    ladder.rest()
    with context.store.reading() as session:
        (training,) = training_history.recent(session, context)
    assert training.state is TrainingState.STOPPED
    assert training.ended_at


@pytest.mark.scenario
def test_quantizing_that_fails_for_an_export_is_not_repeated(open_fleet: Opener, monkeypatch) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (100,)})
    ladder.rest()
    attempts = []
    monkeypatch.setattr(calibrating, "quantize", lambda task, _: attempts.append(task))
    requests.request_rung(ladder.fleet.context, "W4A4", once=True)
    for _ in range(3):
        ladder.step()
        ladder.fleet.clock.pass_(quantizing.RETRY_S)
    assert len(attempts) == 1
    assert ladder.activity("W4A4").code is Why.UNUSED


def test_a_request_can_be_cancelled_after_its_rung_has_left_the_ladder(open_fleet: Opener) -> None:
    context = Ladder.of(open_fleet, {}).fleet.context
    requests.request_rung(context, "W4A4")
    context.job = replace(context.job, precisions=(TOP,))
    requests.cancel_rung_request(context, "w4a4")
    with context.store.reading() as session:
        assert requests.requested_rungs(session) == {}
