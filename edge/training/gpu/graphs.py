"""Replays steps as CUDA graphs. A step has about 2,000 small kernels, which take longer to start than to run."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Final

import torch
from torch import Tensor

from bitfleet.protocol.model.architecture import Layer

BRANCHES: Final = 4
"""The streams beside the main one."""

Step = Callable[[Tensor, int], Tensor]
"""Takes a table of pictures and a variant. It must neither read from the GPU nor draw random values on the host."""
Pending = Callable[[], Tensor]
"""Waits for a step, and returns its result on the host."""


class Direct:
    """Runs each step at once. This is for the CPU."""

    def aside(self, compute: Callable[[Layer], Tensor], layer: Layer) -> Tensor:
        return compute(layer)

    def start(self, step: Step, table: Tensor, variant: int, generator: torch.Generator | None) -> Pending:  # noqa: ARG002
        result = step(table, variant)
        return lambda: result


@dataclass(frozen=True, slots=True)
class _Graph:
    """A captured step, with the memory that it reads and writes."""

    kernels: torch.cuda.CUDAGraph
    table: Tensor
    result: Tensor


class Replaying:
    """Has a graph for each variant and size of batch. The first such step runs plainly, which sets up its libraries.

    The graphs share their memory, since they run one at a time.
    """

    def __init__(self) -> None:
        self._main, *self._branches = _streams()
        self._pool = torch.cuda.graph_pool_handle()
        self._seen = set[tuple[int, int]]()
        self._graphs = dict[tuple[int, int], _Graph]()
        self._step_began: torch.cuda.Event | None = None
        self._branch_of = dict[str, torch.cuda.Stream]()

    def aside(self, compute: Callable[[Layer], Tensor], layer: Layer) -> Tensor:
        """Within a step, compute on another stream. The gradient is then computed there too."""
        if self._step_began is None:
            return compute(layer)
        branch = self._branch_of.setdefault(layer.name, self._branches[len(self._branch_of) % BRANCHES])
        branch.wait_event(self._step_began)
        with torch.cuda.stream(branch):
            value = compute(layer)
        self._main.wait_stream(branch)
        value.record_stream(self._main)  # or the branch could reuse its memory too early
        return value

    def start(self, step: Step, table: Tensor, variant: int, generator: torch.Generator | None) -> Pending:
        """Queue a step behind those before it. `generator` is the one that it uses, if any."""
        kind = len(table), variant
        if kind not in self._seen:
            self._seen.add(kind)
            return _copied_to_host(self._run_plainly(step, table.cuda(), variant))
        if kind not in self._graphs:
            self._graphs[kind] = self._captured(step, table.cuda(), variant, generator)
        graph = self._graphs[kind]
        graph.table.copy_(table.pin_memory(), non_blocking=True)
        graph.kernels.replay()
        return _copied_to_host(graph.result)

    def _run_plainly(self, step: Step, table: Tensor, variant: int) -> Tensor:
        torch.cuda.synchronize()
        with torch.cuda.stream(self._main):
            result = self._run(step, table, variant)
        torch.cuda.synchronize()
        return result

    def _captured(self, step: Step, table: Tensor, variant: int, generator: torch.Generator | None) -> _Graph:
        kernels = torch.cuda.CUDAGraph()
        if generator is not None:
            kernels.register_generator_state(generator)
        with torch.cuda.graph(kernels, self._pool, self._main):
            return _Graph(kernels, table, self._run(step, table, variant))

    def _run(self, step: Step, table: Tensor, variant: int) -> Tensor:
        """Convolutions round their inputs to TF32, by far less than a code. Evaluations keep float32."""
        self._step_began = self._main.record_event()
        try:
            with torch.backends.cudnn.flags(enabled=True, deterministic=True, allow_tf32=True):
                return step(table, variant)
        finally:
            self._step_began = None


@cache
def _streams() -> list[torch.cuda.Stream]:
    """The libraries keep memory for each stream that they have seen, so all tasks use the same ones."""
    return [torch.cuda.Stream() for _ in range(1 + BRANCHES)]  # type: ignore[no-untyped-call]


def _copied_to_host(result: Tensor) -> Pending:
    """Waiting for a blocking event sleeps, and does not keep a core busy."""
    copy = result.to("cpu", non_blocking=True)
    copied = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
    copied.record()

    def wait() -> Tensor:
        copied.synchronize()
        return copy

    return wait
