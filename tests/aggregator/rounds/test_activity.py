"""What the page and `status` show during a fleet's first minutes."""

from dataclasses import replace

import pytest
from support.fleets.fleet import Opener
from support.fleets.solved_fleet import SOLVED, joined, ready

from bitfleet.aggregator.rounds.activity import activity
from bitfleet.aggregator.rounds.kinds.solve import WAIT_S
from bitfleet.protocol.wire.messages import ModelOffer


@pytest.mark.smoke
def test_a_fleet_says_what_it_is_waiting_for(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(SOLVED, training_share=0.0))

    def told() -> str:
        with fleet.context.store.reading() as session:
            return activity(session, fleet.context)

    assert told() == "The network is being quantized at W8A8@8: 0% done."
    ready(fleet)
    assert told() == "The first round begins as soon as devices have pictures of two classes."
    a, _ = joined(fleet, "a", ant=range(20), bee=range(20)), joined(fleet, "b", ant=range(20))
    assert told() == "The first round is about to begin."
    fleet.run()
    assert told() == (
        "Round 1: 0 of 2 devices have sent sums over their pictures. It is waiting for a and b, 2 min at most."
    )
    a.deliver_update()
    fleet.clock.pass_(20.0)
    assert told() == "Round 1: 1 of 2 devices have sent sums over their pictures. It is waiting for b, 100 s at most."
    fleet.clock.pass_(WAIT_S + 1)
    fleet.run()
    assert told() == "Version 1 is on its way: 0 of 2 devices run it."
    for device in fleet.devices.values():
        device.say_birth(model_digest=device.take(ModelOffer)[-1].digest)
    assert told() == "The classifier of W8A8@8 is being fitted to the devices' pictures.", "b still owes its sums"
