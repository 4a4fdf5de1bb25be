"""The files, links and command options mentioned in the README and docs/ exist."""

import re
import shlex
from pathlib import Path

import pytest
from support.commands.documents import PAGES, ROOT, anchors, commands, links
from support.commands.helped import helped

GROUPS = {"user", "agents", "flash", "device", "model", "job", "service", "agent"}
"""Commands that have subcommands."""
COMMANDS = sorted({command for page in PAGES for command in commands(page)})


def test_the_readme_shows_all_commands() -> None:
    first_words = {command.split()[0] for command in commands("README.md")}
    assert first_words >= {"scripts/demo", "scripts/test", "bitfleet"}


def test_commands_have_the_options_that_pages_give_them(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    options: dict[tuple[str, ...], set[str]] = {}
    for command in (command for command in COMMANDS if command.startswith("bitfleet")):
        program, subcommand, *rest = shlex.split(command, comments=True)
        words = (program, subcommand, *rest[: subcommand in GROUPS and program != "bitfleet-export"])
        options.setdefault(words, set()).update(word for word in rest if word.startswith("--"))
    for words, given in options.items():
        shown = helped(monkeypatch, capsys, *words)
        assert [option for option in given if option not in shown] == [], words


@pytest.mark.parametrize("command", [command for command in COMMANDS if command.startswith("scripts/")])
def test_a_script_exists_and_knows_its_options(command: str) -> None:
    script, *rest = shlex.split(command.partition(" | ")[0], comments=True)
    assert (ROOT / script).stat().st_mode & 0o111
    library = ROOT / "scripts" / "lib"
    studies = Path(script).parent.name == "reproduce"
    installed = ROOT / "scripts" / "bitfleet" / Path(script).name.replace("simulate", "simulation")
    folder = library / "reproduce" if studies else installed if installed.is_dir() else library / Path(script).name
    files = folder.glob("*.py") if folder.is_dir() else [folder.with_suffix(".py")]
    source = "".join(file.read_text() for file in files if file.exists())
    for option in (word for word in rest if word.startswith("--")):
        assert option in source or f"{option.removeprefix('--')}:" in source


@pytest.mark.parametrize("document", [*PAGES, "CONTRIBUTING.md"])
def test_every_file_that_a_document_names_exists(document: str) -> None:
    text = (ROOT / document).read_text()
    named = re.findall(r"`((?:protocol|edge|export|aggregator|tests|scripts|docs)/[\w./-]+)`", text)
    missing = [name for name in named if not (ROOT / name).exists()]
    assert missing == []


@pytest.mark.parametrize("page", PAGES)
def test_links_lead_to_files_and_headings_that_exist(page: str) -> None:
    for path, anchor in links(page):
        assert path.exists(), f"{page} links to {path}"
        assert not anchor or anchor in anchors(path), f"{page} links to {path.name}#{anchor}"


def test_the_readme_lists_every_page() -> None:
    linked = {path for path, _ in links("README.md")}
    assert [page for page in PAGES[1:] if ROOT / page not in linked] == []
