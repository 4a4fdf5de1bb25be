"""`python -m bitfleet.edge.training.gpu_check` tries the GPU as an agent would, and says in a line what happened."""

import sys
from dataclasses import replace
from typing import Any, Final

from bitfleet.edge.settings.config import TORCH_DEVICES, TrainerLimits
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.edge.training.process import Trainer, write_request
from bitfleet.edge.training.stepping import work_on_noise
from bitfleet.edge.training.task import TrainerError, TrainingTask

TASK: Final = TrainingTask(
    "resnet18:width=0.5,stem=7x7,input=3x64x64,classes=10",
    "W8A8",
    epochs=1,
    batch=8,
    learning_rate=0.001,
    seed=0,
    calibrate_steps=True,
    method="oqfl+stored+tune",
)
TIMED_S: Final = 0.5
PATIENCE_S: Final = 600.0


def check_gpu() -> str:
    """Describe a successful trial. Raises TrainerError."""
    work = work_on_noise(TASK, pictures=2 * TASK.batch)
    events = list[dict[str, Any]]()
    with temporary_folder() as folder, Trainer(TrainerLimits(threads=0, nice=0)) as trainer:
        request = write_request(folder, TASK, dict(work.base), work.dataset)
        request = replace(request, torch_device=TORCH_DEVICES["cuda"], trial_s=TIMED_S)
        trainer.run(request, lambda _: None, timeout_s=PATIENCE_S, on_event=events.append)
    gpu_ms, cpu_ms = (1000 * events[-1][learner]["step_s"] for learner in ("tried", "usual"))
    return f"the GPU passed its check: a small network's step took {gpu_ms:.3g} ms, and {cpu_ms:.3g} ms on the CPU"


def main() -> int:
    try:
        sys.stdout.write(f"{check_gpu()}\n")
    except (TrainerError, OSError) as error:
        sys.stdout.write(f"the GPU does not train: {' '.join(str(error).split())}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
