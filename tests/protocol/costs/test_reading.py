"""The cost of reading a picture is known for any input size."""

import pytest

from bitfleet.aggregator.planner.records import DeviceInfo
from bitfleet.protocol.wire.messages import FrameCost

pytestmark = pytest.mark.quick
COSTS = (FrameCost(224, 36.0), FrameCost(64, 16.0), FrameCost(96, 20.0))


@pytest.mark.parametrize(("side", "energy_mj"), [(224, 36), (96, 20), (80, 18), (160, 28), (32, 16), (304, 46)])
def test_other_sides_are_interpolated(side: int, energy_mj: float) -> None:
    """BF-230."""
    assert DeviceInfo(frame_mj=20.0, frame_costs=COSTS).frame_mj_at(side) == pytest.approx(energy_mj)


@pytest.mark.parametrize("side", [64, 96, 224])
def test_one_figure_applies_to_all_sides(side: int) -> None:
    assert DeviceInfo(frame_mj=20.0).frame_mj_at(side) == 20
    assert DeviceInfo(frame_mj=20.0, frame_costs=COSTS[2:]).frame_mj_at(side) == 20
