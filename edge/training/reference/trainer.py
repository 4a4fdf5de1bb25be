"""Local training with PyTorch: the engine's reference, and its substitute for other methods and devices.

Results are reproducible with one thread. `python -m bitfleet.edge.training.reference.trainer` is a trainer process
(`edge.training.process`).
"""

import math
import platform
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial
from operator import call
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn import functional

from bitfleet.datasets import Dataset, Pictures
from bitfleet.datasets.dataset import Labels
from bitfleet.edge.training.augmentation import resized
from bitfleet.edge.training.grids import best_step, best_step_and_zero
from bitfleet.edge.training.reference.methods import Term, method_for
from bitfleet.edge.training.reference.network import Aside, Model, Network
from bitfleet.edge.training.reference.optimizer import Adam, Optimizer, optimizer_for
from bitfleet.edge.training.session import Learner, Score, longest_gradient, outputs_of, rungs_of, train_with
from bitfleet.edge.training.task import Progress, TrainingResult, TrainingTask, Work, answer_with, serve
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import Kind, Layer, Role, Shape, Tensors
from bitfleet.protocol.model.method import Method, trained_network, trained_part
from bitfleet.protocol.model.precision import MIN_STEP, Float32, parse_several

Float64 = npt.NDArray[np.float64]
DEBIAN_OPENBLAS: Final = "/openblas-pthread/"
"""The folder of `libopenblas0-pthread`. NumPy's wheels load an OpenBLAS of their own, which PyTorch does not use."""


def train(
    task: TrainingTask, base: Mapping[str, Float32], dataset: Dataset, progress: Callable[[Progress], None]
) -> TrainingResult:
    """Train with PyTorch on the CPU (`edge.training.session`)."""
    return train_with(partial(TorchLearner, task, base), task, base, dataset, progress)


class TorchLearner(Learner):
    """The `edge.training.session.Learner` in PyTorch."""

    def __init__(
        self, task: TrainingTask, base: Mapping[str, Float32], device: str = "cpu", aside: Aside = call
    ) -> None:
        method = Method.parse(task.method)
        self.model = Model(networks.parse(task.architecture), parse_several(task.precision), base, device, aside)
        self.method = method_for(method, self.model, task.seed)
        self._rungs = list(map(self.model.network_for, rungs_of(task, self.model.architecture, self.model.precisions)))
        self._rng = np.random.default_rng([task.seed, 1])  # draws the same variants as the engine
        self._tunes = method.tune
        self._centres = method.centres
        self._trained = trained_network(task.architecture, task.method)
        self._learning_rate = task.learning_rate
        self._longest = longest_gradient(method)

    @cached_property
    def _optimizer(self) -> Optimizer | Adam:
        """Made by the first step, because a task that only measures needs no momentum."""
        if self._tunes:
            return Adam(self.model, self._learning_rate, centres=self._centres)
        return optimizer_for(self.model, self._learning_rate, self._longest)

    @torch.no_grad()
    def calibrate(self, pictures_NCHW: Pictures) -> None:
        pictures = self._tensor(pictures_NCHW)
        for network in self.model.networks.values():
            self.method.logits(network, pictures, self.method.normaliser(network), StepSearch(network))

    def step(self, pictures_NCHW: Pictures, labels_N: Labels) -> Score:
        labels = self._tensor(labels_N)
        score = Score()
        variant = self._next_variant()
        pictures = self._tensor(resized(pictures_NCHW, self._input_shape(variant)))
        self._optimizer.zero_grad()
        for term in self._terms(pictures, labels, variant):
            if not math.isfinite(loss := float(term.loss.detach())):
                return Score(loss, 0, 1)
            if term.logits is not None:
                score = _score(loss, term.logits, labels)
            term.loss.backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()
        self.method.settle()
        return score

    def check_steps(self) -> None:
        self.model.check_steps()

    @torch.no_grad()
    def measure_moments(self, batches: Callable[[], Iterator[Pictures]]) -> None:
        for precision, network in self.model.networks.items():
            pool = MomentPool(network)
            for pictures_NCHW in batches():
                self.method.logits(network, self._tensor(pictures_NCHW), pool)
            prefix = "" if network is self.model.own else f"{precision}/"
            self.model.update({f"{prefix}{name}": value for name, value in pool.tensors().items()})

    @torch.no_grad()
    def evaluate(self, pictures_NCHW: Pictures, labels_N: Labels) -> Score:
        network = self._rungs[0] if self._rungs else self.model.own
        logits = self.method.logits(network, self._tensor(pictures_NCHW))[:, self._outputs(0)]
        labels = self._tensor(labels_N)
        return _score(float(functional.cross_entropy(logits, labels)), logits, labels)

    def tensors(self) -> Tensors:
        tensors = self.model.tensors()
        specs = self._trained.tensors(*self.model.precisions)
        return {spec.name: np.ascontiguousarray(trained_part(tensors[spec.name], spec.shape)) for spec in specs}

    def _next_variant(self) -> int:
        """Begin a step, and draw its rung, or else one of the method's variants."""
        self._optimizer.advance()
        return int(self._rng.integers(len(self._rungs) or self.method.variants))

    def _input_shape(self, variant: int) -> Shape:
        return (self._rungs[variant] if self._rungs else self.model).architecture.input_shape

    def _terms(self, pictures_NCHW: Tensor, labels_N: Tensor, variant: int) -> Iterator[Term]:
        """If rungs share the training, each step trains one of them, at its own size and on its own outputs."""
        if not self._rungs:
            yield from self.method.terms(pictures_NCHW, labels_N, variant)
            return
        logits = self.method.trained_logits(self._rungs[variant], pictures_NCHW)[:, self._outputs(variant)]
        yield Term(functional.cross_entropy(logits, labels_N), logits)
        yield from self.method.penalties()

    def _outputs(self, rung: int) -> slice:
        return outputs_of(rung, len(self._rungs) or 1, self.model.architecture)

    def _tensor(self, array: Pictures | Labels) -> Tensor:
        return torch.from_numpy(array).to(self.model.device)


def _score(loss: float, logits: Tensor, labels: Tensor) -> Score:
    return Score(loss * len(labels), int((logits.argmax(1) == labels).sum()), len(labels))


class StepSearch:
    """An activation stage that sets the steps of scale groups, layer by layer."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._seen: set[str] = set()

    @torch.no_grad()
    def __call__(self, layer: Layer, x: Tensor) -> Tensor:
        """Set or widen the step of the layer's group to suit x, float32[N, …], then quantize."""
        bits = self._network.architecture.activation_bits(layer.scale, self._network.precision)
        if bits <= 8:
            log_step = self._network.value(layer.scale, Role.ACTIVATION_LOG_STEP)
            best = self._best(layer, x, bits)
            log_step.copy_(torch.maximum(log_step, best) if layer.scale in self._seen else best)
            self._seen.add(layer.scale)
        return self._network.activate(layer, x)

    def _best(self, layer: Layer, x: Tensor, bits: int) -> Tensor:
        """The best log step. For a signed narrow group, which has one member, it also sets the offset."""
        if layer.kind is not Kind.RECODE or not layer.signed:
            return best_log_step(x.clamp_max(layer.ceiling), bits, signed=layer.signed)
        offset = self._network.value(layer.name, Role.ACTIVATION_OFFSET)
        if bits == 1:
            return (x - offset.view(-1, 1, 1)).abs().mean().clamp_min(float(MIN_STEP)).log().reshape(1)
        log_step, lowest = best_log_step_and_offset(x, bits)
        offset.copy_(lowest)
        return log_step


def best_log_step(x: Tensor, bits: int, *, signed: bool) -> Tensor:
    """float32[1], the log step of least squared error for values x, float32[N, …]."""
    return torch.tensor([best_step(x.numpy(force=True), bits, signed=signed)], device=x.device).log()


def best_log_step_and_offset(x: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """The log step and the lowest level, float32[1] each, of least squared error for values x, float32[N, …]."""
    step, zero = best_step_and_zero(x.numpy(force=True), bits)
    log_step = torch.tensor([step], device=x.device).log()
    return log_step, -zero * log_step.exp()


class MomentPool:
    """Means and variances of each normalised layer over many batches, exact up to float32 rounding within a batch.

    Batch b has n_b values with mean μ_b and unbiased variance s²_b. Per channel, in float64:

        n = Σ n_b        μ = Σ n_b·μ_b / n        σ² = Σ ((n_b − 1)·s²_b + n_b·μ_b²) / n − μ²

    It is called as the normaliser of the network, and normalises each batch by its own statistics, as training does.
    """

    def __init__(self, network: Network) -> None:
        self._network = network
        self._count: dict[str, int] = defaultdict(int)
        self._sum_C: dict[str, Float64 | float] = defaultdict(float)
        self._square_C: dict[str, Float64 | float] = defaultdict(float)

    def __call__(self, layer: Layer, x: Tensor) -> Tensor:
        """Add the batch float32[N, C, H, W] to the sums and normalise it."""
        found = x.new_zeros(2, x.shape[1])
        normalised = self._network.by_batch(layer, x, (found[0], found[1]))
        mean_C, variance_C = found.double().cpu().numpy()
        count = x.numel() // x.shape[1]
        self._count[layer.name] += count
        self._sum_C[layer.name] += count * mean_C
        self._square_C[layer.name] += (count - 1) * variance_C + count * mean_C**2
        return normalised

    def tensors(self) -> Tensors:
        """float32 `<layer>.mean` and `<layer>.variance` of every layer seen."""
        moments: Tensors = {}
        for name, count in self._count.items():
            mean_C = np.asarray(self._sum_C[name] / count)
            variance_C = np.asarray(self._square_C[name] / count) - mean_C**2
            moments[f"{name}.{Role.MEAN}"] = mean_C.astype(np.float32)
            moments[f"{name}.{Role.VARIANCE}"] = np.maximum(variance_C, 0).astype(np.float32)
        return moments


def use_threads(threads: int) -> None:
    """Set PyTorch up for a process that only trains."""
    torch.set_num_threads(threads)
    prefer_openblas()


def prefer_openblas(maps: Path = Path("/proc/self/maps")) -> None:
    """Turn oneDNN off for this process if it has only its reference loop and PyTorch has loaded OpenBLAS.

    Debian builds oneDNN without Arm's Compute Library. It then uses its reference loop, which is predicted to be 2 to 5
    times slower than OpenBLAS on a Cortex-A72. On x86, oneDNN is the faster of the two.
    """
    if platform.machine() != "aarch64" or torch.ops.mkldnn._is_mkldnn_acl_supported():  # noqa: SLF001
        return
    if maps.exists() and DEBIAN_OPENBLAS in maps.read_text(encoding="utf-8", errors="replace"):
        torch.backends.mkldnn.enabled = False  # type: ignore[assignment]


def _train_work(work: Work, progress: Callable[[Progress], None]) -> TrainingResult:
    use_threads(work.threads)
    return train(work.task, work.base, work.dataset, progress)


answer = answer_with(_train_work)

if __name__ == "__main__":
    serve(answer)
