"""`measure` shows and judges what a picture takes from its file, and after a pause."""

import io
import mmap
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from rich.console import Console
from support.inputs.measure_support import document, measured
from support.servers.mqtt_client import eventually

from edge.machine.board import work_mj
from edge.machine.memory import peak_growth_bytes
from edge.measure._marks import Mark, marks_of
from edge.measure._whole_picture import with_reading
from edge.measure.document import Limits
from edge.measure.history import entries_of
from edge.measure.pictures import pictures_for
from edge.measure.report import summary
from protocol.cli import _spinner

QUICK = replace(measured([0.01] * 3, rung="W8A8", architecture="resnet18:input=3x32x32"), after_pause_ms=0.03)


@pytest.fixture
def pictures(tmp_path: Path) -> Path:
    for seed, name in enumerate(("cat", "dog")):
        (tmp_path / name).mkdir()
        pixels = np.random.default_rng(seed).integers(0, 256, (480, 640, 3), np.uint8)
        Image.fromarray(pixels).save(tmp_path / name / "a.jpg")
    return tmp_path


def test_reading_is_shown_and_taken_from_the_budget_once(pictures: Path) -> None:
    run = with_reading(document(QUICK), pictures, Limits(1000, 1e6, None))
    reading_ms = run.subjects[0].reading_ms
    assert run.limits.j_per_day == pytest.approx(1e6 - work_mj(reading_ms / 1000), abs=1e-6)
    assert f"| {reading_ms:.4g} | 0.01 | {reading_ms + 0.01:.4g} |" in summary(run)
    assert "a lower rung saves little" in summary(run)
    of_fleet = Limits(1000, 40.0, None, rest_mj=7.0)
    assert with_reading(document(QUICK), pictures, of_fleet).limits == of_fleet


def test_a_folder_without_classes_can_be_timed(pictures: Path) -> None:
    assert pictures_for((3, 8, 8), pictures / "cat").shape == (1, 3, 8, 8)
    assert with_reading(document(QUICK), pictures / "cat", None).subjects[0].reading_ms > 0


def test_without_files_no_reading_is_claimed(tmp_path: Path) -> None:
    for source in (None, tmp_path, tmp_path / "missing"):
        assert "| — | 0.01 | — | — | 0.03 |" in summary(with_reading(document(QUICK), source, None))


def test_a_latency_limit_applies_after_a_pause() -> None:
    assert marks_of(QUICK, Limits(1000, None, 0.02)) == [Mark.TOO_SLOW]
    assert [entry.latency_ms for entry in entries_of(document(QUICK), after_pause=True)] == [0.03]


def test_a_busy_board_reports_the_time_that_its_table_shows() -> None:
    busy = replace(QUICK, latency=replace(QUICK.latency, p50_ms=80.0))
    assert [entry.latency_ms for entry in entries_of(document(busy))] == [0.01]


def test_a_partial_meter_is_judged_for_the_whole_board() -> None:
    metered = replace(QUICK, energy=replace(QUICK.energy, net_mj=1.0, board_mj=1.145))
    assert marks_of(metered, Limits(1000, 1.1, None)) == [Mark.OVER_BUDGET]


@pytest.mark.linux
def test_a_peak_of_memory_is_not_that_of_earlier_work() -> None:
    def touch(megabytes: int) -> None:
        with mmap.mmap(-1, megabytes * 10**6) as pages:
            for at in range(0, len(pages), mmap.PAGESIZE):
                pages[at] = 1

    touch(100)
    assert peak_growth_bytes(lambda: touch(40)) == pytest.approx(40e6, rel=0.3)


def test_a_wait_for_files_is_not_silent_in_a_log(monkeypatch) -> None:
    monkeypatch.setattr(_spinner, "LINE_EVERY_S", 0.01)
    log = io.StringIO()
    with _spinner.spinner_or_lines(Console(file=log, force_terminal=False), lambda: "waiting"):
        eventually(lambda: "waiting\nwaiting" in log.getvalue(), "two lines")
