"""Commands that change devices: their budgets, rungs, names, groups, quarantine and membership.

A change is constructed without validation, since the aggregator's refusal says more, and is in the audit log.
"""

import sys
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Annotated, Final
from urllib.parse import quote

import typer

from bitfleet.aggregator.api.client import ClientError, parse
from bitfleet.aggregator.api.views import outcomes, some_of
from bitfleet.aggregator.api.views.changes import (
    CancelAnswer,
    Change,
    ChangeAnswer,
    ForgottenView,
    Release,
    Revoke,
    SetBudget,
    SetGroup,
    SetQuarantine,
    SetRung,
)
from bitfleet.aggregator.api.views.outcomes import Outcome
from bitfleet.aggregator.commands.console import (
    DeviceArgument,
    Server,
    YesOption,
    confirm_irreversible,
    device_path,
    has_user,
    id_of,
    print_json,
    report,
)
from bitfleet.aggregator.commands.state_options import JsonOption
from bitfleet.common.number_formats import plural
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import say
from bitfleet.protocol.costs.budget import Budget
from bitfleet.protocol.text import printable

OWN: Final = "own"
DevicesArgument = Annotated[list[str] | None, typer.Argument(help="Ids or names of devices.", show_default=False)]
DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Show the effect and change nothing.")]
BudgetArguments = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[DEVICE]... [LIMIT]",
        help="Device ids or names, followed by a limit: joules per day (for budget also watt-hours, as in 80Wh),"
        " 'mains' (no limit) or 'own' (the limit in the device's settings). For one device or a group, the default is"
        " 'own'.",
        show_default=False,
    ),
]


@dataclass(frozen=True, kw_only=True)
class Bulk:
    """The options of commands that change several devices."""

    groups: Annotated[
        list[str] | None, typer.Option("--group", help="All devices of this group; may be given several times.")
    ] = None
    dry_run: DryRunOption = False
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Change several devices without asking.")] = False
    server: Server

    def split(self, arguments: list[str] | None) -> tuple[list[str], str | None]:
        """Split the arguments into devices and a trailing value, which is optional for a single device."""
        if not arguments or (len(arguments) == 1 and not self.groups):
            return arguments or [], None
        return arguments[:-1], arguments[-1]

    def change(self, devices: list[str] | None, change: Change) -> None:
        """Make a change, after a preview if that was asked for, or if a user changes several devices."""
        if not (devices or self.groups):
            raise typer.BadParameter("name at least one device, or give --group")
        names = devices if devices and len(devices) == 1 and not self.groups else []
        asks = self.dry_run or (sys.stdin.isatty() and not (self.yes or names))
        preview = self._confirmed(devices, change) if asks else None
        answer = self._send(devices, change)
        outcome = outcomes.devices_changed(change, answer, names)
        report(replace(outcome, notes=(), warnings=()) if answer == preview else outcome)

    def _confirmed(self, devices: list[str] | None, change: Change) -> ChangeAnswer:
        """Show and return the preview; exit unless the user wants the change."""
        preview = self._send(devices, change, dry_run=True)
        ids = [effect.device for effect in preview.effects]
        title = f"{plural(len(ids), 'device')}: {some_of(ids, 20)}"
        report(Outcome(title, notes=preview.summary, warnings=preview.warnings))
        if self.dry_run:
            say("Dry run: nothing was changed.")
            raise typer.Exit
        typer.confirm("Continue?", abort=True)
        return preview

    def _send(self, devices: list[str] | None, change: Change, *, dry_run: bool = False) -> ChangeAnswer:
        selection = {"devices": devices or [], "groups": self.groups or [], "dry_run": dry_run}
        if isinstance(change, Revoke):
            return parse(ChangeAnswer, self.server.post("/bulk/revoke", selection))
        return parse(ChangeAnswer, self.server.post("/bulk/change", selection | {"change": dict(change)}))


def budget(
    arguments: BudgetArguments = None,
    *,
    days: Annotated[float | None, typer.Option(help="The limit is a battery that must last this many days.")] = None,
    bulk: Bulk,
) -> None:
    """Limit the energy of devices. Each gets a model that fits, and trains from what is left.

    Watt-hours include the board's idle power, and joules do not.

    [bold]bitfleet budget pi-kitchen 600Wh --days 7[/bold]

    [bold]bitfleet budget pi-kitchen 80Wh[/bold]

    [bold]bitfleet budget pi-kitchen pi-hall mains[/bold]

    [bold]bitfleet budget --group lab 4000 --dry-run[/bold]
    """
    devices, text = bulk.split(arguments)
    limit = _parse_budget(text if days is None else f"{text or ''} for {days:g} days")
    bulk.change(devices, SetBudget.model_construct(action="set_budget", joules_per_day=limit))


def training_budget(arguments: BudgetArguments = None, *, bulk: Bulk) -> None:
    """Limit the energy that a device spends on training, sending updates and receiving models; 0 stops its training.

    The limit applies to any 24-hour period. Rounds skip a device while training would exceed its limit.

    [bold]bitfleet device training-budget pi-kitchen 5000[/bold]

    [bold]bitfleet device training-budget pi-kitchen mains[/bold]
    """
    devices, text = bulk.split(arguments)
    bulk.change(devices, SetBudget.model_construct(action="set_training_budget", joules_per_day=_parse_budget(text)))


def _parse_budget(text: str | None) -> float | str | None:
    if text is None or text == OWN:
        return None
    try:
        return Budget.parse(text).for_api
    except ValueError as error:
        raise typer.BadParameter(f"budget = {text!r}: {error}") from error


def rung(
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[DEVICE]... RUNG",
            help="Device ids or names, followed by a rung such as W4A4@96. With auto, the fleet chooses again.",
            show_default=False,
        ),
    ] = None,
    *,
    bulk: Bulk,
) -> None:
    """Fix the rung that devices run. It wins over their budgets, and the fleet makes it if it is missing.

    [bold]bitfleet device rung pi-kitchen W4A4@96[/bold]

    [bold]bitfleet device rung --group lab auto[/bold]
    """
    devices, typed = bulk.split(arguments)
    if typed is None:
        raise typer.BadParameter("name a device and a rung, such as W4A4@96, or auto")
    bulk.change(devices, SetRung.model_construct(action="set_rung", rung=typed))


def rename(
    device: DeviceArgument,
    name: Annotated[str, typer.Argument(help="The new name, in any language. Omit it to remove the name.")] = "",
    *,
    server: Server,
) -> None:
    """Set a device's display name. Commands accept the name or the id.

    [bold]bitfleet device rename pi-07 'Küche'[/bold]
    """
    device_id = id_of(server, device)
    server.put(f"/devices/{quote(device_id, '')}/name", {"name": name})
    report(outcomes.renamed(device_id, name))


def group(
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[DEVICE]... [NAME]",
            help="Ids or names of devices, then their new group, in any language, or '' for none."
            " For one device or a group, none is the default.",
            show_default=False,
        ),
    ] = None,
    *,
    bulk: Bulk,
) -> None:
    """Move devices into a group.

    [bold]bitfleet device group pi-07 pi-08 kitchen[/bold]
    """
    devices, name = bulk.split(arguments)
    bulk.change(devices, SetGroup.model_construct(action="set_group", group=name or ""))


def quarantine(
    devices: DevicesArgument = None,
    *,
    reason: Annotated[str, typer.Option(help=f"The reason, which '{spell('explain')}' shows.")],
    bulk: Bulk,
) -> None:
    """Stop assigning training to devices until you release them; they keep their model.

    'bitfleet explain' shows the reasons.

    [bold]bitfleet device quarantine pi-kitchen --reason 'lens is broken'[/bold]
    """
    bulk.change(devices, SetQuarantine.model_construct(action="quarantine", reason=reason))


def release(devices: DevicesArgument = None, *, bulk: Bulk) -> None:
    """Let quarantined devices train again, and clear their record of suspicious updates."""
    bulk.change(devices, Release(action="release"))


def revoke(devices: DevicesArgument = None, *, bulk: Bulk) -> None:
    """Remove devices from the fleet.

    Their ids become free: the same device, or one with a new card or board, can join again with a new token.

    [bold]bitfleet device revoke pi-kitchen pi-hall[/bold]
    """
    bulk.change(devices, Revoke(action="revoke"))


def forget(device: DeviceArgument, server: Server, as_json: JsonOption = False, yes: YesOption = False) -> None:
    """Remove a device and what the fleet learned from its pictures.

    The classifier is fitted again without the device. Layers that it helped to fine-tune return to the pretrained
    network, and are fine-tuned again. The versions that it taught can no longer be exported or restored. A model that
    was trained from scratch keeps what it learned.

    [bold]bitfleet device forget pi-kitchen[/bold]
    """
    path = device_path(server, device)
    losses = _losses(server, device) if has_user() and not yes else []
    question = f"Remove {device}, and delete the model versions that it has taught?"
    confirm_irreversible("\n".join([*losses, question]), yes=yes)
    answer = server.post(f"{path}/forget")
    if as_json:
        print_json(answer)
    else:
        report(outcomes.device_forgotten(device, parse(ForgottenView, answer)))


def _losses(server: Server, device: str) -> list[str]:
    with suppress(ClientError):  # a root has no preview for a removed device, but can forget it
        preview = server.post("/bulk/revoke", {"devices": [device], "forget": True, "dry_run": True})
        return [printable(warning) for warning in parse(ChangeAnswer, preview).warnings]
    return []


def cancel_change(server: Server, as_json: JsonOption = False) -> None:
    """Give up a change to many devices that is still running, or could not be completed.

    The devices that it has reached keep it.
    """
    answer = server.post("/bulk/cancel")
    if as_json:
        print_json(answer)
    else:
        report(outcomes.change_cancelled(parse(CancelAnswer, answer)))
