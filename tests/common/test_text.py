"""Untrusted text in Markdown is shown literally, and never becomes a link, a mention or an image."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from markdown_it import MarkdownIt

from bitfleet.common.text import markdown
from bitfleet.protocol.text import printable

RENDERER = MarkdownIt("commonmark").enable("table")


def cell(text: str) -> tuple[str, set[str]]:
    """Render text in a table cell, and return the cell's content and its kinds of Markdown nodes."""
    tokens = RENDERER.parse(f"| name | value |\n|---|---|\n| a | {markdown(text)} |\n")
    cells: list[Any] = [token for token in tokens if token.type == "inline"]
    assert len(cells) == 4
    parts = cells[-1].children or []
    return "".join(part.content for part in parts), {part.type for part in parts}


@pytest.mark.parametrize("text", ["W8A8", "7", "0.1.0", "fleet greenhouse-2", "Küche", "pooled at W4A8, W8A8"])
def test_words_stay_as_they_are(text: str) -> None:
    assert markdown(text) == text


@pytest.mark.parametrize(
    "text",
    [
        "https://x.org",
        "www.x.org",
        "a@x.org",
        "@ada",
        "#12",
        ":bomb:",
        "<b>x</b>",
        "*a*",
        "`a``b`",
        "a\\",
        "[a](b)",
        " a ",
    ],
)
def test_text_that_a_renderer_would_interpret_becomes_code(text: str) -> None:
    assert cell(text) == (text, {"code_inline"})


@given(text=st.text(alphabet="a1 `|\\\n*_<>&[]()#@:.-~$\x1b\u202eé", max_size=30))
def test_any_text_stays_in_its_cell_as_it_is(text: str) -> None:
    shown, kinds = cell(text)
    assert kinds <= {"text", "code_inline"}
    assert shown.strip() == printable(text).replace("|", r"\x7c").strip()
