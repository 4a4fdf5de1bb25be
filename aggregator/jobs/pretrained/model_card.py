"""Read the licence in a model card: the YAML at the top of a repository's README.md."""

import re
from pathlib import Path
from typing import Final

import yaml

from bitfleet.protocol.text import printable

CARD: Final = "README.md"
MAX_CHARACTERS: Final = 200_000
"""The YAML of a card with many benchmark results is half as long."""
MAX_LICENCE: Final = 200
_FRONT_MATTER: Final = re.compile(r"(?:\s*---[ \t]*\n)?(.*?)(?:^---|\Z)", re.DOTALL | re.MULTILINE)
_LICENCE_LINES: Final = re.compile(r"^licen[sc]e(?:_name)?:.*(?:\n[ -].*)*", re.MULTILINE)


def licence_beside(start: Path) -> str:
    """Return the licence in the card of a folder, or of a file's folder. Empty if there is none."""
    card = start / CARD if start.is_dir() else start.with_name(CARD)
    try:
        return licence_in(card) if card.is_file() else ""
    except OSError:
        return ""


def licence_in(card: Path) -> str:
    """Only the licence's own lines are parsed, so that a mistake elsewhere in the card does not lose it."""
    with card.open(encoding="utf-8-sig", errors="replace") as file:
        front = _FRONT_MATTER.match(file.read(MAX_CHARACTERS))
    try:
        facts = yaml.safe_load("\n".join(_LICENCE_LINES.findall(front[1] if front else "")))
    except (yaml.YAMLError, ValueError, RecursionError):
        return ""
    if not isinstance(facts, dict):
        return ""
    names = _texts(facts.get("license") or facts.get("licence"))
    if own_names := _texts(facts.get("license_name")):
        names = [name for name in names if name != "other"] + own_names
    return printable(", ".join(dict.fromkeys(names)))[:MAX_LICENCE]


def _texts(value: object) -> list[str]:
    return [each.strip() for each in (value if isinstance(value, list) else [value]) if isinstance(each, str)]
