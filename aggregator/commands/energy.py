"""Commands that show energy use and set energy budgets."""

import os
import re
from datetime import datetime, tzinfo
from functools import partial
from typing import Annotated, Any, Final

import typer
from rich.console import Group, RenderableType

from bitfleet.aggregator.api.client import Client, ClientError
from bitfleet.aggregator.api.time_zones import local_zone
from bitfleet.aggregator.api.views import Json
from bitfleet.aggregator.api.views.energy import ENERGY_SOURCES, USED_MEANS, USES, battery_life, charge, use_label, used
from bitfleet.aggregator.commands.console import Bulk, JsonOption, Server, id_of, query, show
from bitfleet.common.number_formats import energy_text, size
from bitfleet.common.terminal import Table, shown
from bitfleet.protocol.costs.budget import Budget

LENGTHS_S: Final = {"h": 3600.0, "d": 86400.0, "w": 7 * 86400.0}
STEPS: Final = ("hour", "day", "week")
LARGEST_PAGE: Final = 1000
OWN: Final = "own"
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
    only = id_of(server, name or device) if name or device else ""
    if number is not None or (as_json and last is None and by is None):
        show(_of_rounds(server, number, only), _entry_table, as_json=as_json)
        return
    if by is not None and by not in STEPS:
        raise typer.BadParameter(f"{by!r}: expected {', '.join(STEPS)}", param_hint="--by")
    zone = local_zone(os.environ)
    period = {"last_s": _seconds(last or "7d"), "step": by or "hour", "zone": zone}
    answer = server.get(query("/history", **period, each=by is None, device=only or None))
    answer["accounts"] = _accounts(server, only)
    show(answer, partial(_overview, zone=zone), as_json=as_json)


def _accounts(server: Client, device: str) -> Any:
    """Fetch the account of one device, or of all that have a budget or a battery."""
    try:
        return server.every(query("/accounts", device=device or None, limited=not device, limit=LARGEST_PAGE))
    except ClientError:  # an aggregator of the last release
        return []


def _of_rounds(server: Client, number: int | None, device: str) -> Any:
    """Fetch the entries of one round or all rounds. The totals are requested once, not with every page."""
    path = partial(query, "/energy", round=number, device=device or None)
    answer = server.every(path(limit=LARGEST_PAGE, sums="false"), "entries")
    return answer | {key: value for key, value in server.get(path(limit=1)).items() if key != "entries"}


def _seconds(length: str) -> float:
    found = re.fullmatch(r"(\d{1,5})([hdw])", length)
    if found is None:
        raise typer.BadParameter(
            f"{length!r}: expected a number of hours, days or weeks: 36h, 7d, 4w", param_hint="--last"
        )
    return int(found[1]) * LENGTHS_S[found[2]]


def _entry_table(answer: Json) -> RenderableType:
    """Tabulate energy by round, device and purpose, with totals."""
    if not answer["entries"]:
        return shown("No energy was reported for this round.")
    purposes = ("training", "inference", "idle", "up", "down")
    table = Table("round", "device", *purposes, "total")

    def cells(entries: list[Json]) -> list[str]:
        return [
            *(_joules([each for each in entries if each["purpose"] == name]) for name in purposes),
            _joules(entries),
        ]

    rows: dict[tuple[int, str], list[Json]] = {}
    for entry in answer["entries"]:
        rows.setdefault((entry["round"], entry["device"]), []).append(entry)
    for (number, device), entries in rows.items():
        table.add_row(str(number), device, *cells(entries))
    table.add_row("", "all devices", *cells(answer["totals"]))
    return Group(table, shown(f"{_joules(answer['totals']) or '0 J'} in all; ~ is modelled, not measured"))


def _overview(answer: Json, zone: tzinfo) -> RenderableType:
    history = _history_table(answer, zone)
    if not answer["accounts"]:
        return history
    return Group(history, shown(""), _account_table(answer["accounts"]))


def _account_table(accounts: list[Json]) -> RenderableType:
    table = Table("device", "last 24 h", "idle", "pictures", "budget", "used", "charge", "lasts")
    for row in accounts:
        table.add_row(
            _name(row),
            energy_text(row["total_j"]),
            f"{row['idle_j'] / row['total_j']:.0%}" if row["idle_j"] else "",
            f"{row['pictures']:,}" if row["has_account"] else "not counted",
            row["budget"],
            used(row["budget_used"]),
            charge(row["charge_percent"], is_charging=row["is_charging"]),
            battery_life(row["days_left"], row["battery_days"]),
        )
    return Group(table, shown(USED_MEANS))


def _name(row: Json) -> str:
    return f"{row['device']} ({row['display_name']})" if row.get("display_name") else str(row["device"])


def _history_table(answer: Json, zone: tzinfo) -> RenderableType:
    """Tabulate energy and traffic by device, or by hour, day or week."""
    since = datetime.fromtimestamp(answer["since"], zone).strftime("%Y-%m-%d %H:%M")
    if not answer["points"]:
        return shown(f"Nothing since {since} ({zone}).")
    of_devices = bool(answer["devices"])
    step = answer["step"]
    form = {"hour": "%a %Y-%m-%d %H:%M", "day": "%a %Y-%m-%d", "week": "from %a %Y-%m-%d"}[step]
    table = Table("device" if of_devices else step, *map(use_label, USES), "sent", "received", "updates", "accuracy")
    for row in answer["devices"] or answer["points"]:
        table.add_row(
            _name(row) if of_devices else datetime.fromtimestamp(row["start"], zone).strftime(form),
            *(_joules([entry for entry in row["energy"] if entry["purpose"] in parts]) for parts in USES.values()),
            size(row["sent_bytes"]),
            size(row["received_bytes"]),
            f"{row['updates']} of {row['offers']}",
            "" if row["accuracy"] is None else f"{row['accuracy']:.1%}",
        )
    whole = _joules([entry for point in answer["points"] for entry in point["energy"]])
    return Group(table, shown(f"{whole or '0 J'} since {since} ({zone}); ~ is modelled, not measured"))


def _joules(entries: list[Json]) -> str:
    """Format the measured and the modelled total, the latter with a tilde."""
    sums = [sum(entry["energy_mj"] for entry in entries if entry["source"] == source) for source in ENERGY_SOURCES]
    return " + ".join(
        about + energy_text(joules)
        for about, joules in zip(ENERGY_SOURCES.values(), (each / 1000 for each in sums), strict=True)
        if joules
    )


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
    _set_budget(bulk, arguments, "set_budget", "energy", days)


def training_budget(arguments: BudgetArguments = None, *, bulk: Bulk) -> None:
    """Limit the energy that a device spends on training, sending updates and receiving models; 0 stops its training.

    The limit applies to any 24-hour period. Rounds skip a device while training would exceed its limit.

    [bold]bitfleet device training-budget pi-kitchen 5000[/bold]

    [bold]bitfleet device training-budget pi-kitchen mains[/bold]
    """
    _set_budget(bulk, arguments, "set_training_budget", "training")


def _set_budget(bulk: Bulk, arguments: list[str] | None, action: str, kind: str, days: float | None = None) -> None:
    devices, text = bulk.split(arguments)
    budget = _parse_budget(text if days is None else f"{text or ''} for {days:g} days")
    if budget is None:
        change = {"action": action, "joules_per_day": None}
        bulk.change(devices, change, f"has its own {kind} budget again", f"have their own {kind} budgets again")
        return
    typed = {"action": action, "joules_per_day": budget.for_api}
    if budget.is_mains:
        bulk.change(devices, typed, f"has no {kind} limit", f"have no {kind} limit")
    else:
        amount = budget if budget.includes_idle else f"{budget.joules:.10g} J/day"
        limit = f"{'an' if kind == 'energy' else 'a'} {kind} budget of {amount}"
        bulk.change(devices, typed, f"has {limit}", f"each have {limit}")


def _parse_budget(text: str | None) -> Budget | None:
    if text is None or text == OWN:
        return None
    try:
        return Budget.parse(text)
    except ValueError as error:
        raise typer.BadParameter(f"budget = {text!r}: {error}") from error
