"""The setting `trainer`: PyTorch trains where the owner asks for it, and the engine takes over if that fails."""

import json
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.settings.config import TORCH_DEVICES, Config
from bitfleet.edge.training.process import FeaturesRequest, Trainer, TrainingRequest
from bitfleet.edge.training.task import Progress, TrainerError, TrainingTask

CHOICE_FILE: Final = "trainer.json"


class Outcome(StrEnum):
    """What became of the setting."""

    USED = "used"
    ON_BUDGET = "on-budget"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class LastChoice:
    """How the agent last trained with a value of the setting. It is stored for `doctor`."""

    setting: str
    outcome: Outcome
    problem: str = ""


def last_choice(config: Config) -> LastChoice | None:
    """Return None unless the agent has trained with the present setting."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        stored = json.loads((config.state_dir / CHOICE_FILE).read_bytes())
        if stored["setting"] == config.trainer:
            return LastChoice(config.trainer, Outcome(stored["outcome"]), stored["problem"])
    return None


class Preference:
    """Decides which requests go to PyTorch. An agent's trainers share it, so a failure holds until the agent restarts.

    A device on a budget keeps the engine, which takes less energy on the CPU. Its account could not see a GPU.
    """

    def __init__(self, config: Config, has_budget: Callable[[], bool]) -> None:
        self._config = config
        self._has_budget = has_budget
        self._has_failed = False
        self._checked = set[tuple[str, ...]]()

    def for_torch(self, request: TrainingRequest) -> TrainingRequest | None:
        """Return the request that PyTorch gets instead, if there is one."""
        if request.model is not None or not request.task.epochs or self._has_failed:
            return None
        if self._has_budget():
            self._store(Outcome.ON_BUDGET)
            return None
        compares = self._config.trainer != "pytorch" and _kind_of(request.task) not in self._checked
        return replace(request, torch_device=TORCH_DEVICES[self._config.trainer], compares=compares)

    def note_success(self, task: TrainingTask) -> None:
        self._checked.add(_kind_of(task))
        self._store(Outcome.USED)

    def note_failure(self, problem: str) -> None:
        self._has_failed = True
        self._store(Outcome.FAILED, problem)

    def withdraw_failure(self) -> None:
        self._has_failed = False
        with suppress(OSError):
            (self._config.state_dir / CHOICE_FILE).unlink()

    def _store(self, outcome: Outcome, problem: str = "") -> None:
        choice = LastChoice(self._config.trainer, outcome, problem)
        if choice != last_choice(self._config):
            with suppress(OSError):  # a full disk must not cost the task
                write_atomic(self._config.state_dir / CHOICE_FILE, json.dumps(asdict(choice)).encode())


def _kind_of(task: TrainingTask) -> tuple[str, ...]:
    """Tasks of one kind run the same kernels."""
    return task.architecture, task.precision, task.method, *task.rungs


class PreferringTrainer(Trainer):
    """Tries PyTorch first. After any failure, it repeats the task as a device without the setting would do it."""

    def __init__(self, preference: Preference, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._preference = preference
        self._was_stopped = threading.Event()

    def run(
        self, request: TrainingRequest | FeaturesRequest, on_progress: Callable[[Progress], None], **options: Any
    ) -> Path:
        preferred = self._preference.for_torch(request) if isinstance(request, TrainingRequest) else None
        if preferred is None:
            return super().run(request, on_progress, **options)
        self._was_stopped.clear()
        try:
            result = super().run(preferred, on_progress, **options)
        except TrainerError as error:
            if self._was_stopped.is_set():
                raise
            self._preference.note_failure(str(error))
            self._tell(f"PyTorch failed on {preferred.torch_device}, so the usual trainer repeats the task: {error}")
        else:
            self._preference.note_success(preferred.task)
            return result
        try:
            return super().run(request, on_progress, **options)
        except TrainerError:
            if not self._was_stopped.is_set():  # the fault is in the task or its pictures
                self._preference.withdraw_failure()
            raise

    def stop(self) -> None:
        self._was_stopped.set()
        super().stop()
