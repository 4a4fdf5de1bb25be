"""Classify pictures in batches with the current model."""

import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from typing import Final

import numpy as np

from bitfleet.common.number_formats import plural
from bitfleet.datasets import DataError
from bitfleet.edge.inference.models import Models
from bitfleet.edge.inference.runtime import ModelSlot, Serving
from bitfleet.edge.inference.session import Pictures
from bitfleet.edge.inference.sources import Item
from bitfleet.edge.system.memory import MEGABYTE, memory
from bitfleet.edge.system.stopwatch import NS_PER_MS
from bitfleet.protocol.classifier.accuracy import Accuracy
from bitfleet.protocol.classifier.class_names import match, positions, same_names
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.classifier.linear import NO_CLASS, UNKNOWN_ANSWER, LinearClassifier
from bitfleet.protocol.model.rungs import with_pixels

NamesOf = Callable[[int], tuple[str, ...] | None]
"""Returns the class names for a given number of classes, or None if they are unknown."""
LATENCIES_KEPT: Final = 10_000
"""Only recent latencies are kept, because a camera may run for weeks. This leaves 100 above the 99th percentile."""


@dataclass(frozen=True, slots=True)
class Guess:
    """A class name (or index, if it has no name) and its softmax probability."""

    label: str | int
    confidence: float


@dataclass(frozen=True, slots=True)
class Answer:
    """The most probable classes of one picture. The latency is that of its whole batch.

    `label` is the class given by the picture's folder, if any, and the first guess answers its question.
    `classes` lists all of the model's classes.
    `is_unknown` means that the picture resembles none of them, or that the first guess is below its threshold.
    `item` can read the picture again.
    """

    picture: str
    guesses: tuple[Guess, ...]
    latency_ms: float
    slot: ModelSlot
    label: str = ""
    classes: tuple[str, ...] = ()
    is_unknown: bool = False
    item: Item | None = field(default=None, compare=False, repr=False)

    @property
    def best(self) -> Guess:
        return Guess(UNKNOWN, 0.0) if self.is_unknown else self.guesses[0]


@dataclass(frozen=True, slots=True)
class Skipped:
    """A picture that could not be read, and why."""

    picture: str
    reason: str


@dataclass(frozen=True)
class Classifier:
    """Classifies pictures in batches, and names the `top` classes of each.

    `models` is called before each batch to get the model. `names_of` provides class names if the model file has none.
    """

    models: Models
    names_of: NamesOf
    batch: int
    top: int

    def answers(self, items: Iterator[Item]) -> Iterator[list[Answer | Skipped]]:
        """The answers batch by batch, in the order of `items`.

        Raises NoModel, or InferenceFailed for lack of memory.
        """
        while taken := self._next_batch(items):
            yield taken

    def _next_batch(self, items: Iterator[Item]) -> list[Answer | Skipped]:
        serving = self.models()
        outcomes: list[Item | Skipped] = []
        pictures: list[Pictures] = []
        for item in islice(items, self.batch):
            try:
                pictures.append(item.read(serving.slot.network.input_shape))
                outcomes.append(item)
            except DataError as error:
                outcomes.append(Skipped(item.name, str(error)))
        answered = iter(self._infer(serving, [item for item in outcomes if isinstance(item, Item)], pictures))
        return [one if isinstance(one, Skipped) else next(answered) for one in outcomes]

    def _infer(self, serving: Serving, items: list[Item], pictures: list[Pictures]) -> Iterator[Answer]:
        if not pictures:
            return
        pictures_NCHW = np.array(pictures)  # `np.stack` takes several times as long for one picture
        started_ns = time.perf_counter_ns()
        logits_NC, stored = serving.session.logits_and_features(pictures_NCHW)
        latency_ms = (time.perf_counter_ns() - started_ns) / NS_PER_MS
        names = serving.session.class_names or self.names_of(serving.slot.network.classes)
        outputs = names or positions(serving.slot.network.classes)
        labels_N = np.array([_output_named(item.label, outputs) for item in items])
        classifier = LinearClassifier(outputs, serving.session.centres, least_O=serving.session.thresholds)
        predictions = classifier.decide(logits_NC, stored, labels_N)
        classes = tuple(filter(None, outputs))
        for item, answer, best, probabilities_O in zip(items, *(each.tolist() for each in predictions), strict=True):
            ranked = sorted(range(len(outputs)), key=probabilities_O.__getitem__, reverse=True)
            others = [at for at in ranked if outputs[at] and at != best]
            top = [best, *others][: self.top]
            guesses = tuple(Guess(names[at] if names else at, probabilities_O[at]) for at in top)
            is_unknown = answer == UNKNOWN_ANSWER
            yield Answer(item.name, guesses, latency_ms, serving.slot, item.label, classes, is_unknown, item)


@lru_cache
def _output_named(label: str, outputs: tuple[str, ...]) -> int:
    return same_names((label,), outputs).get(label, NO_CLASS) if label else NO_CLASS


@dataclass(frozen=True, slots=True)
class Served:
    """How many pictures a model classified. The version is 0 if the model did not come from a fleet's round."""

    version: int
    precision: str
    digest: str
    pictures: int
    rung: str = ""

    def __str__(self) -> str:
        name = f"version {self.version}" if self.version else self.digest[:12]
        return f"{name} at {self.rung or self.precision} ({self.pictures})"


@dataclass(frozen=True, slots=True)
class Summary:
    """Statistics of a run, from its start to the last answer.

    The latencies cover the last 10,000 inferences. `accuracy` covers the pictures in folders named after one of the
    model's classes. Each is None if there is no data. `passed_over` counts the files that are not pictures.
    """

    pictures: int
    skipped: int
    seconds: float
    per_second: float
    p50_ms: float | None
    p99_ms: float | None
    models: tuple[Served, ...]
    memory_bytes: int
    peak_memory_bytes: int
    accuracy: Accuracy | None = None
    passed_over: int = 0

    def __str__(self) -> str:
        served = ", ".join(map(str, self.models)) or "unused"
        latency = "" if self.p50_ms is None else f"; inference p50 {self.p50_ms:.2f} ms, p99 {self.p99_ms:.2f} ms"
        others = f", {plural(self.passed_over, 'file')} passed over" if self.passed_over else ""
        return (
            f"{plural(self.pictures, 'picture')}, {self.skipped} skipped{others},"
            f" {self.per_second:.1f} a second{latency};"
            f" model {served}; peak memory {self.peak_memory_bytes / MEGABYTE:.0f} MB"
        )


@dataclass
class Tally:
    """Counts answers."""

    skipped: int = 0
    _began_s: float = field(default_factory=time.monotonic)
    _pictures: Counter[ModelSlot] = field(default_factory=Counter)
    _latencies_ms: deque[float] = field(default_factory=lambda: deque(maxlen=LATENCIES_KEPT))
    _named: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Picture counts by folder name and predicted class."""
    _classes: tuple[str, ...] = ()

    def add(self, batch: list[Answer | Skipped]) -> None:
        """Count a batch, which was one inference."""
        answers = [one for one in batch if isinstance(one, Answer)]
        self.skipped += len(batch) - len(answers)
        self._pictures.update(answer.slot for answer in answers)
        self._latencies_ms.extend(answer.latency_ms for answer in answers[:1])
        self._named.update((answer.label, str(answer.best.label)) for answer in answers if answer.label)
        self._classes = answers[0].classes if answers else self._classes

    def summary(self) -> Summary:
        seconds = time.monotonic() - self._began_s
        pictures = self._pictures.total()
        taken = memory()
        p50_ms, p99_ms = self._percentiles_ms(50, 99) if self._latencies_ms else (None, None)
        return Summary(
            pictures=pictures,
            skipped=self.skipped,
            seconds=seconds,
            per_second=pictures / seconds if seconds else 0.0,
            p50_ms=p50_ms,
            p99_ms=p99_ms,
            models=tuple(
                Served(slot.version, slot.precision, slot.digest, count, with_pixels(slot.precision, slot.network))
                for slot, count in self._pictures.items()
            ),
            memory_bytes=taken.now_bytes,
            peak_memory_bytes=taken.peak_bytes,
            accuracy=self._accuracy(),
        )

    def _percentiles_ms(self, *percents: int) -> list[float]:
        """`np.percentile` imports `numpy.ma`, which takes as long as a picture."""
        ranks = np.linspace(0, 100, len(self._latencies_ms))
        return list(map(float, np.interp(percents, ranks, sorted(self._latencies_ms))))

    def _accuracy(self) -> Accuracy | None:
        index = match(tuple({label for label, _ in self._named}), self._classes).index
        found = Counter[tuple[str, str]]()
        for (label, answer), count in self._named.items():
            if label in index:
                found[self._classes[index[label]], answer] += count
        return Accuracy.of(found) if found else None
