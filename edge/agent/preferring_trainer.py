"""Carries out a `Preference`: it runs the GPU's trial, sends tasks there, and falls back to the usual trainer."""

import math
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import psutil

from bitfleet.common.memory import usable_memory_bytes
from bitfleet.edge.agent.preference import Preference, Trial
from bitfleet.edge.measure.meters.base import Meter, ModelledMeter
from bitfleet.edge.measure.meters.power import FEWEST_READINGS, Power, load_of, power_of, seconds_for, watch
from bitfleet.edge.settings.config import PYTORCH, TORCH_DEVICES
from bitfleet.edge.system.memory import MEGABYTE
from bitfleet.edge.training.process import FeaturesRequest, Trainer, TrainingRequest
from bitfleet.edge.training.task import Pace, Progress, TrainerError
from bitfleet.protocol.wire.spending import Use

TRIAL_S: Final = 0.5
"""How long a trial times each learner, unless a meter needs longer."""
GPU_PROCESS_BYTES: Final = 2 << 30
"""The memory that must be available to start PyTorch with CUDA."""
FAILED: Final = "failed, and the task was repeated without it"


class PreferringTrainer(Trainer):
    """After any failure of PyTorch, it repeats the task as a device without a GPU would do it.

    `meter` must include the board's idle power, and `samples` counts the device's pictures. The other arguments are
    those of `Trainer`.
    """

    def __init__(self, preference: Preference, meter: Meter, samples: Callable[[], int], *arguments: Any) -> None:
        super().__init__(*arguments)
        self.preference = preference
        self._meter = meter if meter.description.covers_gpu else ModelledMeter()
        self._samples = samples
        self._was_stopped = threading.Event()

    @property
    def problem(self) -> str:
        cause = self.preference.problem
        tried = "PyTorch" if self.preference.setting == PYTORCH else "the GPU"
        return cause and f"{tried} {FAILED}: {cause}"

    def run(
        self, request: TrainingRequest | FeaturesRequest, on_progress: Callable[[Progress], None], **options: Any
    ) -> Path:
        return self.run_or(partial(super().run, request, on_progress, **options), request, on_progress, **options)

    def run_or(
        self,
        usual: Callable[[], Path],
        request: TrainingRequest | FeaturesRequest,
        on_progress: Callable[[Progress], None],
        **options: Any,
    ) -> Path:
        """Like `run`, but `usual` does any task that PyTorch does not."""
        trains_layers = isinstance(request, TrainingRequest) and request.model is None and request.task.epochs
        if not (trains_layers and self.preference.admits()):
            return usual()
        assert isinstance(request, TrainingRequest)
        self._was_stopped.clear()
        try:
            result = self._run_if_chosen(request, on_progress, options)
        except TrainerError as error:
            return self._fall_back(usual, error)
        return result or usual()

    def _run_if_chosen(
        self, request: TrainingRequest, on_progress: Callable[[Progress], None], options: dict[str, Any]
    ) -> Path | None:
        preference = self.preference
        request = replace(request, torch_device=TORCH_DEVICES[preference.setting])
        if preference.setting != PYTORCH:
            trial = preference.trial_of(request.task) or self._run_trial(request, options["timeout_s"])
            self._require_wanted()
            steps = request.task.steps_for(self._samples())
            if not preference.chooses_gpu(trial, steps, must_start=not self.is_ready_for(request)):
                return None
            self._require_memory(request)
            on_progress = self._booking(trial.unmodelled_mw, on_progress)
        result = super().run(request, on_progress, **options)
        preference.note_success()
        return result

    def _fall_back(self, usual: Callable[[], Path], error: TrainerError) -> Path:
        if self._was_stopped.is_set():
            raise error
        super().stop()  # CUDA does not recover from most errors, and the usual trainer needs the memory
        self.preference.note_failure(str(error))
        problem = self.problem
        try:
            result = usual()
        except TrainerError:
            if not self._was_stopped.is_set():  # the fault is in the task or its pictures
                self.preference.withdraw_failure()
            raise
        self._tell(problem)
        return result

    def _run_trial(self, request: TrainingRequest, timeout_s: float) -> Trial:
        """Check and time the request's `torch_device`. Raises TrainerError."""
        self._require_memory(request)
        meter = self._meter.description
        watch_s = seconds_for(meter, 2 * FEWEST_READINGS)
        idle = self._power_during(watch_s)
        self._require_wanted()
        powers = dict[str, Power | None]()
        found = dict[str, Any]()

        def on_event(event: dict[str, Any]) -> None:
            if event["event"] == "steady":
                powers[event["learner"]] = self._power_during(watch_s)
            else:
                found.update(event)

        super().run(replace(request, trial_s=watch_s + TRIAL_S), lambda _: None, timeout_s=timeout_s, on_event=on_event)
        trial = Trial(found["start_s"], Pace(**found["tried"]), Pace(**found["usual"]))
        gpu, cpu = (load_of(meter, idle, powers[name]) for name in ("tried", "usual"))
        if gpu.is_usable and cpu.is_usable:
            trial = replace(trial, gpu_mw=gpu.mw, cpu_mw=cpu.mw)
            self.timesheet.add_energy(Use.TRAINING, trial.unmodelled_mw * watch_s)
        self.preference.note_trial(request.task, trial)
        return trial

    def _power_during(self, seconds: float) -> Power | None:
        """Return None without a meter, and after a pause, in which the meter has seen other work."""
        paused_s = self.paused_s
        _, samples_mw = watch(self._meter, partial(self._was_stopped.wait, seconds))
        return power_of(self._meter.description, samples_mw) if self.paused_s == paused_s else None

    def _booking(self, mw: float, on_progress: Callable[[Progress], None]) -> Callable[[Progress], None]:
        """Add this power to the device's account from the first step on, which otherwise knows only processor time."""
        booked_s = math.inf

        def book(progress: Progress) -> None:
            nonlocal booked_s
            working_s = time.monotonic() - self.paused_s
            self.timesheet.add_energy(Use.TRAINING, mw * max(0.0, working_s - booked_s))
            booked_s = working_s
            on_progress(progress)

        return book

    def _require_memory(self, request: TrainingRequest) -> None:
        if request.torch_device == "cuda" and not self.is_ready_for(request):
            available_bytes = min(psutil.virtual_memory().available, usable_memory_bytes())
            if available_bytes < GPU_PROCESS_BYTES:
                needed = f"PyTorch with CUDA needs {GPU_PROCESS_BYTES // MEGABYTE} MB of memory"
                raise TrainerError(f"{needed}, and {available_bytes // MEGABYTE} MB are available")

    def _require_wanted(self) -> None:
        if self._was_stopped.is_set():
            raise TrainerError("the trainer was stopped")

    def stop(self) -> None:
        self._was_stopped.set()
        super().stop()
