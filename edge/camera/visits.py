"""From the probabilities of single frames to visits: steady answers, the state of each region, and the history."""

import json
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from math import inf
from pathlib import Path
from typing import Any, Final

import numpy as np

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.camera.names import Names
from bitfleet.edge.settings.camera import ALL, Box
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.stored import from_stored

# --- Steady answers ---
# Turns the probabilities of single frames, which are often wrong for a moment, into a steady answer.

WINDOW: Final = 4
SURE: Final = 0.6
"""The answer changes when another class has this mean probability over the window."""
UNLIKELY: Final = 0.15
"""If the answer falls below this and no other class is sure, it becomes unknown."""


@dataclass(frozen=True, slots=True)
class Answer:
    """What a region shows."""

    seen: str
    confidence: float


class Smoother:
    """Averages the last `window` frames."""

    def __init__(self, window: int = WINDOW) -> None:
        self._frames = deque[dict[str, float]](maxlen=window)
        self._seen = UNKNOWN

    def clear(self) -> None:
        self._frames.clear()

    def add(
        self, answers: Sequence[str], probabilities_K: Float32, factor: float = 1.0, *, is_alone: bool = False
    ) -> Answer | None:
        """Add a frame, and return the answer. None until the window is full. `factor` is that of the `Classifier`.

        A frame that `is_alone` fills the window.
        """
        self._frames.append(dict(zip(answers, probabilities_K.tolist(), strict=True)))
        if is_alone:
            self._frames.extend([self._frames[-1]] * (self._frames.maxlen or 0))
        if len(self._frames) != self._frames.maxlen:
            return None
        mean = {name: float(np.mean([frame.get(name, 0.0) for frame in self._frames])) for name in answers}
        best = max(mean, key=mean.__getitem__)
        if mean[best] >= SURE:
            self._seen = best
        elif mean.get(self._seen, 0.0) < UNLIKELY or len(self._frames) == 1 or is_alone:
            self._seen = UNKNOWN
        return Answer(self._seen, _calibrated(mean, factor).get(self._seen, 0.0))


def _calibrated(probabilities: Mapping[str, float], factor: float) -> dict[str, float]:
    """Return the probabilities as if the logits of the classes had been multiplied by `factor`."""
    unknown = probabilities.get(UNKNOWN, 0.0)
    powers = {name: value**factor for name, value in probabilities.items() if name != UNKNOWN}
    total = sum(powers.values()) or 1.0
    return {name: (1 - unknown) * value / total for name, value in powers.items()} | {UNKNOWN: unknown}


# --- The state of each region: its answer, and since when ---


@dataclass(frozen=True, slots=True)
class Subject:
    """What a state is about: a region, with its ID (`Choices`), its question and that question's classes."""

    region: str = ""
    region_id: str = ""
    question: str = ""
    classes: tuple[str, ...] = ()
    names: Names = field(default_factory=Names)


@dataclass(frozen=True, slots=True)
class State:
    """A region's answer during one visit, which outputs recognize by `since_s`.

    Attributes:
        seen: None while there is no answer.
        since_s: on the monotonic clock.
        visit: that of the `View`.
        is_old: whether it began with an old picture. Then it is shown, but is no event.
        picture: a JPEG of the region at its beginning; may be empty.
    """

    subject: Subject
    seen: str | None
    confidence: float
    since: str
    since_s: float
    visit: int = 0
    is_old: bool = False
    picture: bytes = field(default=b"", repr=False)

    @property
    def region(self) -> str:
        return self.subject.region

    def as_json(self) -> dict[str, Any]:
        answer = {"seen": self.seen, "confidence": round(self.confidence, 2), "since": self.since}
        return {"region": self.region, "question": self.subject.question, **answer}


def advanced(
    before: State | None, subject: Subject, answer: Answer | None, now_s: float, visit: int = 0, *, is_old: bool = False
) -> State:
    """Return the state that follows from a new answer."""
    seen, confidence = (answer.seen, answer.confidence) if answer else (None, 0.0)
    is_old = is_old and seen is not None
    is_new_visit = before is not None and seen is not None and not is_old and (before.is_old or before.visit != visit)
    if before is not None and before.seen == seen and not is_new_visit:
        return replace(before, subject=subject, confidence=confidence)
    return State(subject, seen, confidence, datetime.now(UTC).isoformat(timespec="seconds"), now_s, visit, is_old)


# --- The history ---
# It has each change of a region's answer, and each new visit, with its time and picture.
#
# Each is a file of its own: a line of JSON, followed by the JPEG. So nothing is ever rewritten for a new one, and a
# damaged file loses only itself.

MAX_VISITS: Final = 2000
"""Two weeks of a busy door, in about 50 MB."""
HISTORY_SHARE: Final = 0.05
"""The history takes at most this share of `keep_bytes`, besides the library."""
SUFFIX: Final = ".visit"


@dataclass(frozen=True, slots=True)
class Visit:
    """One entry.

    Attributes:
        seen: None where the answers stopped.
        focus: the part of the picture that was classified.
        size: that of the picture; 0 if there is none.
        label: the owner's correction.
    """

    number: int
    at: float
    region_id: str
    question: str
    seen: str | None
    confidence: float
    focus: Box = ALL
    size: int = 0
    label: str = ""


class Visits:
    """Thread-safe. While the disk has no space for them, visits are remembered without their pictures."""

    def __init__(self, folder: Path, days: int, keep_bytes: int, has_space: Callable[[int], bool]) -> None:
        self._folder = folder
        self._days = days
        self._most_bytes = HISTORY_SHARE * keep_bytes
        self._has_space = has_space
        self._lock = threading.RLock()
        self._visits: dict[int, Visit] = {}
        self.changes = 0
        for file in sorted(folder.glob("*")):
            try:
                visit = _read(file)
                self._visits[visit.number] = visit
            except (OSError, ValueError, TypeError):
                with suppress(OSError):
                    file.unlink()
        self._last_number = max(self._visits, default=0)
        if not days:
            self.expire(inf)

    def newest_first(self) -> list[Visit]:
        with self._lock:
            return list(reversed(self._visits.values()))

    def get(self, number: int) -> Visit | None:
        return self._visits.get(number)

    def picture(self, visit: Visit) -> bytes:
        """Raises OSError."""
        return self._file(visit.number).read_bytes().partition(b"\n")[2]

    def add(self, state: State, focus: Box, now: float, *, is_first: bool) -> None:
        """Add a state. The first one after a start is left out if it only repeats the last one before."""
        subject = state.subject
        with self._lock:
            last = next((each.seen for each in self.newest_first() if each.region_id == subject.region_id), None)
            if not self._days or (last == state.seen and (is_first or last is None)):
                return
            self._last_number += 1
            answer = state.seen, state.confidence
            visit = Visit(self._last_number, now, subject.region_id, subject.question, *answer, focus)
            self._visits[visit.number] = visit
            self.changes += 1
            with suppress(OSError):
                if self._has_space(len(state.picture)):
                    self._store(replace(visit, size=len(state.picture)), state.picture)
            self.expire(now)

    def change(self, change: Callable[[Visit], Visit]) -> None:
        """Apply a correction to all visits. Raises OSError."""
        with self._lock:
            for visit in self.newest_first():
                if (new := change(visit)) != visit:
                    self._store(new, self.picture(visit) if visit.size else b"")

    def expire(self, now: float) -> None:
        """Delete what is beyond the limits."""
        size = 0
        expired = []
        for count, visit in enumerate(self.newest_first(), 1):
            size += visit.size
            if count > MAX_VISITS or size > self._most_bytes or now - visit.at >= self._days * DAY_S:
                expired.append(visit)
        with suppress(OSError):
            self.delete(expired)

    def delete(self, visits: Iterable[Visit]) -> None:
        """Raises OSError."""
        with self._lock:
            for visit in visits:
                self._file(visit.number).unlink(missing_ok=True)
                self._visits.pop(visit.number, None)
                self.changes += 1

    def _store(self, visit: Visit, picture: bytes) -> None:
        self._folder.mkdir(exist_ok=True, mode=0o700)
        write_atomic(self._file(visit.number), json.dumps(asdict(visit)).encode(), b"\n", picture, lasting=False)
        self._visits[visit.number] = visit
        self.changes += 1

    def _file(self, number: int) -> Path:
        return self._folder / f"{number:010}{SUFFIX}"


def _read(file: Path) -> Visit:
    """Raises OSError, ValueError or TypeError."""
    with file.open("rb") as opened:
        visit = from_stored(Visit, json.loads(line := opened.readline(1 << 12)))
    is_whole = file.name == f"{visit.number:010}{SUFFIX}" and file.stat().st_size == len(line) + visit.size
    if not (is_whole and 0 <= visit.confidence <= 1.01 and 0 <= visit.at < 1e11):
        raise ValueError(file)
    return visit
