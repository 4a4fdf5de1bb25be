"""When the difference between work and rest is good, rough or useless."""

import numpy as np
import pytest

from bitfleet.edge.measure.meters.base import Accuracy, Description
from bitfleet.edge.measure.meters.power import Power, load_of, power_of

PLUG = Description("plug", Accuracy.WALL, 1.0, 1.0, "the mains")


@pytest.mark.parametrize(
    ("busy", "note", "is_usable"),
    [
        (Power(4000, 100), "", True),
        (Power(4000, 300), "rough, ±30%", True),
        (Power(4000, 600), "modelled", False),
        (Power(3000.0001), "modelled", False),
        (Power(2000), "modelled", False),
        (None, "modelled", False),
    ],
)
def test_a_load_says_how_good_it_is(busy: Power | None, note: str, *, is_usable: bool) -> None:
    load = load_of(PLUG, Power(3000), busy)
    assert (load.note[: len(note) or None], load.is_usable) == (note, is_usable)


def test_whole_watts_are_rough_although_they_do_not_scatter() -> None:
    assert load_of(PLUG, power_of(PLUG, [3000.0] * 9), power_of(PLUG, [5000.0] * 9)).note.startswith("rough, ±35%")
    assert load_of(PLUG, power_of(PLUG, [3120.0] * 9), power_of(PLUG, [4730.0] * 9)).note == ""


def test_the_interval_of_a_power_covers_the_truth() -> None:
    readings_mw = np.random.default_rng(0).normal(3000, 300, (300, 21))
    powers = [power_of(PLUG, ((row[1:] + row[:-1]) / 2).tolist()) for row in readings_mw]
    assert 0.9 < np.mean([abs(power.mw - 3000) < power.error_mw for power in powers]) < 0.99
