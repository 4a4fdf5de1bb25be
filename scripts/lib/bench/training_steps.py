"""Part of `scripts/bench/training`: processes that take turns at training steps, in the engine and in PyTorch."""

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from multiprocessing import Pipe, get_context
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from bench.harness import progress
from bitfleet.edge.inference.session import session_of
from bitfleet.edge.training.engine.trainer import EngineLearner
from bitfleet.edge.training.hyperparameters import MOMENTUM, ROOT_EPSILON
from bitfleet.edge.training.reference.trainer import TorchLearner
from bitfleet.edge.training.task import TrainingTask
from bitfleet.export.passes import to_onnx
from bitfleet.export.writer import LOGITS, PICTURES
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import INPUT, INPUT_STEP, NORM_EPSILON, Architecture, Kind, Layer
from bitfleet.protocol.model.feature_layers import GRID
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Precision

LEARNING_RATE: Final = 0.01
TUNING_RATE: Final = 1e-4
WARM_UP: Final = 2
BASELINE: Final = "fp32"

Step = Callable[[Tensor, Tensor], object]


@dataclass
class Row:
    """One way to train a network, and the CPU milliseconds of each turn."""

    name: str
    spec: str
    method: str = "oqfl"
    step_ms: list[float] = field(default_factory=list)


def measure(rows: Sequence[Row], batch: int, repeats: int) -> Sequence[Row]:
    """Start a process for each row, and time their steps in turns."""
    get_context("forkserver").set_forkserver_preload([__name__])
    with ExitStack() as stack:
        pipes = []
        for row in rows:
            pipe, far = Pipe()
            stack.enter_context(pipe)
            process = _start_process(far, row, batch)
            stack.callback(process.join)
            stack.callback(process.terminate)
            far.close()
            pipes.append(pipe)
        for turn in progress(range(WARM_UP + repeats), f"{rows[0].spec}, batch {batch}"):
            for row, pipe in zip(rows, pipes, strict=True):
                step_ms = _asked(row, pipe)
                if turn >= WARM_UP:
                    row.step_ms.append(step_ms)
    return rows


def _start_process(pipe: Connection, row: Row, batch: int) -> BaseProcess:
    process = get_context("forkserver").Process(target=_take_turns, args=(pipe, row, batch), daemon=True)
    process.start()
    return process


def _asked(row: Row, pipe: Connection) -> float:
    """Ask a row's process for a step."""
    try:
        pipe.send(None)
        answer: float = pipe.recv()
    except (EOFError, OSError):
        sys.exit(f"the process of {row.name} ended; its messages are above")
    return answer


def _take_turns(pipe: Connection, row: Row, batch: int) -> None:
    """Run a step on each request and reply with its CPU milliseconds."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    rng = np.random.default_rng(0)
    network = networks.parse(row.spec)
    step = _step_of(network, batch, row)
    while True:
        pipe.recv()
        pictures = rng.integers(0, 256, (batch, *network.input_shape), dtype=np.uint8)
        labels = rng.integers(0, 10, batch)
        begin_ns = time.process_time_ns()
        step(torch.from_numpy(pictures), torch.from_numpy(labels))
        pipe.send((time.process_time_ns() - begin_ns) / 1e6)


def _step_of(architecture: Architecture, batch: int, row: Row) -> Step:
    maker, _, precision = row.name.rpartition(" ")
    tunes = Method.parse(row.method).tune
    if maker == "inference":
        return _inference(architecture, Precision.parse(precision))
    if maker not in {"engine", "torch"}:
        return _plain(Plain(architecture, Floating() if row.name == BASELINE else _brevitas()), tunes=tunes)
    task = TrainingTask(
        architecture.spec, precision, 1, batch, TUNING_RATE if tunes else LEARNING_RATE, 0, method=row.method
    )
    base = initial_tensors(architecture, Precision.parse(precision), 0)
    learner = EngineLearner(task, base) if maker == "engine" else TorchLearner(task, base)
    return lambda pictures, labels: learner.step(pictures.numpy(), labels.numpy())


def _inference(architecture: Architecture, precision: Precision) -> Step:
    """Classify a batch's pictures one by one, as a device does."""
    session = session_of(to_onnx(architecture, precision, initial_tensors(architecture, precision, 0)))
    return lambda pictures, _: [session.run([LOGITS], {PICTURES: picture[None]}) for picture in pictures.numpy()]


def _plain(network: "Plain", *, tunes: bool) -> Step:
    """Fine-tuning keeps the stored moments and the first and last layer, and uses Adam."""
    network = network.to(memory_format=torch.channels_last).train(not tunes)  # type: ignore[call-overload]
    optimizer: torch.optim.Optimizer
    if tunes:
        network.freeze_ends()
        optimizer = torch.optim.Adam(network.parameters(), lr=TUNING_RATE, fused=True)
    else:
        optimizer = torch.optim.SGD(network.parameters(), lr=LEARNING_RATE, momentum=MOMENTUM, nesterov=True)

    def step(pictures: Tensor, labels: Tensor) -> None:
        x = pictures.to(torch.float32, memory_format=torch.channels_last).mul_(INPUT_STEP)
        optimizer.zero_grad()
        functional.cross_entropy(network(x), labels).backward()  # type: ignore[no-untyped-call]
        optimizer.step()

    return step


class Floating:
    """Modules at full precision."""

    def convolution(self, layer: Layer) -> nn.Module:
        return nn.Conv2d(*sizes_of(layer), groups=layer.groups, bias=False)

    def linear(self, layer: Layer) -> nn.Module:
        return nn.Linear(layer.in_shape[0], layer.out_shape[0])

    def relu(self) -> nn.Module:
        return nn.ReLU(inplace=True)

    def branch(self) -> nn.Module:
        return nn.Identity()


def _brevitas() -> "Floating":
    """Modules at W8A8: learned activation steps, weight steps per channel, as in brevitas' ResNet examples."""
    from brevitas import nn as quantized  # noqa: PLC0415 (load it only in its own process)
    from brevitas.quant import (  # noqa: PLC0415
        Int8ActPerTensorFloat,
        Int8WeightPerChannelFloat,
        Uint8ActPerTensorFloat,
    )

    class _Quantized(Floating):
        def convolution(self, layer: Layer) -> nn.Module:
            return quantized.QuantConv2d(*sizes_of(layer), bias=False, weight_quant=Int8WeightPerChannelFloat)

        def linear(self, layer: Layer) -> nn.Module:
            sizes = (layer.in_shape[0], layer.out_shape[0])
            return quantized.QuantLinear(*sizes, bias=True, weight_quant=Int8WeightPerChannelFloat)

        def relu(self) -> nn.Module:
            return quantized.QuantReLU(act_quant=Uint8ActPerTensorFloat)

        def branch(self) -> nn.Module:
            return quantized.QuantIdentity(act_quant=Int8ActPerTensorFloat)

    return _Quantized()


class Plain(nn.Module):
    """An architecture built from `torch.nn` modules."""

    def __init__(self, architecture: Architecture, maker: Floating) -> None:
        super().__init__()
        self._rows = architecture.at(Precision(8, 8)).layers
        self._parts = nn.ModuleDict()
        for row in self._rows:
            parts: list[nn.Module] = []
            if row.kind is Kind.CONV:
                parts = [maker.convolution(row), nn.BatchNorm2d(row.out_shape[0], eps=NORM_EPSILON)]
            elif row.kind is Kind.LINEAR:
                parts = [maker.linear(row)]
            if row.relu6:
                parts.append(nn.ReLU6(inplace=True))
            elif row.scale and row.kind is not Kind.MAXPOOL and row.kind is not Kind.AVGPOOL:
                parts.append(maker.relu() if row.relu else maker.branch())
            self._parts[row.name.replace(".", "_")] = nn.Sequential(*parts)

    def freeze_ends(self) -> None:
        first, *_, last = self._parts.values()
        first.requires_grad_(False)
        last.requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        outputs: dict[str, Any] = {INPUT: x}
        for row in self._rows:
            y = outputs[row.inputs[0]]
            if _skips(row):
                y = y[:, :, :: row.stride, :: row.stride].contiguous(memory_format=torch.channels_last)
            if row.kind is Kind.ADD:
                y = y + outputs[row.inputs[1]]
            elif row.kind is Kind.MAXPOOL:
                y = functional.max_pool2d(y, row.kernel, row.stride, row.padding)
            elif row.kind is Kind.AVGPOOL:
                y = y.mean((2, 3))
            elif row.kind is Kind.FEATURES:
                grid = functional.adaptive_avg_pool2d(outputs[row.inputs[1]], GRID)
                y = torch.cat([(y.mean((2, 3)) + ROOT_EPSILON).sqrt(), grid.flatten(1)], dim=1)
            outputs[row.name] = self._parts[row.name.replace(".", "_")](y)
        return outputs[self._rows[-1].name]


def sizes_of(layer: Layer) -> tuple[int, int, int, int, int]:
    return layer.in_shape[0], layer.out_shape[0], layer.kernel, 1 if _skips(layer) else layer.stride, layer.padding


def _skips(layer: Layer) -> bool:
    """Whether this is a strided 1×1 convolution, where PyTorch may overrun its buffers (oneDNN issue 6035)."""
    return layer.kind is Kind.CONV and layer.kernel == 1 and layer.stride > 1
