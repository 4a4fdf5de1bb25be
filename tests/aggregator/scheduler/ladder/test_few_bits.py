"""A one-bit rung is made from the trained four-bit one, is withdrawn with it, and can be made again."""

import pytest
from sqlalchemy import update
from support.fleets.api_contexts import ADMIN, api_context_of, client_of, is_problem, run_command
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.shared_starts import built_once

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.models import calibrating
from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.aggregator.planner.waits import Ending, Why
from bitfleet.aggregator.scheduler.ladder import activity
from bitfleet.aggregator.scheduler.ladder.requests import request_rung
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.storage.tables import QuantizedBackbone, Round, RoundCode
from bitfleet.export.calibration import refit

RESNET = "resnet18-8:width=0.0625,stem=3x3,input=1x8x8,classes=12"
RIGHT = {"W8A8": (100, 100), "W4A4": (86, 96), "W1A4": (50, 92, 95)}


def requested(ladder: Ladder, rung: str, *, train: bool = False) -> Ladder:
    request_rung(ladder.fleet.context, rung, train=train)
    ladder.rest()
    return ladder


@built_once
def with_teacher(open_fleet: Opener, names: str = "a", right=RIGHT) -> Ladder:
    """Return a fleet that has trained W4A4, and will not do so again."""
    ladder = Ladder.of(open_fleet, right, names, architecture=RESNET)
    return requested(requested(ladder, "W4A4", train=True), "W4A4")


@pytest.mark.scenario
def test_the_rung_starts_its_training_from_the_trained_four_bit_one(open_fleet: Opener) -> None:
    ladder = requested(with_teacher(open_fleet), "W1A4", train=True)
    taught = ladder.released("W4A4").trained_in
    assert ladder.released("W1A4").trained_in[:-ROUNDS] == taught
    assert len(ladder.trainings()) == 2 * ROUNDS

    requested(ladder, "W1A4")
    assert fleet_commands.reset_model(ladder.fleet.context, "W1A4") == ["W1A4"]
    ladder.rest()
    assert ladder.released("W1A4").trained_in == ladder.released("W4A4").trained_in == taught


@pytest.mark.scenario
def test_a_rung_that_was_trained_before_its_teacher_is_trained_again_from_it(open_fleet: Opener) -> None:
    ladder = requested(Ladder.of(open_fleet, RIGHT, architecture=RESNET), "W1A4", train=True)
    requested(ladder, "W4A4", train=True)
    ladder.fleet.clock.pass_(ladder.waits(Why.RESTING).seconds)
    ladder.rest()
    assert ladder.released("W1A4").trained_in[:-ROUNDS] == ladder.released("W4A4").trained_in


def with_second_runs(open_fleet: Opener, one_bit: tuple[int, ...], **job) -> Ladder:
    right = RIGHT | {"W4A4": (86, 94, 96), "W1A4": one_bit}
    ladder = Ladder.of(open_fleet, right, architecture=RESNET, passes_per_picture=3.0, batch=8, **job)
    ladder.rest()
    for rung in ("W1A4", "W4A4"):
        request_rung(ladder.fleet.context, rung, train=True)
    ladder.fleet.context.trains_for_devices = False
    ladder.rest()
    return ladder


def runs(ladder: Ladder) -> list[str]:
    """List the refits and the runs of the lower rungs, in their order."""
    found = []
    for row in ladder.fleet.rows(Round):
        terms = terms_of(row)
        if "was refitted" in row.note:
            found.append("refit")
        elif row.kind == RoundCode.TUNE and not terms.rounds_done and terms.rung != "W8A8":
            found.append(terms.rung + " again" * terms.is_second_run)
    return found


@pytest.mark.scenario
def test_the_teachers_runs_take_the_place_of_the_second_run(open_fleet: Opener) -> None:
    ladder = with_second_runs(open_fleet, (50, 80, 88, 90), training_share=1.0)
    assert runs(ladder) == ["W1A4", "W4A4", "W4A4 again", "refit", "W1A4"]
    assert ladder.released("W1A4").trained_in[:-ROUNDS] == ladder.released("W4A4").trained_in
    with client_of(api_context_of(ladder.fleet)) as http:
        assert "W1A4@8, made from it: " in run_command(http, "rounds")


@pytest.mark.scenario
def test_a_clear_gain_after_the_refit_repeats_the_run_but_adds_no_second(open_fleet: Opener) -> None:
    ladder = with_second_runs(open_fleet, (40, 50, 55, 90, 91), training_share=1.0)
    assert runs(ladder)[3:] == ["refit", "W1A4", "W1A4"]


@pytest.mark.scenario
def test_the_second_run_follows_if_the_refit_is_worse(open_fleet: Opener) -> None:
    ladder = with_second_runs(open_fleet, (50, 90, 78), training_share=1.0)
    assert runs(ladder) == ["W1A4", "W4A4", "W4A4 again", "refit", "W1A4 again"]


@pytest.mark.scenario
def test_a_rung_waits_while_its_teacher_rests_but_not_once_that_is_no_longer_trained(open_fleet: Opener) -> None:
    ladder = with_second_runs(open_fleet, (50, 80, 88, 90))
    ladder.fleet.restart()
    ladder.rest()
    assert runs(ladder) == ["W1A4", "W4A4"]
    with ladder.fleet.context.store.reading() as session:
        *_, teacher, own = activity.of_rungs(session, ladder.fleet.context)
    assert (teacher.code, own.code, own.is_busy) == (Why.RESTING, Why.AWAITS_TEACHER, False)
    requested(ladder, "W4A4")
    assert runs(ladder) == ["W1A4", "W4A4", "refit"]
    ladder.fleet.clock.pass_(ladder.waits(Why.RESTING).seconds)
    ladder.rest()
    assert runs(ladder)[3:] == ["W1A4"]


@pytest.mark.scenario
def test_a_worse_result_is_tried_only_once(open_fleet: Opener) -> None:
    ladder = requested(with_teacher(open_fleet, right=RIGHT | {"W1A4": (80, 60)}), "W1A4")
    ladder.fleet.restart()
    ladder.rest()
    assert not ladder.released("W1A4").trained
    assert [row.ending for row in ladder.fleet.rows(Round)].count(Ending.NO_BETTER) == 1


@pytest.mark.smoke
@pytest.mark.parametrize("removal", ["reset", "forget"])
def test_what_is_removed_from_the_teacher_is_removed_from_the_rung(open_fleet: Opener, removal: str) -> None:
    ladder = requested(with_teacher(open_fleet, "ab"), "W1A4")
    derived = ladder.released("W1A4")
    teacher = ladder.released("W4A4")
    assert derived.trained
    if removal == "reset":
        assert set(fleet_commands.reset_model(ladder.fleet.context, "W4A4")) == {"W4A4", "W1A4"}
    else:
        fleet_commands.forget(ladder.fleet.shared, "b")
        del ladder.fleet.devices["b"]
    ladder.rest()
    assert not ladder.released("W1A4").trained_in
    assert {derived.backbone, teacher.backbone}.isdisjoint(row.backbone for row in ladder.fleet.rows(QuantizedBackbone))
    with pytest.raises(CommandRefused, match="before a reset"):
        fleet_commands.go_back(ladder.fleet.context, derived.version)


@pytest.mark.scenario
def test_a_refit_whose_teacher_is_reset_meanwhile_is_not_used(open_fleet: Opener, monkeypatch) -> None:
    ladder = with_teacher(open_fleet)
    derive = calibrating.derive

    def overtaken(task, progress):
        made = derive(task, progress)
        fleet_commands.reset_model(ladder.fleet.context)
        return made

    monkeypatch.setattr(calibrating, "derive", overtaken)
    requested(ladder, "W1A4")
    assert not any(ladder.released(name).trained for name in ("W4A4", "W1A4"))
    assert not any("was refitted" in row.note for row in ladder.fleet.rows(Round))


@pytest.mark.scenario
def test_a_refit_without_memory_is_reported_and_done_after_a_restart(open_fleet: Opener, monkeypatch) -> None:
    def exhausted(*_):
        raise MemoryError

    ladder = with_teacher(open_fleet)
    with monkeypatch.context() as patch:
        patch.setattr(calibrating, "derive", exhausted)
        requested(ladder, "W1A4", train=True)
    assert ladder.waits(Why.NOT_QUANTIZED).detail == "there is not enough memory"
    assert len(ladder.released("W1A4").trained_in) == ROUNDS, "its own training does not wait"
    ladder.fleet.restart()
    ladder.rest()
    assert ladder.released("W1A4").trained_in[:ROUNDS] == ladder.released("W4A4").trained_in


@pytest.mark.scenario
@pytest.mark.parametrize("is_trained", [False, True])
def test_a_rung_of_an_earlier_release_stays_until_it_is_reset(
    open_fleet: Opener, monkeypatch, is_trained: bool
) -> None:
    monkeypatch.setenv("BITFLEET_CACHE", "off")
    with monkeypatch.context() as patch:
        patch.setattr(refit, "can_refit", lambda _: False)
        ladder = requested(Ladder.of(open_fleet, RIGHT, architecture=RESNET), "W1A4")
    rounded = ladder.released("W1A4").backbone
    with ladder.fleet.context.store.transaction() as session:
        session.execute(update(Round).where(Round.kind == RoundCode.MAKE).values(terms={}))
    old = requested(ladder, "W1A4", train=is_trained).released("W1A4").backbone
    assert requested(ladder, "W1A4").released("W1A4").backbone == old
    assert (old != rounded) == is_trained

    with client_of(api_context_of(ladder.fleet)) as http:
        assert "W1A4@8: the fine-tuning is discarded" in run_command(http, "reset", "--rung", "w1a4")
        ladder.rest()
        assert ladder.released("W1A4").backbone not in {rounded, old}
        assert "no fine-tuned layers of its own" in run_command(http, "reset", "--rung", "W1A4")
        is_problem(http.post("/api/v1/ladder/W9A4/reset", headers=ADMIN), 404, "expected one of fp32, W8A8")
