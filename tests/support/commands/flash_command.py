"""Runs `scripts/flash` as a user would."""

from collections.abc import Mapping
from pathlib import Path

from flash.cli import EXPECTED, app
from typer.testing import CliRunner

AGGREGATOR = ("--aggregator", "https://10.0.0.2:8700")


def flash(*arguments: str | Path, expect: int = 0, sent: str = "", more: Mapping[str, str] | None = None) -> str:
    """Run the command, and return its output and error message."""
    variables = ("BITFLEET_URL", "BITFLEET_TOKEN", "BITFLEET_CA", "BITFLEET_JOIN_TOKEN")
    environment = dict.fromkeys(variables) | {"COLUMNS": "200"} | dict(more or {})
    ran = CliRunner().invoke(app, [str(word) for word in arguments], input=sent, env=environment)
    assert isinstance(ran.exception, (*EXPECTED, SystemExit, type(None))), ran.exception
    assert ran.exit_code == expect, ran.output
    return f"{ran.output}{ran.exception or ''}"
