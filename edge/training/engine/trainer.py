"""Local training with the engine. `python -m bitfleet.edge.training.engine.trainer` is the agent's trainer process."""

import resource
from collections.abc import Callable, Mapping
from pathlib import Path

from bitfleet.common.memory import usable_memory_bytes
from bitfleet.datasets import Dataset
from bitfleet.edge.training.engine.learner import EngineLearner
from bitfleet.edge.training.session import train_with
from bitfleet.edge.training.task import Progress, TrainerError, TrainingResult, TrainingTask, Work, answer_with, serve
from bitfleet.protocol import networks
from bitfleet.protocol.costs.training_memory import AGENT_BYTES, peak_bytes
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Float32, parse_several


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
