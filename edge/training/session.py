"""Local training: global tensors and local pictures in, an update out. A `Learner` does the arithmetic.

The same task, base, pictures and kind of learner give identical results, because shuffling and augmentation are seeded.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Final, Protocol

import numpy as np

from bitfleet.datasets import Dataset, Pictures
from bitfleet.datasets.dataset import Labels, Numbers, split_numbers
from bitfleet.edge.training.augmentation import Batch, Crop, Shift, View, variations
from bitfleet.edge.training.task import (
    SPLIT_SEED,
    Progress,
    Report,
    TrainerError,
    TrainingResult,
    TrainingTask,
    check_fit,
    finishing,
)
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import flips
from bitfleet.protocol.classifier.feature_sums import HELD_OUT_FOLDS, fold_of
from bitfleet.protocol.costs.training_memory import MEASURE_BATCH
from bitfleet.protocol.model.architecture import MOMENTS, Architecture, Norm, Tensors
from bitfleet.protocol.model.method import Method, trained_network, trained_part
from bitfleet.protocol.model.precision import Float32, Precision, parse_several
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of

# --- The rungs that share one training, and with it the network's outputs ---


def rungs_of(task: TrainingTask, network: Architecture, precisions: tuple[Precision, ...]) -> list[Precision]:
    """Raise TrainerError unless the task has the tensors and the memory for each of its rungs."""
    rungs = list(map(parse_rung, task.rungs))
    for rung in rungs:
        widest = network.input_shape[-1]
        if precision_of(rung) not in precisions or network_of(rung, network).input_shape[-1] > widest:
            raise TrainerError(f"rung {rung}: expected one of {task.precision}, and at most {widest} pixels")
    if rungs and (network.classes % len(rungs) or network_of(rungs[0], network).spec != network.spec):
        raise TrainerError(
            f"rungs {', '.join(task.rungs)}: expected equal shares of {network.spec}, its own size first"
        )
    return rungs


def outputs_of(index: int, rungs: int, network: Architecture) -> slice:
    """Return the outputs that belong to one of so many rungs."""
    count = network.classes // rungs
    return slice(index * count, (index + 1) * count)


# --- The training ---

LONGEST_GRADIENT: Final = 10.0
"""The gradient norm limit with stored moments, which unlike batch statistics do not damp growing weights.

A new classifier starts with gradients of nearly this norm. Clipping them to 1 costs 15 points after six epochs.
"""
LONGEST_TUNING_GRADIENT: Final = 1.0
"""The limit when tuning the backbone of a solved classifier. The network is already good, and larger steps diverge."""
MOST_EVALUATED: Final = 128
"""Held-back pictures behind the accuracy of one update. A trained backbone is measured on all, after its last round."""


@dataclass(frozen=True, slots=True)
class Score:
    """The summed cross-entropy of some pictures, and how many of them were classified correctly."""

    loss_sum: float = 0.0
    right: int = 0
    count: int = 0

    def __add__(self, other: "Score") -> "Score":
        return Score(self.loss_sum + other.loss_sum, self.right + other.right, self.count + other.count)

    @property
    def loss(self) -> float:
        return self.loss_sum / self.count

    @property
    def accuracy(self) -> float:
        return self.right / self.count


class Learner(Protocol):
    """A model with its training method and optimizer. Scores are those of the task's first precision."""

    def calibrate(self, pictures_NCHW: Pictures) -> None:
        """Initialize the activation steps."""

    def step(self, pictures_NCHW: Pictures, labels_N: Labels) -> Score:
        """Train on one batch. If a term of the loss is not finite, stop and return that."""

    def steps(self, batches: Iterable[Batch]) -> Iterator[Score]:
        """Train on each batch in turn. A learner may begin later steps before it yields a score."""
        for batch in batches:
            yield self.step(batch.pictures(), batch.labels_N)

    def check_steps(self) -> None:
        """Raise TrainerError, which names the tensor, if a learned step is zero or not finite."""

    def measure_moments(self, batches: Callable[[], Iterator[Pictures]]) -> None:
        """Replace the moments of each precision with those of the pictures, if there are any."""

    def evaluate(self, pictures_NCHW: Pictures, labels_N: Labels) -> Score:
        """Score the network as it would be deployed."""

    def tensors(self) -> Tensors:
        """Return the tensors of the trained network, in its shapes and order. The learner is not used afterwards."""


def train_with(
    learner_for: Callable[[], Learner],
    task: TrainingTask,
    base: Mapping[str, Float32],
    dataset: Dataset,
    progress: Callable[[Progress], None],
) -> TrainingResult:
    """Train `task.epochs` passes from `base`, and measure the moments of the result.

    `progress` is called after every step. Raises TrainerError if training diverges, or if the pictures, task and
    architecture do not match.
    """
    began_s = time.perf_counter()
    began_cpu_s = time.process_time()
    check_task(task, dataset)
    session = _Session(task, dataset, learner_for())
    score = session.run(progress)
    session.measure_moments()
    held_out_accuracy = session.evaluate(session.held_out_N).accuracy if len(session.held_out_N) else None
    update = session.learner.tensors()
    trained = trained_network(task.architecture, task.method)
    for spec in trained.tensors(*parse_several(task.precision)):
        if spec.role not in MOMENTS:
            update[spec.name] -= trained_part(base[spec.name], spec.shape)
    report = Report(
        samples=len(session.training_N),
        loss=score.loss,
        train_accuracy=score.accuracy,
        held_out_accuracy=held_out_accuracy,
        wall_s=time.perf_counter() - began_s,
        cpu_s=time.process_time() - began_cpu_s,
        architecture=trained.spec,
        precision=task.precision,
    )
    return TrainingResult(update, report)


def check_task(task: TrainingTask, dataset: Dataset) -> None:
    """Raise TrainerError unless the task's network and method can be trained on these pictures."""
    check_fit(networks.parse(task.architecture), dataset)
    if (method := Method.parse(task.method)).centres and not method.tune:
        raise TrainerError(f"method {method}: +centres is only for fine-tuning a pretrained network")


class _Session:
    def __init__(self, task: TrainingTask, dataset: Dataset, learner: Learner) -> None:
        self._task = task
        self._dataset = dataset
        self.learner = learner
        self._method = Method.parse(task.method)
        if task.all_folds:
            self.training_N, self.held_out_N = split_numbers(dataset, 0, SPLIT_SEED)
        elif self._method.leaves_classifier:
            self.training_N, held_back_N = _without_held_back(dataset)
            self.held_out_N = held_back_N[:: 1 + len(held_back_N) // MOST_EVALUATED]
        else:
            self.training_N, self.held_out_N = split_numbers(dataset, task.held_out, SPLIT_SEED)
        self._rng = np.random.default_rng(task.seed)
        if task.epochs:
            _check_batches(task, networks.parse(task.architecture), len(self.training_N))

    def run(self, progress: Callable[[Progress], None]) -> Score:
        """Train, and return the score of the last epoch. One that is cut short is filled up from the epoch before."""
        task = self._task
        if task.calibrate_steps:
            self.learner.calibrate(self._dataset.pictures_NCHW[self._sample(MEASURE_BATCH)])
        if task.epochs == 0:
            return self.evaluate(self.training_N)
        per_epoch = math.ceil(len(self.training_N) / task.batch)
        done = 0
        steps = task.steps_for(len(self.training_N))
        newest = deque[Score](maxlen=per_epoch)
        for epoch in range(1, math.ceil(steps / per_epoch) + 1):
            score = Score()
            for found in self.learner.steps(islice(self._shuffled_batches(), steps - done)):
                done += 1
                self._require_finite(found.loss, f"epoch {epoch}, step {done} of {steps}")
                score += found
                newest.append(found)
                progress(Progress(done / steps, epoch, score.loss))
                if finishing.is_set():
                    self.learner.check_steps()
                    self.held_out_N = self.held_out_N[:: 1 + len(self.held_out_N) // MEASURE_BATCH]
                    return sum(newest, Score())
            self.learner.check_steps()
        return sum(newest, Score())

    def _require_finite(self, loss: float, where: str) -> None:
        if not math.isfinite(loss):
            self.learner.check_steps()
            raise TrainerError(
                f"loss {loss} in {where}: expected a finite number; learning rate {self._task.learning_rate:g} may be"
                " too high"
            )

    def measure_moments(self) -> None:
        """Measure the moments, unless the method keeps the stored ones."""
        if not self._method.stored:
            count = self._task.moment_pictures
            numbers_N = self.training_N if count is None else self._sample(count)
            self.learner.measure_moments(lambda: (pictures for pictures, _ in self._batches(numbers_N)))

    def evaluate(self, numbers_N: Numbers) -> Score:
        return sum((self.learner.evaluate(*batch) for batch in self._batches(numbers_N)), Score())

    def _sample(self, count: int) -> Numbers:
        return self._rng.permutation(self.training_N)[:count]

    def _shuffled_batches(self) -> Iterator[Batch]:
        order = self._rng.permutation(self.training_N)
        for part_N in np.array_split(order, math.ceil(len(order) / self._task.batch)):
            yield draw_batch(self._task, self._dataset, part_N, self._rng)

    def _batches(self, numbers_N: Numbers) -> Iterator[tuple[Pictures, Labels]]:
        for start in range(0, len(numbers_N), MEASURE_BATCH):
            part_N = numbers_N[start : start + MEASURE_BATCH]
            yield self._dataset.pictures_NCHW[part_N], self._dataset.labels_N[part_N]


def draw_batch(task: TrainingTask, dataset: Dataset, numbers_N: Numbers, rng: np.random.Generator) -> Batch:
    """Choose how a step shows these pictures."""
    method = Method.parse(task.method)
    shape = dataset.pictures_NCHW.shape[1:]
    if not task.augment:
        views = [View() for _ in numbers_N]
    elif method.tune:
        views = variations(shape, flips.of_pictures(task.turns, dataset.labels_N[numbers_N], shape), rng)
    elif method.last:  # a picture keeps its crop for the whole task, so that the frozen layers run once
        views = [Crop.draw(shape, np.random.default_rng([task.seed, 2, number])) for number in numbers_N]
    elif method.body:
        views = [Crop.draw(shape, rng) for _ in numbers_N]
    else:
        views = [Shift.draw(rng) for _ in numbers_N]
    return Batch(dataset, numbers_N, views)


def longest_gradient(method: Method) -> float:
    """Return the limit on the norm of a step's whole gradient."""
    if not method.stored:
        return math.inf
    return LONGEST_TUNING_GRADIENT if method.leaves_classifier else LONGEST_GRADIENT


def _without_held_back(dataset: Dataset) -> tuple[Numbers, Numbers]:
    """Return the training pictures, and those held out to evaluate the backbone with a solved classifier."""
    folds_N = np.array(list(map(fold_of, dataset.pictures_NCHW))) if dataset.folds_N is None else dataset.folds_N
    held_back_N = folds_N < HELD_OUT_FOLDS
    if held_back_N.all():
        raise TrainerError(f"{len(dataset)} pictures, all used for validation: expected more pictures")
    return np.flatnonzero(~held_back_N), np.flatnonzero(held_back_N)


def _check_batches(task: TrainingTask, architecture: Architecture, pictures: int) -> None:
    """A batch of one has no variance, so it cannot be normalised."""
    smallest = pictures // math.ceil(pictures / task.batch)
    single = [row.name for row in architecture.layers if row.norm and math.prod(row.out_shape[1:]) == 1]
    if smallest == 1 and single and architecture.norm is Norm.BATCH:
        raise TrainerError(
            f"{pictures} pictures in batches of {task.batch} make a batch of 1, which {single[0]} cannot normalise by"
            " its own statistics: expected two pictures or more, or a network with norm=group"
        )
