"""The list of problems: each appears once, with its cause and a remedy."""

from dataclasses import replace
from typing import Any

import pytest
from sqlalchemy import update
from support.fleets.api_contexts import api_context_of
from support.fleets.fleet import JOB, Fleet, Opener, collecting

from bitfleet.aggregator import health
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.queries.devices import live_views
from bitfleet.aggregator.api.queries.fleet import status_view
from bitfleet.aggregator.devices import liveness
from bitfleet.aggregator.health import Kind, Problem, Severity
from bitfleet.aggregator.health.facts import DeviceFacts, FleetFacts, GroupFacts, JobFacts, RoundFacts
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.roles import Actor, Role
from bitfleet.aggregator.storage.tables import DeviceSums, Export, Model
from bitfleet.protocol.wire.messages import Decline, DeclineReason, Fault, ModelOffer, Status, Telemetry

LIGHT = {"trains": False, "trains_classifier": True}
"""A device without PyTorch."""
FULL_TRAINER = "Add a device that can train the whole network: it needs compiled kernels and enough memory."


def listed(fleet: Fleet) -> dict[Kind, Problem]:
    with fleet.context.store.reading() as session:
        found = health.current(session, fleet.shared)
    assert len({problem.kind for problem in found}) == len(found)
    return {problem.kind: problem for problem in found}


def test_a_healthy_fleet_has_no_problems(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=3, min_devices=2))
    assert listed(fleet) == {}
    fleet.connected("a", "b")
    fleet.complete()
    assert listed(fleet) == {}
    assert health.verdict([]) == "No problems"


def test_a_sleeping_camera_is_healthy_until_it_is_overdue(open_fleet: Opener) -> None:
    """BF-220"""
    fleet = open_fleet(replace(JOB, rounds=3))
    (a,) = fleet.connected("a")
    a.say_birth(sync_s=3600.0, camera="https://a.local:8710")
    fleet.complete()
    a.say_state(Status.OFFLINE)
    fleet.clock.pass_(2 * 3600)
    assert listed(fleet) == {}
    with fleet.context.store.reading() as session:
        assert live_views(session, fleet.context)[0].back_at == pytest.approx(fleet.shared.clock() - 3600, abs=60)
    fleet.clock.pass_(liveness.LATE_S + 60)
    assert {Kind.OFFLINE, Kind.ERROR} <= listed(fleet).keys()
    assert "power bank" in listed(fleet)[Kind.OFFLINE].summary


def test_the_error_about_a_fault_ends_with_the_fault() -> None:
    def kinds(error: str) -> list[Kind]:
        device = DeviceFacts("a", "main", error=error, error_at=990.0)
        return [each.kind for each in health.find(FleetFacts(1000.0, (device,), jobs=(JobFacts("main", 1, 1),)))]

    assert kinds("the download failed") == [Kind.ERROR]
    assert not kinds("not training until this is fixed: pictures: no such folder")


def test_the_faults_of_a_sleeping_device_are_shown(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=3))
    faults = Fault("camera", "camera: no camera is attached"), Fault("battery", "its battery is below 20 %")
    (a,) = fleet.connected("a")
    a.say_birth(sync_s=3600.0, faults=faults)
    a.say_state(Status.OFFLINE)
    found = listed(fleet)
    assert "no camera is attached" in found[Kind.ERROR].summary
    assert found[Kind.THROTTLED].summary == "a is not training: its battery is below 20 %"


def test_a_starved_round_names_what_it_waits_for(open_fleet: Opener) -> None:
    fleet, (a, b, c) = collecting(open_fleet, "a", "b", "c", quorum=1.0)
    a.deliver_update()
    b.say_state(Status.OFFLINE)
    c.send(
        f"{fleet.shared.topics.root}/d/c/rsp/{(offer := c.offer()).task}",
        Decline(offer.task, DeclineReason.TRAINING_FAILED, "no memory", 600.0),
    )
    fleet.clock.pass_(130.0)
    fleet.run()
    fleet.clock.pass_(30.0)
    fleet.run()
    found = listed(fleet)
    assert found[Kind.STARVED].summary == (
        "Round 1 is waiting for updates: it has 1 of the 3 that it needs: 1 is offline, 1 is paused after declining"
    )
    assert found[Kind.STARVED].round == 1
    assert found[Kind.OFFLINE].devices == ("b",)
    assert found[Kind.OFFLINE].since == fleet.device("b").seen_at
    assert found[Kind.DECLINED].summary == "c declines to train: training-failed: no memory"


def test_too_few_devices_are_counted(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, min_devices=3))
    a, *_ = fleet.connected("a", "b", "c")
    fleet.connected("camera", samples=0)
    fleet.join("d")
    a.say_state(Status.SLEEPING)
    fleet_commands.shut_out(fleet.shared, "b", "lens is broken")
    fleet.run()
    found = listed(fleet)
    assert found[Kind.TOO_FEW].summary == (
        "The next round needs 3 devices, 1 is ready: 1 is offline, 1 is sleeping, 1 is in quarantine,"
        " 1 is without pictures"
    )
    assert found.keys() == {Kind.TOO_FEW, Kind.QUARANTINED, Kind.NEVER_CONNECTED}
    assert found[Kind.QUARANTINED].command == "bitfleet device release b"


def test_a_fleet_that_can_never_begin_says_why(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=3))
    for device in fleet.join("a", "b"):
        device.birth = dict(LIGHT)
        device.connect()
    fleet.run()
    found = listed(fleet)[Kind.TOO_FEW]
    assert found.summary == (
        "No round can begin: it needs 1 device, and none can take part. a and others cannot: it trains the classifier"
        " alone, and there is no model file at W8A8 yet"
    )
    assert found.remedy == FULL_TRAINER
    fleet.connected("c")
    assert listed(fleet) == {}


def test_without_pytorch_no_device_can_continue_from_an_adopted_network(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=3))
    with fleet.context.store.transaction() as session:
        session.get_one(Model, ("main", 0)).precisions = ["fp32"]
    (device,) = fleet.join("a")
    device.birth = dict(LIGHT)
    device.connect()
    found = listed(fleet)[Kind.TOO_FEW]
    assert "a cannot: it trains the classifier alone, and no device has trained the whole network yet" in found.summary
    assert found.remedy == FULL_TRAINER


def test_contradicting_labels_are_reported_until_they_are_corrected(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=3))
    fleet.connected("a", "b")
    with fleet.context.store.transaction() as session:
        known = {"backbone": "", "source": "", "digest": "", "pictures": 10, "classes": 3, "received_at": 0.0}
        session.add(DeviceSums(device="b", doubt="its labels contradict the others'", **known))
    found = listed(fleet)[Kind.LABELS]
    assert found.summary == (
        "b has pictures that the fleet does not learn from: their labels contradict those of the other devices"
    )
    assert found.devices == ("b",)
    with fleet.context.store.transaction() as session:
        session.get_one(DeviceSums, ("main", "b", "", "")).doubt = ""
    assert listed(fleet) == {}


def test_devices_that_wait_for_approval_are_listed(open_fleet: Opener) -> None:
    fleet = open_fleet(approve="manual")
    token = joining.create_token(fleet.shared, uses=1, ttl_s=60.0)
    joining.join(fleet.shared, device="new", public_key=bytes(32), token=token)
    found = listed(fleet)[Kind.APPROVAL]
    assert (found.devices, found.command, found.since) == (
        ("new",),
        "bitfleet device approve new",
        fleet.clock.wall_s,
    )


def test_hundreds_of_devices_are_one_problem() -> None:
    absent = GroupFacts(tuple(f"pi-{number:03}" for number in range(300)), "main", since=50.0)
    (found,) = health.find(FleetFacts(1000.0, groups=(absent,)))
    assert found.summary == (
        "300 devices (pi-000, pi-001, pi-002, …) are offline: no power, no network, or the agent is not running"
    )
    assert (len(found.devices), found.since, found.severity) == (300, 50.0, Severity.WARNING)


def test_problems_that_stop_training_come_first() -> None:
    current = RoundFacts(7, "extended", opened_at=100.0, due_at=500.0, accepted=1, needed=2)
    job = JobFacts("main", 2, 2, current)
    absent = (GroupFacts(("a",), "main", since=90.0),)
    assert [found.kind for found in health.find(FleetFacts(600.0, (), absent, (job,)))] == [Kind.STARVED, Kind.OFFLINE]
    assert [found.kind for found in health.find(FleetFacts(400.0, (), absent, (job,)))] == [Kind.OFFLINE]


def test_an_older_agent_is_reported_once_the_aggregator_is_newer() -> None:
    groups = tuple(GroupFacts((name,), "main", is_offline=False, version=name) for name in ("0.1.9", "0.3.0", "mine"))
    (found,) = health.find(FleetFacts(1000.0, groups=groups, version="0.2.0"))
    assert found.summary == "0.1.9 runs an older version than the aggregator: 0.1.9, not 0.2.0"


TROUBLES = {
    Kind.OUT_OF_MEMORY: {"declined": "training-failed: the trainer ended with SIGKILL, out of memory"},
    Kind.DEVICE_DISK_FULL: {"error": "[Errno 28] No space left on device; waiting for the disk", "error_at": 900.0},
    Kind.DECLINED: {"declined": "unsupported: precision 'W9A8'"},
    Kind.REFUSED: {"refused": "its norm is above the limit"},
    Kind.ERROR: {"error": "model version 3 not installed: it refuses the model", "error_at": 900.0},
    Kind.VANISHED_CLASS: {"faults": [Fault("classes", "'fox' in /data")]},
    Kind.NO_PICTURES: {"faults": [Fault("pictures", "no file is a picture")]},
    Kind.TRAINER_FAILED: {"faults": [Fault("trainer", "the GPU failed: out of memory")]},
    Kind.METER: {"faults": [Fault("meter", "hwmon:ina226: 0 channels")]},
    Kind.QUESTION: {"note": "waits for you: which class of the fleet is 'misc'?"},
    Kind.CLOCK: {"clock_ahead_s": -7300.0},
    Kind.CERTIFICATE: {"certificate_until": 87_401.0},
    Kind.BUDGET: {"feasible": False, "reason": "no precision fits 0.1 J a day"},
    Kind.TRAINING_BUDGET: {"rests_until": 4600.0},
    Kind.THROTTLED: {"status": Status.THROTTLED, "note": "82 °C, limit 80"},
    Kind.SAFE_MODE: {"status": Status.SAFE_MODE, "note": "the agent crashed 5 times"},
    Kind.ONE_CLASS: {"one_class": True},
}


@pytest.mark.parametrize(("kind", "facts"), TROUBLES.items(), ids=TROUBLES)
def test_each_problem_of_a_device_is_listed_with_its_cause(kind: Kind, facts: dict[str, Any]) -> None:
    (found,) = health.find(FleetFacts(1000.0, (DeviceFacts("a", "main", **facts),), jobs=(JobFacts("main", 3, 1),)))
    assert (found.kind, found.devices) == (kind, ("a",))
    assert found.summary.startswith("a ")
    assert found.remedy
    told = [str(value) for name, value in facts.items() if name in {"declined", "error", "refused", "note", "reason"}]
    assert all(text.removeprefix("waits for you: ") in found.summary for text in told)


@pytest.mark.parametrize(
    "facts",
    [
        {"declined": "busy: busy with task 3"},
        {"status": Status.SLEEPING},
        {"error": "no memory", "error_at": 900.0, "delivered_at": 950.0},
        {"error": "no memory", "error_at": -86_000.0},
    ],
)
def test_temporary_and_past_states_are_not_problems(facts: dict[str, Any]) -> None:
    assert health.find(FleetFacts(1000.0, (DeviceFacts("a", "main", **facts),), version="0.2.0")) == []


def test_a_fault_that_was_also_reported_as_an_error_is_one_problem() -> None:
    why = "no file is a picture"
    faults = [Fault("pictures", why)]
    device = DeviceFacts("a", "main", faults=faults, error=f"takes no part in training: {why}", error_at=990.0)
    assert [found.kind for found in health.find(FleetFacts(1000.0, (device,)))] == [Kind.NO_PICTURES]


def test_what_devices_report_is_found_in_the_store(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, min_devices=1))
    faults = (Fault("pictures", "no file is a picture"),)
    a, b, c = fleet.connected("a", "b", "c")
    a.say_birth(samples=0, faults=faults)
    telemetry = Telemetry("idle", "", 0.0, 1, 2, 0, 0.0, error="the disk is full", error_age_s=5.0)
    b.send(fleet.shared.topics.device("b", "tele"), telemetry)
    c.say_birth(classes=("cat",), class_source="folders")
    found = listed(fleet)
    assert found.keys() == {Kind.NO_PICTURES, Kind.ERROR, Kind.ONE_CLASS}
    assert found[Kind.ERROR].since == fleet.clock.wall_s - 5.0
    c.say_birth(classes=(), class_source="", training_budget_j_per_day=1e-9)
    fleet.complete()
    assert listed(fleet)[Kind.TRAINING_BUDGET].devices == ("c",)


def test_a_late_round_that_has_its_quorum_is_not_starved() -> None:
    current = RoundFacts(7, "collecting", opened_at=100.0, due_at=500.0, accepted=3, needed=2)
    assert health.find(FleetFacts(600.0, jobs=(JobFacts("main", 4, 1, current),))) == []


@pytest.mark.parametrize(
    ("members", "days_of_b", "summary"),
    [
        (2, 300, "The aggregator's clock is 300 d behind that of a and b"),
        (5, 300, "a and b have the wrong time: 300 d ahead"),
        (2, -7, "a and b have the wrong time: for example, 300 d ahead"),
    ],
)
def test_the_aggregators_clock_is_suspected_if_most_devices_agree(members: int, days_of_b: int, summary: str) -> None:
    off = tuple(
        DeviceFacts(name, "main", clock_ahead_s=days * 86400.0) for name, days in (("a", 300), ("b", days_of_b))
    )
    (found,) = health.find(FleetFacts(1000.0, off, jobs=(JobFacts("main", members, 1),)))
    assert found.summary == summary


@pytest.mark.parametrize(
    ("job", "birth", "remedy", "action"),
    [
        ({}, {"budget_j_per_day": 1e-9}, "Give the device a larger budget.", "set_budget"),
        ({}, {"max_latency_ms": 0.01}, "Raise max_latency_ms", ""),
        ({}, {"memory_bytes": 10}, "Add a precision with fewer bits", ""),
        ({"fleet_j_per_day": 1e-9}, {}, "Raise fleet_uplink_bytes or fleet_j_per_day", ""),
    ],
)
def test_each_limit_has_its_own_remedy(
    open_fleet: Opener, job: dict[str, Any], birth: dict[str, Any], remedy: str, action: str
) -> None:
    fleet = open_fleet(replace(JOB, **job))
    fleet.connected("a", birth=birth)
    found = listed(fleet)[Kind.BUDGET]
    assert (found.remedy[: len(remedy)], found.action) == (remedy, action)


def test_a_pause_says_since_when_and_by_whom(fleet: Fleet) -> None:
    for name in ("ada", "grace"):
        fleet.clock.pass_(60.0)
        api = api_context_of(fleet).serving(Actor(name, Role.OPERATOR))
        api.job_command(fleet_commands.pause)
        found = listed(fleet)[Kind.PAUSED]
        assert (found.summary, found.since) == (f"Rounds are paused by {name}", fleet.clock.wall_s)
        api.job_command(fleet_commands.resume)


def test_the_status_shows_what_devices_run_and_warns_of_a_precision_that_guesses(fleet: Fleet) -> None:
    fleet.connected("a", "b")
    fleet.connected("small", precisions=("W1A8",))
    fleet.complete()
    with fleet.context.store.transaction() as session:
        for precision, accuracy in (("W8A8", 0.986), ("W1A8", 0.117)):
            session.execute(update(Export).where(Export.precision == precision).values(accuracy=accuracy, pictures=500))
    for device in fleet.devices.values():
        device.say_birth(model_digest=device.take(ModelOffer)[-1].digest)
    with fleet.context.store.reading() as session:
        status = status_view(session, fleet.context, "")
    assert status.accuracy == "Devices run version 1 with 98.6% accuracy on 2 devices, 11.7% on 1."
    assert status.headline.text == "Accuracy is only 11.7% on small at W1A8, against 98.6% at W8A8"


def test_after_a_restart_devices_get_time_to_reconnect(fleet: Fleet) -> None:
    fleet.connected("a")
    fleet.restart()
    liveness.start(fleet.shared, own_broker=True)
    assert listed(fleet).keys() == {Kind.RECONNECTING}
    assert not fleet.shared.well_since
    fleet.shared.presence.forget(["a"])
    assert listed(fleet).keys() == {Kind.TOO_FEW, Kind.OFFLINE}


def test_a_lost_broker_and_a_second_aggregator_are_critical(fleet: Fleet) -> None:
    fleet.shared.broker_is_down = lambda: True
    for _ in range(2):
        fleet.shared.rival.on_online(retained=False)
    severities = {kind: problem.severity for kind, problem in listed(fleet).items()}
    assert severities == dict.fromkeys([Kind.RIVAL, Kind.BROKER], Severity.CRITICAL)


@pytest.mark.parametrize("is_off_hours", [False, True])
def test_devices_are_not_needed_outside_the_hours_of_a_job(is_off_hours: bool) -> None:
    found = health.find(FleetFacts(0.0, jobs=(JobFacts("main", 1, 2, is_off_hours=is_off_hours),)))
    assert [problem.kind for problem in found] == ([] if is_off_hours else [Kind.TOO_FEW])
