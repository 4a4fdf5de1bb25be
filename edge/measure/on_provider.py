"""Inference on an execution provider, as a subject of measurements. `edge.measure.trial` is the other side."""

import json
import time
from contextlib import suppress
from pathlib import Path
from queue import Empty
from threading import Event
from typing import Any, Final, Self

from bitfleet.edge.inference.providers import ProviderFailed
from bitfleet.edge.measure.subject import Facts, MeasureError
from bitfleet.edge.system.stopwatch import MS_PER_S, Calls
from bitfleet.edge.training.process import TrainerChild
from bitfleet.edge.training.task import TrainerError

PATIENCE_S: Final = 900.0
"""TensorRT may take minutes to build an engine."""


class Trial:
    """A provider in a child process, until `close`. Its methods raise ProviderFailed, also once `stop` is set."""

    def __init__(self, provider: str, threads: int, stop: Event | None = None) -> None:
        self._provider = provider
        self._stop = stop or Event()
        self._child = TrainerChild("bitfleet.edge.measure.trial", {"threads": threads})

    def begin(self, model: Path, data: Path | None, folder: Path | None = None, batch: int = 1) -> float:
        """Build the engine in `folder`, and return its agreement on the pictures in `data`."""
        return float(
            self._ask(provider=self._provider, model=model, data=data, folder=folder, batch=batch)["agreement"]
        )

    def run(self, for_s: float, at_least: int) -> Calls:
        return Calls.from_plain(self._ask(for_s=for_s, at_least=at_least))

    def close(self) -> None:
        self._child.stop()

    def _ask(self, **request: Any) -> dict[str, Any]:
        end_s = time.monotonic() + PATIENCE_S + request.get("for_s", 0)
        try:
            self._child.send(json.dumps(request, default=str))
            while time.monotonic() < end_s and not self._stop.is_set():
                with suppress(Empty):
                    if "problem" in (answer := self._child.answer(0.2)):
                        raise ProviderFailed(answer["problem"])
                    return answer
        except TrainerError as error:
            ended, _, tail = str(error).replace("the trainer", "its process", 1).partition(": ")
            raise ProviderFailed(": ".join([ended, *tail.splitlines()[-1:]])) from error
        raise ProviderFailed("its test run did not finish in time")


class OnProvider:
    """A `Subject` for a trial that has begun, which took from `began_s` until now."""

    def __init__(self, trial: Trial, facts: Facts, began_s: float) -> None:
        self._trial = trial
        self.facts = facts
        self.load_ms = (time.monotonic() - began_s) * MS_PER_S
        self.first_call_ms = 0.0

    def __enter__(self) -> Self:
        self.first_call_ms = self.run(0, 1).p50_ms
        return self

    def __exit__(self, *_: object) -> None:
        self._trial.close()

    def run(self, for_s: float, at_least: int) -> Calls:
        try:
            return self._trial.run(for_s, at_least)
        except ProviderFailed as error:
            raise MeasureError(f"{self.facts.label}: {error}") from error
