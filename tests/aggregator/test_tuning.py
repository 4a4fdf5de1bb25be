"""The backbone of a solved classifier is trained if that may help, and is released only if it did."""

import time
from typing import Any

import pytest
from fleet import Fleet, Opener, ScriptedDevice
from solved_fleet import SOLVED, joined, ready, round_of, sums_of

from aggregator.api import queries
from aggregator.api.models import model_views
from aggregator.models import backbone, versions
from aggregator.rounds import closing, retention, solving
from aggregator.rounds.activity import activity
from aggregator.storage.disk_space import Keep
from aggregator.storage.tables import Model, Round
from protocol import feature_sums
from protocol.messages import Answers, ModelOffer, Offer
from protocol.method import STORED

PICTURES = {"ant": range(40), "bee": range(40)}


@pytest.fixture
def device(open_fleet: Opener) -> ScriptedDevice:
    """A device whose solved classifier makes some mistakes, and which has time to train."""
    fleet = ready(open_fleet(SOLVED))
    device = joined(fleet, "a", **PICTURES)
    device.say_birth(codecs=(*device.birth["codecs"], STORED))
    round_of(fleet)
    judge(device)
    return device


def judge(device: ScriptedDevice, **birth: Any) -> None:
    found = (Answers(0, 0, 39), Answers(0, 1, 1), Answers(1, 1, 40))
    rated = bytes.fromhex(device.fleet.rows(Model)[-1].held_out)
    device.say_birth(**({"rated": rated, "answers": found} | birth))


def next_offer(fleet: Fleet, after_s: float = 100 * solving.PACE_S) -> Offer | None:
    """Return the device's next offer, by default after its pause between trainings."""
    (device,) = fleet.devices.values()
    fleet.clock.pass_(after_s)
    fleet.run()
    return next((message for message in device.inbox if isinstance(message, Offer)), None)


def tried(fleet: Fleet, noise: float) -> str:
    """Train a backbone whose features have this much noise, solve its classifier, and return the training method."""
    (device,) = fleet.devices.values()
    offer = next_offer(fleet)
    assert offer is not None
    with fleet.context.store.reading() as session:
        assert "0 of 1 devices have sent trained layers" in activity(session, fleet.context)
    device.deliver_update()
    fleet.until("announced")  # stop here, since the next round opens as soon as a thread has quantized the layers
    with fleet.context.store.reading() as session:
        on_trial = versions.on_trial(session)
        assert activity(session, fleet.context).startswith("Layers were trained.")
        listed = model_views(session, fleet.context).rows
    assert on_trial is not None
    assert max(model.version for model in listed) == fleet.version()
    with pytest.raises(KeyError):
        closing.roll_back(fleet.context, on_trial.version, "tried out")
    assert on_trial.version == offer.round > fleet.version(), "no device runs it yet"
    source = device.birth["source"]
    device.add_up = lambda offer: feature_sums.encode(
        sums_of(PICTURES, offer.classes, {}, noise), offer.backbone, source
    )
    fleet.clock.pass_(solving.PACE_S)
    while not next_offer(fleet, after_s=0):
        time.sleep(0.01)  # the layers are quantized
    assert device.deliver_update().outcome == "accepted"
    fleet.run()
    return offer.method


def test_better_layers_are_released_and_trained_further(device: ScriptedDevice) -> None:
    fleet = device.fleet
    assert tried(fleet, noise=10) == "fp32+stored+last"
    assert (fleet.version(), fleet.state()) == (3, "announced")
    assert device.take(ModelOffer)[-1].version == 3
    newest = fleet.rows(Model)[-1]
    with fleet.context.store.reading() as session:
        assert backbone.is_trained(session, newest.backbone)
    judge(device)
    assert tried(fleet, noise=5) == "fp32+stored+last"
    assert fleet.version() == 5


def test_layers_that_are_no_better_are_dropped_and_training_pauses(device: ScriptedDevice) -> None:
    fleet, before = device.fleet, device.fleet.model().to_bytes()
    assert [tried(fleet, noise=20), tried(fleet, noise=30)] == ["fp32+stored+last", "fp32+stored+body"]
    assert (fleet.version(), fleet.model().to_bytes()) == (1, before)
    assert "no better on held-back pictures" in fleet.rows(Round)[-1].note
    assert next_offer(fleet) is None
    assert {offer.version for offer in device.take(ModelOffer)} <= {1}


def test_rejected_layers_do_not_displace_the_files_of_the_released_version(device: ScriptedDevice) -> None:
    fleet = device.fleet
    tried(fleet, noise=20)
    tried(fleet, noise=30)
    fleet.shared.keep = Keep(rounds=1, mb=0)
    retention.remove_old(fleet.shared)
    released = fleet.rows(Model)[1]
    assert released.digest in fleet.shared.blobs
    assert released.held_out in fleet.shared.blobs


def test_a_device_with_contradicting_labels_trains_no_layers(device: ScriptedDevice) -> None:
    fleet = device.fleet
    joined(fleet, "b", ant=range(40, 80), bee=range(40, 80))
    wrong = joined(fleet, "wrong", {"ant": "bee", "bee": "ant"}, ant=range(80, 90), bee=range(80, 90))
    wrong.say_birth(codecs=device.birth["codecs"])
    round_of(fleet)
    judge(device)
    fleet.clock.pass_(100 * solving.PACE_S)
    fleet.run()
    assert device.take(Offer)[-1].method == "fp32+stored+last"
    assert not wrong.take(Offer)


def test_nothing_is_trained_if_all_is_correct_or_a_device_is_away(device: ScriptedDevice) -> None:
    judge(device, answers=(Answers(0, 0, 40), Answers(1, 1, 40)))
    assert next_offer(device.fleet) is None
    judge(device)
    (other,) = device.fleet.join("b")
    other.birth = device.birth | {"answers": (), "rated": b""}
    other.add_up, other.samples = device.add_up, device.samples
    other.connect()
    round_of(device.fleet)
    other.say_state("offline")
    judge(device)
    device.fleet.clock.pass_(100 * solving.PACE_S)
    device.fleet.run()
    assert not device.take(Offer)


def test_a_fleet_that_cannot_train_layers_continues_with_what_it_has(device: ScriptedDevice) -> None:
    fleet, methods = device.fleet, []
    for _ in range(2):
        offer = next_offer(fleet)
        assert offer is not None
        methods.append(offer.method)
        device.decline(offer)
        fleet.run()
        device.take(Offer)
        assert (fleet.state(), fleet.rows(Round)[-1].note) == ("aborted", "no device has trained layers")
    assert methods == ["fp32+stored+last", "fp32+stored+body"]
    assert next_offer(fleet) is None


def test_new_pictures_do_not_wait_for_training(device: ScriptedDevice) -> None:
    fleet = device.fleet
    training = next_offer(fleet)
    assert training is not None
    assert training.method
    device.take(Offer)
    more = joined(fleet, "b", ant=range(40, 60), bee=range(40, 60))
    judge(device)
    fleet.clock.pass_(solving.PACE_S)
    fleet.run()
    assert "pictures have changed" in fleet.rows(Round)[training.round - 1].note
    assert more.deliver_update().outcome == "accepted"
    fleet.run()
    assert fleet.version() == training.round + 1


def test_a_device_is_listed_between_joining_and_connecting(device: ScriptedDevice) -> None:
    device.fleet.join("new")
    with device.fleet.context.store.reading() as session:
        assert [view.id for view in queries.device_views(session, device.fleet.shared).rows] == ["a", "new"]
