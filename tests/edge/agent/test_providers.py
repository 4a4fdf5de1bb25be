"""BF-180 with a real execution provider: OpenVINO's, which runs on a CPU, and has no NPU here."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import Event
from unittest.mock import Mock

import numpy as np
import onnx
import pytest
from support.commands.edge_command import COMMAND, ENVIRONMENT, ROOT, edge
from support.commands.edge_support import (
    DEVICE,
    NETWORK,
    PICTURES,
    ScriptedAggregator,
    broker,
    export,
    slot_of,
    write_digits,
)
from support.fleets.fleet import Fleet
from support.fleets.ladder_fleet import Ladder
from support.servers.programs import skip_outside_ci

from bitfleet.edge.agent.backends import Backends, merged
from bitfleet.edge.inference import providers
from bitfleet.edge.inference.providers import ProviderFailed
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.measure.meters.base import ModelledMeter
from bitfleet.edge.measure.trial import Trial
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import JOURNAL_FILE, MODELS_FOLDER
from bitfleet.edge.storage.journal import Journal
from bitfleet.edge.storage.permissions import ENGINES_FOLDER
from bitfleet.export.calibration import synthetic
from bitfleet.export.check import export_model
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.messages import Backend, Birth

WHEEL = Path(sys.prefix) / "onnxruntime" / "openvino"
FAULTS = """
import os, pathlib, onnxruntime
run, fault = onnxruntime.InferenceSession.run, pathlib.Path(__file__).with_name("fault")
def faulty(session, *arguments):
    outputs = run(session, *arguments)
    is_hit = fault.exists() and "OpenVINOExecutionProvider" in session.get_providers()
    return [eval(fault.read_text(), {"os": os, "features": outputs[0]})] if is_hit else outputs
onnxruntime.InferenceSession.run = faulty
"""
"""While the file `fault` exists, its expression replaces the provider's results."""
CAMERA = """
import sys, pathlib, numpy
from bitfleet.edge.camera.model import Installed, Model
installed, pictures = Installed(pathlib.Path(sys.argv[1])), numpy.load(sys.argv[2])["pictures"]
model, exact = installed.open(installed.paths()[0]).load(), Model(installed.paths()[0])
assert (model.extractor.stored(pictures) == exact.extractor.stored(pictures)).all()
print("stored", file=sys.stderr)
assert (model.run(pictures[0]).features_I == exact.run(pictures[0]).features_I).all()
"""


@pytest.fixture
def openvino(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if not WHEEL.exists():
        skip_outside_ci(f"needs: {sys.executable} -m pip install --no-deps --target {WHEEL} onnxruntime-openvino")
    (tmp_path / "sitecustomize.py").write_text(FAULTS)
    monkeypatch.setitem(ENVIRONMENT, "PYTHONPATH", f"{WHEEL}{os.pathsep}{tmp_path}")
    monkeypatch.setenv("PYTHONPATH", f"{WHEEL}{os.pathsep}{tmp_path}")


@pytest.mark.parametrize(("precision", "rounds"), [("W8A8", False), ("W4A4", True)])
def test_a_gpu_gets_the_rounding_of_narrow_activations(
    monkeypatch: pytest.MonkeyPatch, precision: str, rounds: bool
) -> None:
    monkeypatch.setattr(providers, "installed", lambda: ["cuda"])
    backbone = onnx.load_from_string(providers.Engine(export(0, precision), "cuda")._backbone)
    assert any(node.op_type == "QuantizeLinear" for node in backbone.graph.node) == rounds


@pytest.mark.parametrize("provider", providers.NVIDIA)
def test_cuda_computes_in_full_precision_with_a_small_workspace(monkeypatch: pytest.MonkeyPatch, provider: str) -> None:
    monkeypatch.setattr(providers, "installed", lambda: [provider])
    engine = providers.Engine(export(0), provider)
    session = Mock(side_effect=RuntimeError("no GPU"))
    monkeypatch.setattr(providers.runtime(), "InferenceSession", session)
    monkeypatch.setattr(providers.runtime(), "preload_dlls", Mock())
    with pytest.raises(ProviderFailed, match="no GPU"):
        engine.load(1)
    options = dict(session.call_args.kwargs["providers"])["CUDAExecutionProvider"]
    assert options == {"use_tf32": "0", "cudnn_conv_use_max_workspace": "0"}


@pytest.fixture
def model(tmp_path: Path) -> Path:
    write_digits(tmp_path / "digits.npz", 100)
    (tmp_path / "model.onnx").write_bytes(export(1))
    return tmp_path / "model.onnx"


def answers(folder: Path, *options: str | Path) -> tuple[list[int], str]:
    done = edge("classify", folder / "digits.npz", "--state", folder / "state", "--json", "--batch", "3", *options)
    return [json.loads(line)["class"] for line in done.stdout.splitlines()[:-1]], done.stderr


def with_another_classifier() -> bytes:
    precision, last = Precision.parse("W8A8"), f"{NETWORK.layers[-1].name}.weight"
    tensors = initial_tensors(NETWORK, precision, 0)
    return export_model(NETWORK, precision, tensors | {last: -tensors[last]}, pictures_NCHW=PICTURES, metadata={}).model


@contextmanager
def agent(folder: Path, aggregator: ScriptedAggregator) -> Iterator[None]:
    (folder / "edge.toml").write_text(f'provider = "openvino"\ndevice = "{DEVICE}"\naggregator = "{aggregator.url}"')
    command = [*COMMAND, "run", "--config", folder / "edge.toml", "--state", folder / "state", "--token", "secret"]
    with subprocess.Popen(command, cwd=ROOT, env=ENVIRONMENT) as process:
        try:
            yield
        finally:
            process.terminate()


@pytest.mark.processes
@pytest.mark.usefixtures("openvino")
def test_an_agent_tries_an_engine_once_drops_it_when_it_is_wrong_and_recovers(tmp_path: Path, model: Path) -> None:
    engines = tmp_path / "state" / ENGINES_FOLDER
    with broker("auto", tmp_path / "broker") as url, ScriptedAggregator.running(url) as aggregator:
        with agent(tmp_path, aggregator):
            aggregator.wait_for(Birth)
            aggregator.offer_model(export(0), 1)
            birth = aggregator.wait_for(Birth, lambda birth: birth.backends)
            tried = birth.backends[-1]
            assert (tried.provider, tried.problem, tried.agreement) == ("openvino", "", 1)
            assert birth.costs == (tried.cost,)
            written = {path: path.stat().st_mtime_ns for path in engines.rglob("*")}
            offer = aggregator.offer_model(with_another_classifier(), 2)
            assert aggregator.wait_for(Birth, lambda new: new.model_digest == offer.digest).backend == birth.backend
            (found, warnings), (exact, _) = answers(tmp_path), answers(tmp_path, "--provider", "cpu")
            assert (np.equal(found, exact).mean() >= 0.95, warnings) == (True, "")
            assert written == {path: path.stat().st_mtime_ns for path in engines.rglob("*")}

            (tmp_path / "fault").write_text("features[:, ::-1]")
            command = [sys.executable, "-c", CAMERA, tmp_path / "state", tmp_path / "digits.npz"]
            camera = subprocess.run(command, capture_output=True, text=True, check=True)
            assert camera.stderr.startswith("stored\nprovider openvino: gives wrong results")
            birth = aggregator.wait_for(Birth, lambda birth: birth.backend.startswith("cpu"))
            assert any("gives wrong results" in fault.reason for fault in birth.faults)
        (tmp_path / "fault").unlink()
        with agent(tmp_path, aggregator):
            birth = aggregator.wait_for(Birth, lambda birth: birth.backend.startswith("openvino"))
            assert "provider" not in {fault.part for fault in birth.faults}


@pytest.fixture
def ladder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Ladder]:
    """A fleet whose device `a` has a budget for W4A4."""
    monkeypatch.setattr(synthetic, "ENOUGH", 2)
    (tmp_path / "fleet").mkdir()
    right = {"W8A8": (90,), "W4A4": (86,), "W1A4": (50,)}
    made = Ladder.of(partial(Fleet, tmp_path / "fleet"), right, "ab", training_share=0.0)
    with closing(made.fleet.context.store):
        made.budget("a", 60)
        made.rest()
        yield made


@pytest.mark.processes
@pytest.mark.usefixtures("openvino")
def test_a_device_that_starts_on_a_lower_rung_climbs_once_its_accelerator_has_tried_the_top(
    tmp_path: Path, ladder: Ladder
) -> None:
    """The test passes a real allocator's choices to a real agent, and the agent's measurements back."""
    with (
        broker("auto", tmp_path / "broker") as url,
        ScriptedAggregator.running(url) as aggregator,
        agent(tmp_path, aggregator),
    ):
        aggregator.wait_for(Birth)
        for version, rung in enumerate(("W4A4", "W8A8"), 1):
            assert ladder.runs("a") == rung
            digest = aggregator.offer_model(export(0, rung), version, rung).digest
            birth = aggregator.wait_for(Birth, lambda birth, digest=digest: birth.model_digest == digest)
            costs = {"costs": birth.costs} if rung == "W8A8" else {}  # until then, the CPU is known to be too slow
            ladder.fleet.devices["a"].say_birth(backends=birth.backends, backend="", **costs)
            ladder.rest()
            assert ("it tries this model on openvino" in ladder.fleet.device("a").reason) == (rung == "W4A4")
    assert (ladder.runs("a"), ladder.models["a"][-1].backend.partition(":")[0]) == ("W8A8", "openvino")


@pytest.mark.scenario
def test_a_trial_that_cannot_start_still_has_a_result(tmp_path: Path) -> None:
    runtime, (journal, _) = Runtime(tmp_path / MODELS_FOLDER), Journal.open(tmp_path / JOURNAL_FILE)
    runtime.install(export(), slot_of(export()))
    (tmp_path / ENGINES_FOLDER).parent.mkdir()
    (tmp_path / ENGINES_FOLDER).write_text("not a folder")
    config = Config(state_dir=tmp_path, device=DEVICE, provider="cuda", threads=1)
    Backends(config, journal, runtime, ModelledMeter(), {}).measure(Event())
    (backend,) = journal.record.backends
    assert (backend.provider, backend.problem.partition(":")[0]) == ("cuda", "its test run could not start")


def test_a_repaired_provider_forgets_its_failures_at_other_rungs() -> None:
    top, lower = (Backend(rung, "cuda", 1, problem="found no device") for rung in ("W8A8", "W4A4"))
    working = replace(lower, problem="")
    assert merged([top, lower], [working]) == [working]
    assert merged([top, working], [working]) == [top, working]  # or the device would go up and down for ever


@pytest.mark.processes
@pytest.mark.usefixtures("openvino")
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("features / 2", "agrees with the CPU on 0 of 100 pictures"),
        ("features * float('nan')", "not finite"),
        ("1 / 0", "division by zero"),
        ("os.kill(os.getpid(), 9)", "its process ended with SIGKILL"),
    ],
)
def test_a_trial_gives_the_reason(tmp_path: Path, model: Path, fault: str, reason: str) -> None:
    (tmp_path / "fault").write_text(fault)
    with closing(Trial("openvino", 1)) as trial, pytest.raises(ProviderFailed, match=reason):
        trial.begin(model, tmp_path / "digits.npz")


@pytest.mark.processes
@pytest.mark.usefixtures("openvino")
def test_measure_compares_the_providers_that_work(tmp_path: Path, model: Path) -> None:
    done = edge("measure", model, "--quick", "--seconds", "0.02", "--state", tmp_path, "--meter", "none")
    assert "W8A8 on openvino, batch 1: agrees with the CPU on 100%" in done.stdout
    assert "on openvino-npu: found no device, or lacks its driver or libraries (Device NPU is not" in done.stderr


@pytest.mark.processes
@pytest.mark.usefixtures("openvino")
@pytest.mark.parametrize(
    ("provider", "precision", "reason"),
    [("cuda", "W8A8", "does not have it"), ("openvino-npu", "fp32", "no device"), ("openvino", "W1A1", "1-bit")],
)
def test_infer_falls_back_with_one_sentence(
    tmp_path: Path, model: Path, provider: str, precision: str, reason: str
) -> None:
    model.write_bytes(export(0, precision))
    found, warnings = answers(tmp_path, "--model", model, "--provider", provider)
    assert (len(found), warnings.count("\n"), reason in warnings) == (100, 1, True), warnings
