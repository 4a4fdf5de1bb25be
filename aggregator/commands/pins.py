"""Commands that pin devices, groups and jobs to a version, and roll a job back."""

from typing import Annotated, Final

import typer

from bitfleet.aggregator.api.client import parse, query
from bitfleet.aggregator.api.views import outcomes
from bitfleet.aggregator.api.views.changes import JobPinAnswer, SetPin, Unpin
from bitfleet.aggregator.api.views.outcomes import Outcome
from bitfleet.aggregator.api.views.pins import LATEST
from bitfleet.aggregator.commands.changes import Bulk, DevicesArgument, DryRunOption
from bitfleet.aggregator.commands.console import MAIN, JobOption, Server, report
from bitfleet.common.spelling import spell

PLANNING_S: Final = 600.0
"""The answer lists the effect on each of up to ten thousand devices."""
GroupOption = Annotated[str, typer.Option(metavar="NAME", help="Only this group, with devices that join it later.")]


def pin_devices(
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[DEVICE]... [VERSION]",
            help="Device ids or names, followed by a version, or by the word latest to follow under a pinned job. By"
            " default, each keeps the file that it runs.",
            show_default=False,
        ),
    ] = None,
    *,
    bulk: Bulk,
) -> None:
    """Hold devices at a version. They run exactly that file, and still send what they learn.

    A device's pin wins over that of its group or job, over its budget, and over a fixed rung.

    [bold]bitfleet device pin pi-kitchen 38[/bold]

    [bold]bitfleet device pin pi-kitchen latest[/bold]
    """
    devices, last = bulk.split(arguments)
    version = _version(last or "")
    bulk.change(arguments if version is None else devices, SetPin.model_construct(action="pin", version=version))


def _version(text: str) -> int | str | None:
    if text.isdecimal():
        return int(text)
    return text if text == LATEST else None


def unpin_devices(devices: DevicesArgument = None, *, bulk: Bulk) -> None:
    """Remove the pins of devices. They then follow the pin of their group or job, or the latest version."""
    bulk.change(devices, Unpin(action="unpin"))


def pin_job(
    version: Annotated[
        str | None,
        typer.Argument(help="A version, or for a group latest, to follow under a pinned job.", show_default="newest"),
    ] = None,
    *,
    group: GroupOption = "",
    dry_run: DryRunOption = False,
    job: JobOption = MAIN,
    server: Server,
) -> None:
    """Hold a job's devices at a version, or move its pin. The fleet goes on making versions.

    Each device keeps its rung, and gets the file that this rung had at the time. So do devices that join later.

    [bold]bitfleet job pin[/bold]

    [bold]bitfleet job pin 38 --group lab[/bold]
    """
    if version is not None and _version(version) is None:
        raise typer.BadParameter(f"version = {version!r}: expected a number, or {LATEST}")
    request = {"version": _version(version or ""), "group": group, "dry_run": dry_run}
    _report(server.with_timeout(PLANNING_S).put(query("/pin", job=job), request), dry_run=dry_run)


def unpin_job(*, group: GroupOption = "", dry_run: DryRunOption = False, job: JobOption = MAIN, server: Server) -> None:
    """Remove the pin of a job or a group, or release a rollback. Devices keep their own pins."""
    path = query("/pin", job=job, group=group, dry_run=dry_run)
    _report(server.with_timeout(PLANNING_S).delete(path), dry_run=dry_run)


def rollback(
    version: Annotated[int, typer.Argument(help=f"The version to roll back to; '{spell('model list')}' lists them.")],
    *,
    dry_run: DryRunOption = False,
    job: JobOption = MAIN,
    server: Server,
) -> None:
    """Give devices the files of an older version, also over new labels and while rounds are paused.

    This pins the job, until you release it with 'bitfleet job unpin'. The pins of devices and groups still come first.

    [bold]bitfleet model rollback 7[/bold]
    """
    path = query(f"/models/{version}/rollback", job=job, dry_run=dry_run)
    _report(server.with_timeout(PLANNING_S).post(path), dry_run=dry_run)


def _report(found: object, *, dry_run: bool) -> None:
    answer = parse(JobPinAnswer, found)
    if dry_run:
        report(Outcome("Dry run: nothing was changed.", notes=answer.summary, warnings=answer.warnings))
    else:
        report(outcomes.job_pin_changed(answer))
