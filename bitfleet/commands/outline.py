"""The commands' options without their code, so that help and completion import no numerical library.

`scripts/docs` writes `outline.json` from the real commands.
"""

import json
from collections.abc import Callable, Mapping
from datetime import datetime
from enum import Enum
from functools import cache
from inspect import Parameter, Signature
from pathlib import Path
from typing import Annotated, Any, Final

import typer

FILE: Final = Path(__file__).with_suffix(".json")
_TYPES: Final = {"boolean": bool, "int": int, "float": float, "path": Path, "file": Path, "datetime": datetime}
"""By the first word of Click's name for them. All others are shown as text."""
_SETTINGS: Final = ("help", "metavar", "envvar", "show_default", "rich_help_panel")

Outline = Mapping[str, Any]


@cache
def read_outlines() -> dict[str, Outline]:
    outlines: dict[str, Outline] = json.loads(FILE.read_bytes())
    return outlines


def is_command(outlines: Mapping[str, Outline], words: list[str]) -> bool:
    """Whether the words name a command or a noun, and nothing else."""
    for word in words:
        if word not in outlines:
            return False
        outlines = outlines[word].get("commands", {})
    return True


def add_command(app: typer.Typer, name: str, outline: Outline, **settings: Any) -> None:
    """Add a command or a noun that has the outline's options, and does nothing."""
    settings = {"help": outline["help"], "rich_help_panel": outline.get("rich_help_panel")} | settings
    if "commands" not in outline:
        app.command(name, **settings)(_stub_with_parameters(outline["parameters"]))
        return
    app.add_typer(noun := typer.Typer(), name=name, **settings)
    for verb, inner in outline["commands"].items():
        add_command(noun, verb, inner)


def _stub_with_parameters(parameters: list[Outline]) -> Callable[..., None]:
    def command(**_: object) -> None:
        pass

    signature = [_declared_parameter(each) for each in parameters]
    command.__signature__ = Signature(signature)  # type: ignore[attr-defined]
    command.__annotations__ = {each.name: each.annotation for each in signature}
    return command


def _declared_parameter(outline: Outline) -> Parameter:
    kinds: list[Any] = [_TYPES.get(name, str) for name in outline["types"]]
    if "choices" in outline:
        kinds = [Enum("Choice", {choice: choice for choice in outline["choices"]}, type=str)]
    kind = kinds[0] if len(kinds) == 1 else tuple[*kinds]  # type: ignore[valid-type]
    kind = list[kind] if outline.get("repeats") else kind  # type: ignore[valid-type]
    settings = {key: outline[key] for key in (*_SETTINGS, "min", "max", "formats") if key in outline}
    declared = typer.Option(*outline["options"], **settings) if "options" in outline else typer.Argument(**settings)
    default = Parameter.empty if outline.get("required") else outline.get("default")
    return Parameter(outline["name"], Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[kind, declared])


# --- Describing a real command, as Click has it ---


def outline_of(command: Any) -> Outline:
    found = {"help": command.help, "rich_help_panel": _text_or_none(command.rich_help_panel)}
    if hasattr(command, "commands"):
        return found | {"commands": {name: outline_of(each) for name, each in command.commands.items()}}
    return found | {"parameters": [_outline_of_parameter(each) for each in command.params]}


def _outline_of_parameter(parameter: Any) -> Outline:
    kind = parameter.type
    found = {key: getattr(parameter, key) for key in ("name", *_SETTINGS)}
    found["types"] = [each.name.split()[0].removesuffix("eger") for each in getattr(kind, "types", [kind])]
    found |= {key: getattr(kind, key, None) for key in ("min", "max", "formats", "choices")}
    found["required"] = parameter.required or None
    found["repeats"] = parameter.multiple or parameter.nargs == -1 or None
    default = parameter.default
    if not callable(default):
        found["default"] = default.value if isinstance(default, Enum) else default
    if parameter.param_type_name == "option":
        opposite = "".join(f"/{name}" for name in parameter.secondary_opts)
        found["options"] = [parameter.opts[0] + opposite, *parameter.opts[1:]]
    return {key: value for key, value in found.items() if value is not None}


def _text_or_none(value: object) -> str | None:
    """Typer has a placeholder for what was not given."""
    return value if isinstance(value, str) else None
