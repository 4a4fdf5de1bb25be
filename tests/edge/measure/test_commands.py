"""`bitfleet measure` as a user runs it: real processes, real models and one-line errors."""

import json
import os
import pty
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import jsonschema
import pytest
from support.commands import edge_command
from support.commands.edge_command import COMMAND, ENVIRONMENT, ROOT, edge
from support.commands.edge_support import SPEC, export, slot_of
from support.inputs.measure_support import closed_schema, document, measured

from bitfleet.__main__ import main
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.measure.document import read_document, write_document
from bitfleet.edge.measure.history import read_history
from bitfleet.edge.storage.files import JOURNAL_FILE
from bitfleet.edge.storage.journal import Journal
from bitfleet.protocol.wire.messages import EnergySource

SHORT = ("--quick", "--windows", "4", "--seconds", "0.05")
"""Options for a short run. The warm-up takes at most three seconds, even on a busy machine."""


@pytest.fixture
def models(tmp_path: Path) -> list[Path]:
    paths = [tmp_path / f"{precision}.onnx" for precision in ("fp32", "W8A8")]
    for path in paths:
        path.write_bytes(export(precision=path.stem))
    return paths


@pytest.fixture
def undisturbed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the command keep its results although other tests take its core."""
    code = "import bitfleet.edge.measure.quick as d, bitfleet.__main__ as m; d.MUCH_WAITING = 1; m.main()"
    monkeypatch.setattr(edge_command, "COMMAND", [sys.executable, "-c", code])


@pytest.mark.processes
def test_a_table_a_summary_a_document_and_a_plot(tmp_path: Path, models: list[Path]) -> None:
    out, plot = tmp_path / "run.json", tmp_path / "run.svg"
    outputs = ("--markdown", "--json", out, "--plot", plot)
    told = edge("measure", *models, "--batch", "1,2", *SHORT, *outputs, "--state", tmp_path / "s")
    jsonschema.validate(json.loads(out.read_bytes()), closed_schema())
    found = read_document(out)
    labels = [one.label for one in found.subjects]
    assert labels == [f"{precision}, batch {batch}" for precision in ("fp32", "W8A8") for batch in (1, 2)]
    assert "| W8A8, batch 2 | " in told.stdout
    assert "- W8A8, batch 2 against fp32, batch 2: " in told.stdout
    assert "mJ, modelled" in told.stdout
    assert "W8A8, batch 2" in plot.read_text()
    assert not (tmp_path / "s").exists(), "without a device's state there is no birth to carry anything"


@pytest.mark.processes
@pytest.mark.parametrize("first", [True, False])
def test_json_without_a_file_is_printed_alone(tmp_path: Path, models: list[Path], *, first: bool) -> None:
    """A model path after the option is treated as a model, and is never overwritten."""
    before = models[1].read_bytes()
    arguments = ["--json", models[1]] if first else [models[1], "--json"]
    told = edge("measure", *arguments, *SHORT, "--state", tmp_path)
    jsonschema.validate(json.loads(told.stdout), closed_schema())
    assert models[1].read_bytes() == before


@pytest.mark.processes
@pytest.mark.usefixtures("undisturbed")
def test_the_installed_models_are_measured_and_the_next_birth_carries_them(tmp_path: Path) -> None:
    runtime = Runtime(tmp_path / "models")
    for version, precision in ((1, "fp32"), (2, "W8A8")):
        model = export(precision=precision)
        runtime.install(model, slot_of(model, version, precision))
    Journal.open(tmp_path / "journal")
    told = edge("measure", *SHORT, "--state", tmp_path)
    assert "to the aggregator: W8A8" in told.stdout
    entries = read_history(tmp_path)
    assert [(entry.precision, entry.architecture, entry.flag) for entry in entries] == [
        ("W8A8", SPEC, ""),
        ("fp32", SPEC, ""),
    ]
    assert {entry.source for entry in entries} == {EnergySource.MODELLED}
    chosen = edge("measure", *SHORT, "--precision", "fp32", "--state", tmp_path)
    assert "to the aggregator: fp32" in chosen.stdout
    assert "to the aggregator: W8A8" not in chosen.stdout


def install(state: Path, model: bytes) -> None:
    """Make it the model of an agent, whose measurements are reported."""
    Journal.open(state / JOURNAL_FILE)[0].change()
    Runtime(state / "models").install(model, slot_of(model))


@pytest.mark.processes
@pytest.mark.usefixtures("undisturbed")
def test_a_figure_that_contradicts_its_history_is_ignored_until_it_repeats(tmp_path: Path, models: list[Path]) -> None:
    install(tmp_path, models[1].read_bytes())
    measure = ("measure", models[1], *SHORT, "--state", tmp_path)
    assert "to the aggregator: W8A8" in edge(*measure).stdout
    path = tmp_path / "measured.json"
    plain = json.loads(path.read_bytes())
    plain["entries"][0]["latency_ms"] *= 1000
    path.write_text(json.dumps(plain))
    told = edge(*measure).stdout
    assert "not believed: W8A8: latency" in told
    assert "where this device's own history says" in told
    again = (edge(*measure).stdout for _ in range(8))  # on a busy machine, two consecutive runs may differ a lot
    assert any("to the aggregator: W8A8" in told for told in again)


@pytest.mark.processes
def test_training_steps_at_two_precisions(tmp_path: Path) -> None:
    out = tmp_path / "run.json"
    train = ("--train", SPEC, "--precision", "fp32,W8A8", "--train-batch", "8")
    edge("measure", *train, *SHORT, "--json", out, "--state", tmp_path)
    on_cpu = read_document(out).subjects[:2]
    assert [one.label for one in on_cpu] == ["training fp32, batch 8", "training W8A8, batch 8"]


@pytest.mark.processes
def test_a_run_shows_no_difference_from_its_copy(tmp_path: Path, models: list[Path]) -> None:
    """Two real runs may differ by chance. `test_compare.py` checks how often, with seeded noise."""
    run, copy, out = (tmp_path / name for name in ("run.json", "copy.json", "compared.json"))
    edge("measure", models[1], *SHORT, "--json", run, "--state", tmp_path)
    copy.write_bytes(run.read_bytes())
    told = edge("measure", "--compare", run, copy, "--json", out, "--state", tmp_path).stdout
    (compared,) = json.loads(out.read_bytes())["comparisons"]
    assert (compared["first"], compared["verdict"]) == ("W8A8, batch 1", "no difference")
    assert "no difference" in told
    assert compared["worked"]["low"] <= compared["worked"]["ratio"] <= compared["worked"]["high"]


@pytest.mark.processes
def test_a_comparison_lists_the_other_differences_between_the_runs(tmp_path: Path) -> None:
    paths = [tmp_path / "a.json", tmp_path / "b.json"]
    write_document(paths[0], document(measured([5.0, 5.1, 5.0, 5.1])))
    write_document(paths[1], document(measured([2.5, 2.6, 2.5, 2.6]), complete=False))
    told = edge("measure", "--compare", *paths).stdout
    assert "faster, 1.98× [1.91, 2.05] in processor time (1.98× [1.91, 2.05] in elapsed time)" in told
    assert "the second run was interrupted" in told


def _until(screen: int, shown: Callable[[str], bool]) -> str:
    """Read a terminal's output until it shows this text."""
    seen = ""
    while not shown(seen):
        seen += os.read(screen, 4096).decode(errors="replace")
    return seen


@pytest.mark.processes
def test_ctrl_c_keeps_finished_results_and_marks_them_as_incomplete(tmp_path: Path, models: list[Path]) -> None:
    out = tmp_path / "run.json"
    Journal.open(tmp_path / "journal")
    command = [*COMMAND, "measure", *map(str, models), *SHORT, "--windows", "5000", "--json", str(out)]
    screen, terminal = pty.openpty()
    with subprocess.Popen(
        [*command, "--state", str(tmp_path)],
        cwd=ROOT,
        env={**ENVIRONMENT, "TERM": "xterm"},
        stdout=subprocess.PIPE,
        stderr=terminal,
        text=True,
    ) as process:
        os.close(terminal)
        _until(screen, lambda seen: "window 4 of 5000" in seen)
        process.send_signal(signal.SIGINT)
        told, _ = process.communicate(timeout=60)
    os.close(screen)
    assert process.returncode == 130
    found = read_document(out)
    assert not found.complete
    assert all(len(one.windows) >= 3 for one in found.subjects)
    assert read_history(tmp_path) == [], "half a measurement is for its reader, not for the aggregator"
    assert "interrupted: the results cover only the finished windows" in told
    assert "\nW8A8, batch 1 " in told


def test_every_error_is_one_line(
    tmp_path: Path, models: list[Path], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Calls the command's entry point directly, to avoid a process for each case."""
    (tmp_path / "not.onnx").write_bytes(b"no model")
    (tmp_path / "cut.json").write_text('{"schema": "bitfleet/mea')
    (tmp_path / "other.json").write_text('{"schema": "bitfleet/measure/9"}')
    write_document(tmp_path / "good.json", document(measured([5.0] * 3)))
    model, good = models[0], tmp_path / "good.json"
    cases: list[tuple[tuple[str | Path, ...], str]] = [
        ((tmp_path / "none.onnx",), "No such file"),
        ((tmp_path / "not.onnx",), "rejected the model"),
        ((model, "--batch", "0"), "--batch 0: expected whole numbers of 1 to 4096"),
        ((model, "--batch", "1,x"), "--batch 1,x"),
        ((model, "--precision", "W9A9"), "precision W9A9"),
        ((model, "--precision", "W4A8"), "--precision W4A8: the models are fp32"),
        ((model, "--windows", "0"), "--windows 0"),
        ((model, "--seconds", "0"), "--seconds 0"),
        ((model, "--threads", "0"), "--threads 0"),
        ((model, "--json", tmp_path / "none" / "x.json"), "x.json: expected a file in a folder that exists"),
        ((model, "--plot", tmp_path / "x.gif"), "expected a name that ends in .svg"),
        (("--train", "resnet99"), "--train resnet99"),
        (("--train", SPEC, "--precision", "W16A32"), "expected one of fp32, W8A8"),
        (("--compare", good, tmp_path / "none.json"), "none.json: No such file"),
        (("--compare", good, tmp_path / "cut.json"), "cut.json: no JSON"),
        (("--compare", tmp_path / "other.json", good), "schema 'bitfleet/measure/9', expected 'bitfleet/measure/1'"),
    ]
    for arguments, message in cases:
        line = ["bitfleet", "measure", *map(str, arguments), "--state", str(tmp_path / "s")]
        monkeypatch.setattr(sys, "argv", line)
        with pytest.raises(SystemExit) as ended:
            main()
        told = capsys.readouterr().err
        assert ended.value.code == 1
        assert message in told, arguments
        assert told.strip().count("\n") == 0, told


@pytest.mark.processes
@pytest.mark.usefixtures("undisturbed")
@pytest.mark.parametrize(("calm_windows", "counted", "is_throttled"), [(0, 4, True), (1, 3, True), (2, 2, False)])
def test_a_throttled_board_has_figures_that_are_marked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, calm_windows: int, counted: int, *, is_throttled: bool
) -> None:
    (firmware := tmp_path / "vcgencmd").write_text(
        f'#!/bin/sh\necho >> "$0.calls"\n[ $(wc -l < "$0.calls") -gt {1 + 2 * calm_windows} ] && bits=50005\n'
        "echo throttled=0x${bits:-0}\n"
    )
    firmware.chmod(0o755)
    monkeypatch.setitem(ENVIRONMENT, "PATH", f"{tmp_path}:{os.environ['PATH']}")
    (model := tmp_path / "model.onnx").write_bytes(export())
    install(tmp_path, model.read_bytes())
    out = tmp_path / "run.json"
    told = edge("measure", model, *SHORT, "--meter", "none", "--json", out, "--state", tmp_path)
    (subject,) = read_document(out).subjects
    assert len(subject.counted) == counted
    assert subject.latency.samples == sum(window.calls for window in subject.counted)
    assert ("batch 1 (throttled)" in told.stdout) is is_throttled
    assert bool(read_history(tmp_path)) is not is_throttled
