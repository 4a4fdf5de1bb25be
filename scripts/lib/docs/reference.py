"""The pages of the reference that have generated parts."""

import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

from bitfleet.cli import command_of
from bitfleet.commands import outline
from bitfleet.commands.table import COMMANDS
from docs import commands, http_api, permissions, python_api, settings
from docs.markdown import MANUAL, filled

FOLDER: Final = MANUAL / "reference"
PAGES: Final[Mapping[str, Callable[[str], Mapping[str, str]]]] = {
    "commands.md": commands.parts,
    "settings.md": settings.parts,
    "python.md": python_api.parts,
    "http.md": http_api.parts,
    "permissions.md": permissions.parts,
}
"""For each page, the function that takes its text and returns its generated parts."""


def generated() -> Iterator[tuple[Path, str]]:
    """Yield each page, with the text that it should have."""
    for name, parts in PAGES.items():
        page = (FOLDER / name).read_text(encoding="utf-8")
        yield FOLDER / name, filled(page, parts(page))
    yield outline.FILE.resolve(), _outline_file_text()


def _outline_file_text() -> str:
    """Return the source of help and completion, with a line for each command."""
    found = {word: outline.outline_of(command_of(entry, word)) for word, entry in COMMANDS.items()}
    lines = (f'"{word}": {json.dumps(each, ensure_ascii=False, default=str)}' for word, each in found.items())
    return "{\n" + ",\n".join(lines) + "\n}\n"
