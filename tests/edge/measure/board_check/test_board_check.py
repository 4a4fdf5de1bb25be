"""`doctor --report` with real parts. To save time, it checks one small rung instead of five."""

import json
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import onnx
import pytest
from support.commands.edge_support import HOST, export, slot_of
from support.commands.in_process import app
from typer.testing import CliRunner

from bitfleet.aggregator import ports
from bitfleet.aggregator.jobs import defaults
from bitfleet.aggregator.jobs.pretrained.layout import layout_spec
from bitfleet.aggregator.jobs.pretrained.network import DEFAULT_ARCHITECTURE
from bitfleet.edge.camera import status
from bitfleet.edge.commands import board_report
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.measure.board_check import parts, run
from bitfleet.edge.measure.board_check.parts import Failure
from bitfleet.edge.measure.board_check.synthetic import NETWORK, RUNGS, synthetic_model
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import MODELS_FOLDER, exclusive_lock
from bitfleet.export.passes import to_onnx
from bitfleet.protocol import networks
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of

NARROW = NETWORK.replace("width=1", "width=0.0625")
AS_ON_A_DEVICE = (
    "import sys; sys.modules.update(dict.fromkeys(['onnx', 'torch', 'bitfleet.export', 'bitfleet.aggregator']))\n"
)
CRASHING_KERNELS = """
import os, resource, signal, bitfleet.protocol.operators.onnx_file as file
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
file.with_output = lambda *_: os.kill(os.getpid(), signal.SIGILL)
"""
FRAMES = "import os, time\nwhile True: os.write(1, bytes(64 * 48 * 3)); time.sleep(0.1)"
Doctor = Callable[..., tuple[int, dict[str, dict[str, str]], str]]


@pytest.fixture
def doctor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Doctor:
    """Return a function that gives the exit code, the findings and the report. `fault` runs in each part's process."""
    monkeypatch.setattr(run, "RUNGS", ("W1A4@96",))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    def check(settings: str, fault: str = "") -> tuple[int, dict[str, dict[str, str]], str]:
        (tmp_path / "sitecustomize.py").write_text(AS_ON_A_DEVICE + fault)
        (tmp_path / "edge.toml").write_text(f'state_dir = "{tmp_path}/state"\nprovider = "cpu"\n{settings}')
        words = ["doctor", "--config", f"{tmp_path}/edge.toml", "--report", f"{tmp_path}/board.md", "--json"]
        done = CliRunner().invoke(app, words, catch_exceptions=False)
        findings = {each["check"]: each for each in json.loads(done.stdout)}
        return done.exit_code, findings, (tmp_path / "board.md").read_text()

    return check


def test_the_synthetic_models_are_those_of_a_default_fleet() -> None:
    network = networks.parse(layout_spec(DEFAULT_ARCHITECTURE.replace("classes=1000", "classes=10")))
    assert network.spec == NETWORK
    assert tuple(defaults.of_pretrained(network)["precisions"]) == RUNGS


@pytest.mark.parametrize("rung", RUNGS[::2])
def test_a_synthetic_model_has_the_exporters_graph(rung: str) -> None:
    network, precision = network_of(parse_rung(rung), networks.parse(NARROW)), precision_of(parse_rung(rung))
    exported = onnx.load_from_string(to_onnx(network, precision, initial_tensors(network, precision, 0)))
    synthetic = onnx.load_from_string(synthetic_model(rung, NARROW).file)
    onnx.checker.check_model(synthetic, full_check=True)

    def shape_of(model: onnx.ModelProto) -> int:
        """Hash the operators, attributes and constants' types that lead to the logits."""
        made = {each.name: hash((each.data_type, *each.dims)) for each in model.graph.initializer}
        for node in model.graph.node:
            attributes = frozenset(map(str, node.attribute))
            made[node.output[0]] = hash((node.op_type, attributes, *(made.get(name) for name in node.input)))
        return made["logits"]

    assert shape_of(synthetic) == shape_of(exported)


@pytest.mark.scenario
def test_one_wrong_activation_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = synthetic_model("W4A4@96", NARROW)
    model.expected["layout"][0, 0, 0] ^= np.uint8(1)
    monkeypatch.setattr(parts, "synthetic_model", lambda _: model)
    found = parts.exactness("W4A4@96", str(tmp_path / "model.onnx"), 2)
    finding = board_report._exactness({"W4A4@96": replace(found, wrong_in_ours=None)}, "")
    assert found.wrong_in_ours in {1, None}
    assert (finding.verdict, finding.detail) == ("fail", "W4A4@96: 1 wrong activation in ONNX Runtime")


@pytest.mark.processes
def test_a_device_is_checked_beside_its_agent(doctor: Doctor, tmp_path: Path) -> None:
    state = tmp_path / "state"
    Runtime(state / MODELS_FOLDER).install(export(), slot_of(export()))
    camera = f'[camera]\ncommand = {json.dumps([sys.executable, "-c", FRAMES])}\nframes = "64x48:rgb24"'
    with exclusive_lock(state / "lock"):
        before = {path: path.stat().st_mtime_ns for path in state.rglob("*")}
        code, findings, report = doctor(f'meter = "none"\n{camera}')
    assert before == {path: path.stat().st_mtime_ns for path in state.rglob("*")}
    assert code == 0, findings
    assert {findings[name]["verdict"] for name in ("exactness", "camera")} == {"pass"}
    assert "64×48 pixels" in report
    assert ("| yes | yes | run" in report) == run.has_engine()
    for name in ("W1A4@96", "installed W8A8"):
        (row,) = [line for line in report.splitlines() if line.startswith(f"| {name} |")]
        assert "mJ (modelled)" in row


@pytest.mark.processes
def test_failures_are_reported_without_secrets_and_end_no_other_part(
    doctor: Doctor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run, "usable_memory_bytes", lambda: 1 << 20)
    nowhere = f"anna:hunter2@{HOST}:{ports.free_port(HOST)}"
    settings = f'device = "annas-pi"\nmeter = "replay:{tmp_path}/anna"\n[camera]\nsource = "http://{nowhere}/porch.jpg"'
    code, findings, report = doctor(settings, CRASHING_KERNELS)
    assert code == 1
    assert "| exactness | fail | W1A4@96: its process ended with SIGILL |" in report
    assert "| camera | fail | connection refused |" in report
    assert "| not checked | no | run" in report
    assert findings["inference"]["detail"].startswith("on one thread: W1A4@96")
    assert [findings[name]["verdict"] for name in ("training", "meter")] == ["warn", "warn"]
    assert "anna" in findings["meter"]["advice"]
    assert [word for word in ("anna", "hunter2", HOST, "porch", str(tmp_path)) if word in report] == []
    assert not (tmp_path / "state").exists()


@pytest.mark.processes
def test_an_error_is_reported_by_its_place_and_a_hang_by_its_limit(tmp_path: Path) -> None:
    missing = run.isolated(parts.timing, path=tmp_path / "missing.onnx", meter="none", threads=1)
    assert missing.reason.startswith("ModelRefused at edge/inference/models.py:")
    assert run.isolated(parts.metering, 0.01, meter="none") == Failure("no result within 0.01 s")


def test_a_running_camera_is_not_opened(tmp_path: Path) -> None:
    (tmp_path / "camera").mkdir()
    status.write(tmp_path, status.Status("http://porch.local", problem="rtsp://10.0.0.5: timed out"))
    assert run._cameras(Config(state_dir=tmp_path, device="pi-1")) == [
        Failure("timed out", "rtsp://10.0.0.5: timed out")
    ]
