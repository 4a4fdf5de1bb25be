"""Decide which devices may take part in a round, and select among them if there are more than it needs."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from statistics import median_high
from typing import Final, NamedTuple, Protocol

from bitfleet.aggregator.planner import capabilities
from bitfleet.aggregator.planner.inputs import AnyDevice, DeviceState, JobSettings
from bitfleet.aggregator.planner.round_cost import Account
from bitfleet.aggregator.planner.rungs.reasons import NoPrecision
from bitfleet.aggregator.problems import Exclusion
from bitfleet.common.number_formats import figure
from bitfleet.common.spelling import spell
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.wire.messages import Status

# --- who is eligible, with a reason and a remedy for each of the others ---
# The API, the command line, the web page and the log all show these reasons.

AT_WORK: Final = "at-work"
CALIBRATION: Final = "calibration"
ENERGY: Final = "energy"
UNABLE: Final = frozenset({"no-precision", "no-trainer", "codecs", "classifier-alone", CALIBRATION})
"""Reasons that waiting cannot resolve as long as there is no model."""
ROUTINE: Final = frozenset({AT_WORK, CALIBRATION})
"""Reasons that come and go with the rounds, and are not logged."""


Exclusions = dict[str, Exclusion]


class Circumstances(Protocol):
    """What the rules ask besides a device's row. They ask only about the devices that earlier rules have left."""

    @property
    def job(self) -> JobSettings: ...

    @property
    def number(self) -> int:
        """That of the round."""
        ...

    @property
    def now(self) -> float: ...

    def decline_notes(self, names: Collection[str]) -> Mapping[str, str]: ...

    def why_no_precision(self, device: DeviceState) -> NoPrecision: ...

    def why_unable(self, device: DeviceState) -> str:
        """Say what an agent lacks for the job's main kind of round."""
        ...

    def without_classes(self, names: Collection[str]) -> Exclusions:
        """Find those of these devices, which report their classes, that have none of the fleet's."""
        ...

    def feature_files(self) -> Collection[str] | None:
        """Name the precisions that have a model file. None if rounds take no updates of the classifier alone."""
        ...

    def accounts(self, names: Collection[str]) -> Mapping[str, Account]: ...

    def taking_part(self) -> Collection[str]:
        """Name the devices that the current round is waiting for."""
        ...

    def last_updates_at(self, names: Collection[str]) -> Mapping[str, float]: ...

    def at_work(self) -> Collection[str]:
        """Name the devices that are still training for an earlier round."""
        ...


Rule = Callable[[Circumstances, Sequence[DeviceState]], Exclusions]


def exclusions(given: Circumstances, devices: Sequence[DeviceState]) -> Exclusions:
    """Find the devices that are excluded from a round. The first of the `RULES` that applies gives the reason."""
    found = Exclusions()
    for rule in RULES:
        found |= rule(given, devices) if devices else {}
        devices = [device for device in devices if device.id not in found]
    return found


def may_take_part(job: JobSettings, exclusion: Exclusion | None) -> bool:
    """Energy never locks out labels, if fine-tuning has its own rounds. Its `team` then looks at budgets."""
    return exclusion is None or exclusion.code == AT_WORK or (exclusion.code == ENERGY and job.fine_tunes)


def _each(judge: Callable[[DeviceState], Exclusion | None]) -> Rule:
    return lambda _, devices: {device.id: found for device in devices if (found := judge(device)) is not None}


_START: Final = f"start the agent on the device ({spell('run')})"
_PICTURES: Final = f"give the device a folder of labelled pictures ({spell('run --data FOLDER')})"
_EXAMINE: Final = f"look for the cause on the device ({spell('doctor')})"
_NEWER: Final = "install a newer agent on the device"
_FULL_TRAINER: Final = "add a device that can train the whole network: it needs compiled kernels and enough memory"


def _membership(device: DeviceState) -> Exclusion | None:
    if device.revoked:
        return Exclusion("revoked", "it was revoked")
    if device.quarantined:
        remedy = spell("release", device.id)
        reason = f"it is in quarantine: {device.quarantined}"
        return Exclusion("quarantined", reason, remedy, device.quarantined_at, device.quarantined_until)
    if not device.has_info:
        return Exclusion("never-connected", "its agent never connected", _START, device.joined_at)
    return None


_SETTINGS: Final = {
    Status.SLEEPING: "quiet_hours in the device's settings",
    Status.THROTTLED: "max_temperature_c or min_battery_percent in the device's settings",
    Status.SAFE_MODE: _EXAMINE,
}


def _connection(device: DeviceState) -> Exclusion | None:
    if device.status == Status.ONLINE:
        return None
    if device.status not in _SETTINGS:
        return Exclusion("offline", "it is offline", _START, device.seen_at)
    detail = device.report.note if device.report.lifecycle == device.status else ""
    reason = f"it is {device.status.replace('-', ' ')}" if device.status != Status.SAFE_MODE else "it is in safe mode"
    return Exclusion(device.status, f"{reason} ({detail})" if detail else reason, _SETTINGS[Status(device.status)])


def _training(device: DeviceState) -> Exclusion | None:
    if not device.info.samples and device.info.camera:
        return Exclusion("no-pictures", "it has no labelled pictures", "label pictures on its camera's page")
    if not device.info.samples:
        return Exclusion("no-pictures", "it has no pictures to train on", _PICTURES)
    if not (device.info.trains or device.info.trains_classifier):
        return Exclusion("no-trainer", "it cannot train", _EXAMINE)
    return None


def _precision(given: Circumstances, devices: Sequence[DeviceState]) -> Exclusions:
    remedies = {NoPrecision.UNTRAINED: _FULL_TRAINER, NoPrecision.TOO_OLD: _NEWER}
    found = Exclusions()
    for device in (each for each in devices if not each.precision):
        reason = device.reason or "no precision has been chosen for it yet"
        found[device.id] = Exclusion("no-precision", reason, remedies.get(given.why_no_precision(device), ""))
    return found


def _codecs(given: Circumstances, devices: Sequence[DeviceState]) -> Exclusions:
    return {device.id: Exclusion("codecs", why, _NEWER) for device in devices if (why := given.why_unable(device))}


def _classes(given: Circumstances, devices: Sequence[DeviceState]) -> Exclusions:
    """Agents that do not report their classes are trusted."""
    names = [device.id for device in devices if device.info_or_blank.class_source]
    return given.without_classes(names) if names else {}


def _declined(given: Circumstances, devices: Sequence[DeviceState]) -> Exclusions:
    waiting = {device.id: device.retry_at for device in devices if capabilities.rests(device.retry_at, given.now)}
    detail = {name: f"it declined the last offer ({why})" for name, why in given.decline_notes(list(waiting)).items()}
    return {
        name: Exclusion("declined", detail.get(name, "it asked to be skipped for a while"), until=retry_at)
        for name, retry_at in waiting.items()
    }


def _classifier_alone(given: Circumstances, devices: Sequence[DeviceState]) -> Exclusions:
    """Exclude classifier-only devices from rounds that need all layers, or until there is a model file for them."""
    job = given.job
    light = [device for device in devices if job.trains_classifier_alone or capabilities.why_classifier(job, device)]
    exported = given.feature_files() if light else None
    if exported is None:
        return {}
    if job.private and not job.trains_classifier_alone:
        why = "it trains the classifier alone, and the job's `private` needs votes on all layers"
        remedy = 'layers = "classifier" in `private`, or a device that can train all layers'
        return {device.id: Exclusion("classifier-alone", why, remedy) for device in light}
    remedy = "" if exported else _FULL_TRAINER
    if job.calibrates(given.number):
        why = "it trains the classifier alone, and the next round measures whole networks"
        return {device.id: Exclusion(CALIBRATION, why, remedy) for device in light}
    why = "it trains the classifier alone, and there is no model file at {} yet"
    return {
        device.id: Exclusion("classifier-alone", why.format(device.precision), remedy)
        for device in light
        if device.precision not in exported
    }


def _energy(given: Circumstances, devices: Sequence[DeviceState]) -> Exclusions:
    """The cost of the current round can only exclude its devices from the next."""
    accounts = given.accounts([device.id for device in devices])
    if given.job.fine_tunes:  # most rounds are sums and scores, whose cost says nothing about a training's
        accounts = {name: _without_round(account, given.now) for name, account in accounts.items()}
    spent = {name for name, account in accounts.items() if not account.allows_a_round}
    if spent:
        spent.difference_update(given.taking_part())
    last_at = given.last_updates_at(spent) if spent else {}
    return {name: _over_budget(name, accounts[name], last_at.get(name, 0.0)) for name in spent}


def _without_round(account: Account, now: float) -> Account:
    return replace(account, round_j=0.0, until=min(account.until, now + DAY_S))


def _over_budget(name: str, account: Account, since: float) -> Exclusion:
    command = spell("training-budget", name)
    if account.is_leftover:
        reason = f"its budget leaves {figure(account.limit_j)} J a day after idle power and inference"
        if account.limit_j:
            reason += f"; it spent {figure(account.spent_j)} J in the last 24 h, and a round takes"
            reason += f" about {figure(account.round_j)} J"
        return Exclusion(ENERGY, reason, f"raise its budget, or {command} mains", since, account.until)
    if not account.limit_j:
        return Exclusion(ENERGY, "its training budget is 0", f"{command} mains")
    if account.round_j > account.limit_j:
        reason = (
            f"its training budget is {figure(account.limit_j)} J a day, less than the {figure(account.round_j)} J that"
            " a single round takes; it is only tried once a month"
        )
        return Exclusion(ENERGY, reason, f"{command} {_enough(account.needed_j)}", since)
    reason = f"its training budget is {figure(account.limit_j)} J a day"
    reason += f"; it spent {figure(account.spent_j)} J in the last 24 h"
    if account.round_j:
        reason += f", and one more round takes about {figure(account.round_j)} J"
    return Exclusion(ENERGY, reason, f"{command} {_enough(account.needed_j)}", since, account.until)


def _enough(joules: float) -> str:
    """Format a round number slightly above `joules`."""
    return f"{1.1 * joules:.2g}" if joules < 10 else f"{1.1 * joules + 1:.0f}"


def _at_work(given: Circumstances, devices: Sequence[DeviceState]) -> Exclusions:
    busy = given.at_work()
    why = "it is still working on an earlier round, and its update will count"
    return {device.id: Exclusion(AT_WORK, why) for device in devices if device.id in busy}


RULES: Final[tuple[Rule, ...]] = (
    _each(_membership),
    _each(_connection),
    _declined,
    _precision,
    _each(_training),
    _codecs,
    _classes,
    _classifier_alone,
    _energy,
    _at_work,
)


# --- whose turn it is: those that took part least, and a few more than needed ---
# K. Bonawitz et al., "Towards Federated Learning at Scale: System Design", MLSys 2019, arXiv 1902.01046, select more
# devices than they need, since some drop out. Here the surplus depends on past dropouts: each device is weighted by the
# fraction of recent offers that it answered, and devices are added until the weights reach the target.
#
# Devices with the fewest recent updates go first, and the seed breaks ties. No device is left out forever, and an
# unreliable one gets a lower weight but no fewer offers.

REMEMBERED: Final = 20
"""The length of a device's history in rounds: long enough to be fair, and short enough to forget failures."""
MOST: Final = 2.0
"""A round selects at most this multiple of the wanted number of devices."""
SHORTEST_S: Final = 10.0
"""The minimum deadline, since a broker restart can take this long."""


@dataclass(frozen=True, slots=True)
class History:
    """A device's participation in recent rounds.

    Attributes:
        answered: offers with an accepted update.
        asked: offers with any outcome.
        part_s: seconds from the opening of a round to the device's update, newest first.
    """

    answered: int = 0
    asked: int = 0
    part_s: tuple[float, ...] = ()

    @property
    def reliability(self) -> float:
        """The fraction of offers that the device answers, with a prior of half an answered offer."""
        return (self.answered + 0.5) / (self.asked + 0.5) if self.asked else 1.0


NEW: Final = History()


class Uplink(NamedTuple):
    """What a round has left of `fleet_uplink_bytes`, and the expected size of each device's update."""

    left_bytes: int
    update_bytes: Mapping[str, float]


def select_devices(
    job: JobSettings,
    ready: Sequence[AnyDevice],
    known: Mapping[str, History],
    draw: Mapping[str, int],
    most: int,
    served: int,
    uplink: Uplink | None,
) -> list[AnyDevice]:
    """Select for a round that can merge `most` updates, and already has those of `served` other devices."""
    wanted = job.per_round and max(1, job.per_round - served)
    most -= served
    if uplink:
        sizes = (uplink.update_bytes[device.id] for device in _in_turn(ready, known, draw))
        fitting = sum(total <= uplink.left_bytes for total in accumulate(sizes))
        most = min(most, max(fitting, job.least - served, 1))
    return choose_by_weight(ready, wanted, known, draw, most)


def _in_turn(devices: Sequence[AnyDevice], known: Mapping[str, History], draw: Mapping[str, int]) -> list[AnyDevice]:
    return sorted(devices, key=lambda device: (known.get(device.id, NEW).answered, draw[device.id]))


def choose_by_weight(
    devices: Sequence[AnyDevice], wanted: int, known: Mapping[str, History], draw: Mapping[str, int], most: int
) -> list[AnyDevice]:
    """Select devices so that about `wanted` updates arrive (0 means all). `draw` has random tie-breakers."""
    turns = _in_turn(devices, known, draw)
    if not wanted:
        return sorted(turns[:most], key=lambda device: device.id)
    chosen: list[AnyDevice] = []
    counted_on = 0.0
    for device in turns[: min(most, int(MOST * wanted))]:
        if counted_on >= wanted - 1e-9:
            break
        chosen.append(device)
        counted_on += known.get(device.id, NEW).reliability
    return sorted(chosen, key=lambda device: device.id)


def deadline_s(chosen: Iterable[DeviceState], known: Mapping[str, History], factor: float, longest_s: float) -> float:
    """Return the deadline: `factor` times the 80th percentile of the devices' usual response times.

    Return `longest_s` if the factor is 0, or if fewer than half of the devices have a history.
    """
    parts_s = [known.get(device.id, NEW).part_s for device in chosen]
    known_s = sorted(median_high(part_s) for part_s in parts_s if part_s)
    if not factor or not known_s or len(known_s) < len(parts_s) / 2:
        return longest_s
    return min(longest_s, max(SHORTEST_S, factor * known_s[int(0.8 * (len(known_s) - 1) + 0.5)]))
