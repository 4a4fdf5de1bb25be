"""What a check of `bitfleet doctor` returns."""

from dataclasses import dataclass
from enum import StrEnum


class Verdict(StrEnum):
    """The outcome of a check."""

    PASS = "pass"  # noqa: S105 (not a password)
    WARN = "warn"
    FAIL = "fail"


@dataclass(frozen=True, slots=True)
class Finding:
    """What a check found and, unless it passed, what to do. `examine` fills in the check's name."""

    check: str
    verdict: Verdict
    detail: str
    advice: str = ""


def passed(detail: str) -> Finding:
    return Finding("", Verdict.PASS, detail)


def warning(detail: str, advice: str) -> Finding:
    return Finding("", Verdict.WARN, detail, advice)


def failure(detail: str, advice: str) -> Finding:
    return Finding("", Verdict.FAIL, detail, advice)
