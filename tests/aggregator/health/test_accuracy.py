"""Accuracy as a part of health: falls are prevented or reported with their cause, and can be undone or accepted."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from rich.console import Console
from sqlalchemy import update
from support.fleets.fleet import Fleet, Opener
from support.fleets.rated_fleet import LABELS, PICTURES, after_one_round, install, play, upload

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.control.fleet_commands import accept_fall, open_incident, undo_fall
from bitfleet.aggregator.api.queries.fleet import status_view
from bitfleet.aggregator.api.views.fleet import StatusView
from bitfleet.aggregator.commands.fleet import status_table
from bitfleet.aggregator.context import HoldOut
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.health import Kind, Severity
from bitfleet.aggregator.jobs.defaults import NEW_FLEET
from bitfleet.aggregator.models import ratings
from bitfleet.aggregator.planner.accuracy import Rating
from bitfleet.aggregator.rounds import gate
from bitfleet.aggregator.rounds.gate import Size
from bitfleet.aggregator.storage.tables import Export

Started = Callable[..., Fleet]


@pytest.fixture
def started(open_fleet: Opener, tmp_path: Path) -> Started:
    return partial(after_one_round, open_fleet, tmp_path)


def status(fleet: Fleet) -> StatusView:
    with fleet.context.store.reading() as session:
        return status_view(session, fleet.context, "")


def printed(fleet: Fleet, *, every: bool = False) -> list[str]:
    console = Console(width=400)
    with console.capture() as capture:
        console.print(status_table(status(fleet), every=every))
    return capture.get().splitlines()


def accuracy(fleet: Fleet) -> float:
    (running,) = status(fleet).running
    assert running.accuracy is not None
    return running.accuracy


def undo(fleet: Fleet) -> None:
    incident = open_incident(fleet.context)
    undo_fall(fleet.context, incident.back_to, incident.suspects)


@pytest.mark.scenario
def test_one_of_40_devices_sends_random_updates_and_is_reported_before_it_does_harm(started: Started) -> None:
    fleet = started(40, gate_points=NEW_FLEET["gate_points"], calibrate_every=NEW_FLEET["calibrate_every"])
    before = accuracy(fleet)
    assert before > 0.75
    assert printed(fleet)[0].startswith(f"All is well: 40 of 40 devices online, running version 0 with {before:.1%}")
    assert len(printed(fleet)) < 10 < 40 < len(printed(fleet, every=True))
    offered = play(fleet, "d17")
    assert status(fleet).headline.text.startswith("d17 sent harmful updates, which were left out: in round 2,")
    assert printed(fleet)[0].startswith("critical: d17 sent harmful updates")
    for _ in range(3):
        offered += play(fleet, "d17")
    assert len(offered) == 40, "training went on, and version 5 was released"
    assert min(offered) >= before - 0.1
    with pytest.raises(CommandRefused, match="did not fall"):
        accept_fall(fleet.context)
    undo(fleet)
    assert [(each.kind, each.devices) for each in status(fleet).problems] == [(Kind.QUARANTINED, ("d17",))]
    fleet_commands.release(fleet.shared, "d17")
    assert status(fleet).headline.since == fleet.clock.wall_s
    assert not status(fleet).problems


@pytest.mark.smoke
def test_without_a_gate_a_fall_is_reported_and_undone_rounds_later(started: Started) -> None:
    fleet = started(3)
    before = accuracy(fleet)
    play(fleet, "d1")
    play(fleet)
    play(fleet)
    fleet.restart()
    (problem,) = status(fleet).problems
    assert (problem.severity, problem.command) == (Severity.CRITICAL, "bitfleet model undo")
    assert problem.summary == (
        f"Accuracy fell from {before:.1%} to {accuracy(fleet):.1%} at W8A8 with version 2: d1 sent updates unlike all"
        " others"
    )
    with pytest.raises(CommandRefused, match="has changed in the meantime"):
        undo_fall(fleet.context, 1, ("d0",))
    upload(fleet)
    fleet.until("committed")
    with pytest.raises(CommandRefused, match="try again in a moment"):
        undo(fleet)
    assert not fleet.device("d1").quarantined
    install(fleet)
    undo(fleet)
    assert install(fleet) == [before] * 3
    assert [(each.kind, each.devices) for each in status(fleet).problems] == [(Kind.QUARANTINED, ("d1",))]
    with pytest.raises(CommandRefused, match="no fall in accuracy"):
        undo(fleet)


@pytest.mark.scenario
@pytest.mark.parametrize("way", [{"calibrate_every": 2}, {"export_every": 3}, {"buffer": 2, "max_staleness": 1}])
def test_bad_versions_are_held_back_where_no_device_stands_out(started: Started, way: dict[str, int]) -> None:
    fleet = started(2, gate_points=10.0, **way)
    before = accuracy(fleet)
    assert play(fleet, "d0", "d1") + play(fleet, "d0", "d1") == []
    (problem,) = status(fleet).problems
    assert (problem.kind, problem.severity, problem.devices) == (Kind.HELD_BACK, Severity.WARNING, ())
    if "buffer" not in way:  # there, the rejected updates were dropped with their round
        undo(fleet)
    assert min(play(fleet) + play(fleet) + play(fleet) + play(fleet)) >= before - 0.1
    assert not status(fleet).problems


@pytest.mark.scenario
def test_three_rejections_are_critical_until_the_fall_is_accepted(started: Started) -> None:
    fleet = started(1, gate_points=10.0)
    fleet.context.job = replace(fleet.job, learning_rate=9.0)
    ratings.record_settings(fleet.context)
    for _ in range(3):
        play(fleet, "d0")
    (problem,) = status(fleet).problems
    assert problem.severity is Severity.CRITICAL
    assert problem.summary.startswith("3 versions in a row were not released")
    assert problem.summary.endswith(": learning_rate was changed (0.1 → 9.0)")
    accept_fall(fleet.context)
    assert play(fleet, "d0")[0] < 0.7
    assert not status(fleet).problems


@pytest.mark.scenario
def test_changing_the_held_out_pictures_is_not_a_fall(started: Started) -> None:
    fleet = started(1, gate_points=10.0)
    fleet.surroundings["hold_out"] = HoldOut(PICTURES[:60], LABELS[:60] * 0)
    fleet.restart()
    assert play(fleet)[0] < 0.5
    assert not status(fleet).problems


@pytest.mark.parametrize(("pictures", "is_rejected"), [(1000, True), (20, False)])
def test_small_falls_add_up_unless_they_may_be_chance(started: Started, pictures: int, is_rejected: bool) -> None:
    fleet = started(1, gate_points=10.0)
    with fleet.context.store.transaction() as session:
        session.execute(update(Export).values(accuracy=0.9 - 0.08 * Export.version, pictures=pictures))
    assert bool(gate.lost(fleet.context, [Rating(2, "W8A8", 0.75, pictures)])) == is_rejected


@pytest.mark.scenario
def test_without_held_out_pictures_the_device_is_reported_and_the_remedy_given_once(started: Started) -> None:
    fleet = started(3, hold_out=None, gate_points=10.0)
    play(fleet, "d2")
    assert printed(fleet)[0].startswith("warning: d2 sent updates unlike all others")
    assert "".join(printed(fleet)).count("serve --holdout FOLDER") == 1


def test_honest_devices_with_more_pictures_are_not_suspected() -> None:
    sizes = {str(index): Size(1.0, 100, "W8A8") for index in range(7)} | {"rich": Size(15.0, 3000, "W8A8")}
    assert gate.most_suspect(gate.outliers(sizes, {})) == []
    sizes["odd"] = Size(2.0, 100, "W8A8")
    assert gate.most_suspect(gate.outliers(sizes, {})) == ["odd"]
    sizes["alone"] = Size(50.0, 100, "W1A8")
    assert gate.most_suspect(gate.outliers(sizes, {})) == ["alone"]
