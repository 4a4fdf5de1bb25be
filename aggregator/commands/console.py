"""Shared by the aggregator's commands: options, the client, and output."""

import json
import os
import re
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar
from unicodedata import normalize
from urllib.parse import quote

import typer
from rich.console import Group, RenderableType

from bitfleet.aggregator.api.client import Client, ClientError, find, parse, query
from bitfleet.aggregator.api.views import Table, View
from bitfleet.aggregator.api.views.devices import DeviceView
from bitfleet.aggregator.api.views.members import DEVICE
from bitfleet.aggregator.api.views.models import LadderView
from bitfleet.aggregator.commands.state_options import StateOption
from bitfleet.common import terminal
from bitfleet.common.terminal import console, say, shown
from bitfleet.protocol.model.rungs import RungNamer

if TYPE_CHECKING:
    from bitfleet.aggregator.api.views.outcomes import Outcome

V = TypeVar("V", bound=View)
Row = TypeVar("Row")
Drawing = RenderableType | Table[Any]
MAIN: Final = "main"
"""The job that every fleet has."""
JobOption = Annotated[str, typer.Option(metavar="NAME", help="The job, if the fleet has several.")]
VerboseOption = Annotated[bool, typer.Option("--verbose", "-v", help="Show all details.")]
UrlOption = Annotated[str | None, typer.Option("--url", help="URL of an aggregator on another machine.")]
DeviceArgument = Annotated[str, typer.Argument(help="Id of the device, or its name.")]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]


def client(state: StateOption, url: UrlOption = None) -> Client:
    """Return a client of the aggregator given by the options, the environment or the state folder.

    Raises:
        ClientError: there is none, or the token in the environment cannot be sent.
    """
    return find(url, state, os.environ)


Server = Annotated[Client, client]
"""A parameter of this type stands for the options --state and --url (`option_groups`)."""


def id_of(server: Client, device: str) -> str:
    """The id of a device that was given by its id or display name.

    Raises:
        ClientError: no device has that name and it is not a valid id. Unlisted ids may belong to revoked devices.
    """
    wanted = normalize("NFC", device.strip())
    matching = server.read_all(DeviceView, query("/devices", name=wanted))
    ids = [row.id for row in matching if wanted in {row.id, row.display_name}]
    if not ids and re.fullmatch(DEVICE, wanted) is None:
        raise ClientError(f"device {device!r} is not known")
    return ids[0] if ids else wanted


def fleet_rung_namer(server: Client, job: str) -> RungNamer:
    """Return a function that adds the pixels to the job's rungs."""
    return server.read(LadderView, query("/ladder", job=job)).named


def device_path(server: Client, device: str) -> str:
    """The path of a device in the HTTP API."""
    return f"/devices/{quote(id_of(server, device), '')}"


def parse_time(text: str) -> float:
    """Read an option's Unix time, or a date and time in ISO 8601. One without an offset is local."""
    with suppress(ValueError, OverflowError):
        is_unix = re.fullmatch(r"\d{9,11}(\.\d*)?", text)  # ISO's dates without hyphens have eight digits
        second = float(text) if is_unix else datetime.fromisoformat(text).timestamp()
        if second >= 0:
            return second
    raise typer.BadParameter(f"{text!r}: expected a time such as '2026-11-03 14:30', or seconds since 1970")


def confirm_irreversible(question: str, *, yes: bool) -> None:
    """Exit unless the user agrees. Scripts and background jobs cannot answer, and so are not asked."""
    if not yes and has_user():
        typer.confirm(f"This cannot be undone. {question}", abort=True, err=True)


def has_user() -> bool:
    if sys.stdin is None or not sys.stdin.isatty():
        return False
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:  # it is not the controlling terminal, so reading cannot stop this process
        return True


def bar(value: float, largest: float, limit: float | None = None, width: int = 12) -> str:
    """Draw a value as a bar, with a vertical line at its limit, or at the end if the limit is beyond the scale."""
    cells = ["█" if place < max(1, round(width * value / largest)) else "·" for place in range(width)]
    if limit is not None:
        cells.insert(min(width, round(width * limit / largest)), "│")
    return "".join(cells)


def drawn(table: Table[Row]) -> RenderableType:
    grid = terminal.Table(*(column.title for column in table.columns))
    for row in table.rows:
        grid.add_row(*(str(column.cell(row)) for column in table.columns))
    return Group(grid, *map(shown, table.notes))


def display(content: Drawing) -> None:
    console().print(drawn(content) if isinstance(content, Table) else content)


def print_json(answer: object) -> None:
    print(json.dumps(answer, indent=2))


def show(answer: object, model: type[V], draw: Callable[[V], Drawing], *, as_json: bool) -> None:
    """Print an answer's JSON as it came, or draw it as its model."""
    if as_json:
        print_json(answer)
    else:
        display(draw(parse(model, answer)))


def show_list(rows: list[Any], model: type[V], draw: Callable[[list[V]], Drawing], *, as_json: bool) -> None:
    if as_json:
        print_json(rows)
    else:
        display(draw([parse(model, row) for row in rows]))


def report(outcome: "Outcome") -> None:
    """Say what a command has done."""
    for line in outcome.lines:
        say(line)
    warn(outcome.warnings)


def warn(warnings: Iterable[str], *, stderr: bool = False) -> None:
    for warning in warnings:
        say(warning, label="warning", style="yellow", stderr=stderr)
