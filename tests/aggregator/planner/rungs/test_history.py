"""A device's measurements, checked against its own history."""

import pytest

from bitfleet.aggregator.planner.rungs.measurements import filter_measurements
from bitfleet.protocol.wire.messages import Cost, EnergySource


def measured(energy_mj: float, precision: str = "W4A8") -> Cost:
    return Cost(precision, 5.0, energy_mj, EnergySource.MEASURED)


def test_the_first_measurement_is_believed() -> None:
    found = filter_measurements([measured(4.1)], {})
    assert (found.energy_mj, found.doubts) == ({"W4A8": 4.1}, ())


@pytest.mark.parametrize("now_mj", [0.42, 2.0, 4.1, 40.0])
def test_a_measurement_within_ten_times_replaces_the_previous_one(now_mj: float) -> None:
    assert filter_measurements([measured(now_mj)], {"W4A8": 4.1}).energy_mj == {"W4A8": now_mj}


@pytest.mark.parametrize(("now_mj", "word"), [(41.0, "more"), (0.41, "less"), (1e15, "more")])
def test_a_tenfold_change_is_flagged_and_ignored(now_mj: float, word: str) -> None:
    found = filter_measurements([measured(now_mj), measured(8.0, "W8A8")], {"W4A8": 4.1})
    assert found.energy_mj == {"W4A8": 4.1, "W8A8": 8.0}
    (doubt,) = found.doubts
    assert doubt.startswith(f"W4A8 at {now_mj:.3g} mJ is ")
    assert f"{word} than the 4.1 mJ it measured before: ignored as implausible" in doubt


def test_modelled_and_zero_values_are_not_measurements() -> None:
    modelled = Cost("W4A8", 5.0, 100.0, EnergySource.MODELLED)
    assert filter_measurements([modelled, measured(0.0, "W8A8")], {}).energy_mj == {}


def test_a_figure_that_the_device_has_dropped_does_not_keep_it_down() -> None:
    assert filter_measurements([measured(4.0, "W4A8")], {"W8A8": 198.0}).energy_mj == {"W4A8": 4.0}
