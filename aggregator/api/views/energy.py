"""Where energy goes: a device's day, its account of the last 24 hours, the history, and the ledger of rounds."""

from collections.abc import Collection, Sequence
from datetime import datetime, tzinfo
from enum import StrEnum
from functools import partial
from typing import Final, NamedTuple

from pydantic import Field

from bitfleet.aggregator.api.views import Column, Table, View
from bitfleet.common.number_formats import energy_text, figure, percent, size
from bitfleet.protocol.costs.budget import J_PER_WH, Budget
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.costs.day import PART_NAMES
from bitfleet.protocol.costs.energy import MJ_PER_J

PURPOSES: Final = {
    "training": "training",
    "inference": "inference",
    "idle": "idle",
    "up": "sending",
    "down": "receiving",
}
"""Labels for what energy is spent on in a round."""
USES: Final = {
    "idle": ("idle",),
    "overhead": ("overhead",),
    "answers": ("inference",),
    "learning": ("learning",),
    "training": ("training",),
    "radio": ("up", "down"),
}
"""The uses in a device's account, and their purposes in the history."""
_USE_LABELS: Final = {"answers": "inference", "learning": "features"}


USED_MEANS: Final = (
    "“Used” is a rate: at 100%, a device spends exactly its budget. It is projected from the period beside it, which is"
    " at most 24 hours. Idle power counts only against watt-hours."
)
_SOURCE_MARKS: Final = {"measured": "", "modelled": "~"}
_STEP_FORMATS: Final = {"hour": "%a %Y-%m-%d %H:%M", "day": "%a %Y-%m-%d", "week": "from %a %Y-%m-%d"}


# --- a device's day ---


class PartView(View):
    """One part of a day, in joules."""

    name: str = Field(examples=list(PART_NAMES))
    title: str
    planned_j: float = Field(description="0 for labels and training that take only what is spare")
    source: Source = Field(description="of the planned figure")
    used_j: float | None = Field(description="null while that is unknown")
    used_source: Source


class RungDayView(View):
    """The device's day at one rung or precision."""

    precision: str
    planned_j: float
    source: Source = Field(description="of the network's energy")
    exceeds: list[str] = Field(description="the limits that it would exceed")
    state: str = Field(description="for people, such as 'runs' or 'over the budget'")


class DayView(View):
    """What a device spends in a day. A rung fits if the total does."""

    parts: list[PartView] = Field(description="those that the device has")
    planned_j: float
    used_j: float | None = Field(description="at the rate of `used_s`; null while that is unknown")
    limit_j: float | None = Field(description="the budget, unless a low battery or idle power changes that")
    pictures: int = Field(description="the planned number")
    used_s: float = Field(description="how much time the used figures cover")
    basis: str = Field(description="for people: where the figures are from")
    rungs: list[RungDayView] = Field(description="from the most costly")
    in_wh: bool = Field(default=False, description="its budget is in watt-hours, so people read the day in those")


class DayLine(NamedTuple):
    """A row of the table of a day. The `name` of its part is empty for the total."""

    name: str
    title: str
    planned: str
    used: str
    remark: str


def day_table(day: DayView, used_j: float | None) -> Table[DayLine]:
    """Put the planned parts beside the used ones. An agent without an account has only their total, `used_j`."""
    shown = partial(day_figure, in_wh=day.in_wh)
    lines = []
    for part in day.parts:
        planned = shown(part.planned_j or None, part.source)
        remark = "" if planned else "from what is spare"
        lines.append(DayLine(part.name, part.title, planned, shown(part.used_j, part.used_source), remark))
    limit = "" if day.limit_j is None else f"of {shown(day.limit_j)}"
    lines.append(DayLine("", "total", shown(day.planned_j), shown(used_j), limit))
    columns: list[Column[DayLine]] = [
        Column(f"{day_unit(in_wh=day.in_wh)} a day", lambda line: line.title, is_wide=True),
        Column("planned", lambda line: line.planned, is_number=True),
        Column("used", lambda line: line.used, is_number=True),
        Column("", lambda line: line.remark),
    ]
    return Table(columns, lines)


def day_unit(*, in_wh: bool) -> str:
    return "Wh" if in_wh else "J"


def day_figure(joules: float | None, source: str = "", *, in_wh: bool = False) -> str:
    """Format a part or the total of a day, without its unit. A tilde marks a prediction."""
    if joules is None:
        return ""
    mark = "~" if source == Source.PREDICTED else ""
    if in_wh and joules >= J_PER_WH:
        return f"{mark}{joules / J_PER_WH:,.2f}"  # beside idle power, rungs differ only in the decimals
    value = joules / J_PER_WH if in_wh else joules
    return mark + figure(value, 3 if value >= 10 else 2)


def day_amount(joules: float, source: str = "", *, in_wh: bool = False) -> str:
    return f"{day_figure(joules, source, in_wh=in_wh)} {day_unit(in_wh=in_wh)}"


# --- accounts ---


class AccountView(View):
    """A device's energy in this hour and the 23 before it. Only a meter's total is measured; the rest is modelled."""

    device: str
    display_name: str
    has_account: bool = Field(description="false for an older agent, which reports only the energy of its rounds")
    idle_j: float = Field(description="the board's idle power; with a meter, whatever the other uses do not explain")
    overhead_j: float = Field(description="starting and waiting")
    answers_j: float
    learning_j: float = Field(description="feature sums, scores, new models, and what a camera learns by itself")
    training_j: float
    radio_j: float
    total_j: float
    pictures: int = Field(description="how many it classified")
    budget: str = Field(examples=["mains", "40 J a day", "88 Wh for 30 days"])
    budget_used: float | None = Field(
        description="a rate over `used_period`; 1 is exactly the budget; idle power counts only against watt-hours;"
        " null for mains, for 0, and while it is unknown"
    )
    used_period: str = Field(default="", description="for people; at most 24 hours", examples=["the last 55 s"])
    charge_percent: int | None = Field(description="null without a gauge")
    is_charging: bool
    battery_days: float | None = Field(
        description="how long a full battery lasts at this rate, without charging; null unless the budget names a"
        " battery, and in the first hour"
    )
    days_left: float | None = Field(description="the same from the present charge")


def account_table(accounts: Sequence[AccountView]) -> Table[AccountView]:
    columns: list[Column[AccountView]] = [
        Column("device", _device_name),
        Column("last 24 h", lambda row: energy_text(row.total_j), is_number=True),
        Column("idle", lambda row: f"{row.idle_j / row.total_j:.0%}" if row.idle_j else "", is_number=True),
        Column("pictures", lambda row: f"{row.pictures:,}" if row.has_account else "not counted", is_number=True),
        Column("budget", lambda row: Budget.parse(row.budget).for_people),
        Column("used", used_rate),
        Column("charge", charge),
        Column("lasts", battery_life),
    ]
    return Table(columns, accounts, [USED_MEANS])


def _device_name(row: "AccountView | HistoryDevice") -> str:
    return f"{row.device} ({row.display_name})" if row.display_name else row.device


def used(share: float | None) -> str:
    return "" if share is None else f"{share:.0%}"


def used_rate(account: AccountView) -> str:
    """Return `87% over the last 55 s`; empty while that is unknown."""
    rate = used(account.budget_used)
    return f"{rate} over {account.used_period}" if rate and account.used_period else rate


def charge(account: AccountView) -> str:
    if account.charge_percent is None:
        return ""
    return f"{account.charge_percent}%{', charging' if account.is_charging else ''}"


def battery_life(account: AccountView) -> str:
    """Say how long a battery lasts. Without a gauge, only that of a full one is known."""
    if account.days_left is not None:
        return _days(account.days_left)
    return "" if account.battery_days is None else f"{_days(account.battery_days)} from full"


def _days(days: float) -> str:
    return f"{days:.1f} days" if days < 10 else f"{days:,.0f} days"


# --- the ledger of rounds ---


class EnergyEntry(View):
    """What a round cost one device for one purpose."""

    round: int = Field(description="0 for the total of all rounds that were deleted")
    device: str
    purpose: str = Field(description="up, down, training, inference or idle")
    source: str = Field(description="measured or modelled")
    energy_mj: float


class EnergyTotal(View):
    """Entries of one purpose and source, added up."""

    purpose: str
    source: str
    energy_mj: float


class EnergyView(View):
    """The ledger, or a part of it."""

    entries: list[EnergyEntry]
    totals: list[EnergyTotal]
    total_mj: float = Field(description="of all entries, measured and modelled")


def energy_sum(entries: Sequence[EnergyEntry | EnergyTotal], purposes: Collection[str] | None = None) -> str:
    """Format the measured and the modelled total, of all purposes or of some. The latter has a tilde."""
    counted = [each for each in entries if purposes is None or each.purpose in purposes]
    sums_mj = {
        mark: sum(each.energy_mj for each in counted if each.source == source) for source, mark in _SOURCE_MARKS.items()
    }
    return " + ".join(mark + energy_text(energy_mj / MJ_PER_J) for mark, energy_mj in sums_mj.items() if energy_mj)


# --- history ---


class Step(StrEnum):
    """The period that one point covers."""

    HOUR = "hour"
    DAY = "day"
    WEEK = "week"


class HistoryFigures(View):
    """The totals of a device or the fleet over a period."""

    energy: list[EnergyTotal] = Field(description="zero totals are omitted")
    pictures: int = Field(0, description="how many were classified")
    confidence: float | None = Field(None, description="the mean over the answers of the fleet's models, if any")
    sent_bytes: int = Field(description="by devices; before schema 6 of the database, updates alone")
    received_bytes: int = Field(description="by devices; 0 before schema 6 of the database")
    offers: int = Field(description="how often devices were asked to train")
    updates: int = Field(description="how many of their updates were accepted")
    accuracy: float | None = Field(description="mean over these updates, each on its device's own pictures")


class HistoryPoint(HistoryFigures):
    """One hour, day or week."""

    start: float
    model_accuracy: float | None = Field(
        description="mean hold-out accuracy of the new versions at their best precision; null for one device"
    )


class HistoryDevice(HistoryFigures):
    """One device's totals over the whole period."""

    device: str
    display_name: str = ""


class HistoryView(View):
    """What the fleet, or one device, did over time."""

    step: Step
    since: float = Field(description="beginning of the first step")
    until: float
    points: list[HistoryPoint] = Field(description="in order; steps in which nothing happened are left out")
    devices: list[HistoryDevice] = Field(description="sorted by id; only with `each`")


def history_table(history: HistoryView, zone: tzinfo) -> Table[HistoryFigures]:
    """Tabulate energy and traffic by device if the history has those, or else by hour, day or week."""

    def label(row: HistoryFigures) -> str:
        if isinstance(row, HistoryDevice):
            return _device_name(row)
        assert isinstance(row, HistoryPoint)
        return datetime.fromtimestamp(row.start, zone).strftime(_STEP_FORMATS[history.step])

    columns: list[Column[HistoryFigures]] = [
        Column("device" if history.devices else history.step.value, label),
        *(Column(use_label(use), partial(_spent_on, use), is_number=True) for use in USES),
        Column("sent", lambda row: size(row.sent_bytes), is_number=True),
        Column("received", lambda row: size(row.received_bytes), is_number=True),
        Column("updates", lambda row: f"{row.updates} of {row.offers}", is_number=True),
        Column("accuracy", lambda row: percent(row.accuracy), is_number=True),
    ]
    whole = energy_sum([total for point in history.points for total in point.energy])
    note = f"{whole or '0 J'} since {history_start(history, zone)}; ~ is modelled, not measured"
    return Table(columns, history.devices or history.points, [note])


def history_start(history: HistoryView, zone: tzinfo) -> str:
    return f"{datetime.fromtimestamp(history.since, zone):%Y-%m-%d %H:%M} ({zone})"


def use_label(use: str) -> str:
    """Return the heading for a key of `USES`."""
    return _USE_LABELS.get(use, use)


def _spent_on(use: str, row: HistoryFigures) -> str:
    return energy_sum(row.energy, USES[use])
