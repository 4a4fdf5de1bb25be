"""The trainer process for a GPU, or for PyTorch on the CPU if the owner asks for that (`edge.agent.preference`).

A request with `trial_s` trains nothing. It has both learners checked and timed, and is answered with these events:

    ← {"event": "steady", "learner": "tried"}    its timed steps begin; then the same for "usual"
    ← {"event": "trial", "start_s": 4.1, "tried": {…}, "usual": {…}}    each a `Pace`
"""

import gc
import time
from collections.abc import Callable
from dataclasses import asdict
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import psutil
import torch

from bitfleet.edge.training.gpu.learner import GpuLearner
from bitfleet.edge.training.process import uses_engine
from bitfleet.edge.training.reference.trainer import TorchLearner, use_threads
from bitfleet.edge.training.session import Learner, check_task, train_with
from bitfleet.edge.training.task import (
    Progress,
    Send,
    TrainerError,
    TrainingResult,
    Work,
    answer_with,
    opened_work,
    serve,
)
from bitfleet.edge.training.trial import LearnerFor, check_agreement, pace_of

SPARED_BYTES: Final = 512 << 20
"""What a GPU that shares the board's memory, as a Jetson's does, must leave to other programs."""


def answer(request: dict[str, Any], threads: int, send: Send) -> Path | None:
    device = request["torch_device"]
    start_s = prepare(device)
    use_threads(threads if device == "cpu" else 1)
    try:
        if not request["trial_s"]:
            return answer_with(partial(train, device=device))(request, threads, send)
        with opened_work(request, threads, send) as work:
            send({"event": "trial", "start_s": start_s, **_trial(work, device, request["trial_s"], send)})
        return None
    finally:
        gc.collect()
        torch.cuda.empty_cache()


def learner_on(device: str, work: Work) -> Learner:
    if device == "cuda":
        _limit_shared_memory()
    return GpuLearner(work.task, work.base, work.dataset, device)


def usual_learner(work: Work) -> Learner:
    """Return the learner that would train on the CPU."""
    if not uses_engine(work.task.method):
        return TorchLearner(work.task, work.base)
    from bitfleet.edge.training.engine.trainer import EngineLearner  # noqa: PLC0415 (not built everywhere)

    return EngineLearner(work.task, work.base, work.threads)


def train(work: Work, progress: Callable[[Progress], None], *, device: str) -> TrainingResult:
    result = train_with(partial(learner_on, device, work), work.task, work.base, work.dataset, progress)
    for name, value in result.tensors.items():
        if not np.isfinite(value).all():
            raise TrainerError(f"the update of {name} is not finite")
    return result


def _trial(work: Work, device: str, for_s: float, send: Send) -> dict[str, Any]:
    check_task(work.task, work.dataset)
    learners: dict[str, LearnerFor] = {"tried": partial(learner_on, device), "usual": usual_learner}
    check_agreement(work, *learners.values())
    return {
        name: asdict(pace_of(work, learner_for, for_s, partial(send, {"event": "steady", "learner": name})))
        for name, learner_for in learners.items()
    }


@cache
def prepare(device: str) -> float:
    """Make sure that the device computes, and return the processor time that this process needed to get there."""
    if device == "cuda":
        if not torch.cuda.is_available():
            raise TrainerError(f"torch {torch.__version__} finds no CUDA device")
        torch.backends.cudnn.allow_tf32 = False
        try:
            ones = torch.ones(1, 8, 8, 8, device=device)
            torch.conv2d(ones, ones).sum().item()
        except RuntimeError as error:  # a build without code for this GPU still finds it
            cause = str(error).partition("\n")[0]
            raise TrainerError(f"torch {torch.__version__} cannot compute on this GPU: {cause}") from error
    return time.process_time()


def _limit_shared_memory() -> None:
    """The kernel does not charge such a GPU's memory to a process, and would kill others for it."""
    gpu = torch.cuda.get_device_properties()
    if gpu.is_integrated:
        allowed_bytes = psutil.virtual_memory().available + torch.cuda.memory_reserved() - SPARED_BYTES
        torch.cuda.set_per_process_memory_fraction(min(1.0, max(0.0, allowed_bytes / gpu.total_memory)))


if __name__ == "__main__":
    serve(answer)
