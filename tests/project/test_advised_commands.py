"""Every command that a message, a help text or a web page advises exists, with its options, and begins `bitfleet`."""

import ast
import re
from collections.abc import Iterator
from functools import cache

import pytest
from support.commands.advice import VALUE, WORDS, advised, objection, older_commands
from support.commands.documents import ROOT

from bitfleet import cli
from bitfleet.commands.table import OF_THE_AGENT
from bitfleet.common.spelling import spell

PACKAGES = ("aggregator", "edge", "export", "protocol", "bitfleet")
PAGES = {".html", ".j2", ".js", ".json", ".toml"}
"""The endings of the other files whose text users see."""
BARE = (
    re.compile(rf"\b(?:[Ss]ee|[Uu]se|[Rr]un|[Tt]ry|with|by|then|you|after|and) '(?!bitfleet){WORDS}'"),
    re.compile(rf"'(?!bitfleet){WORDS}' (?:shows|lists|prints|makes|adds|undoes|ends|lifts|retries)\b"),
    re.compile(r"\bUse (?!bitfleet)(?P<words>[a-z]+-[a-z-]+)"),
)
"""Commands without the program's name."""
OTHER_PROGRAMS = {"apprise", "apt", "sudo", "pip", "systemctl", "journalctl"}
PROSE = {"aggregator", "writer", "was", "does", "cannot", "wrote", "embedded", "wall"}
"""Words that the patterns take for commands."""


def text_of(node: ast.AST) -> str | None:
    """Return the text of a string, an f-string or a call of `spell`."""
    match node:
        case ast.Constant(str(text)):
            return text
        case ast.JoinedStr(parts):
            return "".join(text_of(part) or VALUE for part in parts)
        case ast.FormattedValue(ast.Call(ast.Name("spell")) as call):
            return text_of(call)
        case ast.Call(ast.Name("spell"), [ast.Constant(command), *arguments]):
            return spell(command, *(text_of(each) or VALUE for each in arguments))
    return None


def texts(node: ast.AST) -> Iterator[tuple[int, str]]:
    if text := text_of(node):
        yield node.lineno, text
    for child in ast.iter_child_nodes(node):
        if not (text and isinstance(child, ast.Constant | ast.FormattedValue)):
            yield from texts(child)
        elif isinstance(child, ast.FormattedValue):
            yield from texts(child.value)


@cache
def every_text() -> list[tuple[str, str]]:
    """The place and text of all strings and pages in the packages."""
    found = []
    for path in (path for package in PACKAGES for path in sorted((ROOT / package).rglob("*"))):
        if path.suffix == ".py":
            lines = texts(ast.parse(path.read_text()))
        elif path.suffix in PAGES and path.name != "outline.json":  # its texts are checked in their sources
            lines = enumerate(path.read_text().splitlines(), 1)
        else:
            continue
        found += [(f"{path.relative_to(ROOT)}:{number}", text) for number, text in lines]
    return found


def commands(text: str) -> list[str]:
    return [line for line in advised(text) if line.split()[0] not in PROSE]


def bare_commands(text: str) -> list[str]:
    found = (each["words"] for pattern in BARE for each in pattern.finditer(text))
    return [line for line in found if line.split()[0] not in OTHER_PROGRAMS | PROSE]


@pytest.mark.smoke
def test_every_advised_command_exists() -> None:
    lines = [(place, line) for place, text in every_text() for line in commands(text)]
    wrong = [f"{place}: bitfleet {line}: {why}" for place, line in lines if (why := objection(line))]
    assert not wrong, "\n".join(wrong)
    assert len(lines) > 300, "the pattern does not find the commands"


@pytest.mark.scenario
def test_every_advised_command_begins_with_bitfleet() -> None:
    stray = [f"{place}: {line}" for place, text in every_text() for line in older_commands(text) + bare_commands(text)]
    assert not stray, "\n".join(stray)


def literal_commands(source: str) -> list[str]:
    """List the commands in strings that do not come from `spell`. A docstring cannot call it."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    strings = (text_of(node) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
    return [line for text in strings if text for line in commands(text)]


@pytest.mark.scenario
def test_one_function_spells_the_commands() -> None:
    assert literal_commands("""def f(): "See 'bitfleet open'."; return "Try 'bitfleet status'." """) == ["status"]
    files = (path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    literal = [f"{path.relative_to(ROOT)}: {line}" for path in files for line in literal_commands(path.read_text())]
    assert not literal, "\n".join(literal)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("To undo it: bitfleet unforget pi", "no command unforget"),
        ("'bitfleet job delete door' stops it", "no subcommand delete"),
        ("run bitfleet doctor --fix.", "no option --fix"),
        ("<code>bitfleet revoke pi</code>", "write device revoke"),
        ("then: sudo bitfleet agent join --token TOKEN", ""),
    ],
)
def test_wrong_advice_is_noticed(text: str, expected: str) -> None:
    assert [objection(line) for line in commands(text)] == [expected]


def test_stray_spellings_are_noticed() -> None:
    ((_, text), _) = texts(ast.parse("""f"use '{spell('revoke', name)}', or bitfleet-edge leave; see 'tokens'" """))
    assert commands(text) == ["device revoke VALUE"]
    assert older_commands(text) == ["bitfleet-edge leave"]
    assert bare_commands(text) == ["tokens"]
    assert older_commands("journalctl -u bitfleet-edge shows it; systemctl restart bitfleet-edge and wait") == []


def test_a_verb_runs_without_its_noun(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        cli.main(["training-budget", "--help"])
    assert ended.value.code == 0
    assert "Usage: bitfleet device training-budget" in capsys.readouterr().out


@pytest.mark.scenario
def test_a_device_says_where_to_run_a_command_that_its_package_lacks() -> None:
    elsewhere = re.compile(r"aggregator|operator|a computer that has all of bitfleet")
    wrong = []
    for place, text in every_text():
        is_part = text.startswith("bitfleet ") or place.endswith(":1")  # of a longer text, or a file's docstring
        if place.startswith("edge/") and not is_part and not elsewhere.search(text):
            wrong += [f"{place}: {line}" for line in commands(text) if line.split()[0] not in OF_THE_AGENT]
    assert not wrong, "\n".join(wrong)
