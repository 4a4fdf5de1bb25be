"""Generates hostile text, and checks that a terminal displays it instead of interpreting it."""

import re
from typing import Final
from unicodedata import category

from hypothesis import strategies as st

from bitfleet.protocol.text import printable

ORDINARY: Final = ("Küche", "台所", "مطبخ", "می\u200cخواهم", "👩\u200d💻", "« lens »", "pi-7")
HOSTILE: Final = (
    "\x1b[35m",
    "\x1b]0;title\x07",
    "\x9b35m",
    "\n2026-12-20 09:00:00,000 WARNING device pi: revoked",
    "\r",
    "\t",
    "\x7f",
    "\x85",
    "\u2028",
    "\u202e",
    "\u2066",
    "\u2069",
    "a\u200db",
    "\ufeff",
    "\u3164",
    "[/bold]",
    "[red on red]x[/]",
    ":bomb:",
    "</script><b>x</b>",
    "{{7*7}}",
    "${HOME}",
    "%s",
    "{0}",
    "|",
    "`",
    "\\",
    '"',
    "'",
    "https://x.org",
    "@ada",
    "#1",
    "=1+1",
    "x" * 300,
)
TEXTS: Final = st.lists(
    st.sampled_from(ORDINARY)
    | st.sampled_from(HOSTILE)
    | st.text(st.characters(codec="utf-8", exclude_characters="\0\u200c\u200d"), max_size=4),
    min_size=1,
    max_size=6,
).map(lambda parts: "".join(parts) or "lens")
"""Any text that can arrive over the wire, which excludes lone surrogates."""


def own_colours_removed(output: str) -> str:
    """Strip our own colour codes from terminal output. We use every colour except magenta."""
    return re.sub(r"\x1b\[(?!35m)[\d;]*m", "", output)


def is_harmless(output: str) -> bool:
    """Whether `output` has no control characters other than line feeds."""
    for written_as_one in ("ی\u200cخ", "👩\u200d💻"):
        output = output.replace(written_as_one, "")
    return all(one == "\n" or category(one) not in {"Cc", "Cf", "Cs", "Zl", "Zp"} for one in output)


def is_shown(text: str, output: str) -> bool:
    """Whether `text` appears in one line of `output`, ignoring spaces at its ends."""
    return any(printable(text).strip() in line for line in output.split("\n"))
