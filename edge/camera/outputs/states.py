"""The state of each region: its answer, and since when."""

from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from bitfleet.edge.camera.names import Names
from bitfleet.edge.camera.smoothing import Answer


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
