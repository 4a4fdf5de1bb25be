"""Settings that change while a round runs, and the hours in which rounds begin."""

import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime
from typing import Any

import pytest
from support.fleets.fleet import JOB, Fleet, Opener, collecting
from support.fleets.solved_fleet import SOLVED, joined, ready

from bitfleet.aggregator.rounds.activity import activity
from bitfleet.aggregator.storage.tables import MAIN, Round
from bitfleet.common.hours import Hours


def restart_with(fleet: Fleet, **changes: Any) -> None:
    fleet.jobs[MAIN] = replace(fleet.job, **changes)
    fleet.restart()


@pytest.mark.scenario
@pytest.mark.parametrize(("before", "after"), [(1, 0), (0, 1)])
def test_updates_are_judged_by_their_offer(open_fleet: Opener, before: int, after: int) -> None:
    fleet, _ = collecting(open_fleet, "a", rounds=0, calibrate_every=before)
    fleet.complete()
    restart_with(fleet, calibrate_every=after, recipe="half", epochs=2, precisions=JOB.precisions[1:])
    fleet.complete()
    assert (fleet.version(), fleet.refusals()) == (2, {})


def test_a_round_without_masks_ends_when_masks_are_turned_on(open_fleet: Opener) -> None:
    fleet = open_fleet(SOLVED)
    ready(fleet)
    joined(fleet, "a", ant=range(20), bee=range(20))
    fleet.run()
    restart_with(fleet, helpers=("h",), min_devices=2)
    fleet.run()
    assert fleet.rows(Round)[0].note == "the settings for privacy changed during the round"
    assert fleet.devices["a"].deliver_update().refusal == "late"


@pytest.fixture
def _berlin() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


def at(moment: str) -> float:
    return datetime.fromisoformat(moment).timestamp()


@pytest.mark.usefixtures("_berlin")
def test_rounds_begin_within_the_hours_and_finish_after_them(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=0, hours="22:00-06:00"))
    fleet.clock.wall_s = at("2027-01-10 05:59+01:00")
    fleet.connected("a")
    fleet.run()
    fleet.clock.pass_(60)
    fleet.complete()
    with fleet.context.store.reading() as session:
        assert activity(session, fleet.context) == "Rounds run during the hours 22:00-06:00 and resume in 16 h."
    fleet.clock.pass_(16 * 3600)
    fleet.run()
    assert (fleet.version(), fleet.state()) == (1, "collecting")


@pytest.mark.usefixtures("_berlin")
def test_hours_follow_daylight_saving_time() -> None:
    assert Hours.parse("2:30-04:00").opens_at(at("2027-03-27 12:00+01:00")) == at("2027-03-28 03:00+02:00")
    assert Hours.parse("00:00-24:00").opens_at(at("2027-03-27 23:59+01:00")) == 0


@pytest.mark.parametrize("hours", ["22-6", "22:00-22:00", "25:00-06:00", "24:30-06:00"])
def test_wrong_hours_are_reported(hours: str) -> None:
    with pytest.raises(ValueError, match=r"hours = .*for example 22:00-06:30"):
        replace(JOB, hours=hours)
