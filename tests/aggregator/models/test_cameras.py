"""BF-153: a device with a camera gets the network before it can classify."""

import pytest
from support.fleets.fleet import Fleet, Opener
from support.fleets.solved_fleet import SOLVED, has, ready, round_of

from bitfleet.aggregator.models import deployed
from bitfleet.protocol.wire.messages import ModelOffer

CAMERA = {"camera": "https://door.local:8710/", "samples": 0, "trains": False}


def running(fleet: Fleet) -> list[int]:
    with fleet.context.store.reading() as session:
        return [each.version for each in deployed.in_fleet(session, fleet.context)]


@pytest.mark.smoke
def test_a_camera_gets_the_first_version_whenever_it_joins(open_fleet: Opener) -> None:
    fleet = open_fleet(SOLVED)
    early, other = fleet.join("early", "other")
    early.say_birth(**CAMERA)
    other.connect()
    ready(fleet)
    (late,) = fleet.join("late")
    late.say_birth(**CAMERA)
    fleet.run()
    (offer,), (same,) = early.take(ModelOffer), late.take(ModelOffer)
    assert (offer.version, offer.held_out, offer.digest) == (0, b"", same.digest)
    assert not other.take(ModelOffer)

    late.say_birth(**CAMERA, model_digest=offer.digest)
    fleet.run()
    assert running(fleet) == [], "a network without classes is not shown as a model that devices run"
    has(other, ant=range(20), bee=range(20))
    round_of(fleet)
    assert [each.version for each in late.take(ModelOffer)] == [1]
