"""Decide which devices are eligible for a round, and give a reason and a remedy for each of the others.

The API, the command line, the web page and the log all show these reasons.
"""

import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from operator import attrgetter
from typing import Annotated, Final

from pydantic import Field
from sqlalchemy import func, select

from bitfleet.aggregator import classes, devices
from bitfleet.aggregator.allocation import allowance
from bitfleet.aggregator.budgets import training_budget
from bitfleet.aggregator.budgets.training_budget import Account
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.ladder.assignment import NoPrecision, why_none
from bitfleet.aggregator.rounds import kinds
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, Device, Update
from bitfleet.aggregator.tasks import OPEN_TASKS, at_work, classifier_only, declined, newest_round, tasks_of
from bitfleet.aggregator.tasks.view import FleetView
from bitfleet.common.number_formats import figure
from bitfleet.common.spelling import spell
from bitfleet.protocol.wire.messages import Status

log = logging.getLogger(__name__)

AT_WORK: Final = "at-work"
CALIBRATION: Final = "calibration"
ENERGY: Final = "energy"
UNABLE: Final = frozenset({"no-precision", "no-trainer", "codecs", "classifier-alone", CALIBRATION})
"""Reasons that waiting cannot resolve as long as there is no model."""
ROUTINE: Final = frozenset({AT_WORK, CALIBRATION})
"""Reasons that come and go with the rounds, and are not logged."""


@dataclass(frozen=True, slots=True)
class Exclusion:
    """Why a device is not selected for training. `reason` is a clause that can follow "because"."""

    code: Annotated[
        str, Field(description="the kind of reason", examples=["energy", "offline", "quarantined", "declined"])
    ]
    reason: str
    remedy: Annotated[str, Field(description="a command, or what to do at the device; empty if you can only wait")] = ""
    since: Annotated[float, Field(description="0 if unknown")] = 0.0
    until: Annotated[float, Field(description="when it becomes eligible again; 0 if unknown")] = 0.0


Exclusions = dict[str, Exclusion]
Rule = Callable[[JobSession, JobContext, int, Sequence[Device]], Exclusions]
"""Takes a round number and some of a job's devices, and returns those excluded from that round."""


def excluded(session: JobSession, context: JobContext, rows: Iterable[Device], number: int) -> Exclusions:
    """Find the devices that are excluded from round `number`. The first matching rule gives the reason.

    This ignores whether rounds are paused or have ended.
    """
    left = list(rows)
    found = Exclusions()
    for rule in RULES:
        found |= rule(session, context, number, left) if left else {}
        left = [row for row in left if row.id not in found]
    return found


def excluded_of_all_jobs(session: JobSession, fleet: FleetContext, rows: Iterable[Device]) -> Exclusions:
    """Find the devices that are excluded from the next round of their own job."""
    found = Exclusions()
    before = session.job
    for job, members in groupby(sorted(rows, key=attrgetter("job")), key=attrgetter("job")):
        session.enter(job)
        own = fleet.jobs[job]
        current = newest_round(session)
        number = current.number + 1 if current else 1
        found |= excluded(session, own, members, min(number, own.job.last_round or number))
    session.enter(before)
    return found


def eligible(
    session: JobSession, context: JobContext, number: int, among: Sequence[Device] | None = None
) -> list[Device]:
    """List the devices that can take part in round `number`, including those still training for an earlier one."""
    members = devices.members(session) if among is None else among
    found = excluded(session, context, members, number)
    _log_changes(context, members, found)
    allowed = {AT_WORK}
    if context.job.solves and not context.job.helpers:  # labels are never locked out, and `tune` checks budgets itself
        allowed.add(ENERGY)
    return [device for device in members if device.id not in found or found[device.id].code in allowed]


def fleet_view(session: JobSession, context: JobContext, number: int) -> FleetView:
    def why_excluded(row: Device) -> str:
        found = excluded(session, context, [row], number).get(row.id)
        return found.reason if found else ""

    return FleetView(session, context, number, lambda among: eligible(session, context, number, among), why_excluded)


def _log_changes(context: JobContext, members: Iterable[Device], found: Mapping[str, Exclusion]) -> None:
    """Log the devices whose exclusion has begun, ended or changed its code."""
    codes = {name: exclusion.code for name, exclusion in found.items() if exclusion.code not in ROUTINE}
    for name in (member.id for member in members):
        before = context.exclusions.pop(name, None)
        now = codes.get(name)
        if now is None and before is not None:
            log.info("device %s can be asked to train again", name)
        elif now is not None:
            context.exclusions[name] = now
            if now != before:
                log.info("device %s is not asked to train: %s", name, _sentence(found[name]))


def _sentence(exclusion: Exclusion) -> str:
    """Format an exclusion with an absolute end time, since logs are read later."""
    until = f"; until {time.strftime('%Y-%m-%d %H:%M', time.localtime(exclusion.until))}" if exclusion.until else ""
    return f"{exclusion.reason}{until}{f'; to change this: {exclusion.remedy}' if exclusion.remedy else ''}"


# --- rules that need only the device's row ---


def _each(judge: Callable[[Device], Exclusion | None]) -> Rule:
    def rule(_: JobSession, __: JobContext, ___: int, rows: Sequence[Device]) -> Exclusions:
        return {row.id: found for row in rows if (found := judge(row)) is not None}

    return rule


_START: Final = f"start the agent on the device ({spell('run')})"
_PICTURES: Final = f"give the device a folder of labelled pictures ({spell('run --data FOLDER')})"
_EXAMINE: Final = f"look for the cause on the device ({spell('doctor')})"
_NEWER: Final = "install a newer agent on the device"
_FULL_TRAINER: Final = "add a device that can train the whole network: it needs compiled kernels and enough memory"


def _membership(row: Device) -> Exclusion | None:
    if row.revoked:
        return Exclusion("revoked", "it was revoked")
    if row.quarantined:
        remedy = spell("release", row.id)
        reason = f"it is in quarantine: {row.quarantined}"
        return Exclusion("quarantined", reason, remedy, row.quarantined_at, row.quarantined_until)
    if not row.has_info:
        return Exclusion("never-connected", "its agent never connected", _START, row.joined_at)
    return None


_SETTINGS: Final = {
    Status.SLEEPING: "quiet_hours in the device's settings",
    Status.THROTTLED: "max_temperature_c or min_battery_percent in the device's settings",
    Status.SAFE_MODE: _EXAMINE,
}


def _connection(row: Device) -> Exclusion | None:
    if row.status == Status.ONLINE:
        return None
    if row.status not in _SETTINGS:
        return Exclusion("offline", "it is offline", _START, row.seen_at)
    detail = row.report.note if row.report.lifecycle == row.status else ""
    reason = f"it is {row.status.replace('-', ' ')}" if row.status != Status.SAFE_MODE else "it is in safe mode"
    return Exclusion(row.status, f"{reason} ({detail})" if detail else reason, _SETTINGS[Status(row.status)])


def _training(row: Device) -> Exclusion | None:
    if not row.info.samples and row.info.camera:
        return Exclusion("no-pictures", "it has no labelled pictures", "label pictures on its camera's page")
    if not row.info.samples:
        return Exclusion("no-pictures", "it has no pictures to train on", _PICTURES)
    if not (row.info.trains or row.info.trains_classifier):
        return Exclusion("no-trainer", "it cannot train", _EXAMINE)
    return None


# --- rules that need more ---


def _precision(session: JobSession, context: JobContext, _: int, rows: Sequence[Device]) -> Exclusions:
    remedies = {NoPrecision.UNTRAINED: _FULL_TRAINER, NoPrecision.TOO_OLD: _NEWER}
    found = Exclusions()
    for row in (row for row in rows if not row.precision):
        remedy = remedies.get(why_none(session, context.job, row), "")
        found[row.id] = Exclusion("no-precision", row.reason or "no precision has been chosen for it yet", remedy)
    return found


def _codecs(_: JobSession, context: JobContext, __: int, rows: Sequence[Device]) -> Exclusions:
    """Exclude agents that lack something that the job's main kind of round needs."""
    kind = kinds.of_job(context.job)[0]
    return {row.id: Exclusion("codecs", why, _NEWER) for row in rows if (why := kind.why_unable(context.job, row))}


def _classes(session: JobSession, context: JobContext, _: int, rows: Sequence[Device]) -> Exclusions:
    """Exclude devices with no recognized class. Agents that do not report their classes are trusted."""
    asked = [row for row in rows if row.info_or_blank.class_source]
    found = classes.standing(session, context) if asked else ""
    if isinstance(found, str):
        why = "the fleet does not know its classes yet"
        return {row.id: Exclusion("classes", why, spell("classes")) for row in asked} if found else {}
    settled = {row.id: (found.question(row), classes.own_names(row)) for row in asked if not found.has_place(row)}
    confirm = f"{spell('classes --confirm')}, or name them in the device's settings (classes)"
    return {name: Exclusion("classes", why, "" if named else confirm) for name, (why, named) in settled.items()}


def _declined(session: JobSession, context: JobContext, _: int, rows: Sequence[Device]) -> Exclusions:
    now = context.fleet.clock()
    waiting = {row.id: row.retry_at for row in rows if devices.rests(row.retry_at, now)}
    detail = {name: f"it declined the last offer ({why})" for name, why in declined(session, list(waiting)).items()}
    return {
        name: Exclusion("declined", detail.get(name, "it asked to be skipped for a while"), until=retry_at)
        for name, retry_at in waiting.items()
    }


def _classifier_alone(session: JobSession, context: JobContext, number: int, rows: Sequence[Device]) -> Exclusions:
    """Exclude classifier-only devices from rounds that need all layers, or until there is a model file for them."""
    job = context.job
    light = [row for row in rows if job.trains_classifier_alone or devices.why_classifier(job, row)]
    if not (light and kinds.of_job(job)[0].trains_classifier):
        return {}
    if job.private and not job.trains_classifier_alone:
        why = "it trains the classifier alone, and the job's `private` needs votes on all layers"
        remedy = 'layers = "classifier" in `private`, or a device that can train all layers'
        return {row.id: Exclusion("classifier-alone", why, remedy) for row in light}
    exported = classifier_only.features(session)
    remedy = "" if exported else _FULL_TRAINER
    if job.calibrates(number):
        why = "it trains the classifier alone, and the next round measures whole networks"
        return {row.id: Exclusion(CALIBRATION, why, remedy) for row in light}
    why = "it trains the classifier alone, and there is no model file at {} yet"
    return {
        row.id: Exclusion("classifier-alone", why.format(row.precision), remedy)
        for row in light
        if row.precision not in exported
    }


def _energy(session: JobSession, context: JobContext, _: int, rows: Sequence[Device]) -> Exclusions:
    accounts = _accounts(session, context, rows)
    spent = {name: account for name, account in accounts.items() if not account.allows_a_round}
    spent = {name: spent[name] for name in spent.keys() - _taking_part(session)} if spent else {}
    if not spent:
        return {}
    newest = select(Update.device, func.max(Update.received_at)).where(Update.device.in_(list(spent)))
    last: dict[str, float] = dict(session.execute(newest.group_by(Update.device)).all())
    return {name: _over_budget(name, account, last.get(name, 0.0)) for name, account in spent.items()}


def _accounts(session: JobSession, context: JobContext, rows: Sequence[Device]) -> dict[str, Account]:
    """From scratch, every round trains, and only a budget in watt-hours limits that without a training budget."""
    now = context.fleet.clock()
    found = training_budget.accounts(session, rows, now)
    if not context.job.solves:
        on_batteries = [row for row in rows if allowance.budget_of(row).includes_idle]
        return found | training_budget.with_leftovers(session, on_batteries, now) if on_batteries else found
    if context.job.helpers:
        return found
    # Most rounds are sums and scores, whose cost says nothing about a training's.
    return {name: _without_round(account, now) for name, account in found.items()}


def _without_round(account: Account, now: float) -> Account:
    return replace(account, round_j=0.0, until=min(account.until, now + training_budget.DAY_S))


def _taking_part(session: JobSession) -> set[str]:
    """Find the devices that the current round is waiting for. Its cost can only exclude them from the next round."""
    current = newest_round(session)
    if current is None or current.state in FINISHED:
        return set()
    return {task.device for task in tasks_of(session, current.number) if task.state in OPEN_TASKS}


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


def _at_work(session: JobSession, context: JobContext, number: int, rows: Sequence[Device]) -> Exclusions:
    busy = at_work(session, context.job, number)
    why = "it is still working on an earlier round, and its update will count"
    return {row.id: Exclusion(AT_WORK, why) for row in rows if row.id in busy}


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
