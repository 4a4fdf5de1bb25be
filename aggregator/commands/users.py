"""Commands that control access: users, join tokens, the approval of devices, and the audit log."""

import json
import sys
from datetime import datetime, timedelta
from itertools import islice
from typing import Annotated, Final
from urllib.parse import quote

import typer

from bitfleet.aggregator.api.client import parse, query
from bitfleet.aggregator.api.views import outcomes
from bitfleet.aggregator.api.views.audit import ACTIONS, AuditView, Only, audit_as_csv, audit_table
from bitfleet.aggregator.api.views.members import (
    ApplicantView,
    TokenAnswer,
    TokenView,
    UserView,
    applicant_table,
    token_table,
    user_table,
)
from bitfleet.aggregator.commands.console import DeviceArgument, Server, id_of, report, show_list
from bitfleet.aggregator.commands.invitation import invitation
from bitfleet.aggregator.commands.option_groups import with_groups
from bitfleet.aggregator.commands.state_options import JsonOption
from bitfleet.aggregator.roles import Role
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import say

ENTRIES_SHOWN: Final = 50
LARGEST_PAGE: Final = 1000
DAY: Final = ["%Y-%m-%d"]
UserArgument = Annotated[str, typer.Argument(help="Name of the user.")]


def add(
    name: UserArgument,
    *,
    role: Annotated[
        str, typer.Option(help="viewer reads, operator also runs the fleet, admin may do everything.")
    ] = Role.VIEWER.value,
    server: Server,
) -> None:
    """Create a token for a user.

    The token is shown only once. To use it on another machine, set BITFLEET_TOKEN to it, and BITFLEET_URL to the
    aggregator's address.

    [bold]bitfleet service user add grace --role operator[/bold]
    """
    print(parse(TokenAnswer, server.post("/users", {"name": name, "role": role})).token)


def users(server: Server, as_json: JsonOption = False) -> None:
    """List the users that have a token."""
    show_list(server.get("/users"), UserView, user_table, as_json=as_json)


def remove(name: UserArgument, server: Server) -> None:
    """Revoke a user's token."""
    server.delete(f"/users/{quote(name, '')}")
    report(outcomes.user_removed(name))


user = typer.Typer(no_args_is_help=True, help="Give people and programs tokens for the HTTP API, and revoke them.")
for command in (add, users, remove):
    user.command("list" if command is users else None)(with_groups(command))


def applicants(server: Server, as_json: JsonOption = False) -> None:
    """List devices waiting for approval (approve = "manual"), with the fingerprints of their keys."""
    show_list(server.get("/applicants"), ApplicantView, applicant_table, as_json=as_json)


def approve(device: DeviceArgument, server: Server) -> None:
    """Approve a pending device.

    [bold]bitfleet device approve pi-07[/bold]
    """
    applicants = server.read_all(ApplicantView, "/applicants")
    server.post(f"/applicants/{quote(device, '')}/approve")
    report(outcomes.approved(device, was_rejected=any(each.rejected for each in applicants if each.device == device)))


def reject(device: DeviceArgument, server: Server) -> None:
    """Reject a pending device. Its agent stops, and it can apply again with another token."""
    server.post(f"/applicants/{quote(device, '')}/reject")
    report(outcomes.rejected(device))


def token(
    *,
    server: Server,
    uses: Annotated[int, typer.Option(help="How many devices may join with it.")] = 1,
    ttl: Annotated[float, typer.Option(help="Seconds until it expires.")] = 3600.0,
    group: Annotated[str, typer.Option(help="Group for the devices that join with this token.")] = "",
    note: Annotated[str, typer.Option(help=f"A note that '{spell('tokens')}' shows.")] = "",
    revoke: Annotated[
        str | None, typer.Option(help=f"Revoke this token instead; '{spell('tokens')}' lists them.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Create a join token for new devices. It is shown only once.

    [bold]bitfleet token --uses 6 --ttl 86400 --group kitchen[/bold]

    [bold]bitfleet token --revoke 5f3c09a2b1d4[/bold]
    """
    if revoke is not None:
        server.delete(f"/tokens/{quote(revoke, '')}")
        report(outcomes.token_revoked(revoke))
        return
    secret = server.join_token(uses=uses, ttl_s=ttl, note=note, group=group)
    print(json.dumps({"token": secret}) if as_json else secret)
    if sys.stdout.isatty() and not as_json:
        for line in ("On the device, run:", *invitation(server, secret)):
            say(line, stderr=True)


def tokens(server: Server, as_json: JsonOption = False) -> None:
    """List valid join tokens with their remaining uses and expiry. Their secrets are not shown."""
    show_list(server.get("/tokens"), TokenView, token_table, as_json=as_json)


# --- the audit log ---


def audit(
    *,
    last: Annotated[
        int | None, typer.Option(help="Number of entries.", min=1, show_default=f"{ENTRIES_SHOWN}; all with --csv")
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
    most = min(last or (sys.maxsize if csv else ENTRIES_SHOWN), sys.maxsize)
    days = {"since": since and _midnight(since), "until": until and _midnight(until, days_later=1)}
    wanted = {"who": who, "device": device and id_of(server, device), "action": action, "only": only, **days}
    entries = list(
        islice(server.rows(query("/audit", newest_first="true", limit=min(most, LARGEST_PAGE), **wanted)), most)
    )
    if csv:
        sys.stdout.buffer.write(audit_as_csv(parse(AuditView, entry) for entry in entries))
    elif entries or as_json:
        show_list(entries, AuditView, audit_table, as_json=as_json)
    else:
        say("No matching entry.")


def _midnight(day: datetime, days_later: int = 0) -> float:
    try:
        return (day + timedelta(days_later)).timestamp()
    except (OverflowError, ValueError) as error:
        raise typer.BadParameter(f"the date {day.date()} is out of range") from error
