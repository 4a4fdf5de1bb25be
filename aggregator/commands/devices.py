"""Commands that list devices, explain their rungs, and show their energy and their logs."""

import os
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from datetime import tzinfo
from enum import StrEnum
from functools import partial
from typing import Annotated, Final

import typer
from rich.console import Group, RenderableType
from rich.text import Text

from bitfleet.aggregator.api.client import Client, parse, query
from bitfleet.aggregator.api.time_zones import local_zone
from bitfleet.aggregator.api.views import Column, ago
from bitfleet.aggregator.api.views.devices import (
    DeviceDetail,
    DeviceView,
    LogView,
    class_table,
    device_table,
    not_asked,
    not_fine_tuning,
)
from bitfleet.aggregator.api.views.energy import (
    PURPOSES,
    AccountView,
    EnergyEntry,
    EnergyTotal,
    EnergyView,
    HistoryView,
    Step,
    account_table,
    day_table,
    energy_sum,
    history_start,
    history_table,
)
from bitfleet.aggregator.api.views.explanation import alternative_table, day_totals_j, decision, rung_table
from bitfleet.aggregator.api.views.fleet import ProblemsView
from bitfleet.aggregator.api.views.models import gain_text, model_accuracy, model_title
from bitfleet.aggregator.api.views.pins import describe_pin
from bitfleet.aggregator.commands.console import (
    DeviceArgument,
    Server,
    VerboseOption,
    bar,
    device_path,
    display,
    drawn,
    id_of,
    print_json,
    show,
    show_list,
)
from bitfleet.aggregator.commands.fleet import first_device
from bitfleet.aggregator.commands.state_options import JsonOption
from bitfleet.aggregator.planner.records import DeviceChoice
from bitfleet.aggregator.problems import Kind
from bitfleet.common import terminal
from bitfleet.common.number_formats import plural
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import console, say, shown
from bitfleet.protocol.model.rungs import parse_typed

LENGTHS_S: Final = {"h": 3600.0, "d": 86400.0, "w": 7 * 86400.0}
LARGEST_PAGE: Final = 1000
MOST_CAUSES: Final = 5


class DeviceState(StrEnum):
    """What the list of devices can be filtered by."""

    ONLINE = "online"
    OFFLINE = "offline"
    QUARANTINED = "quarantined"
    REVOKED = "revoked"


def devices(
    *,
    name: Annotated[str, typer.Option(help="Only devices whose id or name contains this.")] = "",
    status: Annotated[DeviceState | None, typer.Option(help="Only devices in this state.")] = None,
    precision: Annotated[str, typer.Option(help="Only devices at this rung, such as W4A4@96.")] = "",
    group: Annotated[str, typer.Option(help="Only devices of this group.")] = "",
    job: Annotated[str, typer.Option(help="Only devices of this job.")] = "",
    server: Server,
    as_json: JsonOption = False,
) -> None:
    """List devices with precision, budget and bytes.

    [bold]bitfleet device list --status offline --group lab[/bold]
    """
    precision = precision and str(parse_typed(precision))
    matching = partial(query, "/devices", name=name, status=status, group=group, job=job)
    found = server.every(matching(precision=precision))
    if found or as_json:
        show_list(found, DeviceView, device_table, as_json=as_json)
    elif precision and (sized := _with_sizes(precision, server.read_all(DeviceView, matching()))):
        say(f"No matching device. Did you mean {' or '.join(sized)}?")
    elif name or status or precision or group or job:
        say("No matching device.")
    else:
        waiting = [each for each in server.read(ProblemsView, "/problems").problems if each.kind is Kind.APPROVAL]
        lines = [shown(f"{each.summary}: {each.command}") for each in waiting]
        display(Group(*(lines or first_device(server.url))))


def _with_sizes(precision: str, rows: list[DeviceView]) -> list[str]:
    """List the devices' rungs that have this precision at a smaller input size."""
    return sorted({row.precision for row in rows if row.precision.startswith(f"{precision}@")})


def logs(device: DeviceArgument, server: Server, as_json: JsonOption = False) -> None:
    """Show the last 200 lines of a device's log, fetched from the device.

    [bold]bitfleet device logs pi-kitchen[/bold]
    """
    answer = server.get(f"{device_path(server, device)}/log")
    if as_json:
        print_json(answer)
    else:
        for line in parse(LogView, answer).lines:
            console().print(shown(line), soft_wrap=True)


# --- explain ---


def explain(
    device: DeviceArgument, server: Server, as_json: JsonOption = False, *, verbose: VerboseOption = False
) -> None:
    """Show why a device runs its rung, where its energy goes, and what other rungs would cost.

    [bold]bitfleet explain pi-kitchen[/bold]
    """
    show(server.get(device_path(server, device)), DeviceDetail, partial(explanation, verbose=verbose), as_json=as_json)


def explanation(device: DeviceDetail, *, verbose: bool = False) -> RenderableType:
    """Say what a device runs, and why. `verbose` adds the cost and accuracy of each alternative."""
    called = f" ({device.display_name})" if device.display_name else ""
    parts: list[RenderableType] = [Text(device.id, "bold") + shown(f"{called} {decision(device)}")]
    if device.pin:
        parts.append(shown(describe_pin(device.pin)))
    if device.revoked or not device.precision:
        return Group(*parts, *_troubles(device))
    parts += map(shown, (*device.notes, *device.doubts))
    choice = DeviceChoice.view(device.decision)
    if choice.recipe:
        parts.append(shown(f"in a round: {plural(choice.epochs, 'epoch')}, updates compressed with {choice.recipe}"))
    if day := device.day:
        parts += ["", drawn(day_table(day, device.used_j_per_day)), "", drawn(rung_table(device)), "", shown(day.basis)]
    if model := device.model:
        accuracy = f"accuracy {device.accuracy}" if device.accuracy else model_accuracy(model)
        parts.append(shown(f"{model_title(model)}: {accuracy}"))
    if device.confidence is not None:
        parts.append(shown(f"Mean confidence over about the last day: {device.confidence:.0%}"))
    if test := device.test:
        parts += [drawn(class_table(test))] if test.classes else map(shown, test.notes)
    return Group(*parts, *_troubles(device), *(_details(device) if verbose else ()))


def _troubles(device: DeviceDetail) -> Iterator[Text]:
    if device.not_asked:
        yield Text("It is not asked to train: ", "yellow") + shown(not_asked(device.not_asked))
    if device.error:
        yield Text("Last error: ", "yellow") + shown(f"{device.error} ({ago(device.error_at)})")
        yield shown(f"Its log: {spell('logs')} {device.id}")
    if device.network_advice:
        yield shown(device.network_advice)
    if device.not_fine_tuning and not device.not_asked:
        yield shown(not_fine_tuning(device))
    for cause in device.quarantine.causes[-MOST_CAUSES:]:
        yield shown(f"round {cause.round}: {cause.reason}")


def _details(device: DeviceDetail) -> Iterator[RenderableType]:
    yield shown(f"{'When asked, it' if device.not_asked else 'It'} trains {device.trains}.")
    if device.gain:
        yield shown(gain_text(device.gain))
    if device.turns:
        yield shown(device.turns)
    table = alternative_table(device)
    totals_j = day_totals_j(device)
    if device.day and (most_j := max(totals_j.values())):
        limit_j = device.day.limit_j
        table = table.with_column(Column("energy", lambda need: bar(totals_j[need.precision], most_j, limit_j)))
        table = replace(table, notes=[*table.notes, "In the bars, │ is the budget."])
    yield drawn(table)


# --- energy ---


def energy(
    name: Annotated[str, typer.Argument(metavar="[DEVICE]", help="One device only.", show_default=False)] = "",
    *,
    last: Annotated[str | None, typer.Option(help="How far back: 36h, 7d or 4w.", show_default="7d")] = None,
    by: Annotated[str | None, typer.Option(help="Show one row per hour, day or week instead of per device.")] = None,
    number: Annotated[int | None, typer.Option("--round", help="Show each device's energy in this round.")] = None,
    device: Annotated[str, typer.Option(help="The same as DEVICE.", show_default=False)] = "",
    server: Server,
    as_json: JsonOption = False,
) -> None:
    """Show where the energy of devices went, the bytes transferred, and the state of budgets and batteries.

    --json without --last and --by prints the entries of all rounds.

    [bold]bitfleet device energy --last 4w[/bold]

    [bold]bitfleet device energy --last 7d --by day pi-kitchen[/bold]
    """
    only = id_of(server, name or device) if name or device else None
    if number is not None or (as_json and last is None and by is None):
        show(_ledger(server, number, only), EnergyView, _ledger_table, as_json=as_json)
        return
    if by is not None and by not in list(Step):
        raise typer.BadParameter(f"{by!r}: expected {', '.join(Step)}", param_hint="--by")
    zone = local_zone(os.environ)
    period = {"last_s": _seconds(last or "7d"), "step": by or Step.HOUR, "zone": zone}
    history = server.get(query("/history", **period, each=by is None, device=only))
    accounts = server.every(query("/accounts", device=only, limited=not only, limit=LARGEST_PAGE))
    if as_json:
        print_json(history | {"accounts": accounts})
        return
    _show_history(parse(HistoryView, history), zone)
    if accounts:
        display("")
        display(account_table([parse(AccountView, row) for row in accounts]))


def _show_history(history: HistoryView, zone: tzinfo) -> None:
    if history.points:
        display(history_table(history, zone))
    else:
        say(f"Nothing since {history_start(history, zone)}.")


def _ledger(server: Client, number: int | None, device: str | None) -> object:
    """Fetch the entries of one round or all rounds. The totals are requested once, not with every page."""
    path = partial(query, "/energy", round=number, device=device)
    answer = server.every(path(limit=LARGEST_PAGE, sums="false"), "entries")
    return answer | {key: value for key, value in server.get(path(limit=1)).items() if key != "entries"}


def _seconds(length: str) -> float:
    found = re.fullmatch(r"(\d{1,5})([hdw])", length)
    if found is None:
        raise typer.BadParameter(
            f"{length!r}: expected a number of hours, days or weeks: 36h, 7d, 4w", param_hint="--last"
        )
    return int(found[1]) * LENGTHS_S[found[2]]


def _ledger_table(ledger: EnergyView) -> RenderableType:
    """Tabulate energy by round, device and purpose, with totals."""
    if not ledger.entries:
        return shown("No energy was reported for this round.")
    rows = defaultdict[tuple[str, str], list[EnergyEntry | EnergyTotal]](list)
    for entry in ledger.entries:
        rows[str(entry.round), entry.device].append(entry)
    rows["", "all devices"] += ledger.totals
    table = terminal.Table("round", "device", *PURPOSES, "total")
    for (number, device), entries in rows.items():
        table.add_row(number, device, *(energy_sum(entries, [purpose]) for purpose in PURPOSES), energy_sum(entries))
    return Group(table, shown(f"{energy_sum(ledger.totals) or '0 J'} in all; ~ is modelled, not measured"))
