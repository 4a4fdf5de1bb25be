"""Gets a command's help in this process, since a new process for each would spend most of its time on imports."""

from importlib.metadata import entry_points

import pytest


def helped(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], *words: str) -> str:
    """The text of `bitfleet … --help`."""
    (entry,) = entry_points(group="console_scripts", name="bitfleet")
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setattr("sys.argv", ["bitfleet", *words, "--help"])
    with pytest.raises(SystemExit) as ended:
        entry.load()()
    shown = capsys.readouterr()
    assert ended.value.code == 0, shown.err
    return shown.out
