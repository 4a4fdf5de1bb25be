"""The setting `trainer`: which tasks go to PyTorch. A GPU gets those that cost less there, if it passes a trial."""

import json
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.common.number_formats import energy_text
from bitfleet.edge.settings.config import AUTO, ENGINE, PYTORCH, Config
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.gpu import has_gpu_pytorch
from bitfleet.edge.training.task import Pace, TrainingTask
from bitfleet.protocol.costs.energy import MJ_PER_J

CHOICE_FILE: Final = "trainer.json"
RETRY_S: Final = 3600.0
"""The time until a failed GPU is tried again, since other programs may have had its memory. It doubles each time."""


class Outcome(StrEnum):
    """What became of the setting."""

    USED = "used"
    COSTS_MORE = "costs-more"
    ON_BUDGET = "on-budget"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class LastChoice:
    """How the agent last trained with a value of the setting. It is stored for `doctor`."""

    setting: str
    outcome: Outcome
    problem: str = ""
    costs: str = ""


def last_choice(config: Config) -> LastChoice | None:
    """Return None unless the agent has trained with the present setting."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        stored = json.loads((config.state_dir / CHOICE_FILE).read_bytes())
        if stored["setting"] == config.trainer:
            return LastChoice(config.trainer, Outcome(stored["outcome"]), stored["problem"], stored.get("costs", ""))
    return None


def tries_pytorch(setting: str) -> bool:
    return has_gpu_pytorch() if setting == AUTO else setting != ENGINE


@dataclass(frozen=True, slots=True)
class Trial:
    """What a kind of task costs on the GPU and on the CPU.

    `start_s` is the time to start the GPU's process. The powers are what the work adds to the idle board, or None
    unless a meter that covers the GPU has resolved them.
    """

    start_s: float
    gpu: Pace
    cpu: Pace
    gpu_mw: float | None = None
    cpu_mw: float | None = None

    @property
    def has_power(self) -> bool:
        return self.gpu_mw is not None and self.cpu_mw is not None

    @property
    def unmodelled_mw(self) -> float:
        """The power of training on the GPU that its processor time does not explain."""
        return max(0.0, (self.gpu_mw or 0.0) - work_mj(self.gpu.cores))

    def seconds(self, steps: int, *, must_start: bool) -> tuple[float, float]:
        """Predict a task's time on the GPU and on the CPU."""
        return must_start * self.start_s + self.gpu.seconds_for(steps), self.cpu.seconds_for(steps)

    def joules(self, steps: int, *, must_start: bool) -> tuple[float, float]:
        """Like `seconds`, for a trial that has power."""
        assert self.gpu_mw is not None
        assert self.cpu_mw is not None
        gpu_mj = must_start * work_mj(self.start_s) + self.gpu_mw * self.gpu.seconds_for(steps)
        return gpu_mj / MJ_PER_J, self.cpu_mw * self.cpu.seconds_for(steps) / MJ_PER_J


class Preference:
    """Decides which tasks go to PyTorch. An agent's trainers share it.

    Args:
        setting: a value of `trainer`.
        folder: where the last choice is stored, if anywhere.
        has_budget: whether joules decide, instead of seconds.
        covers_gpu: whether the device's meter does. Otherwise a budget could not count the GPU.
    """

    def __init__(
        self,
        setting: str,
        folder: Path | None = None,
        has_budget: Callable[[], bool] = lambda: False,
        *,
        covers_gpu: bool = False,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self.setting = setting
        self.last: LastChoice | None = None
        self._folder = folder
        self._has_budget = has_budget
        self._covers_gpu = covers_gpu
        self._monotonic = monotonic
        self._failures = 0
        self._retry_at_s = -math.inf
        self._trials = dict[tuple[object, ...], tuple[Trial, float]]()

    @property
    def problem(self) -> str:
        """Why PyTorch does not train, if it has failed."""
        return self.last.problem if self.last else ""

    def admits(self) -> bool:
        """Whether PyTorch may be tried now."""
        if self._monotonic() < self._retry_at_s:
            return False
        if self._has_budget() and (self.setting == PYTORCH or not self._covers_gpu):
            self._note(Outcome.ON_BUDGET)
            return False
        return True

    def trial_of(self, task: TrainingTask) -> Trial | None:
        """Return the trial of this kind of task, or None if one is due. A budget needs one that has power."""
        trial, tried_s = self._trials.get(_kind_of(task), (None, 0.0))
        lacks_power = trial is not None and self._has_budget() and not trial.has_power
        return None if lacks_power and self._monotonic() >= tried_s + RETRY_S else trial

    def note_trial(self, task: TrainingTask, trial: Trial) -> None:
        self._trials[_kind_of(task)] = trial, self._monotonic()

    def chooses_gpu(self, trial: Trial, steps: int, *, must_start: bool) -> bool:
        has_budget = self._has_budget()
        if has_budget and not trial.has_power:
            self._note(Outcome.ON_BUDGET)
            return False
        gpu, cpu = (trial.joules if has_budget else trial.seconds)(steps, must_start=must_start)
        if gpu < cpu or not (has_budget or self.setting == AUTO):
            return True
        text = energy_text if has_budget else "{:.3g} s".format
        self._note(Outcome.COSTS_MORE, costs=f"a predicted {text(gpu)} on the GPU, and {text(cpu)} on the CPU")
        return False

    def note_success(self) -> None:
        self._failures = 0
        self._note(Outcome.USED)

    def note_failure(self, problem: str) -> None:
        self._retry_at_s = self._monotonic() + RETRY_S * 2**self._failures
        self._failures += 1
        self._trials.clear()
        self._note(Outcome.FAILED, problem)

    def withdraw_failure(self) -> None:
        self._retry_at_s = -math.inf
        self._failures -= 1
        self.last = None
        if self._folder is not None:
            with suppress(OSError):
                (self._folder / CHOICE_FILE).unlink()

    def _note(self, outcome: Outcome, problem: str = "", costs: str = "") -> None:
        before = self.last
        self.last = LastChoice(self.setting, outcome, problem, costs)
        if self.last != before and self._folder is not None:
            with suppress(OSError):  # a full disk must not cost the task
                write_atomic(self._folder / CHOICE_FILE, json.dumps(asdict(self.last)).encode())


def _kind_of(task: TrainingTask) -> tuple[object, ...]:
    """Tasks of one kind run the same kernels."""
    return task.architecture, task.precision, task.method, task.batch, *task.rungs
