"""The trial of a provider: build its engine, compare its answers with the CPU's, and time it.

It runs in a child process, because a driver may crash or hang, and CUDA never returns its memory. The first request
names the model and is answered with the agreement. Each later one is answered with `Calls`.
"""

import json
import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from tempfile import TemporaryFile
from threading import Event
from typing import Any, Final

import numpy as np

from bitfleet.datasets import DataError
from bitfleet.datasets.load import open_source
from bitfleet.edge.inference.providers import NO_DEVICE, TOLERANCE, WRONG_ANSWERS, Engine, ProviderFailed, clause_of
from bitfleet.edge.inference.session import INPUT_NAME, Pictures
from bitfleet.edge.system.stopwatch import Calls, repeat
from bitfleet.edge.training.process import TrainerChild
from bitfleet.edge.training.task import TrainerError, start_child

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


# --- The child process ---

OWN_PICTURES: Final = 100
SYNTHETIC_PICTURES: Final = 20
"""A device with fewer pictures than this fills up with synthetic ones."""
LEAST_AGREEMENT: Final = 0.95


def agreement(engine: Engine, own_NCHW: Pictures, threads: int) -> float:
    """Return the share of pictures whose features and class agree with the exact file's. Raises ProviderFailed.

    The class of a synthetic picture does not count, because it is close to a tie.
    """
    exact = engine.exact_session(threads)
    agreed = []
    channels, height, width = engine.network.input_shape
    coarse = np.random.default_rng(0).integers(0, 256, (SYNTHETIC_PICTURES, channels, 8, 8), np.uint8)
    synthetic_NCHW = coarse[:, :, np.arange(height) * 8 // height][..., np.arange(width) * 8 // width]
    for number, picture_CHW in enumerate([*own_NCHW, *synthetic_NCHW[len(own_NCHW) :]]):
        logits_1C, stored = engine.run(picture_CHW[None])
        exact_1C, exact_stored = exact.run(None, {INPUT_NAME: picture_CHW[None]})
        has_class = number >= len(own_NCHW) or logits_1C.argmax() == exact_1C.argmax()
        agreed.append(has_class and engine.distance(stored, exact_stored) <= TOLERANCE)
    if (share := float(np.mean(agreed))) < LEAST_AGREEMENT:
        raise ProviderFailed(f"{WRONG_ANSWERS}: it agrees with the CPU on {sum(agreed)} of {len(agreed)} pictures")
    return share


def _load(engine: Engine, threads: int, folder: Path | None) -> None:
    """Load an engine. ONNX Runtime names a missing device or library only on standard error."""
    with TemporaryFile() as log:
        os.dup2(log.fileno(), 2)
        try:
            engine.load(threads, folder)
        except ProviderFailed as error:
            log.seek(0)
            if str(error) == NO_DEVICE and (line := re.search(r"\[E:[^\x1b\n]*", log.read().decode(errors="replace"))):
                raise ProviderFailed(f"{error} ({clause_of(line[0])})") from error
            raise
        finally:
            os.dup2(1, 2)  # `start_child` has made them the same


def _answers(requests: SimpleQueue[str], threads: int) -> Iterator[dict[str, Any]]:
    first = json.loads(requests.get())
    engine = Engine(Path(first["model"]).read_bytes(), first["provider"])
    _load(engine, threads, Path(first["folder"]) if first["folder"] else None)
    shape = engine.network.input_shape
    pictures_NCHW = np.random.default_rng(0).integers(0, 256, (first["batch"], *shape), np.uint8)
    own_NCHW = pictures_NCHW[:0]
    if first["data"]:
        with suppress(DataError, OSError):
            own_NCHW = open_source(Path(first["data"])).read(shape, OWN_PICTURES).pictures_NCHW
    yield {"agreement": agreement(engine, own_NCHW, threads)}
    while True:
        yield repeat(lambda: engine.run(pictures_NCHW), threads=0, **json.loads(requests.get())).to_plain()


def main() -> None:
    answers, requests, threads = start_child()
    try:
        for answer in _answers(requests, threads):
            print(json.dumps(answer), file=answers, flush=True)
    except ProviderFailed as error:
        print(json.dumps({"problem": str(error)}), file=answers, flush=True)
        requests.get()  # the end of input ends the process


if __name__ == "__main__":
    main()
