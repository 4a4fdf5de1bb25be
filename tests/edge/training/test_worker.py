"""The trainer as a real child process: it answers, stays alive, obeys its limits and never outlives its parent."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import psutil
import pytest
from support.servers.mqtt_client import eventually

from bitfleet.datasets import Dataset
from bitfleet.edge.training.engine import trainer as in_engine
from bitfleet.edge.training.memory import StoredTensors
from bitfleet.edge.training.process import Trainer, TrainerLimits, TrainingRequest
from bitfleet.edge.training.reference import trainer as in_torch
from bitfleet.edge.training.task import (
    Progress,
    Report,
    TrainerError,
    TrainingResult,
    TrainingTask,
    read_result,
    read_tensors,
    write_result,
    write_tensors,
)
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import resnet18

TIMEOUT_S = 120.0
LONG = 1000
"""Epochs that take longer than any test waits."""


@pytest.fixture
def request_for(tmp_path: Path, network: Architecture, digits: Dataset) -> "Requests":
    return Requests(tmp_path, network, digits)


class Requests:
    """Writes the files of a task and names them."""

    def __init__(self, folder: Path, network: Architecture, digits: Dataset) -> None:
        self.folder, self.network = folder, network
        self.base = initial_tensors(network, Precision.parse("W4A8"), seed=2)
        write_tensors(folder / "base.msgpack", self.base)
        np.savez(folder / "data.npz", pictures=digits.pictures_NCHW, labels=digits.labels_N)

    def __call__(
        self, *, epochs: int = 1, spec: str = "", data: str = "data.npz", method: str = "oqfl"
    ) -> TrainingRequest:
        task = TrainingTask(spec or self.network.spec, "W4A8", epochs, 16, 0.05, 7, method=method)
        files = (self.folder / name for name in ("base.msgpack", data, "result.msgpack"))
        return TrainingRequest(task, *files, classes=10)


@pytest.fixture(scope="module")
def trainer() -> Iterator[Trainer]:
    """One child for the tests that leave it alive."""
    with Trainer(TrainerLimits()) as process:
        yield process


def ignore(progress: Progress) -> None:
    pass


def child_of(trainer: Trainer) -> psutil.Process:
    assert trainer._child is not None
    return psutil.Process(trainer._child._process.pid)


def wait_until_gone(process: psutil.Process) -> None:
    deadline_s = time.monotonic() + 20
    while process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
        assert time.monotonic() < deadline_s, f"process {process.pid} lives on"
        time.sleep(0.02)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("kernel", "method", "train"),
    [("plain", "oqfl", in_torch.train), ("", "fbq", in_torch.train), ("", "oqfl", in_engine.train)],
    ids=["without the engine", "a method that it lacks", "the engine"],
)
def test_the_child_trains_exactly_as_the_function_does(
    trainer: Trainer, request_for: Requests, digits: Dataset, monkeypatch: pytest.MonkeyPatch, kernel, method, train
) -> None:
    monkeypatch.setattr("bitfleet.edge.training.process.has_engine", lambda: kernel != "plain")
    request, seen = request_for(method=method), list[Progress]()
    result = read_result(trainer.run(request, seen.append, timeout_s=TIMEOUT_S))
    expected = train(request.task, request_for.base, digits, ignore)
    assert all(np.array_equal(result.tensors[name], value) for name, value in expected.tensors.items())
    assert result.report.loss == expected.report.loss
    assert result.report.samples == expected.report.samples
    assert seen[-1].fraction == 1.0


@pytest.mark.processes
def test_swapping_does_not_change_the_result(trainer: Trainer, request_for: Requests, digits: Dataset) -> None:
    def swap(_: Progress) -> None:
        for _attempt in range(2):
            trainer.set_paused(paused=True)
            trainer.swap_out(request_for.folder, 0)
            eventually(lambda: trainer.is_swapped_out, "the swap")
            trainer.set_paused(paused=False)
            assert not trainer.is_swapped_out

    request = request_for(epochs=3)
    result = read_result(trainer.run(request, swap, timeout_s=TIMEOUT_S))
    expected = in_engine.train(request.task, request_for.base, digits, ignore)
    assert all(np.array_equal(result.tensors[name], value) for name, value in expected.tensors.items())


@pytest.mark.processes
def test_a_child_that_cannot_swap_frees_its_memory_by_ending(request_for: Requests) -> None:
    def swap(_: Progress) -> None:
        trainer.set_paused(paused=True)
        trainer.swap_out(request_for.folder / "gone", 0)

    with Trainer(TrainerLimits()) as trainer, pytest.raises(TrainerError, match=r"cannot swap .*No such file"):
        trainer.run(request_for(epochs=LONG), swap, timeout_s=TIMEOUT_S)


@pytest.mark.processes
def test_the_child_stays_for_the_next_task_even_after_a_rejection(trainer: Trainer, request_for: Requests) -> None:
    trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S)
    child = child_of(trainer)
    with pytest.raises(TrainerError, match=r"gone\.npz: found nothing"):
        trainer.run(request_for(data="gone.npz"), ignore, timeout_s=TIMEOUT_S)
    trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S)
    assert child_of(trainer) == child


@pytest.mark.processes
@pytest.mark.parametrize(
    ("spec", "message"),
    [("vgg:depth=1", "architecture 'vgg:depth=1'"), (resnet18(width=0.1).spec, "pictures of shape|missing|has shape")],
)
def test_a_task_that_cannot_be_done_is_rejected_with_its_reason(
    trainer: Trainer, request_for: Requests, spec: str, message: str
) -> None:
    with pytest.raises(TrainerError, match=message):
        trainer.run(request_for(spec=spec), ignore, timeout_s=TIMEOUT_S)


@pytest.mark.processes
def test_a_damaged_base_file_is_reported(trainer: Trainer, request_for: Requests) -> None:
    base = request_for.folder / "base.msgpack"
    base.write_bytes(base.read_bytes()[:1000])
    with pytest.raises(TrainerError, match=r"base\.msgpack: cannot be read as arrays"):
        trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S)


@pytest.mark.processes
def test_a_killed_child_is_reported_by_signal_and_replaced(request_for: Requests) -> None:
    with Trainer(TrainerLimits()) as trainer:
        with pytest.raises(TrainerError, match="the trainer ended with SIGKILL"):
            trainer.run(request_for(epochs=LONG), lambda _: child_of(trainer).kill(), timeout_s=TIMEOUT_S)
        assert trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S).exists()


@pytest.mark.processes
def test_a_child_that_was_killed_between_tasks_is_replaced_silently(trainer: Trainer, request_for: Requests) -> None:
    trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S)
    child_of(trainer).kill()
    assert trainer._child is not None
    trainer._child._process.wait()  # a killed process counts as ended only when all its threads are gone
    assert trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S).exists()


@pytest.mark.processes
def test_an_idle_child_releases_its_memory(request_for: Requests) -> None:
    with Trainer(TrainerLimits(linger_s=0.5)) as trainer:
        trainer.stop_if_idle()  # nothing there yet
        trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S)
        child = child_of(trainer)
        trainer.stop_if_idle()
        assert child.is_running()
        time.sleep(0.6)
        trainer.stop_if_idle()
        wait_until_gone(child)
        assert read_result(trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S)).report.samples


@pytest.mark.processes
def test_training_that_takes_too_long_is_stopped(trainer: Trainer, request_for: Requests) -> None:
    trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S)
    child = child_of(trainer)
    with pytest.raises(TrainerError, match=r"training took longer than 0\.3 s and was stopped"):
        trainer.run(request_for(epochs=LONG), ignore, timeout_s=0.3)
    wait_until_gone(child)


@pytest.mark.processes
def test_a_paused_trainer_waits_and_does_not_count_as_hanging(
    trainer: Trainer, request_for: Requests, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S)
    trainer.set_paused(paused=True)
    threading.Timer(1.0, lambda: trainer.set_paused(paused=False)).start()
    monkeypatch.setattr("bitfleet.edge.training.process._QUIET_S", 0.2)
    paused_s = list[float]()
    trainer.run(request_for(), lambda _: paused_s.append(trainer.paused_s), timeout_s=TIMEOUT_S)
    assert paused_s[-1] >= 1.0


@pytest.mark.processes
def test_stop_from_another_thread_ends_the_run(trainer: Trainer, request_for: Requests) -> None:
    threading.Timer(0.5, trainer.stop).start()
    with pytest.raises(TrainerError, match="the trainer ended"):
        trainer.run(request_for(epochs=LONG), ignore, timeout_s=TIMEOUT_S)


@pytest.mark.processes
def test_an_error_in_the_progress_listener_does_not_leave_a_busy_child(trainer: Trainer, request_for: Requests) -> None:
    children: list[psutil.Process] = []

    def fail(progress: Progress) -> None:
        children.append(child_of(trainer))
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        trainer.run(request_for(epochs=LONG), fail, timeout_s=TIMEOUT_S)
    wait_until_gone(children[0])
    assert trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S).exists()


@pytest.mark.processes
def test_too_little_memory_is_reported_as_such(request_for: Requests, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BITFLEET_KERNEL", "plain")
    with (
        Trainer(TrainerLimits(memory_bytes=150_000_000)) as trainer,
        pytest.raises(TrainerError, match="out of memory"),
    ):
        trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S)


@pytest.mark.processes
@pytest.mark.fresh_interpreter
@pytest.mark.linux
def test_the_engine_needs_no_torch_and_rejects_only_what_does_not_fit(
    request_for: Requests, monkeypatch: pytest.MonkeyPatch
) -> None:
    wide = resnet18(width=1, input_shape=request_for.network.input_shape)
    with Trainer(TrainerLimits(memory_bytes=150_000_000)) as trainer:
        with pytest.raises(TrainerError, match=r"out of memory: training needs \d+ MB, and the trainer may use 143 MB"):
            trainer.run(request_for(spec=wide.spec), ignore, timeout_s=TIMEOUT_S)
        assert read_result(trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S)).report.samples
        assert not [each.path for each in child_of(trainer).memory_maps() if "/torch/" in each.path]


@pytest.mark.processes
@pytest.mark.parametrize("as_on_a_device", [True, False])
@pytest.mark.fresh_interpreter
def test_the_child_runs_at_the_priority_asked_for(request_for: Requests, as_on_a_device: bool, monkeypatch) -> None:
    if as_on_a_device:
        monkeypatch.delenv("_BITFLEET_NORMAL_PRIORITY")
    with Trainer(TrainerLimits()) as trainer:
        trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S)
        child = child_of(trainer)
        assert child.nice() == min(19, os.nice(0) + (TrainerLimits().nice if as_on_a_device else 0))
        group = Path(f"/proc/{child.pid}/autogroup")  # its session has its own share of the processor
        if group.exists():
            assert group.read_text().endswith(f" nice {child.nice()}\n")


def test_a_missing_torch_is_reported_with_what_to_install(
    request_for: Requests, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bitfleet.edge.training.process.find_spec", lambda _: None)
    with (
        Trainer(TrainerLimits()) as trainer,
        pytest.raises(TrainerError, match=r"not installed: add the extra 'edge-train'"),
    ):
        trainer.run(request_for(), ignore, timeout_s=TIMEOUT_S)


@pytest.mark.processes
def test_the_parents_side_does_not_import_torch() -> None:
    code = "import bitfleet.edge.training.process, bitfleet.edge.training.task, sys; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_base_is_read_one_tensor_at_a_time(tmp_path: Path) -> None:
    arrays = {"turned": np.arange(6.0).reshape(2, 3).T, "empty": np.zeros((0, 2), "f4"), "long": np.ones(70_000, "f2")}
    write_tensors(tmp_path / "base.msgpack", arrays)
    with (tmp_path / "base.msgpack").open("rb") as file:
        stored = StoredTensors(file)
        assert list(stored) == list(arrays)
        assert all(
            np.array_equal(stored[name], arrays[name]) and stored[name].dtype == "f4" for name in reversed(arrays)
        )


PARENT = """
import sys
from pathlib import Path
from bitfleet.edge.training.process import TrainerLimits, Trainer, TrainingRequest
from bitfleet.edge.training.task import TrainingTask

folder = Path(sys.argv[1])
task = TrainingTask(sys.argv[2], "W4A8", 500, 16, 0.05, 7)
trainer = Trainer(TrainerLimits())
request = TrainingRequest(task, folder / "base.msgpack", folder / "data.npz", folder / "result.msgpack", 10)
trainer.run(request, lambda _: print(trainer._child._process.pid, flush=True), timeout_s=100)
"""


@pytest.mark.processes
def test_the_child_ends_when_its_parent_is_killed_in_mid_task(request_for: Requests) -> None:
    command = [sys.executable, "-c", PARENT, str(request_for.folder), request_for.network.spec]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        child = psutil.Process(int(parent.stdout.readline()))
        parent.send_signal(signal.SIGKILL)
        wait_until_gone(child)
    assert not (request_for.folder / "result.msgpack").exists()


def test_a_result_survives_its_file_and_a_damaged_one_is_reported(tmp_path: Path) -> None:
    result = TrainingResult(
        {"a.weight": np.arange(6, dtype=np.float32)}, Report(5, 0.5, 0.75, None, 1.5, 1.25, "cnn4", "W4A8")
    )
    path = tmp_path / "result.msgpack"
    write_result(path, result)
    returned = read_result(path)
    assert returned.report == result.report
    assert np.array_equal(returned.tensors["a.weight"], result.tensors["a.weight"])
    whole = path.read_bytes()
    for length in range(0, len(whole), 29):
        path.write_bytes(whole[:length])
        with pytest.raises(TrainerError, match=r"result\.msgpack"):
            read_result(path)
    write_tensors(path, result.tensors)
    assert list(read_tensors(path)) == ["a.weight"]
    with pytest.raises(TrainerError, match="no report of a training result"):
        read_result(path)
