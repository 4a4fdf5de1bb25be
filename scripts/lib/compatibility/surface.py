"""Describes the public interface of this checkout, and finds what it lacks compared with an earlier version.

    python scripts/lib/compatibility/surface.py SURFACE.json…    prints one line for each thing that is missing

`scripts/golden --snapshot COMMIT` writes such files.
"""

import json
import sys
import tempfile
import warnings
from collections.abc import Iterable, Iterator
from dataclasses import MISSING, fields
from importlib import import_module
from inspect import Parameter, isclass, isfunction, signature
from math import isinf
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import typer

NETWORK: Final = "cnn4:width=0.25,input=1x28x28,classes=10"

Surface = dict[str, dict[str, Any]]


def surface() -> Surface:
    return {
        "commands": commands(),
        "routes": routes(),
        "settings": settings(),
        "python": {"bitfleet": python_api()},
    }


def missing(earlier: Surface) -> Iterator[str]:
    """Yield a line for everything that an earlier version offered and this checkout lacks."""
    yield from _missing_commands(earlier["commands"])
    yield from _missing_routes(earlier["routes"])
    yield from _missing_settings(earlier["settings"])
    yield from _missing_names(earlier["python"]["bitfleet"])


def as_json(surface: Surface) -> str:
    """JSON with a line for each entry, for readable diffs."""
    parts = []
    for part, entries in surface.items():
        lines = (f"{json.dumps(name)}: {json.dumps(entry)}" for name, entry in entries.items())
        parts.append(f"{json.dumps(part)}: {{\n" + ",\n".join(lines) + "}")
    return "{" + ",\n".join(parts) + "}\n"


def commands() -> dict[str, list[str]]:
    """The long options of every command."""
    from bitfleet import cli  # noqa: PLC0415
    from bitfleet.commands.table import COMMANDS  # noqa: PLC0415

    found = {}

    def visit(name: str, command: Any) -> None:
        parameters = command.get_params(command.make_context(name, [], resilient_parsing=True))
        options = {option for parameter in parameters for option in (*parameter.opts, *parameter.secondary_opts)}
        found[name] = sorted(option for option in options if option.startswith("--"))
        for below, subcommand in getattr(command, "commands", {}).items():
            visit(f"{name} {below}", subcommand)

    visit("bitfleet", typer.main.get_command(cli._overview()))  # noqa: SLF001
    for name, entry in COMMANDS.items():  # the overview only lists them
        visit(f"bitfleet {name}", cli.command_of(entry))
    return found


def _missing_commands(earlier: dict[str, list[str]]) -> Iterator[str]:
    now = commands()
    for name, options in earlier.items():
        if name not in now:
            yield f"command {name}"
        else:
            yield from _lacks(f"command {name}", options, now[name])


def routes() -> dict[str, dict[str, Any]]:
    """Return the parameters and response fields of every route, by method and path."""
    from bitfleet.aggregator.api.app import build_app  # noqa: PLC0415

    alone: Any = SimpleNamespace(fleet=SimpleNamespace(peers=None))  # only requests need more
    description = build_app(alone).openapi()
    schemas = description["components"]["schemas"]

    def fields_of(schema: dict[str, Any]) -> list[str]:
        if "$ref" in schema:
            schema = schemas[schema["$ref"].rsplit("/", 1)[1]]
        return fields_of(schema["items"]) if schema.get("type") == "array" else sorted(schema.get("properties", {}))

    return {
        f"{method.upper()} {path}": {
            "parameters": sorted(parameter["name"] for parameter in route.get("parameters", [])),
            "answers": {
                status: fields_of(body["schema"])
                for status, answer in route["responses"].items()
                for body in answer.get("content", {}).values()
                if status.startswith("2") and "schema" in body
            },
        }
        for path, methods in description["paths"].items()
        for method, route in methods.items()
    }


def _missing_routes(earlier: dict[str, dict[str, Any]]) -> Iterator[str]:
    now = routes()
    for name, route in earlier.items():
        if name not in now:
            yield f"route {name}"
            continue
        yield from _lacks(f"route {name}: parameters", route["parameters"], now[name]["parameters"])
        for status, answer in route["answers"].items():
            yield from _lacks(f"route {name}: answer {status}", answer, now[name]["answers"].get(status, []))


def settings() -> dict[str, dict[str, Any]]:
    """Return each setting with its default, if that default can be written in a settings file."""
    from bitfleet.aggregator.config import Config  # noqa: PLC0415
    from bitfleet.aggregator.jobs.job import Job  # noqa: PLC0415
    from bitfleet.edge.settings.config import Config as EdgeConfig  # noqa: PLC0415

    def defaults(config: type[Any]) -> dict[str, Any]:
        found = {field.name: _plain(field.default) for field in fields(config) if field.default is not MISSING}
        return {key: value for key, value in found.items() if value not in (None, [], "")}

    return {"aggregator": defaults(Config), "job": defaults(Job), "edge": defaults(EdgeConfig)}


def _plain(value: Any) -> Any:
    if isinstance(value, tuple | frozenset):
        return [_plain(each) for each in value]
    return value if value is None or isinstance(value, bool | int | float | str) else str(value)


def _missing_settings(earlier: dict[str, dict[str, Any]]) -> Iterator[str]:
    from bitfleet.aggregator.config import load  # noqa: PLC0415
    from bitfleet.edge.settings.config import read_config  # noqa: PLC0415

    job = f'[job]\narchitecture = "{NETWORK}"\n'
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "settings.toml"
        for part, keys in earlier.items():
            for key, value in keys.items():
                line = f"{key} = {_toml(value)}\n"
                file.write_text({"aggregator": line + job, "job": job + line, "edge": line}[part])
                try:
                    read_config(file) if part == "edge" else load(file, environment={})
                except Exception as error:  # noqa: BLE001  # whatever it is, the program stops
                    yield f"setting {line.strip()} of {part}: {error}"


def _toml(value: Any) -> str:
    return "inf" if isinstance(value, float) and isinf(value) else json.dumps(value)


def python_api() -> dict[str, Any]:
    """The names in `bitfleet.__all__`: functions with their arguments, and classes with their methods."""
    package = import_module("bitfleet")
    found: dict[str, Any] = {}
    for name in package.__all__:
        value = getattr(package, name)
        found[name] = _public_methods(value) if isclass(value) else _named_parameters(value)
    return found


def _public_methods(owner: type) -> dict[str, list[str]]:
    """The parameters of each method. A property has none."""
    methods: dict[str, list[str]] = {}
    for name, member in vars(owner).items():
        if name[0] == "_" and name != "__init__":
            continue
        if isinstance(member, property):
            methods[name] = []
        elif isfunction(member) or isinstance(member, classmethod | staticmethod):
            methods[name] = _named_parameters(getattr(owner, name))
    return methods


def _named_parameters(function: Any) -> list[str]:
    variadic = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
    parameters = signature(function).parameters.values()
    return [parameter.name for parameter in parameters if parameter.name != "self" and parameter.kind not in variadic]


def _missing_names(earlier: dict[str, Any]) -> Iterator[str]:
    package = import_module("bitfleet")
    for name, members in earlier.items():
        if not hasattr(package, name):
            yield f"name bitfleet.{name}"
        elif isinstance(members, list):
            yield from _missing_arguments(f"bitfleet.{name}", getattr(package, name), members)
        else:
            for method, arguments in (members or {}).items():
                if hasattr(getattr(package, name), method):
                    function = getattr(getattr(package, name), method)
                    yield from _missing_arguments(f"bitfleet.{name}.{method}", function, arguments)
                else:
                    yield f"name bitfleet.{name}.{method}"


def _missing_arguments(name: str, function: Any, earlier: list[str]) -> Iterator[str]:
    try:
        parameters = signature(function).parameters
    except (TypeError, ValueError):  # it has none to show: a property, or compiled
        return
    if not any(parameter.kind is Parameter.VAR_KEYWORD for parameter in parameters.values()):
        yield from _lacks(f"name {name}: arguments", earlier, parameters)


def _lacks(what: str, earlier: Iterable[str], now: Iterable[str]) -> Iterator[str]:
    if gone := sorted(set(earlier) - set(now)):
        yield f"{what}: {', '.join(gone)}"


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    for file in map(Path, sys.argv[1:]):
        for line in missing(json.loads(file.read_text(encoding="utf-8"))):
            print(f"{file}: {line}")
