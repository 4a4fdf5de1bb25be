"""A device is online only if it was heard from recently, and rounds continue without devices that are gone."""

from dataclasses import replace

import pytest
from support.fleets.fleet import JOB, TOPICS, Fleet, Opener, ScriptedDevice, collecting
from support.fleets.solved_fleet import SOLVED, joined, ready

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.devices import liveness
from bitfleet.aggregator.rounds import closing
from bitfleet.aggregator.rounds.activity import activity
from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.transport.mqtt.presence import GRACE_S
from bitfleet.protocol.errors import Refusal
from bitfleet.protocol.wire.messages import Offer, State, Status, Telemetry

PATIENT = {"deadline_s": 3600.0, "extension_s": 600.0}


def report(device: ScriptedDevice, lifecycle: str = "idle", at_s: float | None = None) -> None:
    device.send(TOPICS.device(device.name, "tele"), Telemetry(lifecycle, "", 0.0, 1, 1, 0, 0.0), at_s=at_s)


def wait(fleet: Fleet, seconds: float) -> None:
    fleet.clock.pass_(seconds)
    liveness.expire(fleet.shared, fleet.clock.steady_s)
    fleet.run()


def restart(fleet: Fleet, *, own_broker: bool = True) -> None:
    fleet.restart()
    liveness.start(fleet.shared, own_broker=own_broker)
    fleet.shared.presence.on_connected()


def doing(fleet: Fleet) -> str:
    with fleet.context.store.reading() as session:
        return activity(session, fleet.context)


@pytest.mark.parametrize(("lifecycle", "status"), [("training", "online"), ("sleeping", "sleeping")])
def test_a_silent_device_is_offline_until_it_speaks_again(fleet: Fleet, lifecycle: str, status: str) -> None:
    (a,) = fleet.connected("a")
    report(a)
    fleet.clock.wall_s += 30 * 3600
    wait(fleet, 74)
    assert fleet.device("a").status == "online"
    wait(fleet, 1)
    assert fleet.device("a").status == "offline"
    report(a, lifecycle)
    assert fleet.device("a").status == status


def test_telemetry_handled_after_the_will_does_not_revive_a_device(fleet: Fleet) -> None:
    (a,) = fleet.connected("a")
    arrived_s = fleet.clock.steady_s
    a.say_state(Status.OFFLINE)
    wait(fleet, 5)
    report(a, at_s=arrived_s)
    assert fleet.device("a").status == "offline"


def test_a_will_that_could_not_be_stored_counts_later(fleet: Fleet) -> None:
    (a,) = fleet.connected("a")

    def fail_to_store() -> None:
        with fleet.shared.store.together():
            a.say_state(Status.OFFLINE)
            raise OSError("disk full")

    with pytest.raises(OSError, match="disk full"):
        fail_to_store()
    assert fleet.device("a").status == "online"
    wait(fleet, 5)
    assert fleet.device("a").status == "offline"


@pytest.mark.parametrize(
    ("reports", "own_broker", "status"), [(True, False, "offline"), (False, True, "offline"), (False, False, "online")]
)
def test_a_retained_state_counts_only_without_other_evidence(
    fleet: Fleet, status: str, *, reports: bool, own_broker: bool
) -> None:
    (a,), topic = fleet.connected("a"), TOPICS.device("a", "state")
    if reports:
        report(a)
    retained = a.send(topic, State(Status.ONLINE, a.session))
    restart(fleet, own_broker=own_broker)
    handlers.on_message(fleet.shared, topic, retained, retained=True)
    assert fleet.device("a").status == status


def test_after_a_restart_a_round_asks_the_devices_that_came_back(fleet: Fleet) -> None:
    a, b, _ = fleet.connected("a", "b", "c")
    restart(fleet)
    a.connect()
    wait(fleet, 30)
    assert "is waiting to hear from its devices" in doing(fleet)
    report(b)
    wait(fleet, 15)
    assert fleet.tasks().keys() == {"a", "b"}


def test_a_round_with_its_quorum_closes_without_a_device_that_is_gone(open_fleet: Opener) -> None:
    fleet, (a, b) = collecting(open_fleet, "a", "b", **PATIENT)
    b.say_state(Status.OFFLINE)
    assert doing(fleet).endswith("It is waiting for a, 60 min at most. b went offline.")
    a.deliver_update()
    wait(fleet, GRACE_S - 10)
    assert doing(fleet).endswith("It is waiting for b to come back online, 10 s at most.")
    wait(fleet, 10)
    assert fleet.state() == "announced"


def test_devices_are_not_marked_offline_while_the_broker_is_down(open_fleet: Opener) -> None:
    fleet, (a, b) = collecting(open_fleet, "a", "b", **PATIENT)
    a.deliver_update()
    fleet.shared.presence.on_disconnected()
    wait(fleet, 600)
    fleet.shared.presence.on_connected()
    wait(fleet, 30)
    assert (fleet.device("b").status, fleet.state()) == ("offline", "collecting")
    b.connect()
    b.deliver_update()
    assert fleet.accepted() == ["a", "b"]


@pytest.mark.parametrize("per_round", [0, 1])
def test_a_round_without_quorum_is_offered_to_one_substitute_after_another(open_fleet: Opener, per_round: int) -> None:
    fleet, (a,) = collecting(open_fleet, "a", per_round=per_round, **PATIENT)
    a.say_state(Status.OFFLINE)
    (b,) = fleet.connected("b")
    wait(fleet, GRACE_S)
    assert b.offer().round == 1
    (c,) = fleet.connected("c")
    fleet_commands.revoke(fleet.shared, "b")
    fleet.run()
    c.deliver_update()
    fleet.run()
    assert (fleet.state(), fleet.accepted()) == ("announced", ["c"])


def test_a_starved_round_asks_a_device_as_soon_as_it_is_back(open_fleet: Opener) -> None:
    fleet, (a,) = collecting(open_fleet, "a", **PATIENT)
    first = a.offer()
    a.say_state(Status.OFFLINE)
    wait(fleet, GRACE_S)
    assert doing(fleet).endswith("is waiting for another device to become ready, and will retry in 10 min.")
    with fleet.context.store.reading() as session:
        assert closing.is_stalled(session, fleet.context, 0)
    a.connect()
    fleet.run()
    assert (fleet.state(), a.offer().task) == ("collecting", first.task)
    with fleet.context.store.reading() as session:
        assert not closing.is_stalled(session, fleet.context, 1)


@pytest.mark.parametrize(("min_devices", "state"), [(1, "announced"), (2, "starved")])
def test_a_fleet_that_lost_most_devices_continues_with_the_rest(
    open_fleet: Opener, min_devices: int, state: str
) -> None:
    fleet, (a, *others) = collecting(open_fleet, "a", "b", "c", min_devices=min_devices, **PATIENT)
    a.deliver_update()
    for device in others:
        device.say_state(Status.OFFLINE)
    wait(fleet, GRACE_S)
    assert fleet.state() == "starved"
    wait(fleet, 600)
    assert fleet.state() == state


def test_a_classifier_is_solved_without_a_device_that_is_gone(open_fleet: Opener) -> None:
    fleet = open_fleet(SOLVED)
    ready(fleet)
    a, b = joined(fleet, "a", ant=range(20), bee=range(20)), joined(fleet, "b", ant=range(20))
    fleet.run()
    a.deliver_update()
    b.say_state(Status.OFFLINE)
    wait(fleet, GRACE_S)
    assert fleet.version() == 1


def test_a_revoked_device_learns_it_when_it_connects(fleet: Fleet) -> None:
    (a,) = fleet.connected("a")
    fleet_commands.revoke(fleet.shared, "a")
    a.connect()
    assert a.receipt().code is Refusal.REVOKED


@pytest.mark.scenario
def test_devices_take_turns_within_the_limit_of_a_rounds_bytes(open_fleet: Opener) -> None:
    _, (probe,) = collecting(open_fleet, "a")
    fleet = open_fleet(replace(JOB, rounds=2, fleet_uplink_bytes=len(probe.train(probe.offer())) * 3 // 2))
    devices = fleet.connected("a", "b")
    for _ in range(2):
        fleet.run()
        assert sum(isinstance(message, Offer) for device in devices for message in device.inbox) == 1
        fleet.complete()
    assert fleet.accepted() == ["a", "b"]
