"""The generated parts of the manual are current."""

import os
import re
import subprocess
import sys
from itertools import accumulate

import pytest
from docs.markdown import bullets, filled, prose
from support.commands.documents import ROOT, section

from docs import commands, settings


@pytest.mark.processes
def test_regenerating_the_reference_and_the_tables_changes_nothing() -> None:
    environment = os.environ | {"PYTHONPATH": str(ROOT / "scripts" / "lib")}
    command = [sys.executable, "-P", "-m", "docs", "--check"]
    ran = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_every_option_is_described_at_its_command_or_where_that_links_to() -> None:
    page = (ROOT / "docs" / "reference" / "commands.md").read_text()
    parts = (each.partition("\n") for each in re.split(r"\n#+ ", page))
    sections = {heading.lower().replace(" ", "-"): text for heading, _, text in parts}
    for name, command in commands.every_command().items():
        text = sections[name.replace(" ", "-")]
        if alias := re.match(r"\nThe same as .*\(#(.+)\)", text):
            text = sections[alias[1]]
        for noun in accumulate(name.split()[:-1], "{}-{}".format):
            text += sections.get(noun, "").partition("Each verb takes")[2]
        for option in (each.opts[0] for each in command.params if each.param_type_name == "option" and not each.hidden):
            link = re.search(rf"`{option}`[^][]*\]\((?P<page>[\w.]*)#(?P<anchor>[\w-]+)\)", text)
            if link and link["page"]:
                key = option.removeprefix("--").replace("-", "_")
                assert f"| `{key}` |" in section(f"docs/reference/{link['page']}", link["anchor"].title())
            else:
                described = sections[link["anchor"]] if link else text
                assert re.search(rf"\n- `{option}[ `]", described), f"{name} {option}"


def test_only_the_marked_part_of_a_page_is_replaced() -> None:
    page = "before\n<!-- scripts/docs: keys -->\nold\n<!-- end -->\nafter\n"
    assert filled(page, {"keys": r"\1"}) == page.replace("old", "\n\\1\n")
    with pytest.raises(ValueError, match="routes"):
        filled(page, {"keys": "", "routes": ""})


def test_a_setting_needs_an_explanation() -> None:
    page = (ROOT / "docs" / "reference" / "settings.md").read_text()
    with pytest.raises(ValueError, match=r"Job: add a row .* \['epochs'\]"):
        settings.parts(page.replace("| `epochs` |", "| `passes` |"))


def test_a_wrapped_line_does_not_start_a_list() -> None:
    word = "w" * 115
    assert bullets([f"{word} or - for stdin"]) == f"- {word}\n  or - for stdin"


def test_help_is_not_taken_for_markup() -> None:
    assert prose("Give --out <file>, or\n  'bitfleet run --once' | *") == (
        r"Give `--out` &lt;file>, or `bitfleet run --once` \| \*"
    )
