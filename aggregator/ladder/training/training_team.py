"""Choose the devices and leaves for a round of training, and estimate what it costs the fleet."""

import logging
import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from typing import Final

from bitfleet.aggregator import devices, draft
from bitfleet.aggregator.budgets import training_cost, training_limit
from bitfleet.aggregator.budgets.centres import all_support_centres, wants_centres
from bitfleet.aggregator.budgets.training_budget import Account
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.ladder.training import schedule
from bitfleet.aggregator.merge import MAX_UPDATES
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.job_state import stored_devices, stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import TOP_RUNG, Device
from bitfleet.aggregator.tasks.view import FleetView, Step
from bitfleet.protocol.model.method import TUNE as CAPABILITY
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rung_names import RungNamer
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of
from bitfleet.protocol.wire.tasks import ENDS_EARLY, SHARED

_FEW: Final = 32
_AMPLE: Final = 4
"""A fleet's limit must leave this many times the energy that a few devices predict for a round of all."""

log = logging.getLogger("bitfleet.aggregator")


class LeftOut(StrEnum):
    """Why its budget keeps a device out of a team. The values are stored: only add."""

    OTHER_RUNG = "other-rung"
    TOO_COSTLY = "too-costly"
    TOO_SLOW = "too-slow"
    METERED = "metered"
    OLD_AGENT = "old-agent"


_WHY_LEFT_OUT: Final = {
    LeftOut.OTHER_RUNG: "it had no energy to spare for a rung that it does not run",
    LeftOut.TOO_COSTLY: "its budget did not cover a round",
    LeftOut.TOO_SLOW: "saving up the energy would keep the others waiting",
    LeftOut.METERED: "its metered link is too small for a rung that it does not run",
    LeftOut.OLD_AGENT: "its agent is too old to keep energy for its own rung",
}


@dataclass(frozen=True, slots=True)
class Team:
    """Who would train a rung now. It `is_last_resort` if it has devices that only train because no others can."""

    rung: str
    devices: Sequence[Device]
    leaves: Mapping[str, int]
    is_last_resort: bool = False
    left_out: Mapping[str, LeftOut] = field(default_factory=dict)

    @property
    def count(self) -> int:
        return len(self.devices) + sum(self.leaves.values())


def choose(view: FleetView, able: Sequence[Device], rung: str) -> Team:
    """Select those whose budget covers a share of a round, and add those that can spare some energy for it.

    Devices that would keep the round waiting train only if there are too few others.
    """
    job = view.context.job
    accounts = training_cost.accounts(view.session, view.context, able)
    passes = partial(schedule.usual_passes, job)
    affording = partial(training_cost.affording, job, rung=rung, accounts=accounts, passes=passes)
    excused = _excused_from_share(job, able, rung, accounts)
    concerned = affording([row for row in able if row.id not in excused])
    ladders = view.context.leaf_ladders()
    leaves = {name: count for name, each in ladders.items() if (count := each.trainers.get(rung))}
    willing = {name: count for name, count in leaves.items() if rung not in ladders[name].last_resort}
    slow = _too_slow(
        job, concerned, rung, accounts, has_others=view.context.fleet.peers.has_other_trainers(view.context.name, rung)
    )
    best = Team(rung, affording([row for row in concerned if row.id not in slow]), willing)
    reasons = dict.fromkeys(slow, LeftOut.TOO_SLOW) | excused
    reachable = [row for row in able if excused.get(row.id) is not LeftOut.METERED]
    for sharing in (best, Team(rung, concerned, willing, is_last_resort=True)):
        team = _with_spare_energy(job, sharing, reachable, accounts)
        if team.count >= job.least:
            return _with_reasons(team, able, reasons)
    anyone = affording(able)
    return _with_reasons(Team(rung, anyone, leaves, is_last_resort=len(anyone) > len(best.devices)), able, {})


def _excused_from_share(
    job: Job, able: Sequence[Device], rung: str, accounts: Mapping[str, Account]
) -> dict[str, LeftOut]:
    """Say for which devices a full share of another's rung would come at the expense of their own."""
    for_others = training_cost.paying_for_others(job, able, rung, accounts)
    rows = [row for row in able if row.id in for_others]
    short = training_cost.short_of_credit(job, rows, rung, accounts, schedule.usual_passes(job, max(1, len(able))))
    reasons = dict.fromkeys(short, LeftOut.OTHER_RUNG)
    for row in rows:
        if ENDS_EARLY not in row.info.codecs:
            reasons[row.id] = LeftOut.OLD_AGENT
        elif not training_cost.link_allows_download(job, row):
            reasons[row.id] = LeftOut.METERED
    return reasons


def _with_spare_energy(job: Job, team: Team, able: Sequence[Device], accounts: Mapping[str, Account]) -> Team:
    """Add the devices that can contribute something without being waited for."""
    names = {row.id for row in team.devices}
    others = (row for row in able if row.id not in names and row.id in accounts)
    spare = [row for row in others if training_cost.has_spare_energy(job, row, team.rung, accounts[row.id])]
    if job.per_round:  # otherwise a round might draw only these, and wait for them
        spare = spare[: max(0, job.per_round - len(names))]
    if not (names and spare):
        return team
    rows = [*team.devices, *spare]
    names |= training_cost.not_waited_for(job, rows, team.rung, accounts, schedule.usual_passes(job, len(rows)))
    return replace(team, devices=[row for row in able if row.id in names])


def _too_slow(
    job: Job, rows: Sequence[Device], rung: str, accounts: Mapping[str, Account], *, has_others: bool
) -> set[str]:
    """Name those that would add little, or pause while richer ones wait. `has_others` may be at another aggregator."""
    passes = schedule.usual_passes(job, max(1, len(rows)))
    limited = [row for row in rows if row.id in accounts]
    slow = {row.id for row in limited if training_cost.is_slow(job, row, rung, accounts[row.id], passes)}
    short = training_cost.short_of_credit(job, rows, rung, accounts, passes)
    if len(short) == len(rows):
        return short if has_others else slow
    return slow | {row.id for row in limited if row.id in short and ENDS_EARLY not in row.info.codecs}


def _with_reasons(team: Team, able: Sequence[Device], reasons: Mapping[str, LeftOut]) -> Team:
    others = {row.id for row in able} - {row.id for row in team.devices}
    return replace(team, left_out={name: reasons.get(name, LeftOut.TOO_COSTLY) for name in sorted(others)})


def record_left_out(session: JobSession, rung: str, left_out: Mapping[str, str]) -> None:
    """Store whom a new round leaves out, and log those that the last one did not."""
    stored = entries.LEFT_OUT.get(session) or {}
    before = stored.get(rung, {})
    for name in sorted(left_out.keys() - before.keys()):
        log.info("device %s: %s", name, _describe(rung, left_out[name]))
    if left_out != before:
        entries.LEFT_OUT.put(session, stored | {rung: dict(left_out)})


def why_left_out(session: JobSession, device: Device, named: RungNamer = str) -> str:
    """Say why a device took no part in the last round for its own rung, or else for another. Empty if it did."""
    stored = session.once(entries.LEFT_OUT.get) or {}
    rungs = (rung for rung in (device.precision, *stored) if device.id in stored.get(rung, ()))
    return next((_describe(named(rung), stored[rung][device.id]) for rung in rungs), "")


def _describe(rung: str, why: str) -> str:
    return f"left out of the last fine-tuning of {rung}, because {_WHY_LEFT_OUT[LeftOut(why)]}"


def round_j(session: JobSession, context: JobContext, team: Team) -> float:
    """Estimate a usual round's energy. A leaf has done so as if its devices trained alone."""
    job = context.job
    invited = team.devices[: job.per_round or None]
    passes = schedule.usual_passes(job, max(1, len(invited) + sum(team.leaves.values())))
    at_leaves_j = sum(
        each.round_j.get(team.rung, 0.0) * passes / schedule.usual_passes(job, team.leaves[name])
        for name, each in context.leaf_ladders().items()
        if name in team.leaves
    )
    return training_cost.total_j(session, context, invited, team.rung, passes) + at_leaves_j


def method_of(job: Job, *, is_shared: bool = False, centres: bool = False) -> str:
    """Return the method of a training. Steps are learned unless the job has `qat`."""
    given = Method.parse(job.method)
    alone = "qat" if given.base == "qat" else "oqfl"
    return str(Method("mqat" if is_shared else alone, kure=given.kure, stored=True, tune=True, centres=centres))


def is_constrained(session: JobSession, context: JobContext, rows: Sequence[Device]) -> bool:
    """Whether a budget limits the training of one of these devices, or one is on a metered link."""
    is_metered = any(row.info.metered_mb_per_month for row in rows)
    return bool(is_metered or context.job.fleet_j_per_day or training_cost.accounts(session, context, rows))


def trains_centres(session: JobSession, context: JobContext, step: Step, method_before: str) -> bool:
    """Decide for a round, given the method of the round before it in the same run.

    A run keeps its method while its devices can, because a change makes them download the base model again.
    """
    job = context.job
    ladders = [each for name, each in context.leaf_ladders().items() if name in step.leaves]
    leaves_support = all(step.rung in each.supporting_centres for each in ladders)
    if not (leaves_support and all_support_centres(step.devices)):
        return False
    if not method_before:
        at_leaves = any(step.rung in each.constrained for each in ladders)
        has_limits = at_leaves or is_constrained(session, context, step.devices)
        return wants_centres(job, step.rung, is_constrained=has_limits)
    lacks_memory = any(why_unable(job, row, step.rung, centres=False) for row in step.devices)
    is_allowed = wants_centres(job, step.rung, is_constrained=True)
    return is_allowed and (lacks_memory or Method.parse(method_before).centres)


def why_unable(job: Job, device: Device, rung: str, *, centres: bool | None = None) -> str:
    """Say why a device cannot train a rung, by default with the weights that it would train alone. Empty if it can."""
    if not (device.info_or_blank.trains and devices.knows_rungs(device)):
        return "its agent is too old" if device.info_or_blank.trains else "it has no trainer"
    if CAPABILITY not in device.info.codecs:
        return "its agent has no compiled kernels"
    is_shared = rung == TOP_RUNG and len(job.sharing_rungs) > 1
    if is_shared and SHARED not in device.info.codecs:
        return "its agent is too old to fine-tune several rungs together"
    supports_centres = all_support_centres([device])
    if centres is None:
        centres = supports_centres and wants_centres(job, rung, is_constrained=False)
    if centres and not supports_centres:
        return "its agent is too old to fine-tune only the centres of filters"
    precisions = distinct_precisions(map(str, job.sharing_rungs) if is_shared else [rung])
    method = method_of(job, is_shared=is_shared, centres=centres)
    return devices.lacks_memory(device, network_of(parse_rung(rung), job.network), precisions, method, job.batch)


def eligible(view: FleetView) -> list[Device]:
    """Return the eligible devices. A fleet that has more than a round can merge draws others for each round."""
    return view.first(MAX_UPDATES, view.once(_drawn))


def _drawn(view: FleetView) -> list[str]:
    names = sorted(view.names_there)
    return random.Random(view.number).sample(names, min(len(names), MAX_UPDATES))


def has_enough_among_few(view: FleetView, rung: str) -> bool:
    """Whether a large fleet is known to have enough trainers, and the energy, without choosing its whole team."""
    drawn = view.once(_drawn)
    if len(drawn) <= _FEW:
        return False
    few = team(view, view.once(_sampled_devices), rung)
    job = view.context.job
    if few.count < job.least:
        return False
    if not job.fleet_j_per_day:
        return True
    whole_round_j = round_j(view.session, view.context, few) * len(drawn) / max(1, len(few.devices))
    return _AMPLE * whole_round_j < view.once(fleet_left_j)


def _sampled_devices(view: FleetView) -> list[Device]:
    return view.first(_FEW, view.once(_drawn)[:_FEW])


def fleet_left_j(view: FleetView) -> float:
    return training_limit.left_j(view.session, view.context)


def team(view: FleetView, ready: Sequence[Device], rung: str) -> Team:
    """Select among the devices that can train a rung and whose labels are trusted, and among the leaves."""
    return choose(view, _able(view, ready, rung), rung)


def current_team(view: FleetView, rung: str) -> Team:
    """Return the `team` among the `eligible` devices."""
    return view.once(_team_of_eligible, rung)


def _team_of_eligible(view: FleetView, rung: str) -> Team:
    """A plan that takes several turns chooses once, and then only leaves out the devices that have gone."""
    able = draft.once((_able, rung), lambda: _able(view, view.once(eligible), rung))
    draft.end_turn_if_long(after="the able devices")
    chosen = draft.once((Team, rung), partial(choose, view, able, rung))
    names = view.names_there.difference(stored_devices.quarantined_names(view.session))
    return replace(chosen, devices=[row for row in chosen.devices if row.id in names])


def trainers(view: FleetView, rung: str) -> list[Device]:
    return view.select(current_team(view, rung).devices)


def why_unaffordable(view: FleetView, ready: Sequence[Device], rung: str) -> str:
    """Say what training would take on the device that lacks the least energy for it. Empty if none lacks any."""
    job = view.context.job
    able = _able(view, ready, rung)
    accounts = training_cost.accounts(view.session, view.context, able)
    return training_cost.shortfall(job, able, rung, accounts, schedule.usual_passes(job, job.least))


def _able(view: FleetView, ready: Sequence[Device], rung: str) -> list[Device]:
    at = view.context.fleet.clock()
    doubted = stored_sums.distrusted_devices(view.session)
    willing = (row for row in ready if row.id not in doubted and not devices.rests(row.train_retry_at, at))
    return [row for row in willing if not why_unable(view.context.job, row, rung)]


def distinct_precisions(rungs: Iterable[str]) -> tuple[Precision, ...]:
    return tuple(dict.fromkeys(precision_of(parse_rung(rung)) for rung in rungs))
