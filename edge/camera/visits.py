"""The history: each change of a region's answer, and each new visit, with its time and picture.

Each is a file of its own: a line of JSON, followed by the JPEG. So nothing is ever rewritten for a new one, and a
damaged file loses only itself.
"""

import json
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from math import inf
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.camera.outputs.states import State
from bitfleet.edge.settings.camera import ALL, Box
from bitfleet.protocol.stored import from_stored

MAX_VISITS: Final = 2000
"""Two weeks of a busy door, in about 50 MB."""
SHARE: Final = 0.05
"""The history takes at most this share of `keep_bytes`, besides the library."""
SUFFIX: Final = ".visit"
DAY_S: Final = 86_400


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
        self._most_bytes = SHARE * keep_bytes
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
            self._visits[visit.number], self.changes = visit, self.changes + 1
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
        self._visits[visit.number], self.changes = visit, self.changes + 1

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
