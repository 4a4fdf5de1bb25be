"""Lets commands share groups of options: a parameter whose type is a dataclass stands for that class's fields."""

from collections.abc import Callable
from copy import copy
from dataclasses import is_dataclass
from functools import wraps
from inspect import Parameter, Signature, isfunction, signature
from typing import Annotated, Any, get_args


def with_groups(command: Callable[..., None]) -> Callable[..., None]:
    """Wrap a command for typer, replacing each group with its options.

    A parameter of the type `Annotated[T, make]` is a group too: it stands for the parameters of the function `make`.
    A dataclass may have a `PANEL`, the heading of its options in the help.
    """

    @wraps(command)
    def called(**values: Any) -> None:
        _call(command, values)

    options = _options(command)
    called.__signature__ = Signature(options)  # type: ignore[attr-defined]
    called.__annotations__ = {option.name: option.annotation for option in options}
    return called


def _group(parameter: Parameter) -> Callable[..., Any] | None:
    (make,) = getattr(parameter.annotation, "__metadata__", [parameter.annotation])
    return make if isfunction(make) or (isinstance(make, type) and is_dataclass(make)) else None


def _options(function: Callable[..., Any]) -> list[Parameter]:
    found = []
    for parameter in signature(function).parameters.values():
        group = _group(parameter)
        found += _options(group) if group else [parameter.replace(kind=Parameter.KEYWORD_ONLY)]
    panel = getattr(function, "PANEL", "")
    return [_in_panel(option, panel) for option in found] if panel else found


def _in_panel(option: Parameter, panel: str) -> Parameter:
    kind, shared = get_args(option.annotation)
    (own := copy(shared)).rich_help_panel = panel
    return option.replace(annotation=Annotated[kind, own])


def _call(function: Callable[..., Any], values: dict[str, Any]) -> Any:
    groups = {name: _group(parameter) for name, parameter in signature(function).parameters.items()}
    return function(**{name: _call(group, values) if group else values[name] for name, group in groups.items()})
