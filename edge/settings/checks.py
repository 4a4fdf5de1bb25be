"""Checks for the values in a settings file. Each returns the value, or raises ValueError with what it expected."""

import math
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from bitfleet.common.urls import without_secrets
from bitfleet.protocol.errors import LocalProtocolError, NeedsPerson

Checks = Mapping[str, Callable[[Any], Any]]
SECRET: Final = frozenset({"source", "command", "mqtt", "post", "run", "when", "camera", "more"})
"""Settings whose values are never shown. Cameras and web hooks take passwords in any part of a URL."""


class ConfigError(NeedsPerson):
    """A setting is invalid. The message gives the key, the value unless it is `SECRET`, and what was expected."""


def checked(values: Mapping[str, Any], checks: Checks, table: str = "") -> dict[str, Any]:
    """Check all values of a table. `table` is the prefix of its keys in messages. Raises ConfigError."""
    found = {}
    for key, value in values.items():
        if key not in checks:
            raise ConfigError(f"{table}{unknown(key, checks)}")
        try:
            found[key] = checks[key](value)
        except (ValueError, LocalProtocolError) as error:
            shown = "" if key in SECRET else f" = {without_secrets(value)}"
            raise ConfigError(f"{table}{key}{shown}: {error}") from None
    return found


def unknown(key: str, known: Collection[str]) -> ConfigError:
    """Return the error for a key that is not in `known`, suggesting the closest match."""
    from difflib import get_close_matches  # noqa: PLC0415 (only needed after a typo)

    near = get_close_matches(key, known, n=1)
    hint = f"did you mean {near[0]}?" if near else f"known keys: {', '.join(known)}"
    return ConfigError(f"{key}: no such setting; {hint}")


def flag(value: Any) -> bool:
    if not isinstance(value, bool):
        raise ValueError("expected true or false")  # noqa: TRY004 (like any other invalid value)
    return value


def real(low: float, high: float, unit: str) -> Callable[[Any], float]:
    def check(value: Any) -> float:
        if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
            raise ValueError(f"expected a number in {unit}")
        if not low <= value <= high:
            raise ValueError(f"expected {low:g} to {high:g} {unit}")
        return float(value)

    return check


def integer(low: int, high: int, unit: str) -> Callable[[Any], int]:
    def check(value: Any) -> int:
        if type(value) is not int or not low <= value <= high:
            raise ValueError(f"expected a whole number from {low} to {high} {unit}")
        return value

    return check


def words(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list | tuple) or not all(isinstance(word, str) and "\0" not in word for word in value):
        raise ValueError('expected a list of strings, like ["one", "two"]')
    return tuple(value)
