"""Commands that control access: users, join tokens and the approval of devices."""

import json
import sys
from typing import Annotated
from urllib.parse import quote

import typer

from bitfleet.aggregator.api.views import Columns
from bitfleet.aggregator.api.views.members import APPLICANTS, TOKENS, USERS
from bitfleet.aggregator.commands.console import DeviceArgument, JsonOption, Server, show
from bitfleet.aggregator.commands.invitation import invitation
from bitfleet.aggregator.commands.option_groups import with_groups
from bitfleet.aggregator.roles import Role
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import say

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
    print(server.post("/users", {"name": name, "role": role})["token"])


def users(server: Server, as_json: JsonOption = False) -> None:
    """List the users that have a token."""
    show(server.get("/users"), USERS, as_json=as_json)


def remove(name: UserArgument, server: Server) -> None:
    """Revoke a user's token."""
    server.delete(f"/users/{quote(name, '')}")
    say(f"the token of {name} is no longer valid")


user = typer.Typer(no_args_is_help=True, help="Give people and programs tokens for the HTTP API, and revoke them.")
for command in (add, users, remove):
    user.command("list" if command is users else None)(with_groups(command))


def applicants(server: Server, as_json: JsonOption = False) -> None:
    """List devices waiting for approval (approve = "manual"), with the fingerprints of their keys."""
    columns: Columns = {**APPLICANTS, "": lambda row: "rejected" if row["rejected"] else "pending"}
    show(server.get("/applicants"), columns, as_json=as_json)


def approve(device: DeviceArgument, server: Server) -> None:
    """Approve a pending device.

    [bold]bitfleet device approve pi-07[/bold]
    """
    server.post(f"/applicants/{quote(device, '')}/approve")
    say(f"{device} is a member of the fleet")


def reject(device: DeviceArgument, server: Server) -> None:
    """Reject a pending device."""
    server.post(f"/applicants/{quote(device, '')}/reject")
    say(f"{device} is rejected")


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
        say(f"token {revoke} is revoked")
        return
    answer = server.post("/tokens", {"uses": uses, "ttl_s": ttl, "note": note, "group": group})
    print(json.dumps(answer) if as_json else answer["token"])
    if sys.stdout.isatty() and not as_json:
        for line in ("On the device, run:", *invitation(server, answer["token"])):
            say(line, stderr=True)


def tokens(server: Server, as_json: JsonOption = False) -> None:
    """List valid join tokens with their remaining uses and expiry. Their secrets are not shown."""
    show(server.get("/tokens"), TOKENS, as_json=as_json)
