"""Trains only the classifier, and returns how it changed.

It holds out the same pictures as `edge.training.session`. Pictures are not augmented by shifting, because each shift
would cost another pass through the backbone, which takes nearly all the time.
`python -m bitfleet.edge.inference.classifier.trainer` is the trainer process on devices that cannot train more
(`edge.training.process`).

Gradient descent works as in `edge.training`, but in numpy. The classifier's inputs never change, so a step computes
only one layer. The bias is the weight of an extra input that is always 1. With p = softmax(w·x), y the one-hot class
and L the mean cross-entropy of N pictures:

    g = ∂L/∂w = (p − y)ᵀ·x / N        v' = μ·v + g        w' = w − η·(g + μ·v')

This is Nesterov momentum as in PyTorch. λ·w is added to g, except for the bias. J = I + 1 counts the extra input.
"""

import time
from collections.abc import Callable, Mapping
from math import ceil
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.datasets import Dataset
from bitfleet.datasets.dataset import split_numbers
from bitfleet.edge.inference.classifier.feature_model import Extractor
from bitfleet.edge.inference.session import ModelRefused
from bitfleet.edge.training.task import (
    SPLIT_SEED,
    Progress,
    Report,
    TrainerError,
    TrainingResult,
    TrainingTask,
    Work,
    check_fit,
    serve_tasks,
)
from bitfleet.protocol import networks
from bitfleet.protocol.codec.layout import layout_of_head
from bitfleet.protocol.model.precision import Float32, Precision

MOMENTUM: Final = 0.9
WEIGHT_DECAY: Final = 5e-4
"""A test checks that both match `edge.training.reference.optimizer`."""

Labels = npt.NDArray[np.int64]


def train(
    task: TrainingTask,
    base: Mapping[str, Float32],
    dataset: Dataset,
    extractor: Extractor,
    progress: Callable[[Progress], None],
) -> TrainingResult:
    """Train the classifier for `task.epochs` epochs from the weight and bias in `base`. Ignores the task's method.

    The result is the classifier's change. `progress` is called as the pictures pass through the extractor.

    Raises:
        TrainerError: pictures and architecture do not fit, or training diverged.
    """
    began_s = time.perf_counter()
    began_cpu_s = time.process_time()
    check_fit(networks.parse(task.architecture), dataset)
    training_N, held_out_N = split_numbers(dataset, task.held_out, SPLIT_SEED)
    all_NJ = with_one(extractor.features(dataset.pictures_NCHW, lambda done: progress(Progress(done, 1, 0.0))))
    x_NJ = all_NJ[training_N]
    labels_N = dataset.labels_N[training_N]
    weight, bias = (spec.name for spec in layout_of_head(task.architecture).specs)
    start_OJ = np.column_stack([base[weight], base[bias]])
    rng = np.random.default_rng(task.seed)
    w_OJ = descend(start_OJ, x_NJ, labels_N, task.epochs, task.batch, task.learning_rate, rng)
    loss, accuracy = judge(w_OJ, x_NJ, labels_N)
    if not np.isfinite(loss):
        raise TrainerError(
            f"loss {loss}: expected a finite number; learning rate {task.learning_rate:g} may be too high"
        )
    held_out_accuracy = None
    if len(held_out_N):
        _, held_out_accuracy = judge(w_OJ, all_NJ[held_out_N], dataset.labels_N[held_out_N])
    report = Report(
        samples=len(training_N),
        loss=loss,
        train_accuracy=accuracy,
        held_out_accuracy=held_out_accuracy,
        wall_s=time.perf_counter() - began_s,
        cpu_s=time.process_time() - began_cpu_s,
        architecture=task.architecture,
        precision=task.precision,
    )
    moved_OJ = w_OJ - start_OJ
    return TrainingResult({weight: moved_OJ[:, :-1], bias: moved_OJ[:, -1]}, report)


def _train_work(work: Work, progress: Callable[[Progress], None]) -> TrainingResult:
    network = networks.parse(work.task.architecture)
    precision = Precision.parse(work.task.precision)
    try:
        extractor = Extractor(work.model.read_bytes(), network, precision, work.threads)
    except ModelRefused as error:
        raise TrainerError(f"model {work.model.name}: {error}") from error
    return train(work.task, work.base, work.dataset, extractor, progress)


def with_one(x_NI: Float32) -> Float32:
    """Append a column of ones to the inputs, giving float32[N, J]."""
    return np.column_stack([x_NI, np.ones(len(x_NI), dtype=np.float32)])


def judge(w_OJ: Float32, x_NJ: Float32, labels_N: Labels) -> tuple[float, float]:
    """Return the mean cross-entropy in nats, and the accuracy."""
    log_p_NO = _log_softmax(x_NJ @ w_OJ.T)
    loss = -float(log_p_NO[np.arange(len(labels_N)), labels_N].mean())
    return loss, float((log_p_NO.argmax(axis=1) == labels_N).mean())


def descend(
    w_OJ: Float32,
    x_NJ: Float32,
    labels_N: Labels,
    epochs: int,
    batch: int,
    learning_rate: float,
    rng: np.random.Generator,
) -> Float32:
    """The classifier float32[O, J] after `epochs` passes over shuffled batches."""
    rate = np.float32(learning_rate)
    momentum = np.float32(MOMENTUM)
    speed_OJ = np.zeros_like(w_OJ)
    decay_J = np.full(w_OJ.shape[1], WEIGHT_DECAY, dtype=np.float32)
    decay_J[-1] = 0
    for _ in range(epochs):
        for part in np.array_split(rng.permutation(len(labels_N)), ceil(len(labels_N) / batch)):
            gradient_OJ = _gradient(w_OJ, x_NJ[part], labels_N[part]) + decay_J * w_OJ
            speed_OJ = momentum * speed_OJ + gradient_OJ
            w_OJ = w_OJ - rate * (gradient_OJ + momentum * speed_OJ)
    return w_OJ


def _gradient(w_OJ: Float32, x_NJ: Float32, labels_N: Labels) -> Float32:
    error_NO = np.exp(_log_softmax(x_NJ @ w_OJ.T))
    error_NO[np.arange(len(labels_N)), labels_N] -= 1
    gradient_OJ: Float32 = error_NO.T @ x_NJ / np.float32(len(labels_N))
    return gradient_OJ


def _log_softmax(logits_NO: Float32) -> Float32:
    logits_NO = logits_NO - logits_NO.max(axis=1, keepdims=True)
    log_p_NO: Float32 = logits_NO - np.log(np.exp(logits_NO).sum(axis=1, keepdims=True))
    return log_p_NO


if __name__ == "__main__":
    serve_tasks(_train_work)
