"""What changed in a job, and why a device is slow."""

from dataclasses import replace

import pytest
from support.fleets.api_contexts import api_context_of
from support.fleets.fleet import JOB, Fleet, Opener, collecting
from support.fleets.solved_fleet import SOLVED, joined, ready, round_of

from bitfleet.aggregator.api.control import device_changes, fleet_commands
from bitfleet.aggregator.api.queries.audit import accuracy_by_rung, job_events
from bitfleet.aggregator.api.queries.page import pace_of
from bitfleet.aggregator.roles import LOCAL
from bitfleet.aggregator.storage.tables import Model
from bitfleet.protocol.wire.messages import Status
from bitfleet.protocol.wire.testing import Answers


def changes(fleet: Fleet, job: str) -> list[str]:
    with fleet.shared.store.of(job).reading() as session:
        return [event.text for event in job_events(session)]


@pytest.mark.smoke
def test_each_job_has_its_own_changes_newest_first(open_fleet: Opener) -> None:
    fleet = open_fleet(jobs={"night": replace(JOB, groups=("cellar",))})
    api = api_context_of(fleet).serving(LOCAL)
    _, _, lost, _ = fleet.connected("a", "b", "c", "owl")
    fleet_commands.set_group(fleet.shared, "owl", "cellar")
    fleet.complete()
    for step in (
        lambda: api.command(device_changes.set_budget, "a", 250.0),
        lambda: api.command(fleet_commands.shut_out, "owl", "wet"),
        lambda: (lost.connect(), lost.say_state(Status.OFFLINE)),
        lambda: api.of("night").job_command(fleet_commands.pause),
        lambda: api.job_command(fleet_commands.go_back, 1),
    ):
        fleet.clock.pass_(60)
        step()
    assert changes(fleet, "main") == [
        "Restored the model: version 1",
        "c went offline",
        "Changed the energy budget of a: 250 J/day",
        "a and 2 other devices joined",
    ]
    assert changes(fleet, "night") == ["Paused rounds", "Quarantined owl: reason “wet”", "owl joined"]


@pytest.mark.scenario
def test_a_solved_fleet_charts_what_its_devices_report(open_fleet: Opener) -> None:
    fleet = ready(open_fleet(SOLVED))
    first = joined(fleet, "a", ant=range(10), bee=range(10))
    for name, right in (("b", 8), ("c", 9)):
        joined(fleet, name, ant=range(right), bee=range(right))
        round_of(fleet)
        judges = bytes.fromhex(fleet.rows(Model)[-1].held_out)
        first.say_birth(rated=judges, answers=(Answers(0, 0, right), Answers(1, 0, 10 - right)))
    with fleet.context.store.reading() as session:
        series, _ = accuracy_by_rung(session, fleet.context)
    assert [accuracy for _, accuracy in series["W8A8@8"]] == [0.8, 0.9]


def test_a_slow_device_is_slow_in_training_or_in_transfers(open_fleet: Opener) -> None:
    times_s = {"a": (3, 2), "b": (0, 2), "c": (0, 2), "weak": (24, 26), "remote": (0, 2)}
    fleet, devices = collecting(open_fleet, *times_s)
    for device, (later_s, train_s) in zip(devices, times_s.values(), strict=True):
        fleet.clock.pass_(later_s)
        offer = device.offer()
        device.upload(offer, device.train(offer), train_s=float(train_s))
    with fleet.context.store.reading() as session:
        causes = [pace_of(session, name).cause for name in ("a", "weak", "remote")]
    assert causes == ["", "training", "transfers or waiting"]
