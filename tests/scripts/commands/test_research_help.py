"""Commands and options for research come last in `--help`, in their own section."""

import pytest

from bitfleet import cli
from bitfleet.commands import table
from bitfleet.commands.table import RESEARCH

WORDS = {"": "compare simulate", **table._RESEARCH_VERBS, **table._RESEARCH_OPTIONS}


@pytest.mark.scenario
@pytest.mark.parametrize("command", WORDS)
def test_research_has_the_last_section(command, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "160")
    with pytest.raises(SystemExit):
        cli.main([*command.split(), "--help"])
    title, *rows = capsys.readouterr().out.rpartition("╭")[2].splitlines()
    assert RESEARCH in title
    listed = {row.split()[1].removeprefix("--").replace("-", "_") for row in rows if row[2:3].strip(" ─")}
    assert listed == set(WORDS[command].split())
