"""Markdown tables, and the parts of a page that are generated."""

import re
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from bitfleet.provisioning.source import ROOT

MANUAL: Final = ROOT / "docs"
LINE_LENGTH: Final = 120
_GENERATED: Final = re.compile(r"(?<=<!-- scripts/docs: )(?P<name>[\w -]+) -->\n.*?<!-- end -->", re.DOTALL)


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("".join(f"| {cell} " if cell else "| " for cell in cells) + "|" for cells in lines)


def wrapped(text: str, indent: str = "") -> str:
    """Break a paragraph into lines, but not before a word that would start a list, quote or heading."""
    joined = re.sub(r" (?=[#>]|([-+]|\d+[.)]) )", "\0", text)
    lines = textwrap.fill(joined, LINE_LENGTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    return lines.replace("\0", " ")


def bullets(items: Iterable[str]) -> str:
    return "\n".join(wrapped(f"- {item}", "  ") for item in items)


def prose(text: str) -> str:
    """Put a help text on one line. Quoted commands and options become code, and other markup is escaped."""
    line = re.sub(r"'(bitfleet [^']+)'", r"`\1`", " ".join(text.split()))
    parts = line.split("`")
    parts[::2] = [re.sub(r"(?<![\w-])--[a-z][a-z-]*", r"`\g<0>`", part) for part in parts[::2]]
    parts[::2] = [re.sub(r"[*\[|]", r"\\\g<0>", part).replace("<", "&lt;") for part in parts[::2]]
    return "`".join(parts)


def filled(page: str, parts: Mapping[str, str]) -> str:
    """Replace what stands between `<!-- scripts/docs: NAME -->` and `<!-- end -->` with the part of that name.

    Raises:
        ValueError: the page has other markers than those of the parts.
    """
    names = [found["name"] for found in _GENERATED.finditer(page)]
    if sorted(names) != sorted(parts):
        raise ValueError(f"the page has the markers {names}: expected {list(parts)}")
    return _GENERATED.sub(lambda found: f"{found['name']} -->\n\n{parts[found['name']]}\n\n<!-- end -->", page)
