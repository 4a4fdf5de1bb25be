"""Finds where today's observations differ from those of a release, and reads the list of corrected results."""

import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from compatibility.behaviour import SNAPSHOTS, Observation

CORRECTED: Final = SNAPSHOTS / "corrected.toml"

Differences = dict[str, Any]
"""Today's value of each aspect that differs, under a name such as `2 written`, for the second command."""


@dataclass(frozen=True)
class Correction:
    """A result of a release that has been changed on purpose."""

    release: str
    reason: str
    now: dict[str, Differences]
    """By scenario."""


def corrections() -> list[Correction]:
    entries = tomllib.loads(CORRECTED.read_text(encoding="utf-8"))["corrected"]
    return [Correction(**entry) for entry in entries]


def corrected(release: str, scenario: str) -> Differences:
    """Return the differences that a scenario must show."""
    listed: Differences = {}
    for correction in corrections():
        if correction.release == release:
            listed |= correction.now.get(scenario, {})
    return listed


def differences(recorded: list[Observation], today: list[Observation]) -> Differences:
    return {
        f"{number} {aspect}": value
        for number, pair in enumerate(zip(recorded, today, strict=True), start=1)
        for aspect, value in _changed_aspects(*pair)
    }


def _changed_aspects(recorded: Observation, today: Observation) -> Iterator[tuple[str, Any]]:
    """Further JSON keys, and further columns at the end, are no change."""
    for aspect, earlier in recorded.items():
        value = today.get(aspect, [])
        if aspect == "keys":
            if lost := [key for key in earlier if key not in value]:
                yield "lost keys", lost
        elif aspect == "columns":
            if value[: len(earlier)] != earlier:
                yield aspect, value[: len(earlier)]
        elif value != earlier:
            yield aspect, value
