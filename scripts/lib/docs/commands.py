"""The reference of all commands, from their help. What several commands share is described once, and linked."""

import inspect
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields
from itertools import groupby
from typing import Any, Final, NamedTuple

from rich.text import Text

from bitfleet.aggregator.config import Config
from bitfleet.aggregator.jobs.job import Job
from bitfleet.cli import command_of
from bitfleet.commands.table import COMMANDS, OF_THE_AGENT
from bitfleet.common.spelling import spell
from docs.markdown import bullets, prose, table, wrapped

COMMON: Final[Mapping[str, Mapping[str, tuple[str, ...]]]] = {
    "fleet-options": {"status": ("--state", "--url", "--job")},
    "device-selection": {"explain": ("device",), "device release": ("devices", "--group", "--dry-run", "--yes")},
    "agent-options": {"run": ("--config", "--state", "--device", "--aggregator", "--meter")},
    "output": {"status": ("--json",), "doctor": ("--json",), "model check": ("--json",)},
}
"""The anchor of each list of common options, and the commands that its rows are taken from."""
IN_FULL: Final = frozenset(map(spell, ("device forget", "model restore", "service install", "simulate")))
"""The guides refer to these commands for details. Of all others, only the first paragraph of the help is shown."""
_EXAMPLE: Final = re.compile(r" +\S|bitfleet |Examples?:|For example:")
"""The start of a paragraph of help that is to be typed."""
_VALUES: Final = {"int": "N", "integer": "N", "float": "NUMBER", "path": "PATH", "file": "PATH", "directory": "PATH"}
"""What stands for the value of an option, by the name of its type."""


class Row(NamedTuple):
    """An argument or option as it is typed, and its description."""

    written: str
    meaning: str


def parts(_page: str) -> dict[str, str]:
    commands = every_command()
    lists = {}
    described = dict(_settings_of(commands[spell("serve")]))
    for anchor, sources in COMMON.items():
        rows = [_row_of(commands[spell(name)], option) for name, options in sources.items() for option in options]
        described |= dict.fromkeys(rows, f"#{anchor}")
        lists[anchor] = _list_of(next(alike) for _, alike in groupby(rows, lambda row: row.written))
    return {"overview": _overview(), **lists, "commands": "\n\n".join(_sections(commands, described))}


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
    by_extra: defaultdict[str, list[str]] = defaultdict(list)
    for name, entry in COMMANDS.items():
        by_extra[f"the extra `{entry.extra}`"].append(name)
    by_extra["the agent's package, card or container"] = [name for name in COMMANDS if name in OF_THE_AGENT]
    rows = (
        [source, ", ".join(f"[`{name}`]({_anchor(spell(name))})" for name in names)]
        for source, names in by_extra.items()
    )
    return table(["installed with", "commands"], rows)


def _anchor(command: str) -> str:
    return "#" + command.replace(" ", "-")


def _sections(commands: Mapping[str, Any], common: Mapping[Row, str]) -> Iterator[str]:
    described = dict(common)
    first_names: dict[tuple[object, ...], str] = {}
    inherited: dict[str, list[Any]] = {}
    for name, command in commands.items():
        level = "##" if len(name.split()) == 2 else "###"
        yield f"{level} {name}"
        parameters = _shared_parameters(command)
        first_name = first_names.setdefault((command.help, *map(_row, parameters)), name)
        if first_name != name:
            yield f"The same as [`{first_name}`]({_anchor(first_name)})."
            continue
        inherited[name] = parameters
        of_noun = set(map(_row, inherited.get(name.rpartition(" ")[0], ())))
        own = [each for each in parameters if _row(each) not in of_noun]
        yield from _help(command.help, in_full=name in IN_FULL)
        yield from _parameters(own, described, "Each verb takes" if hasattr(command, "commands") else "Takes")
        for each in own:
            described.setdefault(_row(each), _anchor(name))


def _help(text: str, *, in_full: bool) -> Iterator[str]:
    paragraphs = Text.from_markup(inspect.cleandoc(text), emoji=False).plain.split("\n\n")
    shown = paragraphs if in_full else paragraphs[:1]
    return (wrapped(prose(each)) for each in shown if not _EXAMPLE.match(each))


def _shared_parameters(command: Any) -> list[Any]:
    """Return a command's parameters, or those that all verbs of a noun have."""
    verbs = [_shared_parameters(verb) for verb in getattr(command, "commands", {}).values() if not verb.hidden]
    if not verbs:
        return [each for each in command.params if not each.hidden]
    return [each for each in verbs[0] if all(_row(each) in map(_row, others) for others in verbs)]


def _parameters(parameters: list[Any], described: Mapping[Row, str], lead_in: str) -> Iterator[str]:
    """Describe the parameters that are new, and link to the others."""
    has_order = sum(map(_is_argument, parameters)) > 1
    rows = []
    linked: defaultdict[str, list[str]] = defaultdict(list)
    for each in parameters:
        row = _row(each)
        if row not in described or (has_order and _is_argument(each)):
            rows.append(row)
        else:
            linked[described[row]].append(row.written if _is_argument(each) else f"`{each.opts[0]}`")
    links = ", ".join(f"[{', '.join(names)}]({target})" for target, names in linked.items())
    if rows:
        yield _list_of(rows) + (f"\n{bullets([links])}" if links else "")
    elif links:
        yield wrapped(f"{lead_in} {links}.")


def _list_of(rows: Iterable[Row]) -> str:
    return bullets(f"{row.written}: {row.meaning}" for row in rows)


def _is_argument(parameter: Any) -> bool:
    return bool(parameter.param_type_name == "argument")


def _row_of(command: Any, option: str) -> Row:
    (parameter,) = (each for each in command.params if option in each.opts)
    return _row(parameter)


def _row(parameter: Any) -> Row:
    meaning = prose(Text.from_markup(parameter.help or "", emoji=False).plain)
    if choices := getattr(parameter.type, "choices", ()):
        meaning += f" One of {_listed(choices)}."
    if variables := parameter.envvar:
        meaning += f" Variable: {_listed([variables] if isinstance(variables, str) else variables)}."
    if parameter.required and not _is_argument(parameter):
        meaning += " Required."
    elif default := _default(parameter):
        meaning += f" Default: {default}."
    return Row(_written(parameter), meaning.strip())


def _listed(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _written(parameter: Any) -> str:
    if _is_argument(parameter):
        name = parameter.metavar or parameter.name.upper()
        name = name if parameter.nargs == 1 else f"{name.rstrip('.…')}…"
        return f"`{name}`" if parameter.required or name.startswith("[") else f"`[{name}]`"
    if parameter.is_flag:
        return _listed([*parameter.opts, *parameter.secondary_opts])
    value = parameter.metavar or _VALUES.get(parameter.type.name.split()[0], "TEXT")
    return _listed(f"{option} {value}" for option in parameter.opts)


def _default(parameter: Any) -> str:
    if isinstance(parameter.show_default, str):
        return prose(parameter.show_default)
    default = parameter.default
    if not parameter.show_default or default is None or default is False or default in ("", (), []):
        return ""
    if default is True:
        return "on"
    return _listed(map(str, default)) if isinstance(default, list | tuple) else f"`{default}`"
