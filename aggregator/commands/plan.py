"""Commands that estimate what a fleet needs, and what mixed bit-widths would gain."""

import os
from dataclasses import asdict, dataclass, replace
from itertools import pairwise
from math import inf
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Annotated, Final

import typer
from rich.console import Group

from bitfleet.aggregator.api.client import Client, parse, query
from bitfleet.aggregator.api.views.fleet import StatusView
from bitfleet.aggregator.api.views.rounds import RoundView
from bitfleet.aggregator.commands.console import MAIN, client, display, print_json
from bitfleet.aggregator.commands.state_options import JsonOption
from bitfleet.common.number_formats import size
from bitfleet.common.terminal import Table, shown
from bitfleet.common.text_files import text_of

if TYPE_CHECKING:
    from bitfleet.aggregator.jobs.job import Job

RECENT: Final = 20
"""The number of recent rounds used to measure a running fleet's pace and update size."""


@dataclass(frozen=True, slots=True)
class _Measured:
    """Figures of a running fleet; 0 where there are none yet."""

    devices: int = 0
    hours: float = 0.0
    update_bytes: int = 0


def plan(
    *,
    devices: Annotated[int | None, typer.Option(min=1, help="Number of devices.", show_default="from --state")] = None,
    asked: Annotated[
        int | None,
        typer.Option(
            min=1, help="Devices that train or have new pictures in a round.", show_default="per_round, or the maximum"
        ),
    ] = None,
    hours: Annotated[
        float | None, typer.Option(min=0.01, help="Hours from one round to the next.", show_default="as measured, or 1")
    ] = None,
    architecture: Annotated[
        str | None,
        typer.Option(help="A network that is trained from scratch.", show_default="the job's, or a pretrained one"),
    ] = None,
    update_bytes: Annotated[
        int | None, typer.Option(min=1, help="Size of an update.", show_default="as measured, or by the recipe")
    ] = None,
    config: Annotated[Path | None, typer.Option(help="Plan with the settings in this TOML file.")] = None,
    state: Annotated[
        Path | None,
        typer.Option(help="Use the network, devices, pace and update size of the fleet running in this state folder."),
    ] = None,
    job: Annotated[str, typer.Option(help="The job to use from --config or --state.")] = MAIN,
    as_json: JsonOption = False,
) -> None:
    """Estimate how many machines, bytes and joules a fleet needs, from measured costs.

    [bold]bitfleet service plan --devices 1000000[/bold]
    """
    from bitfleet.aggregator.commands.fleet_needs import PlannedFleet, most_asked, needs_of, table
    from bitfleet.aggregator.jobs.job import Job
    from bitfleet.aggregator.jobs.pretrained.network import DEFAULT_ARCHITECTURE

    measured = _measure(client(state), job) if state else _Measured()
    devices = devices or measured.devices
    if not devices:
        raise typer.BadParameter("expected a number, or --state of a fleet that has devices", param_hint="--devices")
    if asked and asked > devices:
        raise typer.BadParameter(f"{asked}: expected at most {devices}, the size of the fleet", param_hint="--asked")
    if config or state:
        settings = _settings(config, state, job, architecture)
        asked = asked or min(devices, settings.per_round) or most_asked(devices)
        hours = hours or measured.hours or 24 / (settings.rounds_per_day or 24)
        update_bytes = update_bytes or (None if architecture else measured.update_bytes)
        fleet = PlannedFleet.of_job(devices, asked, hours, settings, update_bytes)
    elif architecture:
        fleet = PlannedFleet.of(devices, asked or most_asked(devices), hours or 1.0, architecture, update_bytes)
    else:
        usual = Job(DEFAULT_ARCHITECTURE, classifier="solved")
        fleet = PlannedFleet.of_job(devices, asked or most_asked(devices), hours or 1.0, usual, update_bytes)
    needs = needs_of(fleet)
    if as_json:
        print_json({"fleet": asdict(fleet), "needs": asdict(needs), "costs": [asdict(cost) for cost in fleet.costs]})
    else:
        display(table(fleet, needs))


def _settings(file: Path | None, state: Path | None, name: str, architecture: str | None) -> "Job":
    from bitfleet.aggregator import config as settings
    from bitfleet.aggregator.server import starting

    config = settings.from_table(starting.recall_table(file, os.environ, state))
    jobs = {MAIN: config.job} | {other: each.job for other, each in config.jobs.items()}
    if name not in jobs:
        raise typer.BadParameter(f"{name!r}: expected {', '.join(jobs)}, or a --config that has it", param_hint="--job")
    try:
        return replace(jobs[name], architecture=architecture) if architecture else jobs[name]
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--architecture") from error


def _measure(server: Client, job: str) -> _Measured:
    rounds = [parse(RoundView, row) for row in server.get(query("/rounds", job=job, newest_first="true", limit=RECENT))]
    gaps_s = [abs(later.opened_at - earlier.opened_at) for later, earlier in pairwise(rounds)]
    sizes = [row.update_bytes / accepted for row in rounds if (accepted := row.tasks.get("accepted"))]
    devices = server.read(StatusView, query("/status", job=job, brief="true")).devices
    return _Measured(devices, median(gaps_s or [0]) / 3600, round(median(sizes or [0])))


def mixed(
    sensitivities: Annotated[
        Path, typer.Argument(help='JSON: {"architecture": …, "loss": {layer: {bits: increase of the loss}}}.')
    ],
    *,
    weight_bytes: Annotated[float, typer.Option("--bytes", help="Maximum total size of the weights.")] = inf,
    bops: Annotated[float, typer.Option(help="Maximum number of bit operations per inference.")] = inf,
    as_json: JsonOption = False,
) -> None:
    """Estimate how much accuracy a different bit-width for each layer would gain.

    It only prints a plan: exported models use one bit-width throughout.

    [bold]bitfleet model mixed sensitivities.json --bytes 400000[/bold]
    """
    from bitfleet.aggregator.planner.bits import layers as widths

    network, losses, activation_bits = widths.read(text_of(sensitivities.read_bytes()))
    found = widths.plan(network, losses, activation_bits=activation_bits, weight_bytes=weight_bytes, bops=bops)
    if as_json:
        print_json(asdict(found))
        return
    table = Table("layer", "bits")
    for name, bits in found.bits.items():
        table.add_row(name, str(bits))
    proven = "optimal within the limits" if found.proven else "the best found in time"
    taken = f"{size(round(found.weight_bytes))} of weights, {found.bops:.3g} bit operations"
    display(Group(table, shown(f"loss {found.loss:.3g} with {taken}: {proven}")))
