"""The trainer process of an agent that was told to use PyTorch (`edge.training.preference`).

It can check PyTorch against the engine, on the first steps of a task. Quantized training amplifies rounding errors: one
activation gets another code, and Adam gives the smallest gradients a full step. So two correct learners agree only
roughly.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import numpy as np
import torch

from bitfleet.edge.training.process import has_engine
from bitfleet.edge.training.reference.trainer import TorchLearner, train, use_threads
from bitfleet.edge.training.session import Learner
from bitfleet.edge.training.task import Progress, Send, TrainerError, TrainingResult, Work, answer_with, serve
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.method import trained_part
from bitfleet.protocol.model.precision import Float32

STEPS: Final = 6
MOST_LOSS_ERROR: Final = 0.1
MOST_LENGTH_ERROR: Final = 0.1
LEAST_COSINE: Final = 0.5
"""Correct updates of pretrained networks reach 0.69 to 0.9. The engine agrees no better with itself if a few weights
differ in their last bit."""


@dataclass(frozen=True, slots=True)
class Agreement:
    """How a learner's steps compare with the engine's.

    Attributes:
        loss_error: the difference of the mean losses, as a fraction of the engine's, or in nats if that is below 1.
        length: the length of the weights' update, as a multiple of the engine's.
        cosine: of the angle between the two updates.
    """

    loss_error: float
    length: float
    cosine: float

    @property
    def is_close(self) -> bool:
        """False if any figure is NaN."""
        has_length = abs(self.length - 1) <= MOST_LENGTH_ERROR
        return self.loss_error <= MOST_LOSS_ERROR and has_length and self.cosine >= LEAST_COSINE


def check_agreement(work: Work, learner_for: Callable[[], Learner]) -> None:
    """Raise TrainerError unless the learner trains like the engine."""
    found = agreement(work, learner_for)
    if not found.is_close:
        raise TrainerError(
            f"{STEPS} steps differ from the engine's: the loss by {found.loss_error:.0%}, and the update has"
            f" {found.length:.0%} of the length, at a cosine of {found.cosine:.2f}"
        )


@np.errstate(all="ignore")
def agreement(work: Work, learner_for: Callable[[], Learner]) -> Agreement:
    from bitfleet.edge.training.engine.trainer import EngineLearner  # noqa: PLC0415 (not built everywhere)

    loss, update_N = _first_steps(work, learner_for())
    engine_loss, engine_N = _first_steps(work, EngineLearner(work.task, work.base, work.threads))
    length = np.linalg.norm(update_N)
    engine_length = np.linalg.norm(engine_N)
    return Agreement(
        loss_error=abs(loss - engine_loss) / max(engine_loss, 1),
        length=float(length / engine_length),
        cosine=float(update_N @ engine_N / length / engine_length),
    )


def _first_steps(work: Work, learner: Learner) -> tuple[float, Float32]:
    """Train on one batch repeatedly. Return the mean loss, and the change of all weights."""
    batch_N = np.random.default_rng(work.task.seed).permutation(len(work.dataset))[: work.task.batch]
    pictures_NCHW = work.dataset.pictures_NCHW[batch_N]
    if work.task.calibrate_steps:
        learner.calibrate(pictures_NCHW)
    loss = fmean(learner.step(pictures_NCHW, work.dataset.labels_N[batch_N]).loss for _ in range(STEPS))
    weights = {name: value for name, value in learner.tensors().items() if name.endswith(f".{Role.WEIGHT}")}
    changes = (weight - trained_part(work.base[name], weight.shape) for name, weight in weights.items())
    return loss, np.concatenate([change.ravel() for change in changes])


def answer(request: dict[str, Any], threads: int, send: Send) -> Path | None:
    train_on_device = partial(_train, device=request["torch_device"], compares=request["compares"])
    return answer_with(train_on_device)(request, threads, send)


def _train(work: Work, progress: Callable[[Progress], None], *, device: str, compares: bool) -> TrainingResult:
    use_threads(work.threads)
    if device == "cuda":
        _prepare_cuda()
    if compares:
        if not has_engine():
            raise TrainerError("there is no compiled engine to check it against")
        check_agreement(work, partial(TorchLearner, work.task, work.base, device))
    result = train(work.task, work.base, work.dataset, progress, device)
    for name, value in result.tensors.items():
        if not np.isfinite(value).all():
            raise TrainerError(f"the update of {name} is not finite")
    return result


def _prepare_cuda() -> None:
    if not torch.cuda.is_available():
        raise TrainerError(f"torch {torch.__version__} finds no CUDA device")
    torch.backends.cudnn.allow_tf32 = False  # its 10 bits of mantissa would change the codes of activations


if __name__ == "__main__":
    serve(answer)
