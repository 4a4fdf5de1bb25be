"""The trial of a provider: build its engine, compare its answers with the CPU's, and time it.

It runs in a child process, because a driver may crash or hang, and CUDA never returns its memory. The first request
names the model and is answered with the agreement. Each later one is answered with `Calls`.
"""

import json
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from tempfile import TemporaryFile
from typing import Any, Final

import numpy as np

from bitfleet.datasets import DataError
from bitfleet.datasets.load import open_source
from bitfleet.edge.inference.providers import NO_DEVICE, TOLERANCE, WRONG_ANSWERS, Engine, ProviderFailed, clause_of
from bitfleet.edge.inference.session import INPUT_NAME, Pictures
from bitfleet.edge.system.stopwatch import repeat
from bitfleet.edge.training.task import start_child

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
