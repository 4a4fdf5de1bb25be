"""Every command that a message or a help text advises exists, with its options."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from bitfleet import cli
from bitfleet.commands.table import COMMANDS, expanded
from typer.main import get_command

ROOT = Path(__file__).parents[2]
PACKAGES = ("aggregator", "edge", "export", "protocol", "scripts/bitfleet")
PROGRAMS = {
    "bitfleet-aggregator": "aggregator.cli",
    "bitfleet-edge": "edge.commands.app",
    "bitfleet-export": "export.cli",
}
VALUE = "VALUE"
"""Stands for what an f-string inserts."""
_WORDS = r"(?P<words>[a-z][a-z-]*(?![\w/=])(?: (?!bitfleet)[^\s'`\[,;()|]+)*)"
SPELLED = (
    re.compile(rf"(?<![\w/.=-])(?<!-u )(?P<program>bitfleet-(?:aggregator|edge|export)) {_WORDS}"),
    # Elsewhere, "bitfleet" is the subject of a sentence.
    re.compile(rf"(?:['`\]]|: |^ +|\A|sudo |[Rr]un )(?P<program>bitfleet) {_WORDS}", re.MULTILINE),
)
BARE = (
    re.compile(rf"\b(?:[Ss]ee|[Uu]se|[Rr]un|[Tt]ry|with|by|then|you|after|and) '(?!bitfleet){_WORDS}'"),
    re.compile(rf"'(?!bitfleet){_WORDS}' (?:shows|lists|prints|makes|adds|undoes|ends|lifts|retries)\b"),
    re.compile(r"\bUse (?!bitfleet)(?P<words>[a-z]+-[a-z-]+)"),
)
OTHER_PROGRAMS = {"apprise", "apt", "sudo", "pip", "systemctl", "journalctl"}
PROSE = {"aggregator", "writer", "was", "does", "cannot", "wrote", "embedded", "wall"}
"""Words that the patterns take for commands."""


@cache
def command_of(program: str, word: str) -> Any:
    """Return the Click command that `PROGRAM WORD` runs, or None."""
    if program in PROGRAMS:
        return commands_of(program).get(word)
    noun, *below = expanded(word)
    if noun not in COMMANDS:
        return None
    command = cli.command_of(COMMANDS[noun])
    return command.commands[below[0]] if below else command


@cache
def commands_of(program: str) -> dict[str, Any]:
    return get_command(import_module(PROGRAMS[program]).app).commands


def options_of(command: Any) -> set[str]:
    return {"--help", *(name for each in command.params for name in (*each.opts, *each.secondary_opts))}


def objection(program: str, line: str) -> str:
    """Say why a line would be rejected. Its arguments, and any prose after it, are not checked."""
    first, *rest = (word.rstrip(".:") for word in line.split())
    command = command_of(program, first)
    if command is None:
        return f"no command {first}"
    options = options_of(command)
    while hasattr(command, "commands") and rest and re.fullmatch("[a-z][a-z-]*", rest[0]):
        if rest[0] not in command.commands:
            return f"no subcommand {rest[0]}"
        command = command.commands[rest.pop(0)]
        options = options_of(command)
    given = (word.partition("=")[0] for word in rest if word.startswith("--") and VALUE not in word.partition("=")[0])
    return next((f"no option {option}" for option in given if option not in options), "")


def texts(node: ast.AST) -> Iterator[tuple[int, str]]:
    if isinstance(node, ast.JoinedStr):
        yield node.lineno, "".join(part.value if isinstance(part, ast.Constant) else VALUE for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.lineno, node.value
    for child in ast.iter_child_nodes(node):
        if not (isinstance(node, ast.JoinedStr) and isinstance(child, ast.Constant)):
            yield from texts(child)


def advised(text: str) -> Iterator[tuple[str, str]]:
    """Yield the program and the rest of each command in a text."""
    for pattern in (*SPELLED, *BARE):
        for found in pattern.finditer(text):
            if found["words"].split()[0] not in OTHER_PROGRAMS | PROSE:
                yield found.groupdict().get("program", "bitfleet"), found["words"]


def test_every_advised_command_exists() -> None:
    wrong = []
    count = 0
    for path in (path for package in PACKAGES for path in sorted((ROOT / package).rglob("*.py"))):
        for number, text in texts(ast.parse(path.read_text())):
            for program, line in advised(text):
                count += 1
                if why := objection(program, line):
                    wrong.append(f"{path.relative_to(ROOT)}:{number}: {program} {line}: {why}")
    assert not wrong, "\n".join(wrong)
    assert count > 200, "the patterns no longer find the commands"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("To undo it: bitfleet-aggregator unforget pi", "no command unforget"),
        ("'bitfleet job delete door' stops it", "no subcommand delete"),
        ("run bitfleet-edge doctor --fix.", "no option --fix"),
        ("see 'gadgets'", "no command gadgets"),
        ("Use learning-budget for rounds", "no command learning-budget"),
        ("Use training-budget for rounds", ""),
    ],
)
def test_wrong_advice_is_noticed(text: str, expected: str) -> None:
    assert [objection(*each) for each in advised(text)] == [expected]


@pytest.mark.parametrize("program", PROGRAMS)
def test_the_commands_of_the_older_programs_work_after_bitfleet(program: str) -> None:
    shown = [name for name, command in commands_of(program).items() if not command.hidden]
    assert [name for name in shown if command_of("bitfleet", name) is None] == []


def test_an_older_name_runs_the_command_and_a_verb_alone_does_not(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        cli.main(["training-budget", "--help"])
    assert ended.value.code == 0
    assert "bitfleet device training-budget" in capsys.readouterr().out
    assert command_of("bitfleet", "remove") is None
