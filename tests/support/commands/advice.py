"""Finds the commands that a text advises, and checks them against the real command line."""

import re
from collections.abc import Iterator
from functools import cache
from typing import Any

from bitfleet import cli
from bitfleet.commands.table import COMMANDS
from bitfleet.common.spelling import places

VALUE = "VALUE"
"""Stands for a value that a message inserts."""
WORDS = r"(?P<words>[a-z][a-z-]*(?![\w/=-])(?: (?!bitfleet)[^\s'`\[,;()|<#]+)*)"
_SPELLED = re.compile(rf"(?:['`\]>(]|: |\| |^ *|sudo |[Rr]un |with )bitfleet {WORDS}", re.MULTILINE)
"""Elsewhere, "bitfleet" is the subject of a sentence."""
_OLDER = re.compile(r"(?<![\w/.=-])(?<!-u )(?<!-fu )bitfleet-(aggregator|edge|export) ([a-z][a-z-]*)(?![\w/=-])")
_OLDER_VERBS = {"infer", "devices", "models", "model", "start"}


@cache
def command_of(word: str) -> Any:
    return cli.command_of(COMMANDS[word])


def advised(text: str) -> Iterator[str]:
    """Yield what follows `bitfleet` in each command of a text."""
    return (found["words"] for found in _SPELLED.finditer(text))


def older_commands(text: str) -> list[str]:
    """List the commands of the three older programs in a text. Units and packages of the same names are none."""
    return [found[0] for found in _OLDER.finditer(text) if found[2] in _OLDER_VERBS or places(found[2])]


def objection(line: str) -> str:
    """Say what is wrong with the words after `bitfleet`. Arguments, and any prose after them, are not checked."""
    first, *rest = (word.rstrip(".:") for word in line.split())
    if first not in COMMANDS:
        return f"write {places(first)[0]}" if places(first) else f"no command {first}"
    command = command_of(first)
    while hasattr(command, "commands") and rest and re.fullmatch("[a-z][a-z-]*", rest[0]):
        if rest[0] not in command.commands:
            return f"no subcommand {rest[0]}"
        command = command.commands[rest.pop(0)]
    options = {"--help", *(name for each in command.params for name in (*each.opts, *each.secondary_opts))}
    given = (word.partition("=")[0] for word in rest if word.startswith("--"))
    return next((f"no option {option}" for option in given if option not in options and VALUE not in option), "")
