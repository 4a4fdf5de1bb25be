"""Lets `learn` and simulations train on a GPU, by the agent's rules and in its trainer process."""

import atexit
import math
import threading
from collections.abc import Callable
from dataclasses import asdict
from functools import cache
from pathlib import Path

from bitfleet.edge.agent.preference import Preference
from bitfleet.edge.agent.preferring_trainer import PreferringTrainer
from bitfleet.edge.measure.meters.base import ModelledMeter
from bitfleet.edge.settings.config import TrainerLimits
from bitfleet.edge.training.process import TrainingRequest
from bitfleet.edge.training.task import Progress, Send

_LIMITS = TrainerLimits(threads=0, nice=0)


class SharedGpu:
    """Does one task at a time. Its process ends when it has been idle for a while, which frees the GPU's memory."""

    def __init__(self, setting: str) -> None:
        self._lock = threading.Lock()
        self._pictures = 0
        self._threads = 1
        self._send: Send = lambda _: None
        self._idle = threading.Timer(0, self._stop)
        self._trainer = PreferringTrainer(
            Preference(setting), ModelledMeter(), lambda: self._pictures, _LIMITS, self._tell, lambda: self._threads
        )
        atexit.register(self._trainer.stop)

    def train(
        self, request: TrainingRequest, pictures: int, threads: int, send: Send, usual: Callable[[], Path]
    ) -> Path:
        """Return the path of the result. `usual` does the task if the GPU fails, or is slower than these threads."""
        with self._lock:
            self._idle.cancel()
            self._pictures = pictures
            self._threads = threads
            self._send = send
            try:
                return self._trainer.run_or(usual, request, self._report, timeout_s=math.inf)
            finally:
                self._idle = threading.Timer(_LIMITS.linger_s, self._stop)
                self._idle.daemon = True
                self._idle.start()

    def _report(self, progress: Progress) -> None:
        self._send({"event": "progress", **asdict(progress)})

    def _tell(self, message: str) -> None:
        self._send({"event": "note", "message": message})

    def _stop(self) -> None:
        with self._lock:
            self._trainer.stop()


@cache
def shared_gpu(setting: str) -> SharedGpu:
    """Return this process's trainer for a value of the agent's setting `trainer`."""
    return SharedGpu(setting)
