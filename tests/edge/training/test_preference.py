"""The setting `trainer`, with real child processes: PyTorch trains if it can, and the engine after any failure."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from bitfleet.datasets import Dataset
from bitfleet.edge.agent import birth
from bitfleet.edge.agent.policy import Energy
from bitfleet.edge.commands.doctor import check_trainer
from bitfleet.edge.commands.findings import Verdict
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import TORCH_DEVICES, parse_config
from bitfleet.edge.training import process
from bitfleet.edge.training.engine import trainer as in_engine
from bitfleet.edge.training.preference import Outcome, Preference, PreferringTrainer, last_choice
from bitfleet.edge.training.process import TrainerLimits, TrainingRequest
from bitfleet.edge.training.reference import trainer as in_torch
from bitfleet.edge.training.task import Progress, TrainerError, TrainingTask, read_result, write_tensors
from bitfleet.protocol import networks
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision

SPEC = "cnn4:width=0.3,input=1x16x16,classes=10"
TASK = TrainingTask(SPEC, "W4A32", 1, 8, 0.0015, 7, method="oqfl+stored+tune", most_steps=3)


def ignore(progress: Progress) -> None:
    pass


class Device:
    """An agent's trainer and its files."""

    def __init__(self, folder: Path, digits: Dataset, setting: str) -> None:
        self.config = parse_config({"state_dir": folder, "trainer": setting})
        self.has_budget = False
        self.notes = list[str]()
        self.preference = Preference(self.config, lambda: self.has_budget)
        self.trainer = PreferringTrainer(self.preference, TrainerLimits(), self.notes.append)
        self._digits = digits
        self._base = initial_tensors(networks.parse(SPEC), Precision.parse(TASK.precision), 2)
        write_tensors(folder / "base", self._base)
        np.savez(folder / "data.npz", pictures=digits.pictures_NCHW, labels=digits.labels_N)
        self.request = TrainingRequest(TASK, folder / "base", folder / "data.npz", folder / "result", classes=10)

    def train(self, on_progress: Callable[[Progress], None] = ignore, request: TrainingRequest | None = None) -> str:
        """Do the task, and return whose result it has, bit for bit."""
        found = read_result(self.trainer.run(request or self.request, on_progress, timeout_s=120)).tensors
        for name, module in (("engine", in_engine), ("pytorch", in_torch)):
            expected = module.train(TASK, self._base, self._digits, ignore).tensors
            if all(np.array_equal(found[each], value) for each, value in expected.items()):
                return name
        return "neither"


@pytest.fixture
def device_with(tmp_path: Path, digits: Dataset) -> Iterator[Callable[[str], Device]]:
    devices = list[Device]()

    def make(setting: str) -> Device:
        devices.append(Device(tmp_path, digits, setting))
        return devices[-1]

    yield make
    for device in devices:
        device.trainer.stop()


@pytest.mark.processes
@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has CUDA")
def test_without_cuda_the_engine_trains_and_a_restart_tries_again(device_with, monkeypatch) -> None:
    device = device_with("cuda")
    assert device.train() == "engine"
    assert device.preference.for_torch(device.request) is None
    (note,) = device.notes
    found = check_trainer(device.config)
    assert found.verdict is Verdict.WARN
    assert "finds no CUDA device" in found.detail
    assert "finds no CUDA device" in note

    monkeypatch.setitem(TORCH_DEVICES, "cuda", "cpu")
    restarted = device_with("cuda")
    assert restarted.preference.for_torch(restarted.request).compares
    assert restarted.train() == "pytorch"
    assert check_trainer(restarted.config).verdict is Verdict.PASS
    assert not restarted.preference.for_torch(restarted.request).compares
    other_rung = replace(restarted.request, task=replace(TASK, precision="W8A8"))
    assert restarted.preference.for_torch(other_rung).compares


@pytest.mark.processes
def test_only_a_fault_of_pytorch_ends_its_use(device_with) -> None:
    device = device_with("pytorch")
    endless = replace(device.request, task=replace(TASK, epochs=1000, most_steps=0))
    with pytest.raises(TrainerError, match="the trainer ended"):
        device.train(lambda _: device.trainer.stop(), endless)
    assert (device.notes, last_choice(device.config)) == ([], None)

    with pytest.raises(TrainerError, match="found nothing"):
        device.train(request=replace(device.request, data=device.request.data.with_name("gone.npz")))
    assert last_choice(device.config) is None

    def crash(_: Progress) -> None:
        child = device.trainer._child
        if "torch" in device.trainer._module:
            child._process.kill()
        else:
            child.finish_early()

    assert read_result(device.trainer.run(endless, crash, timeout_s=120)).report.samples
    assert "SIGKILL" in last_choice(device.config).problem
    assert device.train() == "engine"


@pytest.mark.processes
def test_the_engine_takes_over_if_no_step_ends(device_with, monkeypatch) -> None:
    """Starting takes longer than PyTorch is given here, and the process computes meanwhile."""
    monkeypatch.setattr(process, "_QUIET_S", 0.001)
    monkeypatch.setattr(process, "_QUIET_PERIODS", 10**9)
    monkeypatch.setattr(process, "_SILENT_PERIODS", 1)
    device = device_with("pytorch")
    assert device.train() == "engine"
    assert "no step ended" in last_choice(device.config).problem


@pytest.mark.processes
def test_a_device_keeps_the_engine_while_it_has_a_budget(device_with) -> None:
    device = device_with("cuda")
    device.has_budget = True
    assert device.train() == "engine"
    assert last_choice(device.config).outcome is Outcome.ON_BUDGET
    assert "has a budget" in check_trainer(device.config).detail
    device.has_budget = False
    assert device.preference.for_torch(device.request).torch_device == "cuda"


@pytest.mark.parametrize(("joules", "has_budget"), [(None, False), (MAINS_J_PER_DAY, False), (500, True)])
def test_a_budget_for_training_alone_counts(joules: float | None, has_budget: bool) -> None:
    assert Energy(training_budget_j=joules).has_budget == has_budget


@pytest.mark.parametrize(("memory_bytes", "tunes"), [(4 << 30, True), (512 << 20, False)])
def test_without_the_engine_pytorch_fine_tunes_if_it_fits(monkeypatch, memory_bytes: int, tunes: bool) -> None:
    monkeypatch.setenv("BITFLEET_KERNEL", "plain")
    monkeypatch.setattr(birth, "usable_memory_bytes", lambda: memory_bytes)
    announced = birth.abilities()["codecs"]
    assert ("engine" in announced, "tune" in announced) == (False, tunes)


def test_an_unknown_trainer_is_rejected() -> None:
    with pytest.raises(ConfigError, match="expected one of engine, pytorch, cuda"):
        parse_config({"trainer": "gpu"})
