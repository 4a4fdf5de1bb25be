"""Tries a learner on the first steps of a task, beside the usual one: do they agree, and how long does each take?

Quantized training amplifies rounding errors: one activation gets another code, and Adam gives the smallest gradients a
full step. So two correct learners agree only roughly.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import islice, takewhile
from statistics import fmean
from typing import Final

import numpy as np

from bitfleet.edge.training.augmentation import Batch
from bitfleet.edge.training.session import Learner, draw_batch
from bitfleet.edge.training.task import Pace, TrainerError, Work, working_s
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.method import DEFAULT_METHOD, Method, trained_part
from bitfleet.protocol.model.precision import FP32, Float32, Precision, parse_several

STEPS: Final = 6
MOST_LOSS_ERROR: Final = 0.2
"""Correct learners differ by up to 0.1 at four bits."""
MOST_LENGTH_ERROR: Final = 0.2
LEAST_COSINE: Final = 0.5
"""Correct updates of pretrained networks reach 0.63 to 0.97. The engine agrees no better with itself if a few weights
differ in their last bit."""
RATE_SHARE: Final = 0.01
"""At the full learning rate, two correct learners drift apart within a few steps."""
WARM_UP_STEPS: Final = 2
"""A GPU runs one step plainly, and captures the next."""

LearnerFor = Callable[[Work], Learner]


@dataclass(frozen=True, slots=True)
class Agreement:
    """How a learner's steps compare with the usual one's.

    Attributes:
        loss_error: the difference of the mean losses, as a fraction of the usual one, or in nats if that is below 1.
        length: the length of the weights' update, as a multiple of the usual one.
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


def check_agreement(work: Work, tried: LearnerFor, usual: LearnerFor) -> None:
    """Raise TrainerError unless the learners train alike."""
    found = agreement(work, tried, usual)
    if not found.is_close:
        raise TrainerError(
            f"{STEPS} steps differ from the CPU's: the loss by {found.loss_error:.0%}, and the update has"
            f" {found.length:.0%} of the length, at a cosine of {found.cosine:.2f}"
        )


@np.errstate(all="ignore")
def agreement(work: Work, tried: LearnerFor, usual: LearnerFor) -> Agreement:
    work = _comparable(work)
    loss, update_N = _first_steps(work, tried(work))
    usual_loss, usual_N = _first_steps(work, usual(work))
    length = np.linalg.norm(update_N)
    usual_length = np.linalg.norm(usual_N)
    return Agreement(
        loss_error=abs(loss - usual_loss) / max(usual_loss, 1),
        length=float(length / usual_length),
        cosine=float(update_N @ usual_N / length / usual_length),
    )


def _comparable(work: Work) -> Work:
    """Remove the causes for which correct learners would differ: the rounding of views, and noise of their own.

    With batch statistics, a changed code spreads until two updates have nothing in common. Such a task is compared on
    new weights, with float activations.
    """
    task = replace(work.task, augment=False, learning_rate=RATE_SHARE * work.task.learning_rate)
    method = Method.parse(task.method)
    if method.stored:
        return replace(work, task=replace(task, method=task.method.replace("apqn", DEFAULT_METHOD)))
    precision = Precision(parse_several(task.precision)[0].weight_bits, FP32.activation_bits)
    task = replace(task, precision=str(precision), method=DEFAULT_METHOD, rungs=())
    return replace(work, task=task, base=initial_tensors(networks.parse(task.architecture), precision, 0))


def _first_steps(work: Work, learner: Learner) -> tuple[float, Float32]:
    """Return the mean loss, and the change of all weights."""
    batches = list(islice(random_batches(work), STEPS))
    if work.task.calibrate_steps:
        learner.calibrate(batches[0].pictures())
    loss = fmean(score.loss for score in learner.steps(batches))
    weights = {name: value for name, value in learner.tensors().items() if name.endswith(f".{Role.WEIGHT}")}
    changes = (weight - trained_part(work.base[name], weight.shape) for name, weight in weights.items())
    return loss, np.concatenate([change.ravel() for change in changes])


def random_batches(work: Work) -> Iterator[Batch]:
    """Yield batches of one size, without end."""
    rng = np.random.default_rng(work.task.seed)
    size = min(work.task.batch, len(work.dataset))
    while True:
        yield draw_batch(work.task, work.dataset, rng.choice(len(work.dataset), size, replace=False), rng)


def pace_of(work: Work, learner_for: LearnerFor, for_s: float, on_steady: Callable[[], None] = lambda: None) -> Pace:
    """Time a learner's steps, at the task's first rung. `on_steady` is called when the timed steps begin."""
    batches = random_batches(work)
    began_s = working_s()
    learner = learner_for(replace(work, task=replace(work.task, rungs=work.task.rungs[:1])))
    list(learner.steps(islice(batches, WARM_UP_STEPS)))
    on_steady()
    steady_s = working_s()
    steady_cpu_s = time.process_time()
    steps = len(list(learner.steps(takewhile(lambda _: working_s() - steady_s < for_s, batches))))
    timed_s = working_s() - steady_s
    step_s = timed_s / steps
    setup_s = max(0.0, steady_s - began_s - WARM_UP_STEPS * step_s)
    return Pace(setup_s, step_s, (time.process_time() - steady_cpu_s) / timed_s)
