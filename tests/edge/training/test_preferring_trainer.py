"""The setting `trainer`, with real child processes: PyTorch trains if it can, and the engine after any failure.

Without `--gpu`, the GPU's process computes on the CPU.
"""

import math
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch

from bitfleet.datasets import Dataset
from bitfleet.edge.agent import birth, preferring_trainer
from bitfleet.edge.agent.policy import Energy
from bitfleet.edge.agent.preference import RETRY_S, Outcome, Preference, Trial, last_choice, tries_pytorch
from bitfleet.edge.agent.preferring_trainer import PreferringTrainer
from bitfleet.edge.commands import doctor
from bitfleet.edge.commands.doctor import check_trainer
from bitfleet.edge.commands.findings import Verdict
from bitfleet.edge.measure.meters import power
from bitfleet.edge.measure.meters.base import Accuracy, Description, ModelledMeter, Passive, Reading
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import TORCH_DEVICES, parse_config
from bitfleet.edge.training import gpu_check, process, torch_trainer
from bitfleet.edge.training.engine import trainer as in_engine
from bitfleet.edge.training.process import TrainerLimits, TrainingRequest
from bitfleet.edge.training.task import Pace, Progress, TrainerError, TrainingTask, Work, read_result, write_tensors
from bitfleet.protocol import networks
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.spending import Use

SPEC = "cnn4:width=0.3,input=1x16x16,classes=10"
TASK = TrainingTask(SPEC, "W4A32", 1, 8, 0.0015, 7, method="oqfl+stored+tune", most_steps=3)
FAST = Pace(setup_s=0.0, step_s=0.01, cores=0.0)
SLOW = Pace(setup_s=0.0, step_s=0.1, cores=1.0)


def ignore(progress: Progress) -> None:
    pass


class Device:
    """An agent's trainer and its files."""

    def __init__(self, folder: Path, digits: Dataset, setting: str, meter=None) -> None:
        meter = meter or ModelledMeter()
        self.config = parse_config({"state_dir": folder, "trainer": setting})
        self.has_budget = False
        self.now_s = 0.0
        self.notes = list[str]()
        self.preference = Preference(
            setting,
            folder,
            lambda: self.has_budget,
            covers_gpu=meter.description.covers_gpu,
            monotonic=lambda: self.now_s,
        )
        self.trainer = PreferringTrainer(self.preference, meter, digits.__len__, TrainerLimits(), self.notes.append)
        self._digits = digits
        self._base = initial_tensors(networks.parse(SPEC), Precision.parse(TASK.precision), 2)
        write_tensors(folder / "base", self._base)
        np.savez(folder / "data.npz", pictures=digits.pictures_NCHW, labels=digits.labels_N)
        self.request = TrainingRequest(TASK, folder / "base", folder / "data.npz", folder / "result", classes=10)

    def train(self, on_progress: Callable[[Progress], None] = ignore, request: TrainingRequest | None = None) -> str:
        """Do the task, and return whose result it has, bit for bit."""
        request = request or self.request
        found = read_result(self.trainer.run(request, on_progress, timeout_s=120)).tensors

        def is_like(result) -> bool:
            return all(np.array_equal(found[name], value) for name, value in result.tensors.items())

        if is_like(in_engine.train(request.task, self._base, self._digits, ignore)):
            return "engine"
        work = Work(request.task, self._base, self._digits, Path(), threads=1)
        device = TORCH_DEVICES[self.config.trainer]
        return "pytorch" if is_like(torch_trainer.train(work, ignore, device=device)) else "neither"


@pytest.fixture(params=["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def gpu(request, monkeypatch) -> None:
    monkeypatch.setattr(preferring_trainer, "TRIAL_S", 0.05)
    for setting in ("auto", "cuda"):
        monkeypatch.setitem(TORCH_DEVICES, setting, request.param)


@pytest.fixture
def device_with(tmp_path: Path, digits: Dataset) -> Iterator[Callable[..., Device]]:
    devices = list[Device]()

    def make(setting: str, meter=None) -> Device:
        (folder := tmp_path / str(len(devices))).mkdir()
        devices.append(Device(folder, digits, setting, meter))
        return devices[-1]

    yield make
    for device in devices:
        device.trainer.stop()


@pytest.mark.processes
def test_without_cuda_the_engine_trains_and_the_gpu_is_tried_again_later(device_with, monkeypatch) -> None:
    monkeypatch.setattr(doctor, "gpu_obstacle", str)
    device = device_with("cuda")
    assert device.train() == "engine"
    assert not device.preference.admits()
    assert device.notes == [device.trainer.problem]
    assert "finds no CUDA device" in device.trainer.problem
    found = check_trainer(device.config)
    assert found.verdict is Verdict.WARN
    assert "finds no CUDA device" in found.detail

    monkeypatch.setitem(TORCH_DEVICES, "cuda", "cpu")
    device.now_s = RETRY_S
    assert device.train() == "pytorch"
    assert (device.trainer.problem, check_trainer(device.config).verdict) == ("", Verdict.PASS)
    assert device.preference.trial_of(TASK).gpu.step_s > 0
    assert device.preference.trial_of(replace(TASK, precision="W8A8")) is None


@pytest.mark.processes
def test_with_auto_each_task_goes_where_it_is_faster(device_with, gpu) -> None:
    device = device_with("auto")
    device.preference.note_trial(TASK, Trial(start_s=0.5, gpu=FAST, cpu=SLOW))
    assert device.train() == "engine"
    assert last_choice(device.config).costs == "a predicted 0.53 s on the GPU, and 0.3 s on the CPU"
    assert device.train(request=replace(device.request, task=replace(TASK, most_steps=6))) == "pytorch"
    assert device.train() == "pytorch", "its process is running now"


@pytest.mark.processes
def test_a_pause_changes_no_result(device_with, gpu) -> None:
    device = device_with("cuda")
    resuming = threading.Timer(0.3, device.trainer.set_paused, kwargs={"paused": False})

    def pause_once(_: Progress) -> None:
        if resuming.ident is None:
            device.trainer.set_paused(paused=True)
            resuming.start()

    assert device.train(pause_once, replace(device.request, task=replace(TASK, epochs=4, most_steps=0))) == "pytorch"
    resuming.join()


@pytest.mark.processes
def test_a_task_ends_early_and_an_idle_process_ends(device_with, gpu) -> None:
    device = device_with("cuda")
    endless = replace(device.request, task=replace(TASK, epochs=1000, most_steps=0))
    fractions = []

    def finish(progress: Progress) -> None:
        fractions.append(progress.fraction)
        device.trainer.finish_early()

    assert read_result(device.trainer.run(endless, finish, timeout_s=120)).report.samples
    assert (last_choice(device.config).outcome, fractions[-1] < 1) == (Outcome.USED, True)
    child = device.trainer._child
    device.trainer._idle_since_s = -math.inf
    device.trainer.stop_if_idle()
    assert child.has_ended


@pytest.mark.gpu
def test_two_agents_share_a_gpu(device_with) -> None:
    devices = device_with("cuda"), device_with("cuda")
    with ThreadPoolExecutor() as threads:
        results = list(threads.map(lambda each: each.trainer.run(each.request, ignore, timeout_s=120), devices))
    first, second = (read_result(path).tensors for path in results)
    assert [last_choice(each.config).outcome for each in devices] == [Outcome.USED] * 2
    assert all(np.array_equal(value, second[name]) for name, value in first.items())


@pytest.mark.gpu
def test_the_engine_takes_over_if_the_gpu_runs_out_of_memory(device_with, monkeypatch, tmp_path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import torch; torch.cuda.set_per_process_memory_fraction(3e-5)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    device = device_with("cuda")
    assert device.train() == "engine"
    assert "out of memory" in device.trainer.problem


@pytest.mark.gpu
def test_the_installers_check_passes() -> None:
    ran = subprocess.run([sys.executable, "-m", gpu_check.__name__], capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stdout[:24]) == (0, "the GPU passed its check")


@pytest.mark.processes
def test_the_installers_check_names_a_failure_in_one_line(monkeypatch, capsys) -> None:
    assert gpu_check.main() == 1
    assert capsys.readouterr().out == f"the GPU does not train: torch {torch.__version__} finds no CUDA device\n"
    monkeypatch.setitem(TORCH_DEVICES, "cuda", "cpu")
    assert gpu_check.main() == 0


@pytest.mark.processes
def test_the_engine_takes_over_if_the_gpus_python_cannot_run(device_with, monkeypatch, tmp_path) -> None:
    (tmp_path / "python").touch()
    monkeypatch.setattr("bitfleet.edge.system.gpu.OWN_PYTHON", tmp_path / "python")
    device = device_with("cuda")
    assert device.train() == "engine"
    assert "Permission denied" in device.trainer.problem


@pytest.mark.parametrize(
    ("cuda", "visible", "tries"), [("'13.0'", "0", True), ("None", "0", False), ("'13.0'", "", False)]
)
def test_with_auto_only_a_pytorch_with_cuda_is_tried(monkeypatch, tmp_path, cuda, visible, tries) -> None:
    (tmp_path / "version.py").write_text(f"cuda = {cuda}")
    monkeypatch.setattr(torch.__spec__, "origin", str(tmp_path / "__init__.py"))
    monkeypatch.setattr("bitfleet.edge.system.gpu.has_nvidia_gpu", lambda: True)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert tries_pytorch("auto") == tries


@pytest.mark.parametrize(
    ("setting", "has_gpu", "verdict", "cause"),
    [
        ("cuda", False, Verdict.WARN, "there is no NVIDIA GPU with a driver"),
        ("cuda", True, Verdict.WARN, "no PyTorch with CUDA is installed"),
        ("auto", True, Verdict.PASS, "the GPU does not train, since no PyTorch with CUDA is installed"),
    ],
)
def test_doctor_names_what_is_missing_before_any_training(
    monkeypatch, tmp_path, setting, has_gpu, verdict, cause
) -> None:
    for module in ("commands.doctor", "system.gpu"):
        monkeypatch.setattr(f"bitfleet.edge.{module}.has_nvidia_gpu", lambda: has_gpu)
    monkeypatch.setattr("bitfleet.edge.system.gpu._is_built_for_cuda", lambda: False)
    monkeypatch.setattr("bitfleet.edge.training.engine.probe.probe", lambda: ("avx2", 1.0))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    found = check_trainer(parse_config({"state_dir": tmp_path, "trainer": setting}))
    assert (found.verdict, found.detail.endswith(cause)) == (verdict, True)


@pytest.mark.processes
def test_pytorch_does_not_start_without_memory(device_with, monkeypatch) -> None:
    monkeypatch.setattr(preferring_trainer, "usable_memory_bytes", lambda: 900 << 20)
    device = device_with("cuda")
    assert device.train() == "engine"
    assert device.trainer.problem.endswith("needs 2048 MB of memory, and 900 MB are available")


@pytest.mark.processes
def test_the_engine_takes_over_from_a_process_that_hangs(device_with, gpu, monkeypatch) -> None:
    device = device_with("cuda")
    assert device.train() == "pytorch"
    hanging = psutil.Process(device.trainer._child._process.pid)
    hanging.send_signal(signal.SIGSTOP)
    monkeypatch.setattr(process, "_QUIET_S", 0.3)
    monkeypatch.setattr(process, "_STOP_S", 1.0)
    assert device.train() == "engine"
    assert "the trainer did nothing" in device.trainer.problem
    assert not hanging.is_running()


class Board(Passive):
    """A meter that shows 2 W at rest, and the given power while each learner of a trial is timed."""

    description = Description("board", Accuracy.RAIL, 1.0, 100.0, "all", covers_gpu=True)

    def __init__(self, monkeypatch, gpu_mw: float, cpu_mw: float) -> None:
        loads_mw = iter([0.0, gpu_mw, cpu_mw])

        def watch(_meter, work, *_):
            return work(), (2000.0 + next(loads_mw),) * 10

        monkeypatch.setattr(power, "BOARD_DELAY_S", 0.0)
        monkeypatch.setattr(preferring_trainer, "watch", watch)

    def read(self) -> Reading:
        return Reading(2000.0 * time.monotonic())


@pytest.mark.processes
@pytest.mark.parametrize(("gpu_mw", "cpu_mw", "trainer"), [(1e5, 1e12, "pytorch"), (1e12, 1e5, "engine")])
def test_on_a_budget_fewer_joules_decide_and_are_booked(device_with, gpu, monkeypatch, gpu_mw, cpu_mw, trainer) -> None:
    device = device_with("auto", Board(monkeypatch, gpu_mw, cpu_mw))
    device.has_budget = True
    assert device.train() == trainer
    trial = device.preference.trial_of(TASK)
    assert (trial.gpu_mw, trial.cpu_mw) == (gpu_mw, cpu_mw)
    assert dict(device.trainer.timesheet.take_energy())[Use.TRAINING] > 0, "the trial"
    assert device.train() == trainer
    assert (dict(device.trainer.timesheet.take_energy()).get(Use.TRAINING, 0) > 0) == (trainer == "pytorch")


@pytest.mark.processes
def test_power_that_was_watched_during_a_pause_does_not_count(device_with, gpu, monkeypatch) -> None:
    device = device_with("auto", Board(monkeypatch, 1e5, 1e12))
    device.has_budget = True
    device.trainer.set_paused(paused=True)
    monkeypatch.setattr(device.trainer, "_require_wanted", lambda: device.trainer.set_paused(paused=False))
    assert device.train() == "engine"
    assert (device.preference.trial_of(TASK).has_power, device.preference.last.outcome) == (False, Outcome.ON_BUDGET)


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
def test_a_budget_keeps_the_engine_if_no_meter_covers_the_gpu(device_with, monkeypatch) -> None:
    monkeypatch.setattr(doctor, "gpu_obstacle", str)
    device = device_with("cuda")
    device.has_budget = True
    assert device.train() == "engine"
    assert last_choice(device.config).outcome is Outcome.ON_BUDGET
    assert "has a budget" in check_trainer(device.config).detail
    device.has_budget = False
    assert device.preference.admits()


@pytest.mark.parametrize(
    ("setting", "has_budget", "trial", "chooses_gpu"),
    [
        ("auto", False, Trial(0, FAST, SLOW), True),
        ("auto", False, Trial(0, SLOW, FAST), False),
        ("cuda", False, Trial(0, SLOW, FAST), True),
        ("auto", False, Trial(0, replace(FAST, setup_s=10), SLOW), False),
        ("auto", True, Trial(0, FAST, SLOW), False),
        ("auto", True, Trial(0, FAST, SLOW, gpu_mw=9000, cpu_mw=1000), True),
        ("cuda", True, Trial(0, FAST, SLOW, gpu_mw=11000, cpu_mw=1000), False),
        ("auto", True, Trial(0, SLOW, FAST, gpu_mw=90, cpu_mw=1000), True),
        ("auto", True, Trial(60, FAST, SLOW, gpu_mw=1000, cpu_mw=1000), False),
    ],
)
def test_the_choice_for_a_hundred_steps(setting: str, has_budget: bool, trial: Trial, chooses_gpu: bool) -> None:
    preference = Preference(setting, has_budget=lambda: has_budget, covers_gpu=True)
    assert preference.chooses_gpu(trial, 100, must_start=True) == chooses_gpu


def test_each_failure_doubles_the_wait() -> None:
    now_s = 0.0
    preference = Preference("auto", monotonic=lambda: now_s)
    for hours in (1, 2, 4):
        preference.note_failure("out of memory")
        now_s += hours * RETRY_S - 1
        assert not preference.admits()
        now_s += 1
        assert preference.admits()


def test_a_budget_repeats_a_trial_that_has_no_power() -> None:
    now_s = 0.0
    preference = Preference("auto", has_budget=lambda: True, covers_gpu=True, monotonic=lambda: now_s)
    preference.note_trial(TASK, Trial(0, FAST, SLOW))
    assert preference.trial_of(TASK) is not None
    now_s = RETRY_S
    assert preference.trial_of(TASK) is None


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
    with pytest.raises(ConfigError, match="expected one of engine, auto, pytorch, cuda"):
        parse_config({"trainer": "gpu"})
