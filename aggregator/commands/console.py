"""Shared by the aggregator's commands: options, the client, output, and changing several devices."""

import json
import os
import re
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any
from unicodedata import normalize
from urllib.parse import quote, urlencode

import typer
from rich.console import RenderableType

from bitfleet.aggregator.api.client import Client, ClientError, find
from bitfleet.aggregator.api.views import Columns, Json, cell_of, some_of
from bitfleet.aggregator.api.views.models import rung_namer
from bitfleet.aggregator.storage.state_dir import likely_state_dir
from bitfleet.common.number_formats import plural
from bitfleet.common.terminal import Table, console, say

JobOption = Annotated[str, typer.Option(metavar="NAME", help="The job, if the fleet has several.")]
StateOption = Annotated[
    Path,
    typer.Option(
        "--state",
        help="State folder of an aggregator on this machine; address and token are read from it.",
        envvar="BITFLEET_STATE",
        default_factory=likely_state_dir,
        show_default="the running aggregator's if there is only one, else ~/.local/state/bitfleet",
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON for scripts.")]
VerboseOption = Annotated[bool, typer.Option("--verbose", "-v", help="Show all details.")]
UrlOption = Annotated[str | None, typer.Option("--url", help="URL of an aggregator on another machine.")]
DeviceArgument = Annotated[str, typer.Argument(help="Id of the device, or its name.")]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
DevicesArgument = Annotated[list[str] | None, typer.Argument(help="Ids or names of devices.", show_default=False)]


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
    found = server.every(query("/devices", name=wanted))
    ids = [row["id"] for row in found if wanted in {row["id"], row.get("display_name")}]
    if not ids and re.fullmatch(r"[a-z0-9-]{1,64}", wanted) is None:
        raise ClientError(f"device {device!r} is not known")
    return ids[0] if ids else wanted


def query(path: str, **parameters: object) -> str:
    """Append the parameters that are not None to a path of the API."""
    return f"{path}?{urlencode({name: value for name, value in parameters.items() if value is not None})}"


def fleet_rung_namer(server: Client, job: str) -> Callable[[str], str]:
    """Return a function that adds the pixels to the job's rungs in a text."""
    return rung_namer(server.get(query("/ladder", job=job)).get("architecture"))


def device_path(server: Client, device: str) -> str:
    """The path of a device in the HTTP API."""
    return f"/devices/{quote(id_of(server, device), '')}"


def confirm_irreversible(question: str, *, yes: bool) -> None:
    """Exit unless the user agrees. Scripts and background jobs cannot answer, and so are not asked."""
    if not yes and _has_user():
        typer.confirm(f"This cannot be undone. {question}", abort=True, err=True)


def _has_user() -> bool:
    if sys.stdin is None or not sys.stdin.isatty():
        return False
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:  # it is not the controlling terminal, so reading cannot stop this process
        return True


def table_of(rows: Iterable[Json], columns: Columns) -> Table:
    table = Table(*columns)
    for row in rows:
        table.add_row(*(str(cell_of(row, column)) for column in columns.values()))
    return table


def bar(value: float, largest: float, limit: float | None = None, width: int = 12) -> str:
    """Draw a value as a bar, with a vertical line at its limit, or at the end if the limit is beyond the scale."""
    cells = ["█" if place < max(1, round(width * value / largest)) else "·" for place in range(width)]
    if limit is not None:
        cells.insert(min(width, round(width * limit / largest)), "│")
    return "".join(cells)


def show(answer: Any, table: Columns | Callable[[Any], RenderableType], *, as_json: bool) -> None:
    """Print a response as a table or as JSON."""
    if as_json:
        print(json.dumps(answer, indent=2))
    else:
        console().print(table(answer) if callable(table) else table_of(answer, table))


@dataclass(frozen=True, kw_only=True)
class Bulk:
    """The options of commands that change several devices."""

    groups: Annotated[
        list[str] | None, typer.Option("--group", help="All devices of this group; may be given several times.")
    ] = None
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the effect and change nothing.")] = False
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Change several devices without asking.")] = False
    server: Server

    def split(self, arguments: list[str] | None) -> tuple[list[str], str | None]:
        """Split the arguments into devices and a trailing value, which is optional for a single device."""
        if not arguments or (len(arguments) == 1 and not self.groups):
            return arguments or [], None
        return arguments[:-1], arguments[-1]

    def change(self, devices: list[str] | None, change: Json, one: str, several: str) -> None:
        self.send(devices, "/bulk/change", {"change": change}, one, several)

    def send(self, devices: list[str] | None, path: str, body: Json, one: str, several: str) -> None:
        """Make a change; `one` and `several` say what happened, after the names of the devices."""
        if not (devices or self.groups):
            raise typer.BadParameter("name at least one device, or give --group")
        body = body | {"devices": devices or [], "groups": self.groups or []}
        is_single = len(body["devices"]) == 1 and not self.groups
        asks = self.dry_run or (sys.stdin.isatty() and not (self.yes or is_single))
        preview = self._confirmed(path, body) if asks else None
        answer = self.server.post(path, body)
        ids = [effect["device"] for effect in answer["effects"]]
        say(f"{some_of(body['devices'] if is_single else ids)} {one if len(ids) == 1 else several}")
        shows_effect = body.get("change", {}).get("action") in {"set_budget", "set_rung"}
        if is_single and not shows_effect and all(effect["before"] == effect["after"] for effect in answer["effects"]):
            answer["summary"] = []
        if answer != preview:
            _show_effect(answer)

    def _confirmed(self, path: str, body: Json) -> Json:
        """Show and return the preview; exit unless the user wants the change."""
        preview: Json = self.server.post(path, body | {"dry_run": True})
        ids = [effect["device"] for effect in preview["effects"]]
        say(f"{plural(len(ids), 'device')}: {some_of(ids, 20)}")
        _show_effect(preview)
        if self.dry_run:
            say("Dry run: nothing was changed.")
            raise typer.Exit
        typer.confirm("Continue?", abort=True)
        return preview


def _show_effect(answer: Json) -> None:
    for line in answer["summary"]:
        say(line)
    for line in answer["warnings"]:
        say(line, label="warning", style="yellow")
