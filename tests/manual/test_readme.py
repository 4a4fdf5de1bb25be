"""The files, links and command options mentioned in the README and docs/ exist."""

import re
import shlex
from pathlib import Path

import pytest
from support.commands.advice import advised, objection, older_commands
from support.commands.documents import PAGES, ROOT, anchors, commands, links

INDEX = "docs/README.md"
COMMANDS = sorted({command for page in PAGES for command in commands(page)})


def test_the_readme_shows_all_commands() -> None:
    first_words = {command.split()[0] for command in commands("README.md")}
    assert first_words >= {"scripts/demo", "scripts/test", "bitfleet"}


@pytest.mark.parametrize("page", PAGES)
def test_the_commands_that_a_page_names_exist_with_their_options(page: str) -> None:
    prose = re.sub(r"```.*?```", "", (ROOT / page).read_text(), flags=re.DOTALL)
    inline = [" ".join(code.split()) for code in re.findall(r"`([^`]+)`", prose)]
    lines = [line for text in (*commands(page), *inline) for line in advised(text)]
    wrong = [f"bitfleet {line}: {why}" for line in lines if (why := objection(line))]
    assert wrong == []


def test_only_the_guide_to_upgrading_names_the_commands_of_the_older_programs() -> None:
    files = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    naming = [file.name for file in files if older_commands(file.read_text())]
    assert naming == ["upgrade.md"]


@pytest.mark.parametrize("command", [command for command in COMMANDS if command.startswith("scripts/")])
def test_a_script_exists_and_knows_its_options(command: str) -> None:
    script, *rest = shlex.split(command.partition(" | ")[0], comments=True)
    assert (ROOT / script).stat().st_mode & 0o111
    library = ROOT / "scripts" / "lib"
    studies = Path(script).parent.name == "reproduce"
    folder = library / "reproduce" if studies else library / Path(script).name
    files = [*folder.rglob("*.py"), folder.with_suffix(".py")]
    for program in re.findall(r"bitfleet/[\w/]+(?=\.py)", (ROOT / script).read_text()):
        files += ROOT.glob(f"{program}*.py")  # with the file of its options, if it has one
    source = "".join(file.read_text() for file in files if file.exists())
    for option in (word for word in rest if word.startswith("--")):
        assert option in source or f"{option.removeprefix('--')}:" in source


@pytest.mark.parametrize("document", [*PAGES, INDEX, "CONTRIBUTING.md"])
def test_every_file_that_a_document_names_exists(document: str) -> None:
    text = (ROOT / document).read_text()
    named = re.findall(r"`((?:protocol|edge|export|aggregator|tests|scripts|docs)/[\w./-]+)`", text)
    missing = [name for name in named if not (ROOT / name).exists()]
    assert missing == []


@pytest.mark.parametrize("page", [*PAGES, INDEX])
def test_links_lead_to_files_and_headings_that_exist(page: str) -> None:
    for path, anchor in links(page):
        assert path.exists(), f"{page} links to {path}"
        assert not anchor or anchor in anchors(path), f"{page} links to {path.name}#{anchor}"


def test_the_index_lists_every_page() -> None:
    linked = {path for path, _ in links(INDEX)}
    assert [page for page in (ROOT / "docs").rglob("*.md") if page not in {*linked, ROOT / INDEX}] == []
