"""What the manual says about versions and the older programs is true of this source."""

import re
from importlib import import_module
from typing import Any

import pytest
from bitfleet.commands.table import expanded, spelling
from support.commands.documents import PAGES, ROOT, rows, section
from typer.main import get_command

from export import source_version
from protocol.wire.release import release_of

PAGE = "docs/guides/upgrade.md"
OLDER = {"aggregator": "aggregator.cli", "edge": "edge.commands.app", "export": "export.cli"}


def test_the_page_names_the_version_that_a_build_prints(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("BITFLEET_VERSION", raising=False)
    release = release_of(source_version.version())
    assert f"prints `{release}.DATE.TIME`" in section(PAGE, "Which version do I have?")


def test_examples_name_a_release_of_the_changelog() -> None:
    releases = re.findall(r"^## ([\d.]+),", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    manual = "".join((ROOT / page).read_text() for page in PAGES)
    examples = re.findall(r"(?:bitfleet[a-z-]*[-_:]|VERSION=)(\d+\.\d+\.\d+)", manual)
    assert examples
    assert set(examples) <= set(releases)


@pytest.mark.parametrize("program", OLDER)
def test_an_older_command_works_after_bitfleet_unless_the_page_translates_it(program: str) -> None:
    group: Any = get_command(import_module(OLDER[program]).app)
    table = rows(section(PAGE, "Older programs"))
    for name, command in group.commands.items():
        current = spelling(program, name)
        if not command.hidden and expanded(name) != current.split():
            assert [f"`bitfleet-{program} {name}`", f"`bitfleet {current}`"] in table
