"""`bitfleet device installations`: which file each device runs, and has run."""

from typing import Annotated

import typer

from bitfleet.aggregator.api.client import query
from bitfleet.aggregator.api.views import Time
from bitfleet.aggregator.api.views.installations import InstallationView, installation_table
from bitfleet.aggregator.commands.console import Server, device_path, parse_time, show_list
from bitfleet.aggregator.commands.state_options import JsonOption
from bitfleet.common.terminal import say


def installations(
    device: Annotated[
        str, typer.Argument(metavar="[DEVICE]", help="List all files of this device.", show_default=False)
    ] = "",
    *,
    at: Annotated[
        float | None,
        typer.Option(parser=parse_time, metavar="TIME", help="Only what ran at this time, such as '2026-11-03 14:30'."),
    ] = None,
    server: Server,
    as_json: JsonOption = False,
) -> None:
    """Show which model file each device runs or has run, with its SHA-256, and since when.

    On the device, 'bitfleet agent save-model' writes the file that has this SHA-256. --json prints all of its digits.

    [bold]bitfleet device installations pi-kitchen[/bold]

    [bold]bitfleet device installations --at '2026-11-03 14:30'[/bold]
    """
    found = server.every(query(f"{device_path(server, device) if device else ''}/installations", at=at))
    if found or as_json:
        show_list(found, InstallationView, installation_table, as_json=as_json)
    elif at is None:
        say("No model has been installed yet.")
    else:
        say(f"The record has nothing for {Time(at, 'at')}: it begins later.")
