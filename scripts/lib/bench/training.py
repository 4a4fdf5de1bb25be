"""The training engine against PyTorch: time of a step and of a whole update, peak memory, and accuracy.

    scripts/bench/training                                       everything, about a quarter of an hour
    scripts/bench/training --part steps                          one part
    scripts/bench/training --quick                               narrow networks and short runs, no limits
    scripts/bench/training --json docs/results/bench/training.json

In `steps`, every row is a process with one thread that trains ResNet18 on 32×32 pixels; the processes take turns, one
step each. The result is the median over turns of the ratio to the fp32 step of the same turn, in CPU time. `fp32` and
`brevitas` are plain `torch.nn`, and `torch` is our reference trainer in PyTorch.
All rows have the same layers, batch norm over batches, and SGD with Nesterov momentum.
"""

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import product
from multiprocessing import get_context
from multiprocessing.connection import Connection
from statistics import median
from typing import Any, Final

import numpy as np
import torch
from bitfleet.machine.evidence import Figure, at_most, measured
from torch import Tensor, nn
from torch.nn import functional

from bench import training_accuracy, training_tasks
from bench.harness import finish, limited, options, progress, ratios
from edge.training.engine.learner import EngineLearner
from edge.training.hyperparameters import MOMENTUM
from edge.training.reference.trainer import TorchLearner
from edge.training.task import TrainingTask
from protocol import networks
from protocol.model.architecture import INPUT, INPUT_STEP, NORM_EPSILON, Architecture, Kind, Layer
from protocol.model.initial import initial_tensors
from protocol.model.precision import Precision

PARTS: Final = ("steps", "memory", "update", "accuracy")
WIDTHS: Final = (0.25, 0.5, 1.0)
BATCHES: Final = (16, 32)
MAX_TIME: Final = at_most(0.5)
LEARNING_RATE: Final = 0.01
WARM_UP: Final = 2
REPEATS: Final = 7

BASELINE: Final = "fp32"
ROWS: Final = (BASELINE, "engine fp32", "engine W8A8")
MORE_ROWS: Final = ("engine W4A4", "engine W1A8", "torch W8A8", "brevitas W8A8")
"""Measured only at the largest width, with the default batch."""

Step = Callable[[Tensor, Tensor], object]


@dataclass
class Row:
    """One way to train a network, and the CPU milliseconds of each turn."""

    name: str
    step_ms: list[float] = field(default_factory=list)


def main() -> None:
    parser = options(__doc__, quick="narrow networks and short runs, no limits")
    parser.add_argument("--part", nargs="+", choices=PARTS, default=PARTS, help="what to measure (default: all)")
    parser.add_argument("--repeats", type=int, default=REPEATS, help=f"timed steps of each (default {REPEATS})")
    arguments = parser.parse_args()
    parts = {
        "steps": _step_figures(WIDTHS[:1] if arguments.quick else WIDTHS, arguments.repeats),
        "memory": iter(()) if arguments.quick else training_tasks.memory_figures(),
        "update": training_tasks.update_figures(quick=arguments.quick),
        "accuracy": training_accuracy.figures(quick=arguments.quick),
    }
    figures = [figure for part in arguments.part for figure in parts[part]]
    finish(arguments, limited(figures, arguments), ("numpy", "torch", "brevitas"))


def _step_figures(widths: Sequence[float], repeats: int) -> Iterator[Figure]:
    for width, batch in product(widths, BATCHES):
        names = (*ROWS, *MORE_ROWS) if (width, batch) == (widths[-1], BATCHES[0]) else ROWS
        baseline, *others = measure(names, width, batch, repeats)
        for row in others:
            times, bound = ratios(row.step_ms, baseline.step_ms), MAX_TIME if row.name.startswith("engine") else None
            name = f"width{width:g}.batch{batch}.{row.name.replace(' ', '.')}.time"
            note = f"{median(row.step_ms):.0f} ms of CPU time; fp32 in torch.nn takes {median(baseline.step_ms):.0f} ms"
            yield measured(name, median(times), "ratio", bound, note, values=times, quartiles=True)


def measure(names: Sequence[str], width: float, batch: int, repeats: int) -> list[Row]:
    """Start a process for each row, and time their steps in turns."""
    rows, context = [Row(name) for name in names], get_context("forkserver")
    context.set_forkserver_preload([__name__])
    spec = f"resnet18:width={width:g},stem=3x3,input=3x32x32,classes=10"
    with ExitStack() as stack:
        pipes = []
        for row in rows:
            pipe, far = context.Pipe()
            stack.enter_context(pipe)
            process = context.Process(target=_take_turns, args=(far, spec, batch, row.name), daemon=True)
            process.start()
            stack.callback(process.join)
            stack.callback(process.terminate)
            far.close()
            pipes.append(pipe)
        for turn in progress(range(WARM_UP + repeats), f"width {width:g}, batch {batch}"):
            for row, pipe in zip(rows, pipes, strict=True):
                step_ms = _asked(row, pipe)
                if turn >= WARM_UP:
                    row.step_ms.append(step_ms)
    return rows


def _asked(row: Row, pipe: Connection) -> float:
    """Ask a row's process for a step."""
    try:
        pipe.send(None)
        answer: float = pipe.recv()
    except (EOFError, OSError):
        sys.exit(f"the process of {row.name} ended; its messages are above")
    return answer


def _take_turns(pipe: Connection, spec: str, batch: int, name: str) -> None:
    """Run a step on each request and reply with its CPU milliseconds."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    rng, step = np.random.default_rng(0), _step_of(networks.parse(spec), batch, name)
    while True:
        pipe.recv()
        pictures, labels = rng.integers(0, 256, (batch, 3, 32, 32), dtype=np.uint8), rng.integers(0, 10, batch)
        begin_ns = time.process_time_ns()
        step(torch.from_numpy(pictures), torch.from_numpy(labels))
        pipe.send((time.process_time_ns() - begin_ns) / 1e6)


def _step_of(architecture: Architecture, batch: int, name: str) -> Step:
    maker, _, precision = name.rpartition(" ")
    if maker not in {"engine", "torch"}:
        return _plain(_Plain(architecture, _Floating() if name == BASELINE else _brevitas()))
    task = TrainingTask(architecture.spec, precision, 1, batch, LEARNING_RATE, 0)
    base = initial_tensors(architecture, Precision.parse(precision), 0)
    learner = EngineLearner(task, base) if maker == "engine" else TorchLearner(task, base)
    return lambda pictures, labels: learner.step(pictures.numpy(), labels.numpy())


def _plain(network: nn.Module) -> Step:
    network = network.to(memory_format=torch.channels_last).train()  # type: ignore[call-overload]
    optimizer = torch.optim.SGD(network.parameters(), lr=LEARNING_RATE, momentum=MOMENTUM, nesterov=True)

    def step(pictures: Tensor, labels: Tensor) -> None:
        x = pictures.to(torch.float32, memory_format=torch.channels_last).mul_(INPUT_STEP)
        optimizer.zero_grad()
        functional.cross_entropy(network(x), labels).backward()  # type: ignore[no-untyped-call]
        optimizer.step()

    return step


class _Floating:
    """Modules at full precision."""

    def convolution(self, layer: Layer) -> nn.Module:
        return nn.Conv2d(*_sizes(layer), bias=False)

    def linear(self, layer: Layer) -> nn.Module:
        return nn.Linear(layer.in_shape[0], layer.out_shape[0])

    def relu(self) -> nn.Module:
        return nn.ReLU(inplace=True)

    def branch(self) -> nn.Module:
        return nn.Identity()


def _brevitas() -> "_Floating":
    """Modules at W8A8: learned activation steps, weight steps per channel, as in brevitas' ResNet examples."""
    from brevitas import nn as quantized  # noqa: PLC0415 (load it only in its own process)
    from brevitas.quant import (  # noqa: PLC0415
        Int8ActPerTensorFloat,
        Int8WeightPerChannelFloat,
        Uint8ActPerTensorFloat,
    )

    class _Quantized(_Floating):
        def convolution(self, layer: Layer) -> nn.Module:
            return quantized.QuantConv2d(*_sizes(layer), bias=False, weight_quant=Int8WeightPerChannelFloat)

        def linear(self, layer: Layer) -> nn.Module:
            sizes = (layer.in_shape[0], layer.out_shape[0])
            return quantized.QuantLinear(*sizes, bias=True, weight_quant=Int8WeightPerChannelFloat)

        def relu(self) -> nn.Module:
            return quantized.QuantReLU(act_quant=Uint8ActPerTensorFloat)

        def branch(self) -> nn.Module:
            return quantized.QuantIdentity(act_quant=Int8ActPerTensorFloat)

    return _Quantized()


class _Plain(nn.Module):
    """An architecture built from `torch.nn` modules."""

    def __init__(self, architecture: Architecture, maker: _Floating) -> None:
        super().__init__()
        self._rows = architecture.at(Precision(8, 8)).layers
        self._parts = nn.ModuleDict()
        for row in self._rows:
            parts: list[nn.Module] = []
            if row.kind is Kind.CONV:
                parts = [maker.convolution(row), nn.BatchNorm2d(row.out_shape[0], eps=NORM_EPSILON)]
            elif row.kind is Kind.LINEAR:
                parts = [maker.linear(row)]
            if row.scale and row.kind is not Kind.MAXPOOL and row.kind is not Kind.AVGPOOL:
                parts.append(maker.relu() if row.relu else maker.branch())
            self._parts[row.name.replace(".", "_")] = nn.Sequential(*parts)

    def forward(self, x: Tensor) -> Tensor:
        outputs: dict[str, Any] = {INPUT: x}
        for row in self._rows:
            y = outputs[row.inputs[0]]
            if _skips(row):
                y = y[:, :, :: row.stride, :: row.stride].contiguous(memory_format=torch.channels_last)
            if row.kind is Kind.ADD:
                y = y + outputs[row.inputs[1]]
            elif row.kind is Kind.AVGPOOL:
                y = y.mean((2, 3))
            outputs[row.name] = self._parts[row.name.replace(".", "_")](y)
        return outputs[self._rows[-1].name]


def _sizes(layer: Layer) -> tuple[int, int, int, int, int]:
    return layer.in_shape[0], layer.out_shape[0], layer.kernel, 1 if _skips(layer) else layer.stride, layer.padding


def _skips(layer: Layer) -> bool:
    """Whether this is a strided 1×1 convolution, where PyTorch may overrun its buffers (oneDNN issue 6035)."""
    return layer.kind is Kind.CONV and layer.kernel == 1 and layer.stride > 1


if __name__ == "__main__":
    main()
