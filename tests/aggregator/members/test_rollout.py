"""Agent rollouts: which devices get the offer and when, and what stops a rollout."""

import pytest
from support.fleets.fleet import Fleet, ScriptedDevice
from support.inputs.bundles import small_bundle

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.queries import ALL
from bitfleet.aggregator.api.queries.members import agent_views, device_agent_views
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.members import rollout
from bitfleet.aggregator.members.rollout_plan import RolloutPlan
from bitfleet.aggregator.storage.tables import Audit
from bitfleet.protocol.wire.messages import AgentOffer, Status

BUILD = "arm64-3.13"
STAGES = RolloutPlan(shares=(0.2, 0.6, 1.0), tolerance=0.4, soak_s=600.0)


def add(fleet: Fleet, version: str = "0.2.0", build: str = BUILD) -> None:
    """Add a bundle as the HTTP API does."""
    bundle = small_bundle(version, build)
    digest = fleet.shared.blobs.put(bundle)
    rollout.add_agent(fleet.shared, version, rollout.contents_of(bundle), digest, len(bundle), bytes(64), STAGES)


def crowd(fleet: Fleet, count: int = 5) -> dict[str, ScriptedDevice]:
    """Devices that run 0.1.0 and take bundles."""
    names = [f"pi-{number}" for number in range(count)]
    return {device.name: device for device in fleet.connected(*names, birth={"build": BUILD})}


def asked(fleet: Fleet) -> dict[str, AgentOffer]:
    """Return the devices that have an offer after the coordinator's next check, optionally ten minutes later."""
    rollout.advance(fleet.shared)
    fleet.deliver()
    found = {name: device.take(AgentOffer) for name, device in fleet.devices.items()}
    return {name: offers[-1] for name, offers in found.items() if offers}


def run_it(fleet: Fleet, offers: dict[str, AgentOffer]) -> None:
    for name, offer in offers.items():
        fleet.devices[name].birth |= {"agent": offer.digest, "version": offer.version}
        fleet.devices[name].connect()


def fail(fleet: Fleet, name: str, offer: AgentOffer, failure: str = "SIGILL") -> None:
    said = {"failed_agent": offer.digest, "failed_attempt": offer.attempt, "failure": failure}
    fleet.devices[name].say_birth(**said)


def standings(fleet: Fleet) -> dict[str, tuple[str, str]]:
    with fleet.context.store.reading() as session:
        rows = device_agent_views(session, ALL, fleet.shared.clock()).rows
    return {row.device: (row.standing, row.reason) for row in rows}


def test_a_rollout_starts_with_a_few_devices_and_continues_after_they_ran_it_for_a_while(fleet: Fleet) -> None:
    crowd(fleet)
    add(fleet)
    counts = []
    for _ in range(3):
        offers = asked(fleet)
        counts.append(len(offers))
        assert asked(fleet) == {}
        with fleet.context.store.reading() as session:
            (shown,) = agent_views(session)
        assert (shown.devices, shown.asked, shown.running) == (5, sum(counts), sum(counts[:-1]))
        assert shown.next_stage_at == (None if shown.asked == 5 else fleet.clock.wall_s + 600)
        run_it(fleet, offers)
        assert asked(fleet) == {}, "not before the stage has lasted its time"
        fleet.clock.pass_(600)
        assert asked(fleet) == {}, "the stage changes, and the next look asks"
    assert counts == [1, 2, 2]
    assert {standing for standing, _ in standings(fleet).values()} == {"current"}
    late = fleet.connected("late", birth={"build": BUILD})
    assert list(asked(fleet)) == [device.name for device in late]


def test_too_many_failures_stop_it_until_an_operator_resumes(fleet: Fleet) -> None:
    crowd(fleet)
    add(fleet)
    ((name, offer),) = asked(fleet).items()
    fail(fleet, name, offer)
    fleet.clock.pass_(3600)
    assert asked(fleet) == {}
    why = f"1 of 1 devices failed; {name}: SIGILL"
    assert standings(fleet).pop(name) == ("failed", "SIGILL")
    assert set(standings(fleet).values()) == {("failed", "SIGILL"), ("later", why)}
    assert [(row.who, row.action, row.object, row.outcome, row.detail) for row in fleet.rows(Audit)][-1] == (
        "rollout",
        "stop_agent",
        "0.2.0",
        "done",
        {"reason": why},
    )
    rollout.resume_agent(fleet.shared, "0.2.0")
    ((again, second),) = asked(fleet).items()
    assert (again, second.attempt) == (name, 2)


def test_a_few_failures_are_tolerated(fleet: Fleet) -> None:
    crowd(fleet)
    add(fleet)
    run_it(fleet, asked(fleet))
    fleet.clock.pass_(600)
    asked(fleet)
    offers = asked(fleet)
    name, offer = offers.popitem()
    fail(fleet, name, offer)
    run_it(fleet, offers)
    fleet.clock.pass_(600)
    asked(fleet)
    assert len(asked(fleet)) == 2


def test_a_device_that_does_not_come_back_counts_as_a_failure(fleet: Fleet) -> None:
    crowd(fleet)
    add(fleet)
    (name,) = asked(fleet)
    fleet.devices[name].say_state(Status.OFFLINE)
    fleet.clock.pass_(rollout.SILENT_S - 1)
    assert standings(fleet)[name][0] == "asked"
    fleet.clock.pass_(2)
    assert standings(fleet)[name] == ("lost", "was asked to run 0.2.0, and has not reported since")
    asked(fleet)
    assert "1 of 1 devices failed" in standings(fleet)["pi-0" if name != "pi-0" else "pi-1"][1]


def test_the_larger_a_fleet_the_less_often_its_devices_send_telemetry(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """BF-125: a device that reports less often also has a longer timeout."""
    crowd(fleet)
    add(fleet)
    (name,) = asked(fleet)
    monkeypatch.setattr(devices, "MAX_TELEMETRY_PER_S", len(fleet.devices) / 1000)
    with fleet.context.store.reading() as session:
        assert devices.telemetry_interval_s(session) == 1920, "30 s, doubled until it is 1000 or more"
    fleet.devices[name].say_state(Status.OFFLINE)
    fleet.clock.pass_(2 * 1920 - 1)
    assert standings(fleet)[name][0] == "asked"
    fleet.clock.pass_(2)
    assert standings(fleet)[name][0] == "lost"


def test_a_returning_device_gets_the_offer_again_if_it_fits(fleet: Fleet) -> None:
    """BF-083: the device's own report says which agent it runs."""
    fleet.connected("amd", birth={"build": "amd64-3.13"})
    fleet.connected("newer", birth={"build": BUILD, "version": "0.3.0"})
    fleet.connected("closed", birth={"failure": "takes no agent updates over the air: no key"})
    (device,) = fleet.connected("fits", birth={"build": BUILD})
    add(fleet)
    assert list(asked(fleet)) == ["fits"]
    device.connect()
    fleet.deliver()
    assert len(device.take(AgentOffer)) == 1
    device.say_birth()
    fleet.deliver()
    assert device.take(AgentOffer) == []
    assert standings(fleet) == {
        "amd": ("current", "nothing newer was added for amd64-3.13"),
        "closed": ("closed", "takes no agent updates over the air: no key"),
        "fits": ("asked", "was asked to run 0.2.0"),
        "newer": ("current", ""),
    }


def test_a_newer_bundle_replaces_the_previous_one(fleet: Fleet) -> None:
    crowd(fleet)
    add(fleet, "0.3.0")
    add(fleet, "0.2.0")
    assert {offer.version for offer in asked(fleet).values()} == {"0.3.0"}
    add(fleet, "0.10.0")
    assert {offer.version for offer in asked(fleet).values()} == {"0.10.0"}
    with fleet.context.store.reading() as session:
        assert [(row.version, row.newest) for row in agent_views(session) if row.newest] == [("0.10.0", True)]


def test_an_operator_stops_it(fleet: Fleet) -> None:
    crowd(fleet)
    add(fleet)
    rollout.stop_agent(fleet.shared, "0.2.0")
    assert asked(fleet) == {}
    assert standings(fleet)["pi-0"] == ("later", "stopped by the operator")


@pytest.mark.parametrize("shares", [(), (0.5,), (0.5, 0.1, 1.0), (0.5, 0.5, 1.0)])
def test_invalid_stages_are_rejected(fleet: Fleet, shares: tuple[float, ...]) -> None:
    contents = rollout.contents_of(small_bundle())
    with pytest.raises(CommandRefused, match="expected increasing values ending in 1"):
        rollout.add_agent(fleet.shared, "0.2.0", contents, "0" * 64, 1, bytes(64), RolloutPlan(shares=shares))


def test_an_invalid_bundle_is_rejected() -> None:
    for data in (b"", b"no archive", small_bundle()[:100], small_bundle("newest"), small_bundle("1.0 or so")):
        with pytest.raises(CommandRefused, match="not an agent bundle"):
            rollout.contents_of(data)
