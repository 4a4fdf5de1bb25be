"""The reference of all commands, from their help. What several commands share is described once, and linked."""

import inspect
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields
from itertools import groupby
from textwrap import dedent
from typing import Any, Final, NamedTuple

from rich.text import Text

from bitfleet.aggregator.config import Config
from bitfleet.aggregator.jobs.job import Job
from bitfleet.cli import command_of
from bitfleet.commands.table import COMMANDS, OF_THE_AGENT
from bitfleet.common.spelling import spell
from docs.markdown import prose, table

COMMON: Final[Mapping[str, Mapping[str, tuple[str, ...]]]] = {
    "fleet-options": {"status": ("--state", "--url", "--job")},
    "device-selection": {"explain": ("device",), "device release": ("devices", "--group", "--dry-run", "--yes")},
    "agent-options": {"run": ("--config", "--state", "--device", "--aggregator", "--meter")},
    "output": {"status": ("--json",), "doctor": ("--json",), "model check": ("--json",)},
}
"""The anchor of each table of common options, and the commands that its rows are taken from."""
_SUMMARIES: Final = frozenset(entry.summary for entry in COMMANDS.values())
"""Help that the overview already shows."""
_EXAMPLE: Final = re.compile(r"( +\S|bitfleet )")
"""The start of a line of help that is to be typed."""
_BEFORE_EXAMPLES: Final = frozenset({"Example:", "Examples:", "For example:"})
_VALUES: Final = {"int": "N", "integer": "N", "float": "NUMBER", "path": "PATH", "file": "PATH", "directory": "PATH"}
"""What stands for the value of an option, by the name of its type."""


class Row(NamedTuple):
    """The cells that describe an argument or option."""

    written: str
    default: str
    meaning: str


_HEAD: Final = Row("argument or option", "default", "meaning")


def parts(_page: str) -> dict[str, str]:
    commands = every_command()
    tables = {}
    described = dict(_settings_of(commands[spell("serve")]))
    for anchor, sources in COMMON.items():
        rows = [_row_of(commands[spell(name)], option) for name, options in sources.items() for option in options]
        described |= dict.fromkeys(rows, f"#{anchor}")
        tables[anchor] = _table_of([next(alike) for _, alike in groupby(rows, lambda row: row.written)])
    return {"overview": _overview(), **tables, "commands": "\n\n".join(_sections(commands, described))}


def _settings_of(serve: Any) -> Iterator[tuple[Row, str]]:
    """Yield each option that sets the key of the same name, with the link to that key's table."""
    for settings, link in ((Config, "settings.md#aggregator"), (Job, "settings.md#job")):
        options = {f"--{field.name.replace('_', '-')}" for field in fields(settings)}
        yield from ((_row(each), link) for each in serve.params if each.opts[0] in options)


def every_command() -> dict[str, Any]:
    """Return Click's commands by their full names, in the order of the page."""
    return dict(each for name, entry in COMMANDS.items() for each in _with_verbs(spell(name), command_of(entry)))


def _with_verbs(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    yield name, command
    for verb, below in getattr(command, "commands", {}).items():
        if not below.hidden:
            yield from _with_verbs(f"{name} {verb}", below)


def _overview() -> str:
    rows = (
        [_link(spell(name)), entry.summary, f"`{entry.extra}`", "yes" if name in OF_THE_AGENT else ""]
        for name, entry in COMMANDS.items()
    )
    return table(["command", "purpose", "extra", "in the agent's package"], rows)


def _link(command: str) -> str:
    return f"[`{command}`]({_anchor(command)})"


def _anchor(command: str) -> str:
    return "#" + command.replace(" ", "-")


def _sections(commands: Mapping[str, Any], common: Mapping[Row, str]) -> Iterator[str]:
    described = dict(common)
    first_names: dict[tuple[object, ...], str] = {}
    for name, command in commands.items():
        level = "##" if len(name.split()) == 2 else "###"
        yield f"{level} {name}"
        parameters = [each for each in command.params if not each.hidden]
        first_name = first_names.setdefault((command.help, *map(_row, parameters)), name)
        if first_name != name:
            yield f"The same as {_link(first_name)}."
            continue
        if command.help not in _SUMMARIES:
            yield from _help(name, command.help or "", has_verbs=hasattr(command, "commands"))
        yield from _parameters(parameters, described)
        for each in parameters:
            described.setdefault(_row(each), _anchor(name))


def _parameters(parameters: list[Any], described: Mapping[Row, str]) -> Iterator[str]:
    """Yield a table of the parameters that are new, and a sentence that links to the others."""
    has_order = sum(map(_is_argument, parameters)) > 1
    rows = []
    linked: defaultdict[str, list[str]] = defaultdict(list)
    for each in parameters:
        row = _row(each)
        if row not in described or (has_order and _is_argument(each)):
            rows.append(row)
        else:
            linked[described[row]].append(row.written if _is_argument(each) else f"`{each.opts[0]}`")
    if rows:
        yield _table_of(rows)
    if linked:
        links = ", ".join(f"[{', '.join(names)}]({target})" for target, names in linked.items())
        yield f"Also takes {links}." if rows else f"Takes {links}."


def _table_of(rows: list[Row]) -> str:
    if any(row.default for row in rows):
        return table(_HEAD, rows)
    return table((_HEAD.written, _HEAD.meaning), ((row.written, row.meaning) for row in rows))


def _is_argument(parameter: Any) -> bool:
    return bool(parameter.param_type_name == "argument")


def _help(name: str, text: str, *, has_verbs: bool) -> Iterator[str]:
    """Yield the paragraphs of a help text, with consecutive examples in one block."""
    plain = Text.from_markup(inspect.cleandoc(text), emoji=False).plain
    paragraphs = []
    for paragraph in plain.split("\n\n"):
        first, _, rest = paragraph.partition("\n")
        paragraphs.append(rest if first in _BEFORE_EXAMPLES else paragraph)
    for is_example, group in groupby(filter(None, paragraphs), lambda each: bool(_EXAMPLE.match(each))):
        if is_example:
            lines = "\n".join(map(dedent, group)).splitlines()
            if examples := lines if has_verbs else _without_own_examples(name, lines):
                yield "\n".join(["```text", *examples, "```"])
        else:
            yield from map(prose, group)


def _without_own_examples(name: str, examples: list[str]) -> list[str]:
    """Keep the examples that involve other commands. The guides and `--help` show the rest."""
    return [line for line in examples if not re.fullmatch(rf"{name}( .*)?", line)]


def _row_of(command: Any, option: str) -> Row:
    (parameter,) = (each for each in command.params if option in each.opts)
    return _row(parameter)


def _row(parameter: Any) -> Row:
    meaning = prose(Text.from_markup(parameter.help or "", emoji=False).plain)
    if choices := getattr(parameter.type, "choices", ()):
        meaning += f" One of {_listed(choices)}."
    if variables := parameter.envvar:
        meaning += f" Variable: {_listed([variables] if isinstance(variables, str) else variables)}."
    return Row(_written(parameter), _default(parameter), meaning.strip())


def _listed(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _written(parameter: Any) -> str:
    if _is_argument(parameter):
        name = parameter.metavar or parameter.name.upper()
        return f"`{name}`" if parameter.nargs == 1 else f"`{name.rstrip('.…')}…`"
    if parameter.is_flag:
        return _listed([*parameter.opts, *parameter.secondary_opts])
    value = parameter.metavar or _VALUES.get(parameter.type.name.split()[0], "TEXT")
    return _listed(f"{option} {value}" for option in parameter.opts)


def _default(parameter: Any) -> str:
    if parameter.required:
        return "required"
    if isinstance(parameter.show_default, str):
        return prose(parameter.show_default)
    default = parameter.default
    if not parameter.show_default or default is None or default is False or default in ("", (), []):
        return ""
    if default is True:
        return "on"
    return _listed(map(str, default)) if isinstance(default, list | tuple) else f"`{default}`"
