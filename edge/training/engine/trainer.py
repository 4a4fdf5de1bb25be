"""Local training with the engine. `python -m bitfleet.edge.training.engine.trainer` is the agent's trainer process."""

import math
import os
import resource
import shutil
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from tempfile import TemporaryFile

import numpy as np

from bitfleet.common.memory import usable_memory_bytes
from bitfleet.datasets import Dataset, Pictures
from bitfleet.datasets.dataset import Labels
from bitfleet.edge.training.augmentation import resized
from bitfleet.edge.training.engine import methods
from bitfleet.edge.training.engine.model import Model, Profile
from bitfleet.edge.training.engine.network import ExportedPass, Pass, Watch
from bitfleet.edge.training.engine.optimizer import Adam, Optimizer
from bitfleet.edge.training.engine.workspace import Float64, Outputs, Workspace
from bitfleet.edge.training.hyperparameters import TAUGHT
from bitfleet.edge.training.remembered_pictures import FREE_FACTOR
from bitfleet.edge.training.session import Learner, Score, longest_gradient, outputs_of, rungs_of, train_with
from bitfleet.edge.training.task import Progress, TrainerError, TrainingResult, TrainingTask, Work, answer_with, serve
from bitfleet.protocol import networks
from bitfleet.protocol.costs.training_memory import AGENT_BYTES, layout, peak_bytes, plan
from bitfleet.protocol.model.architecture import LOG_STEPS, Role, Tensors
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Float32, parse_several


class FrozenOutputs:
    """The outputs of the leading layers that a task does not train, computed once per picture and kept in a file.

    This cache does not affect results: pictures that do not fit on the disk are computed again.

    Args:
        piece: the most pictures to compute at a time.
        folder: where to create the file, which has no name and disappears with the process. None turns the cache off.
    """

    def __init__(self, piece: int, folder: Path | None) -> None:
        self._piece = piece
        self._starts: dict[bytes, int] = {}
        self._sample: Outputs = {}
        self._end = 0
        self._limit = 0
        if folder is not None:
            with suppress(OSError):
                self._file = TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115 (closed with this object)
                weakref.finalize(self, self._file.close)
                self._limit = shutil.disk_usage(folder).free // FREE_FACTOR

    def of(self, pictures_NCHW: Pictures, compute: Callable[[Pictures], Outputs]) -> Outputs:
        keys = [
            blake2b(picture.tobytes(), digest_size=16).digest() if self._limit else b"" for picture in pictures_NCHW
        ]
        new = [number for number, key in enumerate(keys) if key not in self._starts]
        outputs = self._allocate(len(keys))
        for number in set(range(len(keys))).difference(new):
            os.preadv(self._file.fileno(), _rows(outputs, number), self._starts[keys[number]])
        for first in range(0, len(new), self._piece):
            numbers = new[first : first + self._piece]
            computed = compute(pictures_NCHW[numbers])
            self._sample = {name: values._replace(array=values.array[:0].copy()) for name, values in computed.items()}
            outputs = outputs or self._allocate(len(keys))
            for name, values in computed.items():
                outputs[name].array[numbers] = values.array
            for number in numbers:
                self._keep(keys[number], _rows(outputs, number))
        return outputs

    def _allocate(self, count: int) -> Outputs:
        """Return empty outputs for `count` pictures, or none before the first ones have shown their shapes."""
        return {
            name: values._replace(array=np.empty((count, *values.array.shape[1:]), values.array.dtype))
            for name, values in self._sample.items()
        }

    def _keep(self, key: bytes, rows: list[memoryview]) -> None:
        size = sum(row.nbytes for row in rows)
        with suppress(OSError):  # a full disk must not fail the task
            if self._end + size <= self._limit and os.pwritev(self._file.fileno(), rows, self._end) == size:
                self._starts[key] = self._end
                self._end += size


def _rows(outputs: Outputs, number: int) -> list[memoryview]:
    return [values.array[number].data for values in outputs.values()]


class EngineLearner(Learner):
    """The engine as a `Learner`. It trains with `fp32`, `oqfl`, `qat` or `mqat`, and any of their options.

    NumPy's warnings are turned off, because a model that diverges is reported by its loss and its steps.
    """

    def __init__(
        self, task: TrainingTask, base: Mapping[str, Float32], threads: int = 1, folder: Path | None = None
    ) -> None:
        """`folder` receives the outputs of frozen layers, so that later epochs need not compute them again."""
        architecture = networks.parse(task.architecture)
        precisions = parse_several(task.precision)
        self._method = method = Method.parse(task.method)
        self._plan = plan(architecture, precisions, method, task.batch)
        self.model = model = Model(architecture, precisions, base, self._plan.trained, method)
        rungs = rungs_of(task, architecture, precisions)
        self._profiles = [Profile(model, precision) for precision in rungs or precisions]
        self._heads = len(rungs) or 1
        self._space = Workspace(threads, self._plan.buffer_bytes, max(value.size for value in model.values.values()))
        self._rng = np.random.default_rng([task.seed, 1])  # independent of the order of the pictures
        repeats = self._plan.frozen and task.epochs > 1 and not method.tune  # which never shows a picture twice
        self._frozen = FrozenOutputs(self._plan.measured_piece, folder if repeats else None)
        if method.base == "qat":
            model.trained -= {spec.name for spec in model.specs if spec.role in LOG_STEPS}
            self._settle()
        penalty = methods.kurtosis_penalty(model) if method.kure else None
        self.optimizer = (
            Adam(
                model,
                self._space,
                task.learning_rate,
                penalty,
                keeps_gradients=self._plan.keeps_gradients,
                centres=method.centres,
            )
            if method.tune
            else Optimizer(
                model,
                self._space,
                task.learning_rate,
                longest=longest_gradient(method),
                keeps_gradients=self._plan.keeps_gradients,
                penalty=penalty,
            )
        )

    @np.errstate(all="ignore")
    def calibrate(self, pictures_NCHW: Pictures) -> None:
        for profile in self._profiles:
            if profile.precision.activation_bits <= 8:
                searching = self._measuring(profile, stored=self._method.stored, watch=methods.step_search(profile))
                searching.forward(pictures_NCHW[: self._plan.measured_piece])

    @np.errstate(all="ignore")
    def step(self, pictures_NCHW: Pictures, labels_N: Labels) -> Score:
        score = Score()
        drawn = self._drawn()
        labels_N = self._outputs(drawn[0]).start + labels_N
        pictures_NCHW = resized(pictures_NCHW, drawn[0].architecture.input_shape)
        for piece in _pieces(len(labels_N), self._plan.piece):
            truth_NK = target_NK = _one_hot(labels_N[piece], self.model.architecture.classes)
            for profile in drawn:
                training = self._training(profile)
                log_p_NK = self._log_p(profile, self._forward(profile, training, pictures_NCHW[piece]))
                found = _score(log_p_NK, labels_N[piece])
                p_NK = np.exp(log_p_NK)
                if not math.isfinite(found.loss):
                    return found
                for name, gradient in training.backward(((p_NK - target_NK) / len(labels_N)).astype(np.float32)):
                    self.optimizer.add(name, gradient)
                if profile is drawn[0]:
                    score = score + found
                    target_NK = truth_NK + TAUGHT * (p_NK - truth_NK)
        self.optimizer.step()
        if self._method.base == "qat":
            self._settle()
        return score

    def check_steps(self) -> None:
        self.model.check_steps()

    @np.errstate(all="ignore")
    def measure_moments(self, batches: Callable[[], Iterator[Pictures]]) -> None:
        if not any(spec.role is Role.MEAN for spec in self.model.specs):
            return
        for profile in self._profiles:
            sums: dict[str, Float64] = defaultdict(lambda: np.zeros(()))
            count = 0
            most = self._plan.measured_piece
            for pictures_NCHW in (batch[piece] for batch in batches() for piece in _pieces(len(batch), most)):
                measuring = self._measuring(profile, stored=False)
                measuring.forward(pictures_NCHW)
                count += len(pictures_NCHW)
                sums |= {name: sums[name] + len(pictures_NCHW) * each for name, each in measuring.means.items()}
            for name, sums_2C in sums.items():
                mean_C, square_C = sums_2C / count
                profile.value(name, Role.MEAN)[:] = mean_C
                profile.value(name, Role.VARIANCE)[:] = np.maximum(square_C - mean_C**2, 0)

    @np.errstate(all="ignore")
    def evaluate(self, pictures_NCHW: Pictures, labels_N: Labels) -> Score:
        score = Score()
        for piece in _pieces(len(labels_N), self._plan.measured_piece):
            logits_NK = ExportedPass(self._profiles[0], self._space).forward(pictures_NCHW[piece])
            score += _score(self._log_p(self._profiles[0], logits_NK), labels_N[piece])
        return score

    def tensors(self) -> Tensors:
        del self.optimizer, self._space, self._frozen
        return self.model.take_tensors()

    def _drawn(self) -> list[Profile]:
        """Choose a step's precisions. `mqat` trains the widest, one in between, and the narrowest, or else one rung."""
        first, *rest = self._profiles
        if self._heads > 1:
            return [self._profiles[self._rng.integers(self._heads)]]
        if self._method.base != "mqat":
            return [first]
        return [first, *rest] if len(rest) < 2 else [first, rest[self._rng.integers(len(rest) - 1)], rest[-1]]

    def _outputs(self, profile: Profile) -> slice:
        """Return the outputs that belong to a rung."""
        return outputs_of(self._profiles.index(profile) % self._heads, self._heads, self.model.architecture)

    def _log_p(self, profile: Profile, logits_NK: Float32) -> Float64:
        """Return the logarithms of the probabilities. The outputs of other rungs get none."""
        own = self._outputs(profile)
        log_p_NK = np.full(logits_NK.shape, -np.inf)
        log_p_NK[:, own] = _log_softmax(logits_NK[:, own])
        return log_p_NK

    @np.errstate(all="ignore")
    def _settle(self) -> None:
        methods.fit_weight_steps(self._profiles[0], self._space)

    def _forward(self, profile: Profile, training: Pass, pictures_NCHW: Pictures) -> Float32:
        def compute(new_NCHW: Pictures) -> Outputs:
            return self._measuring(profile, stored=True).forward_until(new_NCHW, self._plan.frozen)

        if not self._plan.frozen:
            return training.forward(pictures_NCHW)
        return training.forward_from(self._frozen.of(pictures_NCHW, compute), self._plan.frozen)

    def _training(self, profile: Profile) -> Pass:
        follows = self._method.base == "qat" and profile.precision.activation_bits <= 8
        stored = self._method.stored
        places = layout(profile.architecture, profile.precision, self._plan.trained, self._plan.frozen, stored=stored)
        watch = methods.follow_extremes(profile) if follows else None
        return Pass(profile, self._space, places, stored=stored, watch=watch)

    def _measuring(self, profile: Profile, *, stored: bool, watch: Watch | None = None) -> Pass:
        return Pass(profile, self._space, layout(profile.architecture, profile.precision), stored=stored, watch=watch)


def _pieces(count: int, most: int) -> list[slice]:
    """Divide `count` pictures into pieces of similar size."""
    pieces = math.ceil(count / most)
    return [slice(number * count // pieces, (number + 1) * count // pieces) for number in range(pieces)]


def _one_hot(labels_N: Labels, classes: int) -> Float64:
    return (labels_N[:, None] == np.arange(classes)).astype(np.float64)


def _log_softmax(logits_NK: Float32) -> Float64:
    shifted_NK = logits_NK.astype(np.float64) - logits_NK.max(1, keepdims=True)
    return shifted_NK - np.log(np.exp(shifted_NK).sum(1, keepdims=True))


def _score(log_p_NK: Float64, labels_N: Labels) -> Score:
    loss_sum = -float(log_p_NK[np.arange(len(labels_N)), labels_N].sum())
    return Score(loss_sum, int((log_p_NK.argmax(1) == labels_N).sum()), len(labels_N))


def train(
    task: TrainingTask,
    base: Mapping[str, Float32],
    dataset: Dataset,
    progress: Callable[[Progress], None],
    threads: int = 1,
    folder: Path | None = None,
) -> TrainingResult:
    """Train with the engine (`edge.training.session`). The result depends on neither `threads` nor `folder`."""
    return train_with(lambda: EngineLearner(task, base, threads, folder), task, base, dataset, progress)


def check_memory(task: TrainingTask, dataset: Dataset) -> None:
    """Raise TrainerError if the task needs more memory than this process may have beside the agent."""
    network = networks.parse(task.architecture)
    precisions = parse_several(task.precision)
    batch = min(task.batch, max(len(dataset), 1))
    needed_bytes = peak_bytes(network, precisions, Method.parse(task.method), batch) + dataset.pictures_NCHW.nbytes
    allowed_bytes = max(0, usable_memory_bytes() - AGENT_BYTES)
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_DATA)
    if limit_bytes > 0:
        allowed_bytes = min(allowed_bytes, limit_bytes)
    if needed_bytes > allowed_bytes:
        raise TrainerError(
            f"out of memory: training needs {needed_bytes >> 20} MB, and the trainer may use {allowed_bytes >> 20} MB;"
            " allow more, or use a smaller batch or network"
        )


def _train_work(work: Work, progress: Callable[[Progress], None]) -> TrainingResult:
    check_memory(work.task, work.dataset)
    return train(work.task, work.base, work.dataset, progress, work.threads, work.folder)


answer = answer_with(_train_work)

if __name__ == "__main__":
    serve(answer)
