"""Why a device has its rung, and why it may not have another: codes for programs, and the sentences for people.

Commands, pages and the API all take their words from here. A sentence has at most 30 words and three figures. Further
figures belong in the table of the day.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum
from math import ceil, floor, log10
from typing import Final

from bitfleet.common.number_formats import figure
from bitfleet.protocol.costs.budget import J_PER_WH
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.costs.day import Day
from bitfleet.protocol.costs.limits import DOWNLOADS, ENERGY, LATENCY, MEMORY
from bitfleet.protocol.model.rungs import RungNamer


class Code(StrEnum):
    """The kinds of decision. The API has the values: only add."""

    BEST = "best"
    BETTER_EXCEEDS = "better-exceeds"
    BETTER_LACKS_ROOM = "better-lacks-room"
    SMALL_GAIN = "small-gain"
    MEASURED_LOWER = "measured-lower"
    UNCLEAR_LEAD = "unclear-lead"
    BELOW_IDLE = "below-idle"
    NOTHING_FITS = "nothing-fits"
    NEARLY_FITS = "nearly-fits"
    PACED = "paced"
    UNTIMED = "untimed"
    AWAITS = "awaits"
    AWAITS_CLOSER = "awaits-closer"
    AWAITS_TUNING = "awaits-tuning"
    NOT_OFFERED = "not-offered"
    TRIAL = "trial"
    FIXED = "fixed"
    FIXED_EXCEEDS = "fixed-exceeds"
    AWAITS_FIXED = "awaits-fixed"
    PINNED = "pinned"
    PINNED_EXCEEDS = "pinned-exceeds"
    PINNED_WITHOUT_FILE = "pinned-without-file"
    FLEET_NEEDS = "fleet-needs"
    FLEET_PREFERS_OTHERS = "fleet-prefers-others"
    FLEET_EXCEEDED = "fleet-exceeded"


PREPARING: Final = frozenset({Code.UNTIMED, Code.TRIAL, Code.AWAITS, Code.AWAITS_CLOSER, Code.AWAITS_FIXED})
"""The device is not on its final rung, so any advice would be premature."""
PINNED: Final = frozenset({Code.PINNED, Code.PINNED_EXCEEDS, Code.PINNED_WITHOUT_FILE})


@dataclass(frozen=True, slots=True)
class Reason:
    """A decision's code, with what its sentence needs.

    Attributes:
        rung: the other rung that the decision is about.
        limits: the names of the limits that matter. `needed` and `allowed` are in the unit of the first.
        is_predicted: whether `needed` is from a prediction.
        count: a number of devices or of pictures.
        detail: why the device does not run `rung`, the names of accelerators, or its pinned version.
    """

    code: Code
    rung: str = ""
    limits: Sequence[str] = ()
    needed: float = 0.0
    allowed: float = 0.0
    is_predicted: bool = False
    count: int = 0
    detail: str = ""


class Blocked(StrEnum):
    """The kinds of objection. The API has the values: only add."""

    UNMEASURED = "unmeasured"
    UNTRAINED = "untrained"
    BEHIND = "behind"
    WITHDRAWN = "withdrawn"
    INACCURATE = "inaccurate"
    SAVES_NOTHING = "saves-nothing"


_OBJECTIONS: Final[Mapping[Blocked, str]] = {
    Blocked.UNMEASURED: "devices have not measured its accuracy yet",
    Blocked.UNTRAINED: "it is no better than guessing until it is fine-tuned{detail}",
    Blocked.BEHIND: "it has yet to learn the newest labels",
    Blocked.WITHDRAWN: "its fine-tuned layers were withdrawn, and are being replaced",
    Blocked.INACCURATE: "it is no better than guessing on these pictures",
    Blocked.SAVES_NOTHING: "it would take this device as long as a rung with more bits",
}


@dataclass(frozen=True, slots=True)
class Objection:
    """A code, and the figures that its sentence needs."""

    code: Blocked
    detail: str = ""

    def __str__(self) -> str:
        return _OBJECTIONS[self.code].format(detail=self.detail)


UNMEASURED: Final = Objection(Blocked.UNMEASURED)
UNTRAINED: Final = Objection(Blocked.UNTRAINED)
NEVER_TRAINED: Final = Objection(Blocked.UNTRAINED, ", and fine-tuning is turned off")
GUESSING: Final = Objection(Blocked.INACCURATE)
BEHIND: Final = Objection(Blocked.BEHIND)
WITHDRAWN: Final = Objection(Blocked.WITHDRAWN)
SAVES_NOTHING: Final = Objection(Blocked.SAVES_NOTHING)


FLEET_ENERGY: Final = "J/day of the fleet"
FLEET_UPLINK: Final = "bytes of a round's updates"
_MEGABYTE: Final = 1e6
_UNITS: Final[Mapping[str, tuple[str, str, float]]] = {
    ENERGY: ("its budget", "J a day", 1.0),
    LATENCY: ("its latency limit", "ms", 1.0),
    MEMORY: ("its memory limit", "MB", _MEGABYTE),
    DOWNLOADS: ("its metered link's limit", "MB a month", _MEGABYTE),
    FLEET_ENERGY: ("the fleet's limit", "J a day", 1.0),
    FLEET_UPLINK: ("the fleet's limit", "bytes a round", 1.0),
}
_IN_WATT_HOURS: Final = ("its budget", "Wh a day", J_PER_WH)
_EXCESS: Final[Mapping[str, str]] = {
    ENERGY: "over the budget",
    LATENCY: "too slow",
    MEMORY: "too large",
    DOWNLOADS: "over the traffic limit",
}
_SENTENCES: Final[Mapping[Code, str]] = {
    Code.BEST: "the most accurate model within {limit}",
    Code.BETTER_EXCEEDS: "the most accurate model within {limit}, while {rung} needs {needed}",
    Code.BETTER_LACKS_ROOM: "{rung} needs {needed} of {limit}, which leaves too little to spare for a move",
    Code.SMALL_GAIN: "{rung} fits too, but would gain too little to be worth a move",
    Code.MEASURED_LOWER: "{rung} fits too, but has measured a lower accuracy so far",
    Code.UNCLEAR_LEAD: "{rung} measures higher, but is not clearly better on the same pictures",
    Code.BELOW_IDLE: "idle power alone exceeds its budget, which no model can change",
    Code.NOTHING_FITS: "nothing fits {limit}; this model needs {needed}, and no other comes much closer",
    Code.NEARLY_FITS: "this model needs {needed} and exceeds {limit}, but {rung} measures lower and saves little",
    Code.PACED: "its camera looks less often, {detail} {count:,} times a day, to keep {limit}",
    Code.UNTIMED: "a cheaper rung is chosen once the device has timed its first model",
    Code.AWAITS: "{rung} fits its limits, and is being prepared",
    Code.AWAITS_CLOSER: "nothing fits its limits, but {rung} comes closer, and is being prepared",
    Code.AWAITS_TUNING: "{rung} measures higher since it was fine-tuned, but this model has yet to have its turn",
    Code.NOT_OFFERED: "{rung} would fit, but {detail}",
    Code.TRIAL: "it tries this model on {detail}, and takes {rung} unless that fits",
    Code.FIXED: "an operator has fixed this rung",
    Code.FIXED_EXCEEDS: "an operator has fixed this rung, which needs {needed} and exceeds {limit}",
    Code.AWAITS_FIXED: "an operator has fixed {rung}, which is being prepared",
    Code.PINNED: "an operator has pinned it to version {detail}",
    Code.PINNED_EXCEEDS: "an operator has pinned it to version {detail}, which needs {needed} and exceeds {limit}",
    Code.PINNED_WITHOUT_FILE: "it can run no file of the pinned version {detail}, and gets no other",
    Code.FLEET_NEEDS: "the fleet needs {count:,} or more devices at this precision (min_per_precision)",
    Code.FLEET_PREFERS_OTHERS: "{rung} fits its own limits, but the fleet's limit leaves too little for it",
    Code.FLEET_EXCEEDED: "the fleet's limit leaves {allowed}, but its devices need at least {needed}",
}
_WITH_CHEAPER_RUNG: Final = "nothing fits {limit}; this model needs {needed}, but {rung} {detail}"
MEASURES_LOWER: Final = "measures lower and saves little"
IS_BEING_PREPARED: Final = "needs a little less, and is being prepared"
_WITHOUT_FIGURES: Final[Mapping[Code, str]] = {
    Code.BEST: "the most accurate model, since it has no energy budget (mains power)",
    Code.FLEET_EXCEEDED: "the fleet's limits cannot all be met",
}
READING_DOMINATES: Final = (
    "Reading takes most of a picture's energy. Smaller pictures, or many in one command, would save some of it."
)


def describe(reason: Reason, named: RungNamer = str, *, in_wh: bool = False) -> str:
    """Return the clause that follows a device's name and precision. `in_wh` if that is the unit of its budget."""
    if not reason.limits and reason.code in _WITHOUT_FIGURES:
        return _WITHOUT_FIGURES[reason.code]
    if reason.code is Code.NOTHING_FITS and len(reason.limits) > 1:
        return f"no model meets its limits for {' and '.join(reason.limits)} together, and this one comes closest"
    limit = reason.limits[0] if reason.limits else ENERGY
    name, unit, scale = _IN_WATT_HOURS if in_wh and limit == ENERGY else _UNITS[limit]
    needed, allowed = apart(reason.needed / scale, reason.allowed / scale)
    needed += f" {unit.split()[0]}"
    sentence = _WITH_CHEAPER_RUNG if reason.code is Code.NOTHING_FITS and reason.rung else _SENTENCES[reason.code]
    return sentence.format(
        rung=reason.rung and named(reason.rung),
        limit=f"{name} of {allowed} {unit}",
        allowed=f"{allowed} {unit}",
        needed=f"a predicted {needed}" if reason.is_predicted else needed,
        count=reason.count,
        detail=reason.detail,
    )


def describe_smallest_budget(advised: str, *, fits: bool = False) -> str:
    purpose = "With room for labels and new models, the" if fits else "The"
    return f"{purpose} smallest budget that works is {advised}."


def large_loss(rung: str, points: int, advised: str) -> str:
    return f"{rung} is {points} points below the best rung; a budget of {advised} avoids that"


def fixed_rung_exceeds(devices: str, limits: Sequence[str], *, is_pinned: bool = False) -> str:
    what = "pinned version" if is_pinned else "fixed rung"
    return f"On {devices}, the {what} is used although it is {' and '.join(_EXCESS[each] for each in limits)}."


def low_battery(share: float) -> str:
    return f"While its battery is low, it may spend only {share:.0%} of its budget."


def ignored_fixed_rung(rung: str) -> str:
    return f"It can no longer run its fixed rung {rung}, so the fleet chooses one."


def rung_state(
    exceeds: Sequence[str],
    *,
    runs: bool,
    is_next: bool,
    is_awaited: bool,
    is_fixed: bool,
    is_withheld: bool,
    is_offline: bool,
) -> str:
    """Say in a few words how a rung stands for a device."""
    next_state = "waits until it connects" if is_offline else "being installed"
    applies = {"fixed": is_fixed, "runs": runs, next_state: is_next, "being prepared": is_awaited}
    states = [state for state, is_so in applies.items() if is_so] + [_EXCESS[limit] for limit in exceeds]
    return ", ".join(states) or ("not offered" if is_withheld else "fits")


def basis(planned: Day, used: Day | None, period: str) -> str:
    """Say where the figures of a day are from. `period` is the time that the used ones cover."""
    source = "measured for the network" if planned.network.source is Source.MEASURED else "modelled"
    plan = f"Energy is {source}, for {planned.pictures:,.0f} pictures a day; ~ marks a prediction."
    if used is None:
        return f"{plan} Its use is not known yet."
    return f"{plan} Use is a rate from {period}, at {used.pictures:,.0f} pictures a day."


def at_least(joules: float) -> str:
    """Round up to three digits, without separators, so that the figure works when it is typed as a budget."""
    if joules <= 0:
        return "0"
    step = 10.0 ** (floor(log10(joules)) - 2)
    return f"{ceil(round(joules / step, 9)) * step:.12g}"


def apart(one: float, other: float) -> tuple[str, str]:
    """Format two values with enough digits to tell them apart."""
    for digits in (3, 5):
        if figure(one, digits) != figure(other, digits) or one == other:
            return figure(one, digits), figure(other, digits)
    return f"{one:,.9g}", f"{other:,.9g}"


class NoPrecision(Enum):
    """Why a device has none of the fleet's precisions. The value is the sentence."""

    UNTRAINED = "it trains the classifier alone, and no device has trained the whole network yet"
    TOO_OLD = "its agent is too old for this job's network"
    UNSUPPORTED = "it runs none of the fleet's precisions: {offered}"
