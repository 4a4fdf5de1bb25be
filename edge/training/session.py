"""Local training: global tensors and local pictures in, an update out. A `Learner` does the arithmetic.

The same task, base, pictures and kind of learner give identical results, because shuffling and augmentation are seeded.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Final, Protocol

import numpy as np
from PIL import Image

from bitfleet.datasets import Dataset, Pictures
from bitfleet.datasets.dataset import Labels, Numbers, split_numbers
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
from bitfleet.protocol.classifier.flips import Turn, turned
from bitfleet.protocol.costs.training_memory import MEASURE_BATCH
from bitfleet.protocol.model.architecture import MOMENTS, Architecture, Norm, Shape, Tensors
from bitfleet.protocol.model.method import Method, trained_network, trained_part
from bitfleet.protocol.model.precision import Float32, Precision, parse_several
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of

# --- Random changes to training pictures ---

MAX_SHIFT: Final = 2
"""The augmentation shift in pixels: enough to prevent memorising a few hundred pictures, too small to crop objects."""
SMALLEST_CROP: Final = 0.6
"""The smallest random crop, as a fraction of each side."""
ZOOM: Final = (0.72, 1.14)
"""The part of each side that `varied` shows."""
SHIFT: Final = 0.1
SHEAR: Final = 0.08
CONTRAST: Final = 0.35
BRIGHTNESS: Final = 0.3
TINT: Final = 0.08
"""The largest changes that `varied` makes, as fractions."""


def shifted(pictures_NCHW: Pictures, rng: np.random.Generator) -> Pictures:
    """Shift each picture by up to `MAX_SHIFT` pixels along both axes, repeating the edge pixels.

    Shifts are safe for any picture. Flips are not: a mirrored 2 is not a digit.
    """
    count, _, height, width = pictures_NCHW.shape
    margin = (MAX_SHIFT, MAX_SHIFT)
    padded = np.pad(pictures_NCHW, ((0, 0), (0, 0), margin, margin), mode="edge")
    offsets_N2 = rng.integers(0, 2 * MAX_SHIFT + 1, size=(count, 2))
    pairs = zip(padded, offsets_N2, strict=True)
    return np.stack([picture[:, y : y + height, x : x + width] for picture, (y, x) in pairs])


def cropped(pictures_NCHW: Pictures, rng: np.random.Generator) -> Pictures:
    """Return a random crop of each picture, scaled back to full size.

    A solved classifier already fits its own pictures, even shifted ones, so they give almost no gradient. Crops do.
    """
    size = pictures_NCHW.shape[2:]
    result_NCHW = np.empty_like(pictures_NCHW)
    for picture_CHW, result_CHW in zip(pictures_NCHW, result_NCHW, strict=True):
        fraction = rng.uniform(SMALLEST_CROP, 1)
        height, width = (round(side * fraction) for side in size)
        top, left = rng.integers(0, (size[0] - height + 1, size[1] - width + 1))
        for plane_HW, result_HW in zip(picture_CHW, result_CHW, strict=True):
            crop = Image.fromarray(plane_HW[top : top + height, left : left + width])
            result_HW[:] = crop.resize(size[::-1], Image.Resampling.BILINEAR)
    return result_NCHW


def varied(pictures_NCHW: Pictures, rng: np.random.Generator) -> Pictures:
    """Show each picture as another camera might on another day: moved, scaled and relit."""
    return np.stack([_relit(_moved(picture_CHW, rng), rng) for picture_CHW in pictures_NCHW])


def flipped(pictures_NCHW: Pictures, turns_N: Numbers, rng: np.random.Generator) -> Pictures:
    """Apply each of a picture's turns with a probability of one half."""
    if not turns_N.any():
        return pictures_NCHW
    drawn = (turns_N & rng.integers(Turn.ALL + 1, size=len(turns_N))).tolist()
    return np.stack([turned(picture_CHW, Turn(each)) for picture_CHW, each in zip(pictures_NCHW, drawn, strict=True)])


def resized(pictures_NCHW: Pictures, shape: Shape) -> Pictures:
    """Reduce pictures to the input of a lower rung."""
    if pictures_NCHW.shape[1:] == shape:
        return pictures_NCHW
    planes = map(Image.fromarray, pictures_NCHW.reshape(-1, *pictures_NCHW.shape[2:]))
    size = shape[2], shape[1]
    return np.stack([np.asarray(each.resize(size, Image.Resampling.BICUBIC)) for each in planes]).reshape(-1, *shape)


def _moved(picture_CHW: Pictures, rng: np.random.Generator) -> Pictures:
    size_2 = np.array(picture_CHW.shape[:0:-1])
    margin = int(size_2.max()) // 4 + 1
    matrix_22 = np.diag(rng.uniform(*ZOOM, 2)) + rng.uniform(-SHEAR, SHEAR, (2, 2))
    offset_2 = margin + size_2 * (0.5 + rng.uniform(-SHIFT, SHIFT, 2)) - matrix_22 @ size_2 / 2
    mapping = Image.Transform.AFFINE, np.column_stack([matrix_22, offset_2]).ravel().tolist()
    planes = list(map(Image.fromarray, np.pad(picture_CHW, ((0, 0), (margin, margin), (margin, margin)), mode="edge")))
    if len(planes) == 3:  # the same result, with each pixel's position computed once
        moved = Image.merge("RGB", planes).transform(tuple(size_2), *mapping, Image.Resampling.BILINEAR)
        return np.asarray(moved).transpose(2, 0, 1)
    return np.stack([np.asarray(each.transform(tuple(size_2), *mapping, Image.Resampling.BILINEAR)) for each in planes])


def _relit(picture_CHW: Pictures, rng: np.random.Generator) -> Pictures:
    mean = float(picture_CHW.mean())
    contrast = 1 + rng.uniform(-CONTRAST, CONTRAST)
    gain_C = (1 + rng.uniform(-BRIGHTNESS, BRIGHTNESS)) * (1 + rng.uniform(-TINT, TINT, len(picture_CHW)))
    tables = np.rint(np.outer(gain_C, (np.arange(256) - mean) * contrast + mean).clip(0, 255)).astype(np.uint8)
    return np.stack([table.take(plane_HW) for table, plane_HW in zip(tables, picture_CHW, strict=True)])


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
    architecture = networks.parse(task.architecture)
    check_fit(architecture, dataset)
    if (method := Method.parse(task.method)).centres and not method.tune:
        raise TrainerError(f"method {method}: +centres is only for fine-tuning a pretrained network")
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
        steps = min(task.epochs * per_epoch, task.most_steps or task.epochs * per_epoch)
        newest = deque[Score](maxlen=per_epoch)
        for epoch in range(1, math.ceil(steps / per_epoch) + 1):
            score = Score()
            for pictures_NCHW, labels_N in islice(self._shuffled_batches(), steps - done):
                found = self.learner.step(pictures_NCHW, labels_N)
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

    def _shuffled_batches(self) -> Iterator[tuple[Pictures, Labels]]:
        order = self._rng.permutation(self.training_N)
        for part_N in np.array_split(order, math.ceil(len(order) / self._task.batch)):
            pictures_NCHW, labels_N = self._batch(part_N)
            yield self._augmented(pictures_NCHW, part_N) if self._task.augment else pictures_NCHW, labels_N

    def _augmented(self, pictures_NCHW: Pictures, numbers_N: Numbers) -> Pictures:
        """If only the last stage trains, a picture keeps its crop for the whole task, so that other layers run once."""
        if self._method.tune:
            turns_N = flips.of_pictures(self._task.turns, self._dataset.labels_N[numbers_N], pictures_NCHW.shape)
            return flipped(varied(pictures_NCHW, self._rng), turns_N, self._rng)
        if not self._method.last:
            return (cropped if self._method.body else shifted)(pictures_NCHW, self._rng)
        rngs = (np.random.default_rng([self._task.seed, 2, number]) for number in numbers_N)
        return np.concatenate([cropped(picture[None], rng) for picture, rng in zip(pictures_NCHW, rngs, strict=True)])

    def _batches(self, numbers_N: Numbers) -> Iterator[tuple[Pictures, Labels]]:
        for start in range(0, len(numbers_N), MEASURE_BATCH):
            yield self._batch(numbers_N[start : start + MEASURE_BATCH])

    def _batch(self, numbers_N: Numbers) -> tuple[Pictures, Labels]:
        return self._dataset.pictures_NCHW[numbers_N], self._dataset.labels_N[numbers_N]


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
