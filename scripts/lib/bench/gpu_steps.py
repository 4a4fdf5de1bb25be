"""Part of `scripts/bench/gpu`: fine-tuning steps with augmentation, beside another checkout and plain PyTorch.

Our trainers get whole tasks in their own process, as from an agent. A step's time is the difference between a long and
a short task, divided by that of their steps. The rest of the short task's time is its setup.
"""

import json
import os
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import torch
from evidence import Figure, at_least, at_most, measured, typical
from torch import nn
from torch.nn import functional

from bench.harness import console, ratios, resident_peak_mb, scratch
from bench.training_mobilenet import BATCH, METHOD, RESNET
from bench.training_steps import TUNING_RATE, Floating, Plain, sizes_of
from bench.training_tuning import CENTRES, RUNGS
from bitfleet.common.threads import running_thread
from bitfleet.edge.training.engine.trainer import EngineLearner
from bitfleet.edge.training.gpu.pictures import ResidentPictures
from bitfleet.edge.training.process import TrainingRequest, write_request
from bitfleet.edge.training.stepping import work_on_noise
from bitfleet.edge.training.task import TrainingTask, Work, read_result
from bitfleet.edge.training.trial import random_batches
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import INPUT_STEP, Layer
from bitfleet.protocol.model.precision import Precision
from bitfleet.provisioning.source import ROOT

PICTURES: Final = 300
MOST_MS: Final = {"W8A8": 6.0, "W4A4@96": 4.0}
TURNS: Final = 3
SHORT_STEPS: Final = 10
TIMED_S: Final = 1.0
"""About how long each row's steps are timed in a turn."""
EXPECTED_MS: Final = {"ours": 4.0, "against": 40.0, "plain": 10.0}


def step_figures(device: str, against: Path | None, *, quick: bool) -> Iterator[Figure]:
    steps = {name: 2 if quick else round(1000 * TIMED_S / ms) for name, ms in EXPECTED_MS.items()}
    for rung, (precision, pixels) in RUNGS.items():
        work = _work(TrainingTask(RESNET.format(pixels), precision, 1000, BATCH, TUNING_RATE, 0, method=METHOD))
        with ExitStack() as stack:
            ours = stack.enter_context(_process(ROOT, work, device))
            if device == "cuda":
                yield from _memory_figures(rung, ours)
            rows: dict[str, Callable[[], float]] = {
                "ours": partial(ours.step_ms, METHOD, steps["ours"]),
                "centres": partial(ours.step_ms, CENTRES, steps["ours"]),
                "plain": partial(_PlainTraining(work, device).step_ms, steps["plain"]),
            }
            if against is not None:
                theirs = stack.enter_context(_process(against, work, device))
                theirs.task_s(METHOD, SHORT_STEPS)
                rows["against"] = partial(theirs.step_ms, METHOD, steps["against"])
            times_ms = defaultdict[str, list[float]](list)
            for _ in range(1 if quick else TURNS):
                for name, step_ms in rows.items():
                    times_ms[name].append(step_ms())
            console.print(rung, dict(times_ms))
            yield from _time_figures(rung, times_ms, ours.setups_s)


def _time_figures(rung: str, times_ms: dict[str, list[float]], setups_s: list[float]) -> Iterator[Figure]:
    ours_ms = times_ms["ours"]
    yield typical(f"{rung}.step", ours_ms, "ms", at_most(MOST_MS[rung]), digits=2)
    yield typical(f"{rung}.centres.step", times_ms["centres"], "ms", digits=2)
    yield typical(f"{rung}.setup", setups_s, "s", note="of each task, with its validation", digits=2)
    for name, least in (("against", 3), ("plain", 2)):
        if name in times_ms:
            yield typical(f"{rung}.{name}.step", times_ms[name], "ms", digits=2)
            yield typical(
                f"{rung}.{name}.over_ours", ratios(times_ms[name], ours_ms), "ratio", at_least(least), digits=2
            )


def _work(task: TrainingTask) -> Work:
    """New weights with calibrated steps, since values that are all clipped or all zero might be faster."""
    work = work_on_noise(task, PICTURES)
    learner = EngineLearner(task, work.base)
    learner.calibrate(work.dataset.pictures_NCHW[:BATCH])
    return replace(work, base=learner.tensors())


class _Process:
    """The PyTorch trainer of some checkout."""

    def __init__(self, child: subprocess.Popen[str], request: TrainingRequest) -> None:
        self.pid = child.pid
        self.setups_s = list[float]()
        self._child = child
        self._request = request

    def step_ms(self, method: str, steps: int) -> float:
        short_s = self.task_s(method, SHORT_STEPS)
        step_s = (self.task_s(method, SHORT_STEPS + steps) - short_s) / steps
        self.setups_s.append(short_s - SHORT_STEPS * step_s)
        return 1000 * step_s

    def task_s(self, method: str, steps: int) -> float:
        assert self._child.stdin is not None
        assert self._child.stdout is not None
        request = replace(self._request, task=replace(self._request.task, method=method, most_steps=steps))
        print(json.dumps(json.loads(request.to_json()) | {"compares": False}), file=self._child.stdin, flush=True)
        for answer in map(json.loads, self._child.stdout):
            if answer["event"] == "done":
                return read_result(request.result).report.wall_s
            if answer["event"] == "error":
                sys.exit(answer["message"])
        sys.exit("the trainer has ended")


@contextmanager
def _process(checkout: Path, work: Work, device: str) -> Iterator[_Process]:
    request = replace(write_request(scratch(), work.task, dict(work.base), work.dataset), torch_device=device)
    folders = checkout.resolve() / "scripts", checkout.resolve()  # a release may have its package in the first
    path = os.pathsep.join([*map(str, folders), os.environ.get("PYTHONPATH", "")])
    command = sys.executable, "-P", "-m", request.module
    environment = os.environ | {"PYTHONPATH": path}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment) as child:
        yield _Process(child, request)


def _memory_figures(rung: str, process: _Process) -> Iterator[Figure]:
    """Watch the driver's count of the whole GPU's memory during a new process's first task."""
    import pynvml  # noqa: PLC0415 (only a GPU has it)

    pynvml.nvmlInit()
    gpu = pynvml.nvmlDeviceGetHandleByIndex(0)
    used_mb = list[float]()
    done = threading.Event()

    def read() -> None:
        used_mb.append(pynvml.nvmlDeviceGetMemoryInfo(gpu).used / 1e6)

    def watch() -> None:
        while not done.wait(0.005):
            read()

    read()
    with running_thread("memory", watch, done):
        process.task_s(METHOD, 90)
    read()
    yield measured(f"{rung}.gpu_memory", max(used_mb) - used_mb[0], "MB", note="at its peak", digits=0)
    yield measured(f"{rung}.idle_gpu_memory", used_mb[-1] - used_mb[0], "MB", note="between tasks", digits=0)
    yield measured(f"{rung}.host_memory", resident_peak_mb(process.pid), "MB", note="resident, at its peak", digits=0)


class _FakeQuantized(Floating):
    """Modules with the fused fake quantization that PyTorch recommends, per channel for weights."""

    def __init__(self, precision: Precision) -> None:
        self._precision = precision

    def convolution(self, layer: Layer) -> nn.Module:
        from torch.ao import quantization  # noqa: PLC0415 (newer versions of PyTorch may lack it)
        from torch.ao.nn import qat  # noqa: PLC0415

        top = (1 << self._precision.weight_bits - 1) - 1
        weight = quantization.default_fused_per_channel_wt_fake_quant.with_args(quant_min=-top, quant_max=top)
        settings = quantization.QConfig(activation=None, weight=weight)
        return qat.Conv2d(*sizes_of(layer), bias=False, qconfig=settings)

    def relu(self) -> nn.Module:
        return nn.Sequential(nn.ReLU(inplace=True), self.branch())

    def branch(self) -> nn.Module:
        from torch.ao import quantization  # noqa: PLC0415

        top = (1 << self._precision.activation_bits) - 1
        return quantization.default_fused_act_fake_quant(quant_min=0, quant_max=top)


class _PlainTraining:
    """A usual loop, with TF32 and fused Adam. It borrows our augmentation on the GPU, and never reads the loss."""

    def __init__(self, work: Work, device: str) -> None:
        maker = _FakeQuantized(Precision.parse(work.task.precision))
        network = Plain(networks.parse(work.task.architecture), maker).eval()
        self._network = network.to(device, memory_format=torch.channels_last)  # type: ignore[call-overload]
        self._network.freeze_ends()
        self._optimizer = torch.optim.Adam(self._network.parameters(), TUNING_RATE, fused=True)
        self._pictures = ResidentPictures(work.dataset, device)
        self._batches = random_batches(work)
        self._shape = work.dataset.pictures_NCHW.shape[1:]
        self._device = device
        self.step_ms(3)

    def step_ms(self, steps: int) -> float:
        began_s = time.perf_counter()
        for _ in range(steps):
            table = self._pictures.table_of(next(self._batches)).to(self._device, non_blocking=True)
            pictures, labels = self._pictures.shown(table, self._shape)
            x = pictures.contiguous(memory_format=torch.channels_last).mul_(INPUT_STEP)
            self._optimizer.zero_grad()
            loss = functional.cross_entropy(self._network(x), labels)
            loss.backward()  # type: ignore[no-untyped-call]
            self._optimizer.step()
        loss.item()
        return 1000 * (time.perf_counter() - began_s) / steps
