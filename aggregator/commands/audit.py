"""The command `bitfleet service audit`."""

import sys
import time
from datetime import datetime, timedelta
from itertools import islice
from typing import Annotated, Final

import typer
from rich.console import RenderableType

from bitfleet.aggregator.api.views import Json, some_of
from bitfleet.aggregator.api.views.audit import (
    ACTIONS,
    Only,
    action_verb,
    audit_as_csv,
    describe_details,
    entry_objects,
)
from bitfleet.aggregator.commands.console import JsonOption, Server, id_of, query, show
from bitfleet.common.terminal import Table

SHOWN: Final = 50
PAGE: Final = 1000
DAY: Final = ["%Y-%m-%d"]


def audit(
    *,
    last: Annotated[
        int | None, typer.Option(help="Number of entries.", min=1, show_default=f"{SHOWN}; all with --csv")
    ] = None,
    who: Annotated[str, typer.Option(help="Only what this user or device did.")] = "",
    device: Annotated[str, typer.Option(help="Only entries about this device.")] = "",
    action: Annotated[str, typer.Option(help="Only this action, such as set_budget or sign_in.")] = "",
    only: Annotated[
        Only | None,
        typer.Option(help="Only what people did, what devices did, or what was rejected."),
    ] = None,
    since: Annotated[datetime | None, typer.Option(help="First day.", formats=DAY, metavar="YYYY-MM-DD")] = None,
    until: Annotated[datetime | None, typer.Option(help="Last day.", formats=DAY, metavar="YYYY-MM-DD")] = None,
    csv: Annotated[bool, typer.Option("--csv", help="Print CSV for spreadsheets.")] = False,
    server: Server,
    as_json: JsonOption = False,
) -> None:
    """Show who did what, newest first.

    [bold]bitfleet service audit --who grace --since 2026-11-01[/bold]

    [bold]bitfleet service audit --device pi-kitchen --csv[/bold]
    """
    if csv and as_json:
        raise typer.BadParameter("give either --csv or --json")
    if action and action not in ACTIONS:
        raise typer.BadParameter(f"--action {action}: expected one of {', '.join(ACTIONS)}")
    most = min(last or (sys.maxsize if csv else SHOWN), sys.maxsize)
    days = {"since": since and _midnight(since), "until": until and _midnight(until, days_later=1)}
    wanted = {"who": who, "device": device and id_of(server, device), "action": action, "only": only, **days}
    entries = list(islice(server.rows(query("/audit", newest_first="true", limit=min(most, PAGE), **wanted)), most))
    if csv:
        sys.stdout.buffer.write(audit_as_csv(entries))
    else:
        show(entries, _table, as_json=as_json)


def _midnight(day: datetime, days_later: int = 0) -> float:
    try:
        return (day + timedelta(days_later)).timestamp()
    except (OverflowError, ValueError) as error:
        raise typer.BadParameter(f"the date {day.date()} is out of range") from error


def _table(entries: list[Json]) -> RenderableType:
    if not entries:
        return "No matching entry."
    table = Table("when", "who", "action", "object", "outcome", "details", "role")
    for row in entries:
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(row["at"]))
        did = action_verb(row["action"])
        to = some_of(entry_objects(row))
        table.add_row(when, row["who"], did, to, row["outcome"], describe_details(row["detail"]), row["role"])
    return table
