"""The settings file that the user puts on a card: `bitfleet.toml` in the root of the boot partition.

    aggregator = "https://10.0.0.2:8700"
    token = "bf1.…"              # from bitfleet token, or asked for by bitfleet flash
    device = "pi-kitchen"        # default: the hostname

    [settings]                   # any key of edge.toml
    data = "/home/pi/pictures"

The partition is FAT, readable by anyone who has the card, so the token is removed from it at the first boot.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Self

from bitfleet.common.spelling import spell
from bitfleet.common.text_files import NotText, toml_of
from bitfleet.edge.settings.checks import ConfigError, unknown
from bitfleet.edge.settings.config import parse_config
from bitfleet.protocol.wire.membership import is_placeholder

NAME: Final = "bitfleet.toml"
KEYS: Final = ("aggregator", "token", "device", "settings")


@dataclass(frozen=True, slots=True)
class BootFile:
    """The validated file. `settings` holds further keys of edge.toml. Raises ConfigError for an invalid value."""

    aggregator: str
    token: str
    device: str = ""
    settings: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if len(self.token.split()) != 1 or not self.token.isprintable():
            expected = f"what '{spell('token')}' prints on the aggregator, without spaces or line breaks"
            raise ConfigError(f"token: expected {expected}")
        if is_placeholder(self.token):
            raise ConfigError(
                f"token: {self.token} only stands for one: '{spell('token')}' on the aggregator prints it"
            )
        parse_config(self.values)

    @property
    def values(self) -> dict[str, Any]:
        """Everything except the token, as keys of edge.toml."""
        named = {"aggregator": self.aggregator} | ({"device": self.device} if self.device else {})
        return {**self.settings, **named}

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Read the file. Raises ConfigError if it is not TOML, or a key or value is wrong."""
        try:
            values = toml_of(data)
        except NotText as error:
            raise ConfigError(f"{NAME}: {error}") from error
        try:
            return cls._checked(values)
        except ConfigError as error:
            raise ConfigError(f"{NAME}: {error}") from error

    @classmethod
    def _checked(cls, values: dict[str, Any]) -> Self:
        for key in values:
            if key not in KEYS:
                raise unknown(key, KEYS)
        for key in ("aggregator", "token"):
            if key not in values:
                raise ConfigError(f"{key} is missing")
        settings = values.pop("settings", {})
        if not isinstance(settings, dict):
            raise ConfigError(f"settings = {settings!r}: expected a table, [settings]")
        return cls(**{key: str(value) for key, value in values.items()}, settings=settings)

    def dump(self) -> bytes:
        named = {"aggregator": self.aggregator, "token": self.token} | ({"device": self.device} if self.device else {})
        text = to_toml(named) + (f"\n[settings]\n{to_toml(self.settings)}" if self.settings else "")
        return text.encode()


def to_toml(values: Mapping[str, Any]) -> str:
    """Format values as TOML, one line each. Dates become strings."""
    return "".join(f"{key} = {_inline(value)}\n" for key, value in values.items())


def _inline(value: Any) -> str:
    """Scalars look the same in TOML and JSON, except for DEL."""
    if isinstance(value, dict):
        return f"{{{', '.join(f'{_inline(key)} = {_inline(each)}' for key, each in value.items())}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_inline, value))}]"
    return json.dumps(value, ensure_ascii=False, default=str).replace("\x7f", r"\u007f")
