"""`measure` without arguments: a row for each rung, its marks, and what the aggregator learns from it."""

import json
from dataclasses import asdict, replace
from pathlib import Path

import jsonschema
import pytest
from support.commands.edge_support import SPEC, export, slot_of
from support.inputs.measure_support import closed_schema, document, measured

from bitfleet.common.terminal import console
from bitfleet.edge.commands.measuring import WithoutFleet, is_exact_model, ladder_rows
from bitfleet.edge.inference.runtime import NoModel, Runtime
from bitfleet.edge.measure.assessment import Mark, entries_of, marks_of
from bitfleet.edge.measure.document import Limits
from bitfleet.edge.measure.history import costs_for_birth, remember
from bitfleet.edge.measure.ladder import NoLadder, file_of
from bitfleet.edge.measure.plot import write_plot
from bitfleet.edge.measure.report import summary, table
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import MODELS_FOLDER
from bitfleet.protocol.errors import ProtocolError

SMALLER = SPEC.replace("32x32", "16x16")


def two_files(_architecture: str, folder: Path) -> dict[str, Path]:
    files = {rung: file_of(folder, rung) for rung in ("fp32", "W8A8")}
    for rung, path in files.items():
        path.write_bytes(export(precision=rung))
    return files


def offline(_architecture: str, _folder: Path) -> dict[str, Path]:
    raise NoLadder("the hub cannot be reached")


def install(state: Path) -> None:
    Runtime(state / MODELS_FOLDER).install(export(1), slot_of(export(1), 7))


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BITFLEET_CACHE", str(tmp_path / "cache"))


@pytest.mark.parametrize("cache", ["off", "/dev/null/read-only", "cache"])
def test_the_installed_model_takes_the_place_of_its_rung(tmp_path: Path, monkeypatch, cache: str) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BITFLEET_CACHE", cache)
    install(tmp_path)
    settings = Config(state_dir=tmp_path, device="pi", budget_j_per_day=40.0, max_latency_ms=9.0)
    rows, ladder = ladder_rows(settings, WithoutFleet(two_files, None), stderr=True)
    assert [(row.name, row.rung, row.in_use) for row in rows] == [
        ("fp32.onnx", "fp32", False),
        ("version 7", "W8A8", True),
    ]
    assert ladder.limits == Limits(1000, 40.0, 9.0)


def test_without_the_ladder_the_installed_model_is_still_timed(tmp_path: Path, capsys) -> None:
    settings = Config(state_dir=tmp_path, device="pi")
    with pytest.raises(NoModel, match="the ladder cannot be timed: the hub cannot be reached"):
        ladder_rows(settings, WithoutFleet(offline, None), stderr=True)
    install(tmp_path)
    rows, limits = ladder_rows(settings, WithoutFleet(offline, None), stderr=True)
    assert ([row.name for row in rows], limits) == (["version 7"], None)
    assert "the other rungs are left out: the hub cannot be reached" in capsys.readouterr().err


@pytest.mark.parametrize("content", [b"", b"no model", export()[:5000], b"bitfleet.architecture"])
def test_a_damaged_file_has_no_ladder(tmp_path: Path, content: bytes) -> None:
    (path := tmp_path / "model.onnx").write_bytes(content)
    assert not is_exact_model(path)


def test_a_rung_cannot_name_another_folder(tmp_path: Path) -> None:
    with pytest.raises(ProtocolError):
        file_of(tmp_path, "../W8A8")


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        (Limits(1000, None, None), []),
        (Limits(1000, 0.5, 5.0), [Mark.FITS]),
        (Limits(1001, 0.5, None), [Mark.OVER_BUDGET]),
        (Limits(1000, 0.0, 4.9), [Mark.OVER_BUDGET, Mark.TOO_SLOW]),
    ],
)
def test_a_row_says_whether_it_fits(limits: Limits, expected: list[Mark]) -> None:
    subject = measured([5.0] * 3)  # it takes 0.5 mJ
    assert marks_of(subject, limits) == expected
    disturbed = replace(subject, windows=tuple(replace(window, waited=0.5) for window in subject.windows))
    assert marks_of(disturbed, limits)[0] == Mark.DISTURBED


@pytest.mark.parametrize(
    ("most_ms", "answer"),
    [
        (None, "every rung fits. The cheapest is W4A4"),
        (6.0, "The highest rung that fits is W8A8@32: 5 ms"),
        (3.0, "The highest rung that fits is W4A4@32: 2 ms"),
        (1.0, "No rung fits. The closest is W4A4"),
    ],
)
def test_a_busy_board_is_judged_by_processor_time(most_ms: float | None, answer: str) -> None:
    rows = []
    for rung, cpu_ms in (("W8A8", 5.0), ("W4A4", 2.0)):
        row = measured([40.0] * 3, precision=rung, rung=rung, architecture="resnet18:input=3x32x32", accuracy=0.8)
        rows.append(replace(row, latency=replace(row.latency, cpu_p50_ms=1.5 * cpu_ms, cpu_mean_ms=cpu_ms)))
    lines = summary(document(*rows, limits=Limits(1000, None, most_ms))).splitlines()
    assert answer in lines[-1]
    assert "80% accuracy. Judged by processor time" in lines[-1]
    assert any("| 80% | 2 |" in line and "| 2.5 |" in line for line in lines)


def test_the_table_the_plot_and_the_document_have_the_marks(tmp_path: Path) -> None:
    floats = measured([20.0] * 3, "fp32, batch 1", precision="fp32", rung="fp32", file="fp32.onnx")
    run = document(
        floats, measured([5.0] * 3, rung="W8A8", file="version 7", in_use=True), limits=Limits(2000, 3, None)
    )
    assert "| W8A8 | 5 | 4.0 |" in summary(run)
    assert "| 1 | in use, fits | version 7, ResNet18 |" in summary(run)
    write_plot(tmp_path / "ladder.svg", run)
    for text in (">budget<", "0.5 mJ modelled, in use, fits", "version 7, ResNet18", "and may take 3 J"):
        assert text in (tmp_path / "ladder.svg").read_text()
    jsonschema.validate(json.loads(json.dumps(asdict(run))), closed_schema())


def test_each_rung_takes_one_line_of_a_narrow_terminal(monkeypatch, capsys) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    rungs = ["fp32@224", "W8A8@224", "W4A4@128"]
    rows = [measured([12.34] * 3, f"{rung}, batch 1", rung=rung, file=f"{rung}.onnx", accuracy=0.8) for rung in rungs]
    console().print(table(document(*rows, limits=Limits(200_000, 3, None))))
    *_, floats, eight, four, _limits = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in (floats, eight, four)] == rungs
    assert four.endswith("over budget")


def test_the_next_birth_has_every_rung_of_this_network(tmp_path: Path) -> None:
    rows = [
        measured([20.0] * 3, precision="fp32", rung="fp32"),
        measured([5.0] * 3, rung="W8A8"),
        measured([2.0] * 3, rung="W8A8@16", architecture=SMALLER),
    ]
    remember(tmp_path, entries_of(document(*rows)))
    installed = SMALLER.replace("classes=10", "classes=3")
    costs = costs_for_birth(tmp_path, (), installed, "W8A8@16")
    assert {cost.precision: cost.latency_ms for cost in costs} == {"W8A8": 5.0, "W8A8@16": 2.0}
    assert costs_for_birth(tmp_path, (), SPEC.replace("width=0.0625", "width=0.25")) == ()


def test_the_last_line_repeats_the_aggregators_smallest_budget() -> None:
    limits = Limits(1000, 0.1, None, "1050 J/day")
    last = summary(document(measured([5.0] * 3, rung="W8A8"), limits=limits)).splitlines()[-1]
    assert last.startswith("No rung fits.")
    assert last.endswith("the smallest budget that works is 1050 J/day.")
