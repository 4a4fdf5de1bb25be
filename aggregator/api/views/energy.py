"""Where energy goes: a device's day, its account of the last 24 hours, the history, and the ledger of rounds."""

from enum import StrEnum
from typing import Final

from pydantic import BaseModel, Field

from bitfleet.common.number_formats import figure
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.costs.day import PART_NAMES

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
    "“Used” is a rate: at 100%, a device spends exactly its budget. It covers the last 24 hours, or the time since the"
    " budget was set. Idle power counts only against watt-hours."
)
ENERGY_SOURCES: Final = {"measured": "", "modelled": "~"}
"""The prefix that marks figures from each source."""


def use_label(use: str) -> str:
    """Return the heading for a key of `USES`."""
    return _USE_LABELS.get(use, use)


def used(share: float | None) -> str:
    return "" if share is None else f"{share:.0%}"


def day_joules(joules: float | None, source: str = "") -> str:
    """Format a part or the total of a day. A tilde marks a prediction."""
    return "" if joules is None else f"{'~' if source == 'predicted' else ''}{figure(joules, 3 if joules >= 10 else 2)}"


def charge(percent: int | None, *, is_charging: bool) -> str:
    if percent is None:
        return ""
    return f"{percent}%, charging" if is_charging else f"{percent}%"


def battery_life(days_left: float | None, battery_days: float | None) -> str:
    """Say how long a battery lasts. Without a gauge, only that of a full one is known."""
    if days_left is not None:
        return _days(days_left)
    return "" if battery_days is None else f"{_days(battery_days)} from full"


def _days(days: float) -> str:
    return f"{days:.1f} days" if days < 10 else f"{days:,.0f} days"


# --- a device's day ---


class PartView(BaseModel):
    """One part of a day, in joules."""

    name: str = Field(examples=list(PART_NAMES))
    title: str
    planned_j: float = Field(description="0 for labels and training that take only what is spare")
    source: Source = Field(description="of the planned figure")
    used_j: float | None = Field(description="null while that is unknown")
    used_source: Source


class RungDayView(BaseModel):
    """The device's day at one rung or precision."""

    precision: str
    planned_j: float
    source: Source = Field(description="of the network's energy")
    exceeds: list[str] = Field(description="the limits that it would exceed")
    state: str = Field(description="for people, such as 'runs' or 'over the budget'")


class DayView(BaseModel):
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


# --- accounts ---


class AccountView(BaseModel):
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


# --- the ledger of rounds ---


class EnergyEntry(BaseModel):
    """What a round cost one device for one purpose."""

    round: int = Field(description="0 for the total of all rounds that were deleted")
    device: str
    purpose: str = Field(description="up, down, training, inference or idle")
    source: str = Field(description="measured or modelled")
    energy_mj: float


class EnergyTotal(BaseModel):
    """Entries of one purpose and source, added up."""

    purpose: str
    source: str
    energy_mj: float


class EnergyView(BaseModel):
    """The ledger, or a part of it."""

    entries: list[EnergyEntry]
    totals: list[EnergyTotal]
    total_mj: float = Field(description="of all entries, measured and modelled")


# --- history ---


class Step(StrEnum):
    """The period that one point covers."""

    HOUR = "hour"
    DAY = "day"
    WEEK = "week"


class HistoryFigures(BaseModel):
    """The totals of a device or the fleet over a period."""

    energy: list[EnergyTotal] = Field(description="zero totals are omitted")
    pictures: int = Field(0, description="how many were classified")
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


class HistoryView(BaseModel):
    """What the fleet, or one device, did over time."""

    step: Step
    since: float = Field(description="beginning of the first step")
    until: float
    points: list[HistoryPoint] = Field(description="in order; steps in which nothing happened are left out")
    devices: list[HistoryDevice] = Field(description="sorted by id; only with `each`")
