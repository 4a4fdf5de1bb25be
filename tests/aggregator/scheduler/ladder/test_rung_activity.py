"""Each rung says what it is doing or why it waits, and each device which rung it runs."""

from dataclasses import replace

import pytest
from support.commands.documents import ROOT
from support.fleets.api_contexts import api_context_of, client_of, run_command
from support.fleets.fleet import TOPICS, Opener, ScriptedDevice
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.scheduler.ladder.wanted_sums import PACE_S
from bitfleet.aggregator.storage.blobs import Space
from bitfleet.protocol.wire.messages import Decline, DeclineReason, Status, Telemetry

IDLE = Telemetry("idle", "", 0.0, 0, 0, 0, 0.0)


def report(device: ScriptedDevice, **fields) -> None:
    device.send(TOPICS.device(device.name, "tele"), replace(IDLE, **fields))


def test_the_manual_explains_every_code() -> None:
    page = (ROOT / "docs" / "guides" / "export.md").read_text()
    assert [why for why in Why if f"`{why}`" not in page] == []


@pytest.mark.smoke
def test_routine_reasons_and_those_of_the_job_reach_the_api_and_the_status(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (100,)}, "")
    context = ladder.fleet.context
    with client_of(api_context_of(ladder.fleet)) as http:

        def code() -> str:
            ladder.rest()
            rungs = http.get("/api/v1/status").json()["rungs"]
            assert rungs == [each["activity"] for each in http.get("/api/v1/ladder").json()["rungs"]]
            return rungs[0]["code"]

        assert code() == "no-model"
        ladder.join("a")
        assert code() == "no-errors"
        assert "so it needs no fine-tuning.\nNo device needs W4A4@8, W1A4@8." in run_command(http, "status", "-v")
        context.job = replace(context.job, training_share=0.0)
        assert code() == "training-off"
        context.fleet.space = Space(ladder.fleet.folder, keep_free_mb=10**12)
        assert code() == "disk-full"
        fleet_commands.pause(context)
        assert code() == "paused"


@pytest.mark.scenario
def test_what_a_device_decides_is_shown_with_its_rung(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90)})
    device = ladder.fleet.devices["a"]
    ladder.until_training()
    ladder.fleet.run()
    offer = device.offer()
    report(device, task=offer.task, note="training is paused")
    assert (
        ladder.activity().text
        == "W8A8@8 is being fine-tuned: devices are training on their pictures. a reports: training is paused."
    )

    device.send(TOPICS.response("a", offer.task), Decline(offer.task, DeclineReason.SLEEPING, "battery at 70 %", 600.0))
    for _ in range(2):
        ladder.fleet.run()
        assert "battery at 70 %" in ladder.activity().text
        ladder.fleet.clock.pass_(PACE_S + 1)

    device.say_state(Status.THROTTLED)
    report(device, lifecycle="throttled", note="82 °C")
    ladder.fleet.run()
    assert ladder.activity().code is Why.NO_TRAINER
    assert ladder.activity().text.endswith("a cannot, because it is throttled (82 °C).")


@pytest.mark.scenario
def test_a_device_shows_the_rung_that_it_runs_beside_the_one_that_it_moves_to(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90,), "W4A4": (88,)}, training_share=0.0)
    device = ladder.fleet.devices["a"]
    ladder.rest()
    report(device, model_version=ladder.released().version)
    ladder.budget("a", 60)
    ladder.rest()
    with client_of(api_context_of(ladder.fleet)) as http:
        found = http.get("/api/v1/devices/a").json()
        assert (found["model_precision"], found["moving_to"], found["precision"]) == ("W8A8", "W4A4", "W4A4")
        assert found["model"]["version"] == ladder.released(found["model"]["rung"]).version
        assert "W8A8@8, moving to W4A4@8" in run_command(http, "status")
        report(device, model_version=ladder.released("W4A4").version)
        found = http.get("/api/v1/devices/a").json()
        assert (found["model_precision"], found["moving_to"]) == ("W4A4", "")


@pytest.mark.scenario
def test_a_rung_is_not_called_unused_while_its_round_is_open(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (100,), "W4A4": (90,)})
    ladder.rest()
    ladder.budget("a", 50)
    ladder.fleet.run_and_quantize()
    ladder.budget("a", 500)
    with client_of(api_context_of(ladder.fleet)) as http:
        status = run_command(http, "status", "-v")
    assert "Preparing W4A4" in status
    assert "No device needs W1A4@8." in status
    ladder.rest()
    assert ladder.activity("W4A4").code is Why.UNUSED
