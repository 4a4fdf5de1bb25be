"""The printed report, tested with synthetic documents."""

from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree as ET

import numpy as np
import pytest
from PIL import Image
from rich.console import Console
from support.inputs.measure_support import document, measured

from bitfleet.edge.measure.meters.base import Accuracy, Description
from bitfleet.edge.measure.per_call import Baseline, CallEnergy, WarmUp
from bitfleet.edge.measure.plot import write_plot
from bitfleet.edge.measure.report import notes_on, summary, table
from bitfleet.edge.system.stopwatch import Calls
from bitfleet.protocol.wire.messages import EnergySource

SENSOR = Description("ina3221", Accuracy.RAIL, 1.0, 100.0, "the module")


def test_measured_and_modelled_energy_have_separate_columns() -> None:
    seen = CallEnergy(EnergySource.MEASURED, 310.0, 110.0, 100.0, 120.0, "rough", 0.2)
    run = document(replace(measured([5.0] * 3, "a"), energy=seen), measured([5.0] * 3, "b"), meter=SENSOR)
    text = summary(run)
    assert "| mJ, measured:ina3221 | mJ, modelled | total |" in text
    assert "| a | 32 | 5 | 5 | — | 5 | 5 | ~110 | — | 310 |" in text
    assert "| b | 32 | 5 | 5 | — | 5 | 5 | — | 0.5 | 0.5 |" in text


def test_a_summary_gives_the_conditions_and_the_subjects() -> None:
    text = summary(document(measured([5.0] * 3, accuracy=0.9184), baseline=Baseline(2000.0, 2040.0, "")))
    for part in (
        "Pi 4, 1 thread",
        "governor performance",
        "python 3.13",
        "50 °C, 1500 MHz, load 0.1",
        "idle power 2020 mW",
    ):
        assert part in text
    assert "SHA-256 000000000000, 91.84% accuracy" in text


def test_a_boards_name_is_not_read_as_markdown() -> None:
    run = document(measured([5.0] * 3))
    board = "@ada **Pi** :bomb:\x1b[2J"
    text = summary(replace(run, conditions=replace(run.conditions, board=board)))
    assert text.startswith(r"**`@ada **Pi** :bomb:\x1b[2J`, 1 thread")


def test_caveats_are_noted() -> None:
    one = measured([5.0] * 3, "one")
    slowed = replace(one.windows[1], rejected="throttled: under-voltage")
    run = document(
        replace(one, warm_up=WarmUp(9, 20.0, steady=False), windows=(one.windows[0], slowed, one.windows[2])),
        replace(measured([5.0] * 3, "two"), latency=replace(one.latency, cpu_p50_ms=2.0)),
        baseline=Baseline(2000.0, 3000.0, "idle power moved"),
        complete=False,
    )
    assert list(notes_on(run)) == [
        "interrupted: the results cover only the finished windows",
        "idle power moved",
        "in the disturbed rows, 60% of the time was spent waiting for a core, because of other programs",
        "one: the median still moved by more than 2 % after 20 s of warm-up",
        "one: 1 of 3 windows do not count: throttled: under-voltage; their p50 is 5 ms",
    ]


def test_a_subject_without_a_window_has_dashes() -> None:
    text = summary(document(replace(measured([], "late"), energy=None)))
    assert "| late | 32 | — | — | — | — | — |" in text


def test_the_table_fits_into_80_columns() -> None:
    console = Console(width=80)
    with console.capture() as shown:
        console.print(table(document(measured([5.123456] * 3, "training W8A8, batch 32"))))
    assert "training W8A8, batch 32" in shown.get()
    assert "5.123" in shown.get()


def test_a_plot_has_a_row_for_each_subject_on_one_scale(tmp_path: Path) -> None:
    write_plot(tmp_path / "run.svg", document(measured([4.0] * 3, "W8 <1>"), measured([2.0] * 3, "W4")))
    texts = {text.text: float(text.get("x", "nan")) for text in ET.parse(tmp_path / "run.svg").iter() if text.text}
    assert {"W8 <1>", "W4", "0", "Pi 4"} <= texts.keys()
    assert texts["4"] - texts["0"] == pytest.approx(2 * (texts["2"] - texts["0"]), abs=0.2)


@pytest.mark.parametrize("suffix", ["png", "pdf"])
def test_a_plot_can_be_a_picture(tmp_path: Path, suffix: str) -> None:
    path = tmp_path / f"run.{suffix}"
    write_plot(path, document(measured([4.0] * 3, "W8")))
    if suffix == "png":
        with Image.open(path) as picture:
            assert len(set(picture.convert("L").tobytes())) > 10
    else:
        assert path.read_bytes().startswith(b"%PDF")


def test_pauses_that_most_calls_miss_are_noted() -> None:
    calls = Calls(np.array([1] * 9 + [31]), np.ones(10, np.int64), 1.0)
    subject = measured([1.0] * 3)
    paused = replace(subject, windows=tuple(replace(window, waited=calls.waited) for window in subject.windows))
    assert any("75% of the time" in note for note in notes_on(document(paused)))
