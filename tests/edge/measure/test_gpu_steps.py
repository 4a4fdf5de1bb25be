"""Training steps on the GPU beside those of the engine. PyTorch on the CPU stands in for the GPU."""

import json
import sys
from dataclasses import asdict, replace
from pathlib import Path

import jsonschema
import pytest
from support.commands.edge_support import SPEC
from support.inputs.measure_support import SENSOR, closed_schema, document, measured

from bitfleet.__main__ import main
from bitfleet.edge.commands import measuring
from bitfleet.edge.measure import run, subject
from bitfleet.edge.measure.compare import between, within
from bitfleet.edge.measure.document import Document, Measured, Plan, read_document
from bitfleet.edge.measure.meters.base import DESCRIPTION, Accuracy, Description, ModelledMeter
from bitfleet.edge.measure.per_call import Baseline, CallEnergy, WindowEnergy, gpu_energy_of
from bitfleet.edge.measure.report import summary
from bitfleet.edge.measure.subject import GPU, Kind, TrainingStep
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.wire.messages import EnergySource

GPU_ALONE = Description("nvml", Accuracy.GPU, 5.0, 2.0, "the GPU")
BOTH = replace(GPU_ALONE, name="rapl+nvml", covers_gpu=True)


def energy(meter: Description, busy_mw: float = 170_000.0) -> CallEnergy:
    """A step of 4 ms. The meter idles at 70 W, and the model gives the processor 40 mJ and the idle machine 10 W."""
    window = WindowEnergy(busy_mw, EnergySource.MEASURED, 250, 1.0, (busy_mw,) * 6)
    return gpu_energy_of([window], 40.0, meter, Baseline(70_000.0, 70_000.0, ""), idle_w=10.0)


def step(p50_ms: float, precision: str = "W8A8", provider: str = CPU) -> Measured:
    facts = {"kind": Kind.TRAINING, "digest": "", "precision": precision, "provider": provider}
    return measured([p50_ms] * 4, f"{precision} on {provider}", **facts)


def test_a_meter_of_both_measures_the_step() -> None:
    found = energy(BOTH)
    assert (found.source, found.net_mj, found.gpu_mj) == (EnergySource.MEASURED, 400.0, None)


def test_a_sum_with_the_modelled_processor_counts_as_modelled() -> None:
    found = energy(GPU_ALONE)
    assert (found.source, found.net_mj, found.gpu_mj, found.gross_mj) == (EnergySource.MODELLED, 440.0, 400.0, 760.0)
    assert found.note == "400 mJ measured on the GPU, and 40 mJ modelled for the processor"


@pytest.mark.parametrize(
    ("meter", "busy_mw", "reason"),
    [
        (DESCRIPTION, 170_000.0, "no meter sees the GPU"),
        (SENSOR, 170_000.0, "no meter sees the GPU"),
        (GPU_ALONE, 70_000.0, "meter nvml cannot resolve the work"),
        (BOTH, 70_000.0, "meter rapl+nvml cannot resolve the work"),
    ],
)
def test_a_gpu_that_was_not_measured_does_not_look_free(meter: Description, busy_mw: float, reason: str) -> None:
    found = energy(meter, busy_mw)
    assert (found.net_mj, found.gross_mj) == (None, None)
    assert found.note.startswith(f"energy is unknown, because {reason}")


def test_each_meter_has_its_own_column() -> None:
    on_cpu = replace(step(50.0), energy=replace(energy(BOTH), net_mj=900.0))
    on_gpu = replace(step(4.0, provider=GPU), energy=energy(BOTH), meter=BOTH)
    text = summary(document(on_cpu, on_gpu, meter=replace(SENSOR, name="rapl")))
    assert "| mJ, measured:rapl | mJ, measured:rapl+nvml |" in text
    assert "| 900 | — |" in text
    assert "| — | 400 |" in text


def test_the_gpu_is_compared_with_the_engine_at_the_same_precision() -> None:
    last = within(document(step(80.0, "fp32"), step(40.0), step(4.0, provider=GPU)))[-1]
    assert (last.first, last.second, last.decided_by) == ("W8A8 on cpu", "W8A8 on gpu", "elapsed time")


@pytest.mark.parametrize("precision", ["W8A8", "fp32"])
def test_an_earlier_run_is_compared_only_with_the_engine(precision: str) -> None:
    (only,) = between(document(step(40.0, precision)), document(step(4.0, provider=GPU), step(40.0)))
    assert only.second == "W8A8 on cpu"


def measure_with_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Document:
    monkeypatch.setattr(measuring, "has_gpu_pytorch", lambda: True)
    monkeypatch.setattr(measuring, "GPU", "pytorch")
    out = tmp_path / "run.json"
    short = ("--quick", "--windows", "3", "--seconds", "0.05", "--meter", "none", "--state", str(tmp_path))
    train = ("--train", SPEC, "--precision", "W8A8", "--train-batch", "8")
    monkeypatch.setattr(sys, "argv", ["bitfleet", "measure", *train, *short, "--json", str(out)])
    with pytest.raises(SystemExit) as ended:
        main()
    assert not ended.value.code
    jsonschema.validate(json.loads(out.read_bytes()), closed_schema())
    return read_document(out)


@pytest.mark.processes
def test_the_command_times_both_trainers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    found = measure_with_gpu(tmp_path, monkeypatch)
    assert [one.label for one in found.subjects] == ["training W8A8, batch 8", "training W8A8 on pytorch, batch 8"]
    assert [len(one.windows) for one in found.subjects] == [3, 3]
    assert [one.energy.net_mj is None for one in found.subjects] == [False, True]
    assert found.gpu_problems == ()


@pytest.mark.processes
@pytest.mark.parametrize(("python", "reason"), [("false", "exit code 1"), ("/nowhere/python", "No such file")])
def test_the_engines_result_stands_if_the_gpu_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, python: str, reason: str
) -> None:
    monkeypatch.setattr(subject, "gpu_python", lambda: python)
    found = measure_with_gpu(tmp_path, monkeypatch)
    assert found.complete
    assert [one.label for one in found.subjects] == ["training W8A8, batch 8"]
    (problem,) = found.gpu_problems
    assert reason in problem
    assert problem in summary(found)


@pytest.mark.processes
def test_idle_power_is_read_while_no_process_holds_the_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    on_gpu = TrainingStep(SPEC, "W8A8", 8, trainer="pytorch")
    held = []
    monkeypatch.setattr(run, "_idle", lambda *_: held.append(bool(on_gpu._child and not on_gpu._child.has_ended)) or [])
    run.measure([on_gpu], ModelledMeter(), Plan(1, 0.01, 0.01))
    assert held == [False, False]


def test_a_document_from_before_gpu_steps_opens(tmp_path: Path) -> None:
    made = document(step(40.0))
    plain = asdict(made)
    (row,) = plain["subjects"]
    del plain["gpu_problems"], plain["meter"]["covers_gpu"], row["meter"], row["baseline"], row["energy"]["gpu_mj"]
    (path := tmp_path / "old.json").write_text(json.dumps(plain))
    assert read_document(path) == made
