"""Tables fit the terminal without breaking words, and their text is never interpreted as control codes."""

import io
import sys

import pytest
from rich.console import Console
from rich.text import Text

from bitfleet.common.number_formats import plural
from bitfleet.common.status_line import spinner
from bitfleet.common.terminal import Table, console, say
from bitfleet.protocol.text import printable

REASON = "refused twice: the lens is dirty, and every second picture is of the inside of the cupboard"
HOSTILE = [
    "[/bold]",
    "[red on red]hidden[/]",
    ":bomb:",
    "a\x1b]0;title\x07b",
    "a\x9b31mb",
    "one\ntwo",
    "abc\u202edef",
    "\u2066a\u2069",
    "pi\u200d-1",
    "\u3164",
    "\udcff",
]
ORDINARY = ["Küche", "台所\u3000窓", "مطبخ", "می\u200cخواهم", "क्\u200dष", "👩\u200d💻", "❤️\u200d🔥", "« salle »", "1️⃣"]


def drawn(table: Table, width: int) -> list[str]:
    out = io.StringIO()
    Console(file=out, width=width).print(table)
    return out.getvalue().splitlines()


def fleet() -> Table:
    table = Table("device", "status", "pictures", "budget J/day", "reason", "seen")
    table.add_row("raspberrypi-kitchen-02", "online", "499", "mains", REASON, "7 s ago")
    table.add_row("pi", "offline, quarantined", "12,000", "40", "", "never")
    return table


@pytest.mark.parametrize("width", [40, 60, 80, 100, 120, 200])
def test_no_word_is_broken_and_nothing_is_left_out(width: int) -> None:
    lines = drawn(fleet(), width)
    assert max(map(len, lines)) <= width
    words = " ".join(lines).replace(":", " ").split()
    for word in f"raspberrypi-kitchen-02 quarantined 499 12,000 mains never device J/day {REASON}".split():
        assert word.rstrip(":") in words


def test_with_enough_space_a_row_is_one_line() -> None:
    header, first, second = drawn(fleet(), 200)
    assert header.split() == ["device", "status", "pictures", "budget", "J/day", "reason", "seen"]
    assert first.index("499") + 3 == second.index("12,000") + 6 == header.index("pictures") + 8, "numbers end together"
    assert first.index(REASON) == header.index("reason")


def test_without_enough_space_the_last_columns_move_below_with_their_names() -> None:
    lines = drawn(fleet(), 60)
    assert lines[0].split() == ["device", "status", "pictures"]
    assert any(line.startswith("    reason: refused twice") for line in lines)
    assert any("seen: 7 s ago" in line for line in lines)
    assert not any("reason:" in line for line in lines[-2:]), "what is empty is not named"


def test_a_column_without_a_value_takes_no_space() -> None:
    table = Table("round", "note")
    table.add_row("1", "")
    assert drawn(table, 80) == ["round", "    1"]


@pytest.mark.parametrize("width", [20, 200])
@pytest.mark.parametrize("text", HOSTILE)
def test_untrusted_text_stays_text(text: str, width: int) -> None:
    table = Table("device", "state")
    table.add_row("pi", text)
    shown = " ".join(drawn(table, width)[1:])
    assert "".join(printable(text).split()) in "".join(shown.split())
    assert shown.isprintable()


@pytest.mark.parametrize("text", ORDINARY)
def test_ordinary_text_of_any_language_stays_as_it_is(text: str) -> None:
    assert printable(text) == text


def test_a_row_is_a_line_in_a_file_however_long_it_is(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    table = Table("device", "reason")
    table.add_row("pi", "x" * 200_000)
    console().print(table)
    assert capsys.readouterr().out.count("\n") == 2


def test_only_this_program_sets_colours() -> None:
    table = Table("verdict")
    table.add_row(Text("fail", "red"))
    out = io.StringIO()
    Console(file=out, force_terminal=True, color_system="standard", width=20).print(table)
    assert "\x1b[31mfail" in out.getvalue()


def test_piped_output_is_as_wide_as_necessary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    assert console().width > 10_000
    monkeypatch.setenv("COLUMNS", "80")
    assert console().width == 80


def test_a_message_is_one_line_whatever_is_in_it(capsys: pytest.CaptureFixture[str]) -> None:
    say("no folder '[old]/x\ny'", label="error", style="red", stderr=True)
    assert capsys.readouterr().err == "error: no folder '[old]/x\\ny'\n"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True

    def lines(self) -> list[str]:
        """Return what stays on the screen of each line."""
        return [Text.from_ansi(line.rpartition("\x1b[2K")[2]).plain for line in self.getvalue().split("\n")]


def terminal_of(monkeypatch: pytest.MonkeyPatch, columns: int) -> Terminal:
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stderr", terminal := Terminal())
    return terminal


def test_a_terminal_gets_whole_words_and_commands_that_can_be_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = terminal_of(monkeypatch, 30)
    say("too few pictures, so run 'bitfleet model list' or see /a/path/that/is/longer/than/a/line", stderr=True)
    say("bitfleet serve --data 'my own pictures' --lan", label="for a fleet", stderr=True)
    say("  bitfleet run --token 0123456789 --data pictures", stderr=True)
    assert terminal.lines() == [
        *("too few pictures, so run", "'bitfleet model list' or see", "/a/path/that/is/longer/than/a/line"),
        *("for a fleet:", "bitfleet serve --data \\", "'my own pictures' --lan"),
        *("  bitfleet run --token 0123456789 --data pictures", ""),
    ]


def test_a_number_stays_with_its_unit(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = terminal_of(monkeypatch, 16)
    say("range 89 to 96 %. It takes 10 ms, at 2 sites", stderr=True)
    assert terminal.lines() == ["range 89 to", "96 %. It takes", "10 ms, at 2", "sites", ""]


def test_a_spinner_stays_below_warnings_and_a_download_leaves_no_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = terminal_of(monkeypatch, 80)
    with spinner(console(stderr=True), lambda: "working"):
        for percent in (10, 100):
            print(f"\rmodel: {percent}%", end="", file=sys.stderr, flush=True)
        print(file=sys.stderr)
        say("few pictures", label="warning", stderr=True)
    assert terminal.lines()[0] == "warning: few pictures"
    assert not any("100%" in line for line in terminal.lines())


def test_one_is_singular() -> None:
    assert [plural(count, "epoch") for count in (0, 1, 2, 1000)] == ["0 epochs", "1 epoch", "2 epochs", "1,000 epochs"]
