"""README.md and the pages under docs/: their code blocks, commands, tables and links."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]
SECTIONS: Final = ("tutorials", "guides", "concepts", "research", "reference", "development")
_FILES: Final = [path for section in SECTIONS for path in sorted((ROOT / "docs" / section).rglob("*.md"))]
PAGES: Final = ("README.md", *(path.relative_to(ROOT).as_posix() for path in _FILES))
_BLOCK: Final = re.compile(r'^( *)```(\w+)(?: title="(\S+)")?\n(.*?)^\1```$', re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Block:
    """A fenced code block; `title="fleet.toml"` after its language names the file that it shows."""

    page: str
    language: str
    file: str
    text: str

    @property
    def commands(self) -> list[str]:
        """The commands in a shell block, with continuation lines joined and comments removed."""
        lines = re.sub(r"\\\n *", "", self.text).splitlines()
        return [line.partition(" #")[0].strip() for line in lines if line.strip() and not line.startswith("#")]


def blocks(page: str, language: str = "") -> Iterator[Block]:
    """Yield a page's dedented code blocks in order, optionally for one language."""
    for indent, found, file, text in _BLOCK.findall((ROOT / page).read_text()):
        if language in {"", found}:
            yield Block(page, found, file, re.sub(f"^{indent}", "", text, flags=re.MULTILINE))


def commands(page: str) -> list[str]:
    """Return the commands in a page's shell blocks."""
    return [command for block in blocks(page, "sh") for command in block.commands]


def pattern_of(shown: str) -> str:
    """Match a line of output, whatever its numbers and column widths. An ellipsis stands for anything."""
    parts = (re.split(r"\d[\d.,]*", part) for part in shown.split("…"))
    pattern = ".*".join(r"\d[\d.,]*".join(map(re.escape, texts)) for texts in parts)
    return re.sub(r"(\\ )+", r"\\s+", pattern)


def section(page: str, heading: str) -> str:
    """Return the text between `## heading` and the next such heading."""
    _, _, rest = (ROOT / page).read_text().partition(f"\n## {heading}\n")
    return rest.partition("\n## ")[0]


def rows(markdown: str) -> list[list[str]]:
    """The cells of all table rows."""
    return [re.split(r" *\| *", line.strip("| ")) for line in markdown.splitlines() if line.startswith("|")]


def links(page: str) -> list[tuple[Path, str]]:
    """The files and headings that a page links to."""
    text = re.sub(r"```.*?```", "", (ROOT / page).read_text(), flags=re.DOTALL)
    targets = [target for target in re.findall(r"\]\(([^)\s]+)\)", text) if "://" not in target]
    parts = [target.partition("#") for target in targets]
    here = ROOT / page
    return [((here.parent / path).resolve() if path else here, anchor) for path, _, anchor in parts]


def anchors(path: Path) -> set[str]:
    """Return the anchors that GitHub generates for a file's headings."""
    headings = re.findall(r"^#+ (.+)$", path.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}
