"""A rung can be asked for, although no device needs it."""

from dataclasses import replace

import pytest
from support.fleets.api_contexts import ADMIN, NO_TOKEN, api_context_of, client_of, is_problem, run_command
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.model_states import Stage
from bitfleet.aggregator.models import quantizing
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.scheduler.ladder import requests
from bitfleet.aggregator.storage.tables import Audit
from bitfleet.protocol.networks import PRETRAINED

RIGHT = {"W8A8": (100,), "W4A4": (92, 96)}


@pytest.mark.smoke
def test_a_requested_rung_is_made_kept_up_to_date_and_trained_only_if_asked(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT)
    requests.request_rung(ladder.fleet.context, "W4A4")
    ladder.rest()
    found = ladder.activity("W4A4")
    assert (found.code, found.stage, found.is_busy) == (Why.TRAINING_NOT_REQUESTED, Stage.RELEASED, False)

    ladder.fleet.restart()
    ladder.label("a", cat=range(20))
    ladder.rest()
    assert "cat" in ladder.released("W4A4").coverage
    assert not ladder.trainings()

    requests.request_rung(ladder.fleet.context, "W4A4", train=True)
    while ladder.activity("W4A4").is_busy:
        ladder.fleet.clock.pass_(1)
        ladder.step()
    assert (ladder.rung("W4A4").trained, ladder.runs("a")) == (True, "W8A8")

    requests.cancel_rung_request(ladder.fleet.context, "W4A4")
    ladder.label("a", cat=range(20), dog=range(20))
    ladder.rest()
    assert "dog" not in ladder.released("W4A4").coverage
    assert ladder.activity("W4A4").code is Why.UNUSED


@pytest.mark.scenario
def test_a_request_without_training_stops_the_training(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT)
    requests.request_rung(ladder.fleet.context, "W4A4", train=True)
    ladder.until_training()
    requests.request_rung(ladder.fleet.context, "W4A4")
    ladder.rest()
    assert (len(ladder.trainings()), ladder.activity("W4A4").code) == (1, Why.TRAINING_NOT_REQUESTED)


@pytest.mark.scenario
def test_a_rung_without_errors_is_trained_only_on_request(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT)
    ladder.rest()
    assert ladder.activity("W8A8").code is Why.NO_ERRORS
    requests.request_rung(ladder.fleet.context, "W8A8", train=True)
    ladder.until_training()
    assert ladder.trainings()


def test_the_command_requests_and_cancels_and_impossible_requests_are_rejected(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT, training_share=0.0)
    with client_of(api_context_of(ladder.fleet)) as http:
        assert "W4A4@8 is requested" in run_command(http, "request", "w4a4")
        assert ladder.activity("W4A4").requested
        run_command(http, "request", "W4A4", "--cancel")
        assert requests.checked_name(ladder.fleet.context, "int4") == "W4A4"
        assert [(row.action, row.object) for row in ladder.fleet.rows(Audit)][-1] == ("cancel_rung_request", "W4A4")
        path = "/api/v1/ladder/{}/request".format
        is_problem(http.put(path("W9A4"), json={}, headers=ADMIN), 404, "expected one of fp32, W8A8")
        is_problem(http.put(path("fp32"), json={}, headers=ADMIN), 404, "export --precision fp32")
        is_problem(http.put(path("W4A4"), json={"train": True}, headers=ADMIN), 409, "training_share = 0")
        is_problem(http.put(path("W4A4"), json={"trained": True}, headers=ADMIN), 422, "trained")
        assert http.put(path("W4A4"), json={}, headers=NO_TOKEN).status_code == 401
        assert not ladder.activity("W4A4").requested


@pytest.mark.scenario
def test_an_unlisted_rung_is_fine_tuned_on_request(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT | {"W4A8": RIGHT["W4A4"]})
    requests.request_rung(ladder.fleet.context, "W4A8", train=True)
    ladder.rest()
    assert ladder.released("W4A8").trained


def test_a_request_ends_with_its_network_or_its_place_in_the_settings(open_fleet: Opener) -> None:
    context = Ladder.of(open_fleet, RIGHT).fleet.context
    requests.request_rung(context, "W4A4")
    requests.request_rung(context, "W2A4")
    shorter = replace(context.job, precisions=context.job.precisions[:1])
    moved = replace(shorter, architecture=PRETRAINED["mobilenetv2"].imported)
    with context.store.reading() as session:
        assert requests.all_rungs(session, shorter) == ["W8A8", "W2A4"]
        assert requests.all_rungs(session, moved) == ["W8A8"]


def test_a_job_that_trains_from_scratch_has_no_rungs(open_fleet: Opener) -> None:
    with client_of(api_context_of(open_fleet())) as http:
        is_problem(http.put("/api/v1/ladder/W8A8/request", json={}, headers=ADMIN), 409, "trains from scratch")
        assert http.get("/api/v1/status").json()["rungs"] == []


@pytest.mark.scenario
def test_a_rung_says_that_it_is_being_quantized_before_the_policy_runs_again(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT)
    ladder.rest()
    top = ladder.released()
    requests.request_rung(ladder.fleet.context, "W4A4", once=True)
    quantizing.request(ladder.fleet.context, top.backbone, top.digest, "W4A4")
    assert ladder.activity("W4A4").code is Why.QUANTIZING
    ladder.rest()
