"""Rounds in which devices send sums over their pictures, and the resulting models with and without some of them."""

from dataclasses import replace
from hashlib import sha256

import pytest
from support.fleets.api_contexts import api_context_of, client_of
from support.fleets.fleet import JOB, STRAIGHT, TOPICS, Fleet, Opener, refused
from support.fleets.solved_fleet import SOLVED, has, joined, layer, ready, right, round_of

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.models import classes
from bitfleet.aggregator.rounds.kinds import solve
from bitfleet.aggregator.scheduler.ladder import label_check, wanted_sums
from bitfleet.aggregator.scheduler.ladder.forgetting import Forgotten
from bitfleet.aggregator.storage import uploads
from bitfleet.aggregator.storage.tables import DeviceSums, Model, Update
from bitfleet.protocol.model import patch
from bitfleet.protocol.wire.messages import TELEMETRY_S, ModelOffer, Need, Telemetry

pytestmark = pytest.mark.quick


@pytest.fixture
def fleet(open_fleet: Opener) -> Fleet:
    return ready(open_fleet(SOLVED))


@pytest.mark.smoke
def test_every_device_has_a_model_after_the_first_round(open_fleet: Opener) -> None:
    fleet = ready(open_fleet(replace(SOLVED, precisions=JOB.precisions)))
    a, b = joined(fleet, "a", ant=range(20), bee=range(20)), joined(fleet, "b", cat=range(20))
    assert not a.take(ModelOffer), "a network without classes is no model to run"
    round_of(fleet)
    assert fleet.states() == STRAIGHT
    (offer,), (other,) = a.take(ModelOffer), b.take(ModelOffer)
    assert (offer.version, offer.digest, offer.held_out) == (1, other.digest, other.held_out)
    assert fleet.shared.blobs.path(offer.held_out.hex()).stat().st_size == offer.held_out_bytes
    assert right(fleet, ant=range(99, 140), bee=range(99, 140), cat=range(99, 140)) > 0.95
    fleet.clock.pass_(3600)
    fleet.run()
    assert fleet.states(2) == [], "there is nothing new to learn"


@pytest.mark.scenario
def test_the_layer_is_that_of_all_pictures_on_one_device(fleet: Fleet, open_fleet: Opener) -> None:
    joined(fleet, "a", ant=range(20), bee=range(7))
    joined(fleet, "b", bee=range(7, 20))
    joined(fleet, "c", cat=range(20))
    round_of(fleet)
    other = ready(open_fleet(SOLVED))
    joined(other, "one", ant=range(20), bee=range(20), cat=range(20))
    round_of(other)
    assert layer(fleet) == layer(other)


@pytest.mark.scenario
def test_a_class_may_come_later(fleet: Fleet) -> None:
    device = joined(fleet, "a", ant=range(20), bee=range(20))
    round_of(fleet)
    has(device, ant=range(20), bee=range(20), fox=range(5))
    round_of(fleet)
    assert list(layer(fleet)) == ["ant", "bee", "fox"]
    assert right(fleet, fox=range(99, 140)) > 0.9


@pytest.mark.scenario
def test_a_class_that_comes_during_a_round_is_learned_in_the_next(fleet: Fleet) -> None:
    """The device's sums already name its new pictures, but leave out the class that their offer lacked."""
    device = joined(fleet, "a", ant=range(20), bee=range(20))
    fleet.run()
    offer = device.offer()
    has(device, ant=range(20), bee=range(20), fox=range(5))
    fleet.run()
    device.upload(offer, device.add_up(offer), samples=40, loss=0.0, accuracy=0.0)
    assert device.receipt().outcome == "accepted"
    device.inbox.clear()
    fleet.run()
    round_of(fleet)
    assert right(fleet, fox=range(99, 140)) > 0.9


@pytest.mark.scenario
def test_corrected_labels_replace_the_old_ones(fleet: Fleet) -> None:
    device = joined(fleet, "a", {"bee": "ant", "ant": "bee"}, ant=range(20), bee=range(20), cat=range(20))
    round_of(fleet)
    assert right(fleet, ant=range(99, 140)) < 0.1
    has(device, ant=range(20), bee=range(20), cat=range(20))
    round_of(fleet)
    assert right(fleet, ant=range(99, 140)) > 0.9


@pytest.mark.scenario
def test_contradicting_labels_are_left_out_and_named(fleet: Fleet, open_fleet: Opener) -> None:
    for name in ("a", "b", "c"):
        joined(fleet, name, ant=range(20), bee=range(20), cat=range(20))
    joined(fleet, "wrong", {"ant": "bee", "bee": "cat", "cat": "ant"}, ant=range(20), bee=range(20), cat=range(20))
    round_of(fleet)
    assert {row.device: row.doubt for row in fleet.rows(DeviceSums) if row.doubt} == {"wrong": label_check.CONTRADICTS}
    other = ready(open_fleet(SOLVED))
    for name in ("a", "b", "c"):
        joined(other, name, ant=range(20), bee=range(20), cat=range(20))
    round_of(other)
    assert layer(fleet) == layer(other)


@pytest.mark.scenario
def test_a_removed_device_leaves_no_trace_in_the_model(fleet: Fleet, open_fleet: Opener) -> None:
    joined(fleet, "a", ant=range(20), bee=range(20))
    joined(fleet, "b", ant=range(50, 80), cat=range(20))
    round_of(fleet)
    fleet_commands.revoke(fleet.shared, "b")
    del fleet.devices["b"]
    fleet.run()
    assert fleet.version() == 1, "what a removed device taught stays"
    (row,) = [row for row in fleet.rows(DeviceSums) if row.device == "b"]
    assert fleet_commands.forget(fleet.shared, "b") == Forgotten(50, trained_rounds=0, before=None, first_version=1)
    assert row.digest not in fleet.shared.blobs
    round_of(fleet)
    other = ready(open_fleet(SOLVED))
    joined(other, "a", ant=range(20), bee=range(20))
    round_of(other)
    names = ("ant", "bee")
    assert [layer(fleet)[name] for name in names] == [layer(other)[name] for name in names]


@pytest.mark.scenario
def test_a_device_that_leaves_blocks_nobody(fleet: Fleet) -> None:
    joined(fleet, "a", ant=range(20), bee=range(20))
    slow = joined(fleet, "b", cat=range(20))
    fleet.run()
    fleet.devices["a"].deliver_update()
    fleet.run()
    assert fleet.state() == "collecting"
    fleet.clock.pass_(solve.WAIT_S + 1)
    fleet.run()
    assert fleet.version() == 1
    slow.inbox.clear()
    slow.connect()
    fleet.run()
    assert slow.deliver_update().outcome == "accepted", "what it computed meanwhile is not lost"
    round_of(fleet)
    assert fleet.version() == 2
    assert right(fleet, cat=range(99, 140)) > 0.9


@pytest.mark.scenario
def test_a_lone_device_that_needs_longer_makes_a_model_as_soon_as_it_has_answered(fleet: Fleet) -> None:
    device = joined(fleet, "a", ant=range(20), bee=range(20))
    fleet.run()
    fleet.clock.pass_(solve.WAIT_S + 1)
    fleet.run()
    assert fleet.state() == "aborted"
    device.deliver_update()
    fleet.clock.pass_(wanted_sums.PACE_S)
    fleet.run()
    assert fleet.version() == 2


@pytest.mark.scenario
def test_sums_for_another_backbone_or_task_are_rejected(fleet: Fleet) -> None:
    device = joined(fleet, "a", ant=range(20), bee=range(20))
    fleet.run()
    offer = device.offer()
    cut_off = device.add_up(replace(offer, backbone=bytes(32)))[:-1]  # which is noticed once it is unpacked
    device.upload(offer, cut_off, loss=0.0, accuracy=0.0)
    assert "sums over the features of 000000000000" in refused(device, "malformed").reason


@pytest.mark.scenario
def test_nobody_can_fetch_sums(fleet: Fleet) -> None:
    """Anybody who knows a blob's digest can download it, and viewers see digests in the list of updates."""
    joined(fleet, "a", ant=range(20), bee=range(20))
    round_of(fleet)
    (update,) = fleet.rows(Update)
    assert update.digest in fleet.shared.blobs
    with client_of(api_context_of(fleet)) as client:
        assert client.get(f"/api/v1/blobs/{update.digest}").status_code == 404


@pytest.mark.scenario
def test_one_class_makes_no_model(fleet: Fleet) -> None:
    joined(fleet, "a", ant=range(20))
    round_of(fleet)
    assert fleet.version() == 0


@pytest.mark.scenario
def test_two_names_of_one_class_are_learned_as_one(fleet: Fleet, open_fleet: Opener) -> None:
    joined(fleet, "a", ant=range(20), bee=range(20))
    joined(fleet, "b", {"ant": "emmet"}, ant=range(20, 30))
    round_of(fleet)
    assert list(layer(fleet)) == ["ant", "bee", "emmet"]
    classes.change_class(fleet.context, "emmet", same_as="ant")
    round_of(fleet)
    other = ready(open_fleet(SOLVED))
    joined(other, "a", ant=range(20), bee=range(20))
    joined(other, "b", ant=range(20, 30))
    round_of(other)
    assert layer(fleet) == layer(other)


@pytest.mark.scenario
def test_a_round_waits_while_a_slow_device_reports_progress(fleet: Fleet) -> None:
    joined(fleet, "a", ant=range(20), bee=range(20))
    slow = joined(fleet, "slow", cat=range(20))
    fleet.run()
    fleet.devices["a"].deliver_update()
    task = slow.offer().task

    def report(*fractions: float) -> str:
        for fraction in fractions:
            slow.send(TOPICS.device("slow", "tele"), Telemetry("TRAINING", task, fraction, 0, 0, 0, 0.0))
            fleet.clock.pass_(TELEMETRY_S)
            fleet.run()
        return fleet.state()

    assert report(*(tenths / 10 for tenths in range(10))) == "collecting"
    assert report(0.9, 0.9, 0.9) == "announced"


@pytest.mark.scenario
def test_many_sums_are_requested_a_few_at_a_time(fleet: Fleet, monkeypatch) -> None:
    monkeypatch.setattr(uploads, "BURST_BYTES", 1)
    devices = [joined(fleet, name, ant=range(20), bee=range(20)) for name in "abc"]
    fleet.run()
    offers = {device.name: device.offer() for device in devices}

    def asked() -> str:
        fleet.deliver()
        return "".join(device.name for device in devices if device.take(Need))

    def announce(device) -> None:
        device.announce(device.manifest(offers[device.name], device.add_up(offers[device.name])))

    for device in devices:
        announce(device)
    assert asked() == "a"
    devices[0].upload(offers["a"], devices[0].add_up(offers["a"]), loss=0.0, accuracy=0.0)
    assert asked() == "ab"
    fleet.clock.pass_(uploads.BURST_S)
    announce(devices[2])
    assert asked() == "c", "a device that does not send holds nobody up"


@pytest.mark.scenario
def test_a_version_stores_and_sends_only_what_has_changed(open_fleet: Opener) -> None:
    """BF-159."""
    fleet = ready(open_fleet(replace(SOLVED, architecture="cnn4:width=0.25,input=1x32x32,classes=12")))
    device = joined(fleet, "a", ant=range(20), bee=range(20))
    round_of(fleet)
    has(device, ant=range(21), bee=range(20))
    round_of(fleet)
    old, new = (offer.digest.hex() for offer in device.take(ModelOffer)[-2:])
    assert fleet.shared.blobs.file(fleet.rows(Model)[-1].digest).suffix == ".patch"
    with client_of(api_context_of(fleet)) as client:
        base, whole, small = (client.get(f"/api/v1/blobs/{path}").content for path in (old, new, f"{new}/patch/{old}"))
        assert sha256(whole).hexdigest() == new, "older agents get the whole file"
        assert patch.apply(base, small, len(whole)) == whole
        assert len(small) < len(whole) / 4
        assert client.get(f"/api/v1/blobs/{new}", headers={"Range": "bytes=100-"}).content == whole[100:]
        assert client.get(f"/api/v1/blobs/{new}", headers={"Range": f"bytes={len(whole)}-"}).status_code == 416
        sums = fleet.rows(DeviceSums)[0].digest
        for path in (f"{new}/patch/{'0' * 64}", f"{sums}/patch/{old}", f"{new}/patch/{sums}", f"{new}/patch/x"):
            assert client.get(f"/api/v1/blobs/{path}").status_code == 404
