"""Training steps to be timed: `python -m bitfleet.edge.training.stepping`, the child process of `edge.measure.subject`.

Each request is one JSON line on standard input and is answered with one JSON line:

    → {"architecture": "resnet18:…", "precision": "W8A8", "batch": 32}    ← {"event": "ready"}
    → {"for_s": 3.0, "at_least": 5}    ← {"event": "calls", "wall_ns": […], "cpu_ns": […], "window_s": 3.02}

With `"trainer": "gpu"` in the first request, the GPU's learner takes the steps. `"pytorch"` runs that on the CPU.

An error is {"event": "error", "message": "…"}. Weights are fresh and pictures are noise, since the time of a step does
not depend on them. The learning rate is too small for weights to diverge.
"""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.datasets import Dataset
from bitfleet.edge.system.stopwatch import repeat
from bitfleet.edge.training.process import has_engine
from bitfleet.edge.training.session import Learner
from bitfleet.edge.training.task import TrainerError, TrainingTask, Work, start_child
from bitfleet.edge.training.trial import WARM_UP_STEPS, random_batches
from bitfleet.protocol import networks
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision

LEARNING_RATE: Final = 1e-6
_DEVICES: Final = {"gpu": "cuda", "pytorch": "cpu"}


def main() -> None:
    answers, requests, threads = start_child()
    learner_for = partial(_engine_learner if has_engine() else _torch_learner, threads=threads)
    step: Callable[[], object] | None = None
    while True:
        request = json.loads(requests.get())
        try:
            if "architecture" in request:
                device = _DEVICES.get(request.pop("trainer", ""))
                step = _gpu_step_of(device, **request) if device else step_of(**request, learner_for=learner_for)
                answer = {"event": "ready"}
            else:
                assert step is not None, "the network comes before the first window"
                answer = {"event": "calls", **repeat(step, threads=threads, **request).to_plain()}
        except (ProtocolError, TrainerError, ImportError, ValueError, RuntimeError, MemoryError) as error:
            answer = {"event": "error", "message": str(error) or type(error).__name__}
        answers.write(json.dumps(answer) + "\n")
        answers.flush()


def _engine_learner(task: TrainingTask, base: Tensors, threads: int) -> Learner:
    from bitfleet.edge.training.engine.trainer import EngineLearner  # noqa: PLC0415 (not built everywhere)

    return EngineLearner(task, base, threads)


def _torch_learner(task: TrainingTask, base: Tensors, threads: int = 0) -> Learner:
    from bitfleet.edge.training.reference.trainer import TorchLearner, use_threads  # noqa: PLC0415 (not installed everywhere)

    if threads:
        use_threads(threads)
    return TorchLearner(task, base)


def step_of(
    architecture: str,
    precision: str,
    batch: int,
    learner_for: Callable[[TrainingTask, Tensors], Learner] = _torch_learner,
) -> Callable[[], object]:
    """Return a function that runs one training step of a new network on a random batch.

    Raises ProtocolError or TrainerError.
    """
    work = work_on_noise(TrainingTask(architecture, precision, 1, batch, LEARNING_RATE, 0), batch)
    return partial(learner_for(work.task, dict(work.base)).step, work.dataset.pictures_NCHW, work.dataset.labels_N)


def _gpu_step_of(device: str, architecture: str, precision: str, batch: int) -> Callable[[], object]:
    """Like `step_of`. Each call waits for its step."""
    from bitfleet.edge.training.torch_trainer import learner_on, prepare  # noqa: PLC0415 (not installed everywhere)

    prepare(device)
    work = work_on_noise(TrainingTask(architecture, precision, 1, batch, LEARNING_RATE, 0, augment=False), batch)
    learner = learner_on(device, work)
    same = next(random_batches(work))
    list(learner.steps([same] * WARM_UP_STEPS))
    return lambda: list(learner.steps([same]))


def work_on_noise(task: TrainingTask, pictures: int) -> Work:
    """Give a task a new network, and this many random pictures."""
    table = networks.parse(task.architecture)
    rng = np.random.default_rng(0)
    pictures_NCHW = rng.integers(0, 256, (pictures, *table.input_shape), dtype=np.uint8)
    dataset = Dataset(pictures_NCHW, rng.integers(0, table.classes, pictures), tuple(map(str, range(table.classes))))
    return Work(task, initial_tensors(table, Precision.parse(task.precision), 0), dataset, Path(), threads=1)


if __name__ == "__main__":
    main()
