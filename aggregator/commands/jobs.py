"""Commands that list, add and remove jobs."""

from typing import Annotated, Final
from urllib.parse import quote

import typer

from bitfleet.aggregator.api.views import Columns
from bitfleet.aggregator.api.views.rounds import round_state
from bitfleet.aggregator.commands.console import JsonOption, Server, show
from bitfleet.aggregator.commands.invitation import invitation
from bitfleet.common.spelling import NETWORKS
from bitfleet.common.terminal import say

JobArgument = Annotated[str, typer.Argument(help="Name of the job: a–z, 0–9 and -.")]
LOADING_S: Final = 1800.0
"""The aggregator may have to download and prepare a network first, on a slow link and a small board."""
JOBS: Final[Columns] = {
    "job": "name",
    "groups": lambda row: ", ".join(row["groups"]) or "all others",
    "network": lambda row: row.get("network", ""),
    "devices": "devices",
    "round": "round",
    "state": lambda row: "paused" if row["paused"] else round_state(row["state"], row.get("ending", "")),
}


def jobs(server: Server, as_json: JsonOption = False) -> None:
    """List the jobs. Each has its own classes, model and devices."""
    show(server.get("/jobs"), JOBS, as_json=as_json)


def add(
    name: JobArgument,
    *,
    group: Annotated[
        list[str] | None, typer.Option(help="A group that works for it; may be repeated.", show_default="its name")
    ] = None,
    network: Annotated[
        str | None, typer.Option(help=f"The pretrained network: {NETWORKS}.", show_default="the main job's")
    ] = None,
    server: Server,
) -> None:
    """Add a job with its own classes and model, and print the line that makes a device join it.

    [bold]bitfleet job add door[/bold]
    """
    request = {"name": name, "groups": group or [], "network": network or ""}
    groups = server.with_timeout(LOADING_S).post("/jobs", request)["groups"]
    token = server.post("/tokens", {"group": groups[0], "note": f"for job {name}"})["token"]
    say(f"Job {name} has the devices of the group {', '.join(groups)}. To add one, run this on it within an hour:")
    for line in invitation(server, token):
        say(line)


def remove(name: JobArgument, server: Server) -> None:
    """Stop a job that was added, and move its devices to the main job. Adding it again resumes it."""
    server.delete(f"/jobs/{quote(name, '')}")
    say(f"job {name} is removed")
