"""Text formatting shared by the command line and the web page."""

import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from bitfleet.aggregator.planner.records import DeviceChoice
from bitfleet.aggregator.planner.waits import Why
from bitfleet.common.number_formats import figure, span
from bitfleet.common.spelling import spell
from bitfleet.protocol import networks
from bitfleet.protocol.model.rungs import RungNamer, with_pixels
from bitfleet.protocol.wire.messages import Status

Json = dict[str, Any]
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
PAUSED_FOR_ENERGY: Final = "paused for energy"
USED_MEANS: Final = (
    "“Used” is a rate: at 100%, a device spends exactly its budget. It covers the last 24 hours, or the time since the"
    " budget was set. Idle power counts only against watt-hours."
)
ENERGY_SOURCES: Final = {"measured": "", "modelled": "~"}
"""The prefix that marks figures from each source."""
ACCURACY_SOURCES: Final = {"rated": "measured", "prior": "estimated"}
"""The basis of an expected accuracy, by its name in a decision."""


def expected_accuracies(choice: DeviceChoice, of_rungs: Mapping[str, Json]) -> dict[str, str]:
    """Format the accuracy by precision. Empty if no precision was measured, since estimates need one."""
    if choice.is_on_ladder:
        return {rung: accuracy["text"] for rung, accuracy in of_rungs.items()}
    needs = choice.alternatives
    if not any(need.accuracy_source == "rated" for need in needs):
        return {}
    return {
        need.precision: f"{need.accuracy:.1%} {ACCURACY_SOURCES[need.accuracy_source]}"
        for need in needs
        if need.accuracy is not None
    }


def model_title(model: Json) -> str:
    return model["name"] + (", fine-tuned" if model["fine_tuned"] else "")


def rung_namer(architecture: str | None) -> RungNamer:
    """Without a network, the names stay as they are stored."""
    return partial(with_pixels, network=networks.parse(architecture)) if architecture else str


def choice_heading(choice: DeviceChoice) -> str:
    return rung_heading(choice.is_on_ladder)


def accuracy_basis(choice: DeviceChoice) -> str:
    """Say how the accuracies of a device's alternatives were compared."""
    if choice.is_on_ladder:
        return "A lower rung is preferred only if it is better by more than chance."
    if any(need.accuracy_source == "rated" for need in choice.alternatives):
        return (
            "Expected accuracy is the mean of the newest versions on the hold-out set, or estimated from it;"
            f" '{spell('model list')}' shows the accuracy of each version."
        )
    return "Accuracy has not been measured for each precision, so more bits are assumed to be better."


def rung_heading(has_rungs: object) -> str:
    """A job that trains from scratch has only precisions."""
    return "rung" if has_rungs else "precision"


def model_accuracy(model: Json) -> str:
    record = model["accuracy_record"]
    return f"accuracy {record['text']}" if record else "accuracy not measured yet"


def is_unused(rung: Json) -> bool:
    """Whether nobody needs a rung of the ladder, and there is nothing to show of it."""
    return rung["version"] is None and (rung.get("activity") or {}).get("code") == Why.UNUSED


def unused_rungs(names: Sequence[str]) -> str:
    return f"No device needs {', '.join(names)}. To get one anyway: '{spell('model request NAME')}'."


def not_offered(objections: Mapping[str, str]) -> list[str]:
    """Return one sentence for all rungs with the same objection."""
    rungs = dict[str, list[str]]()
    for rung, objection in objections.items():
        rungs.setdefault(objection, []).append(rung)
    return [f"Not offered: {', '.join(names)} ({objection})." for objection, names in rungs.items() if objection]


def not_fine_tuning(device: Json) -> str:
    remedy = spell("training-budget", device["id"], "mains")
    return f"{device['id']} was {device['not_fine_tuning']}. To change this: {remedy}"


def not_asked(exclusion: Json, now: float | None = None) -> str:
    """Why rounds do not ask a device to train, since when, for how long, and what would change it."""
    now = time.time() if now is None else now
    times = [f"for {span(now - exclusion['since'])}"] if exclusion["since"] else []
    times += [f"ends in {span(exclusion['until'] - now)}"] if exclusion["until"] > now else []
    reason = exclusion["reason"] + (f" ({', '.join(times)})" if times else "")
    return f"{reason}. To change this: {exclusion['remedy']}" if exclusion["remedy"] else f"{reason}."


def some_of(names: Sequence[str], most: int = 5) -> str:
    """`a, b, c and 12 more`."""
    return ", ".join(names[:most]) + (f" and {len(names) - most:,} more" if len(names) > most else "")


def presence(device: Json) -> str:
    """Format a device's status, including how long it has been offline."""
    if back_at := device.get("back_at"):
        return f"sleeping, back in {span(back_at - time.time())}" if back_at > time.time() else "sleeping, late"
    since = device.get("offline_since")
    return f"{device['status']} for {span(time.time() - since)}" if since else str(device["status"])


def ago(second: float) -> str:
    if not second:
        return "never"
    return f"{span(time.time() - second)} ago"


def at(second: float) -> str:
    """Format an upcoming time in the local zone, with the time remaining."""
    return f"at {time.strftime('%H:%M', time.localtime(second))} (in {span(second - time.time())})"


def use_label(use: str) -> str:
    """Return the heading for a key of `USES`."""
    return _USE_LABELS.get(use, use)


def used(share: float | None) -> str:
    return "" if share is None else f"{share:.0%}"


def day_joules(joules: float | None, source: str = "") -> str:
    """Format a part or the total of a day. A tilde marks a prediction."""
    return "" if joules is None else f"{'~' if source == 'predicted' else ''}{figure(joules, 3 if joules >= 10 else 2)}"


def short_accuracies(choice: DeviceChoice, of_rungs: Mapping[str, Json]) -> dict[str, str]:
    """Like `expected_accuracies`, without ranges and bases."""
    if not choice.is_on_ladder:
        return expected_accuracies(choice, of_rungs)
    return {rung: short_accuracy(record) for rung, record in of_rungs.items()}


def short_accuracy(record: Json) -> str:
    """Only a model without any error reads 100%."""
    value = record["value"]
    return "" if record.get("has_small_classes") else f"{min(value, 0.99) if value < 1 else 1:.0%}"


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


def running(device: Json, named: RungNamer = str) -> str:
    """Return `W8A8@224`, or `W8A8@224, moving to W4A4@96`."""
    if device.get("moving_to"):
        return f"{named(device['model_precision'])}, moving to {named(device['moving_to'])}"
    return named(device["precision"])


def doing(device: Json) -> str:
    if device["status"] == Status.OFFLINE:
        return ""
    return PAUSED_FOR_ENERGY if device.get("is_saving_energy") else str(device["lifecycle"])


def outlook(progress: Json) -> str:
    """Return the step and the time left, if the work ends by itself."""
    return f"{progress['step']} {_time_left(progress['left_s'])}".lstrip() if progress["is_timed"] else ""


def _time_left(left_s: float | None) -> str:
    if left_s is None:
        return "The time left is not known yet."
    if left_s < 60:
        return "Less than a minute left."
    if left_s < 120:
        return "One or two minutes left."
    return f"About {span(left_s)} left."
