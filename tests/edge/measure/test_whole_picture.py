"""`measure` shows and judges what a picture takes from its file, and after a pause."""

import io
import json
import mmap
from dataclasses import asdict, replace
from pathlib import Path

import jsonschema
import numpy as np
import pytest
from PIL import Image
from rich.console import Console
from support.inputs.measure_support import closed_schema, document, measured
from support.servers.mqtt_client import eventually

from bitfleet.common import status_line
from bitfleet.edge.measure.assessment import Mark, entries_of, marks_of, with_reading
from bitfleet.edge.measure.document import Limits, read_document, write_document
from bitfleet.edge.measure.ladder import Ladder, ladder_of_listing
from bitfleet.edge.measure.pictures import pictures_for
from bitfleet.edge.measure.report import summary
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.memory import peak_growth_bytes
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.wire.ladder import LadderListing

QUICK = replace(measured([0.01] * 3, rung="W8A8", architecture="resnet18:input=3x32x32"), after_pause_ms=0.03)


@pytest.fixture
def pictures(tmp_path: Path) -> Path:
    for seed, name in enumerate(("cat", "dog")):
        (tmp_path / name).mkdir()
        pixels = np.random.default_rng(seed).integers(0, 256, (480, 640, 3), np.uint8)
        Image.fromarray(pixels).save(tmp_path / name / "a.jpg")
    return tmp_path


def test_reading_is_shown_and_taken_from_the_budget_once(pictures: Path) -> None:
    run = with_reading(document(QUICK), pictures, Ladder({}, Limits(1000, 1e6, None)))
    reading_ms = run.subjects[0].reading_ms
    assert f"| {reading_ms:.4g} | 0.01 | {reading_ms + 0.01:.4g} |" in summary(run)
    assert "a lower rung saves little" in summary(run)
    assert "the agent has reported" not in summary(run)
    assert run.limits.budget_j == 1e6
    assert run.subjects[0].day.total_j == pytest.approx(0.5 + work_mj(reading_ms / 1000))


def test_without_planned_days_the_agents_reading_applies_to_every_rung(pictures: Path) -> None:
    listing = LadderListing((), 1000, has_budget=True, j_per_day=40.0, max_latency_ms=0.0, rest_mj=7.0)
    run = with_reading(document(QUICK), pictures, ladder_of_listing(listing, {}))
    assert run.limits == Limits(1000, 47.0, None)
    assert "A day has the reading that the agent has reported" in summary(run)
    assert "| with W8A8 | 7 | 0.5 | 7.5 |" in summary(run)


@pytest.mark.parametrize(
    ("stored", "budget_j"),
    [
        ({"j_per_day": None}, None),
        ({"j_per_day": 40.0}, 40.0),
        ({"j_per_day": 40.0, "rest_mj": 7.0, "budget_j": 77.0}, 77.0),
    ],
)
def test_the_budget_of_an_earlier_measurement_is_read(stored: dict, budget_j: float | None, tmp_path: Path) -> None:
    limits = {"pictures_per_day": 1000, "max_latency_ms": None} | stored
    (tmp_path / "run.json").write_text(json.dumps(asdict(document(QUICK)) | {"limits": limits}))
    assert read_document(tmp_path / "run.json").limits == Limits(1000, budget_j, None)


def test_each_rung_shows_its_whole_day(pictures: Path, tmp_path: Path) -> None:
    smaller = replace(QUICK, label="W4A4, batch 1", facts=replace(QUICK.facts, rung="W4A4", precision="W4A4"))
    days = {rung: Day(1000, idle_agent=Part(30), reading=Part(joules)) for rung, joules in (("W8A8", 9), ("W4A4", 4))}
    ladder = Ladder({}, Limits(1000, 35.0, None), days=days, reading_mj=9.0)
    run = with_reading(document(QUICK, smaller), pictures, ladder)
    assert [marks_of(each, run.limits) for each in run.subjects] == [[Mark.OVER_BUDGET], [Mark.FITS]]
    for text in (
        "| J a day | idle agent | reading pictures | network | total |",
        "| with W4A4 | 30 | 4 | 0.5 | 34.5 |",
    ):
        assert text in summary(run)
    write_document(tmp_path / "run.json", run)
    assert read_document(tmp_path / "run.json") == run
    jsonschema.validate(json.loads((tmp_path / "run.json").read_text()), closed_schema())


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
    monkeypatch.setattr(status_line, "LINE_EVERY_S", 0.01)
    log = io.StringIO()
    with status_line.status_line(Console(file=log, force_terminal=False), "waiting"):
        eventually(lambda: log.getvalue().count("waiting (") >= 2, "two lines")
