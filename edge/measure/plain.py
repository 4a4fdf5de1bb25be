"""Builds dataclasses from JSON, and checks each value against its annotation."""

from dataclasses import fields, is_dataclass
from enum import StrEnum
from math import isfinite
from types import NoneType, UnionType
from typing import Any, Final, TypeVar, get_args, get_origin, get_type_hints

ADDED_LATER: Final = {"optional": True}
"""Marks a field that older files of measurements lack."""
T = TypeVar("T")


class PlainError(ValueError):
    """A value has the wrong type. The message gives the field, its value and what was expected."""


def from_plain(kind: type[T], value: Any) -> T:
    """Build a dataclass from a JSON object, using its annotations. The inverse is `dataclasses.asdict`.

    Unknown keys are ignored, since a later version may have more. Raises PlainError.
    """
    return _convert(kind, value, "document")


def _convert(kind: Any, value: Any, where: str) -> Any:
    """Convert a value to its annotated type: an optional, a uniform tuple, a string-keyed dict or a single value."""
    origin = get_origin(kind)
    inner = get_args(kind)
    if origin is UnionType:
        return None if value is None and NoneType in inner else _convert(inner[0], value, where)
    if origin is tuple:
        return tuple(_convert(inner[0], item, f"{where}[{n}]") for n, item in enumerate(_expect(list, value, where)))
    if origin is dict:
        return {key: _convert(inner[1], item, f"{where}.{key}") for key, item in _expect(dict, value, where).items()}
    return _single(kind, value, where)


def _single(kind: Any, value: Any, where: str) -> Any:
    if is_dataclass(kind):
        return _dataclass(kind, _expect(dict, value, where), where)
    if kind is float:
        return _finite(_expect((int, float), value, where), where)
    if issubclass(kind, StrEnum):
        return _member(kind, value, where)
    return _expect(kind, value, where)


def _dataclass(kind: Any, value: dict[str, Any], where: str) -> Any:
    hints = get_type_hints(kind)
    names = [each.name for each in fields(kind) if each.name in value or each.metadata != ADDED_LATER]
    for name in names:
        if name not in value:
            raise PlainError(f"{where} has no {name!r}: expected {', '.join(names)}")
    try:
        return kind(**{name: _convert(hints[name], value[name], f"{where}.{name}") for name in names})
    except PlainError:
        raise
    except ValueError as error:  # a dataclass checks its own bounds
        raise PlainError(f"{where}: {error}") from error


def _member(kind: type[StrEnum], value: Any, where: str) -> StrEnum:
    try:
        return kind(value)
    except ValueError as error:
        raise PlainError(f"{where} is {value!r}: expected one of {', '.join(kind)}") from error


def _finite(value: float, where: str) -> float:
    """Reject NaN and Infinity, which are not JSON but which Python's parser accepts."""
    if not isfinite(value):
        raise PlainError(f"{where} is {value}: expected a finite number")
    return float(value)


def _expect(kind: type | tuple[type, ...], value: Any, where: str) -> Any:
    """Return `value` if it has this type. A bool does not count as a number."""
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        kinds = kind if isinstance(kind, tuple) else (kind,)
        expected = " or ".join(each.__name__ for each in kinds)
        raise PlainError(f"{where} is {str(value)[:60]!r}: expected {expected}")
    return value
