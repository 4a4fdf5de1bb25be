"""`bitfleet device agents`: roll out new versions of the agent."""

from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final
from urllib.parse import quote, urlencode

import typer

from bitfleet.aggregator.api.client import ClientError, parse
from bitfleet.aggregator.api.views import outcomes
from bitfleet.aggregator.api.views.members import (
    AgentAnswer,
    AgentView,
    DeviceAgentView,
    agent_table,
    device_agent_table,
)
from bitfleet.aggregator.commands.console import Server, report, show_list
from bitfleet.aggregator.commands.option_groups import with_groups
from bitfleet.aggregator.commands.state_options import JsonOption
from bitfleet.aggregator.members.rollout_plan import SHARES, SOAK_S, TOLERANCE
from bitfleet.common.spelling import spell
from bitfleet.common.text_files import text_of

SIGNATURE: Final = ".sig"
"""The suffix of the file with a bundle's hex signature, written by `scripts/package bundle`."""
PERCENTS: Final = ",".join(f"{100 * share:g}" for share in SHARES)

VersionArgument = Annotated[str, typer.Argument(help=f"The agent's version, as '{spell('agents list')}' shows it.")]


def add(
    bundle: Annotated[Path, typer.Argument(help="Output of 'scripts/package bundle', with its .sig file next to it.")],
    *,
    shares: Annotated[str, typer.Option(help="Percentage of the devices to update in each stage.")] = PERCENTS,
    tolerance: Annotated[
        float, typer.Option(min=0, max=100, help="Stop when more than this percentage of them fails.")
    ] = 100 * TOLERANCE,
    soak: Annotated[float, typer.Option(help="Minimum duration of a stage, in seconds.")] = SOAK_S,
    server: Server,
) -> None:
    """Roll out a bundle: to a few devices first, then to more; stop when too many fail.

    [bold]bitfleet device agents add bitfleet-edge_0.2.0_arm64.tar.xz[/bold]

    [bold]bitfleet device agents add bitfleet-edge_0.2.0_arm64.tar.xz --shares 100 --soak 0[/bold]
    """
    if not bundle.is_file():
        raise ClientError(f"{bundle}: no such file")
    signature = bundle.with_name(bundle.name + SIGNATURE)
    if not signature.is_file():
        raise ClientError(f"{signature}: no such file; devices accept only signed bundles")
    plan = {
        "signature": text_of(signature.read_bytes()).strip(),
        "shares": [_fraction(share) for share in shares.split(",")],
        "tolerance": tolerance / 100,
        "soak_s": soak,
    }
    answer = server.upload(f"/agents?{urlencode(plan, doseq=True)}", bundle.read_bytes())
    report(outcomes.agent_added(parse(AgentAnswer, answer)))


def _fraction(percent: str) -> float:
    with suppress(ValueError):
        if 0 < float(percent) <= 100:
            return float(percent) / 100
    raise ClientError(f"--shares {percent!r}: expected comma-separated percentages, such as 1,10,50,100")


def versions(server: Server, as_json: JsonOption = False) -> None:
    """List agent versions and the progress of each rollout."""
    show_list(server.get("/agents"), AgentView, agent_table, as_json=as_json)


def devices(server: Server, as_json: JsonOption = False) -> None:
    """List the agent version of each device, and why it is not newer."""
    show_list(server.every("/agents/devices"), DeviceAgentView, device_agent_table, as_json=as_json)


def stop(version: VersionArgument, server: Server) -> None:
    """Stop the rollout of a version; devices that run it keep it."""
    server.post(f"/agents/{quote(version, '')}/stop")
    report(outcomes.agent_stopped(version))


def resume(version: VersionArgument, server: Server) -> None:
    """Resume a stopped rollout, and retry the devices that failed."""
    server.post(f"/agents/{quote(version, '')}/resume")
    report(outcomes.agent_resumed(version))


agents = typer.Typer(no_args_is_help=True, help="Roll out new versions of the agent in stages.")
for command in (add, versions, devices, stop, resume):
    agents.command("list" if command is versions else None)(with_groups(command))
