"""Runs `scripts/flash` as a user would."""

from collections.abc import Mapping
from pathlib import Path

import pytest
from typer.testing import CliRunner

from bitfleet.commands.flash import app
from bitfleet.errors import Error, as_error

AGGREGATOR = ("--aggregator", "https://10.0.0.2:8700")


def flash(*arguments: str | Path, expect: int = 0, sent: str = "", more: Mapping[str, str] | None = None) -> str:
    """Run the command, and return its output and error message."""
    variables = ("BITFLEET_URL", "BITFLEET_TOKEN", "BITFLEET_CA", "BITFLEET_JOIN_TOKEN")
    environment = dict.fromkeys(variables) | {"COLUMNS": "200", "BITFLEET_STATE": "/nonexistent"} | dict(more or {})
    ran = CliRunner().invoke(app, [str(word) for word in arguments], input=sent, env=environment)
    if not isinstance(ran.exception, SystemExit | None):
        with pytest.raises(Error), as_error():
            raise ran.exception
    assert ran.exit_code == expect, ran.output
    return f"{ran.output}{ran.exception or ''}"
