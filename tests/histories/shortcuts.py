"""What makes histories fast and repeatable. No decision of the product is replaced.

Expensive pure functions remember their results, the quantizing thread runs inline, and task ids come from a seed.
"""

import random
import secrets
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import pytest

from bitfleet.aggregator.models import calibrating, quantizing
from bitfleet.aggregator.storage import database
from bitfleet.aggregator.storage.blobs import BlobReader
from bitfleet.export.calibration import synthetic
from bitfleet.protocol.costs import budget

ids = random.Random()
"""Stands in for the system's randomness. Each history seeds it."""


class Memo:
    """The most recently used results of a pure function, by a key that stands for its inputs."""

    def __init__(self, most: int = 2000) -> None:
        self._most = most
        self._results = OrderedDict[Hashable, Any]()

    def get(self, key: Hashable, compute: Callable[[], Any]) -> Any:
        if key not in self._results:
            self._results[key] = compute()
        self._results.move_to_end(key)
        if len(self._results) > self._most:
            self._results.popitem(last=False)
        return self._results[key]


class _InlineThread:
    def __init__(self, target: Callable[..., None], args: tuple[Any, ...], **_: object) -> None:
        self.start = lambda: target(*args)


def _remembering_quantize() -> Callable[..., bytes]:
    quantize = calibrating.quantize
    memo = Memo()

    def remembered(task, _progress):
        folder, digest, rung = task
        BlobReader(folder).get(digest)  # a damaged file must still fail
        return memo.get((digest, rung), lambda: quantize(task))

    return remembered


@contextmanager
def installed() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(secrets, "token_bytes", lambda count=32: ids.randbytes(count))
        patch.setattr(synthetic, "ENOUGH", 8)
        patch.setattr(quantizing, "Thread", _InlineThread)
        patch.setattr(calibrating, "quantize", _remembering_quantize())
        patch.setattr(database, "_writer", cache(database._writer))  # the ORM compiles its writes for each engine
        patch.setattr(budget, "AGENT_WAITING_S", 0.0)  # these devices wait for nothing, and send no telemetry to say so
        yield
