"""Screens announce only the rung that the allocation has asked for."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.planner.records import Alternative, DeviceChoice
from bitfleet.aggregator.planner.rungs.reasons import Code


def test_a_rung_that_nobody_makes_is_not_awaited() -> None:
    choice = DeviceChoice(
        needs=[Alternative(precision="W8A8", exceeds=["budget"])],
        barred=[Alternative(precision="W8A8@96", is_pending=False), Alternative(precision="W4A8@64", is_pending=True)],
        wants="W8A8@96 W8A8",
    )
    assert choice.next_rung.precision == "W8A8@96"
    assert choice.awaited("W8A8") is None
    assert (choice | DeviceChoice(wants="W4A8@64 W8A8@96")).awaited("W8A8").precision == "W4A8@64"


@pytest.mark.scenario
def test_under_a_limit_for_the_fleet_a_device_at_the_top_waits_for_no_lower_rung(open_fleet: Opener) -> None:
    right = {"W8A8": (96,), "W4A4": (92,), "W1A4": (80,)}
    ladder = Ladder.of(open_fleet, right, "a", training_share=0.0, fleet_j_per_day=5000.0)
    row = ladder.fleet.device("a")
    assert row.choice.next_rung.is_pending
    assert (row.precision, row.choice.code) == ("W8A8", Code.BEST)
