"""Read what `aggregator.planner.trainers` decides on: the eligible devices, their accounts, and the leaves.

These reads are slow in a large fleet. So they are made only when a plan needs them, for a few devices first, and a plan
that takes several turns remembers them (`aggregator.draft`).
"""

import logging
import random
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from math import inf
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator import draft
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.devices import decline_detail, decline_reason
from bitfleet.aggregator.jobs.pretrained.credit import last_move
from bitfleet.aggregator.merge import MAX_UPDATES
from bitfleet.aggregator.planner import capabilities, runs, team
from bitfleet.aggregator.planner.round_cost import COST_KNOWN_S, Account, PassCost, RoundCosts, top_inference_j
from bitfleet.aggregator.planner.runs import Schedule
from bitfleet.aggregator.planner.snapshot import Trainers
from bitfleet.aggregator.planner.team import Elsewhere, Team, describe_left_out
from bitfleet.aggregator.scheduler import balance
from bitfleet.aggregator.scheduler.tasks import offer_of
from bitfleet.aggregator.scheduler.view import FleetView, Step
from bitfleet.aggregator.storage import entries, stored_devices, stored_sums, stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Round, RoundCode, Task, Update
from bitfleet.common.spelling import spell
from bitfleet.protocol import networks
from bitfleet.protocol.costs.cost_model import training_work
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.rungs import RungNamer

_FEW: Final = 32
_AMPLE: Final = 4
"""A fleet's limit must leave this many times the energy that a few devices predict for a round of all."""

SHORT_TASK_PASSES: Final = 64
"""A shorter task spends much of its energy on loading and validating, so it says little about a longer one."""


log = logging.getLogger("bitfleet.aggregator")


def count_trainers(view: FleetView, rung: str) -> Trainers:
    """Return what the planner's snapshot says of a rung's trainers."""
    job = view.context.job
    if has_enough_among_few(view, rung):
        return Trainers(job.least)
    ready = view.once(eligible)
    chosen = current_team(view, rung)
    if chosen.count < job.least:
        return Trainers(chosen.count, _obstacle(view, ready, rung))
    if not job.fleet_j_per_day:
        return Trainers(chosen.count)
    needed_j = round_j(view.session, view.context, chosen)
    return Trainers(chosen.count, round_j=needed_j, fleet_left_j=view.once(_fleet_left_j))


def has_enough_among_few(view: FleetView, rung: str) -> bool:
    """Whether a large fleet is known to have enough trainers, and the energy, without choosing its whole team."""
    drawn = view.once(_drawn)
    if len(drawn) <= _FEW:
        return False
    few = team_among(view, view.once(_sampled_devices), rung)
    job = view.context.job
    if few.count < job.least:
        return False
    if not job.fleet_j_per_day:
        return True
    whole_round_j = round_j(view.session, view.context, few) * len(drawn) / max(1, len(few.devices))
    return _AMPLE * whole_round_j < view.once(_fleet_left_j)


def eligible(view: FleetView) -> list[Device]:
    """Return the eligible devices. A fleet that has more than a round can merge draws others for each round."""
    return view.first(MAX_UPDATES, view.once(_drawn))


def _drawn(view: FleetView) -> list[str]:
    names = sorted(view.names_there)
    return random.Random(view.number).sample(names, min(len(names), MAX_UPDATES))


def _sampled_devices(view: FleetView) -> list[Device]:
    return view.first(_FEW, view.once(_drawn)[:_FEW])


def _fleet_left_j(view: FleetView) -> float:
    return balance.fleet_left_j(view.session, view.context)


def team_among(view: FleetView, ready: Sequence[Device], rung: str) -> Team[Device]:
    return _team_of_able(view, _able(view, ready, rung), rung)


def current_team(view: FleetView, rung: str) -> Team[Device]:
    """Return the team among the `eligible` devices."""
    return view.once(_team_of_eligible, rung)


def _team_of_eligible(view: FleetView, rung: str) -> Team[Device]:
    """A plan that takes several turns chooses once, and then only leaves out the devices that have gone."""
    able = draft.once((_able, rung), lambda: _able(view, view.once(eligible), rung))
    draft.end_turn_if_long(after="the able devices")
    chosen = draft.once((Team, rung), partial(_team_of_able, view, able, rung))
    names = view.names_there.difference(stored_devices.quarantined_names(view.session))
    return replace(chosen, devices=[row for row in chosen.devices if row.id in names])


def _able(view: FleetView, ready: Sequence[Device], rung: str) -> list[Device]:
    distrusted = stored_sums.distrusted_devices(view.session)
    return team.able_to_train(view.context.job, ready, rung, distrusted, view.context.fleet.clock())


def _team_of_able(view: FleetView, able: Sequence[Device], rung: str) -> Team[Device]:
    context = view.context
    ladders = context.leaf_ladders()
    leaves = {name: count for name, each in ladders.items() if (count := each.trainers.get(rung))}
    willing = {name: count for name, count in leaves.items() if rung not in ladders[name].last_resort}
    elsewhere = Elsewhere(leaves, willing, context.fleet.peers.has_other_trainers(context.name, rung))
    return team.choose_team(read_costs(view.session, context, able, rung), able, elsewhere)


def trains_centres(session: JobSession, context: JobContext, step: Step, method_before: str) -> bool:
    ladders = [each for name, each in context.leaf_ladders().items() if name in step.leaves]
    if not all(step.rung in each.supporting_centres for each in ladders):
        return False
    has_limits = any(step.rung in each.constrained for each in ladders) or is_constrained(
        session, context, step.devices
    )
    return team.trains_centres(context.job, step.rung, step.devices, method_before, is_constrained=has_limits)


def is_constrained(session: JobSession, context: JobContext, rows: Sequence[Device]) -> bool:
    """Whether a budget limits the training of one of these devices, or one is on a metered link."""
    is_metered = any(row.info.metered_mb_per_month for row in rows)
    return bool(is_metered or context.job.fleet_j_per_day or _accounts(session, context, rows))


# --- what a round costs ---


def read_costs(session: JobSession, context: JobContext, rows: Collection[Device], rung: str) -> RoundCosts:
    return RoundCosts(context.job, rung, _accounts(session, context, rows))


def _accounts(session: JobSession, context: JobContext, rows: Collection[Device]) -> dict[str, Account]:
    """Return the accounts of the devices whose training is limited, with what it has cost them lately."""
    by_name = {row.id: row for row in rows}

    def read(names: list[str]) -> dict[str, Account]:
        found = balance.with_leftovers(session, [by_name[name] for name in names], context.fleet.clock())
        return _with_costs(session, context, {by_name[name]: each for name, each in found.items()})

    return draft.by_device(Account, by_name, read)


def _with_costs(session: JobSession, context: JobContext, found: Mapping[Device, Account]) -> dict[str, Account]:
    passes_j = {name: each.energy_j for name, each in _last_passes(session, context, [row.id for row in found]).items()}
    return {
        row.id: replace(account, pass_j=passes_j.get(row.id, 0.0), top_j=top_inference_j(row))
        for row, account in found.items()
    }


def _last_passes(session: JobSession, context: JobContext, names: Collection[str]) -> dict[str, PassCost]:
    """Return the cost in each device's newest update. It is too low if the device has ended that task early."""
    return draft.by_device(PassCost, names, partial(_read_pass_costs, session, context))


def _read_pass_costs(session: JobSession, context: JobContext, names: Collection[str]) -> dict[str, PassCost]:
    is_recent = Round.opened_at > context.fleet.clock() - COST_KNOWN_S
    trainings = select(Round.number).where(Round.kind == RoundCode.TUNE, is_recent, Round.number > last_move(session))
    newest = select(Update.device, func.max(Update.round).label("round")).group_by(Update.device)
    last = newest.where(Update.accepted, Update.device.in_(names), Update.round.in_(trainings)).subquery()
    rows = select(Task, Update.samples, Update.energy_mj, Update.train_s).join(Update, Update.task == Task.id)
    rows = rows.join(last, (Update.device == last.c.device) & (Update.round == last.c.round))
    top_work = training_work(context.job.network)
    found = {}
    for task, samples, energy_mj, train_s in session.execute(rows):
        offer = offer_of(task)
        passes = min(offer.most_steps * offer.batch or inf, offer.epochs * samples)
        top_passes = max(1, passes) * _training_work(offer.architecture, offer.method) / top_work
        is_short = 0 < offer.most_steps * offer.batch < SHORT_TASK_PASSES
        energy_j = 0.0 if is_short else energy_mj / MJ_PER_J
        found[task.device] = PassCost(energy_j / top_passes, train_s / top_passes)
    return found


@lru_cache(maxsize=32)  # a round asks for each of a thousand devices
def _training_work(architecture: str, method: str) -> float:
    return training_work(networks.parse(architecture), centres=Method.parse(method).centres)


def total_j(session: JobSession, context: JobContext, rows: Sequence[Device], rung: str, passes: int) -> float:
    """Estimate what a round takes on all of these devices, with or without a budget."""
    unlimited = _with_costs(session, context, dict.fromkeys(rows, Account(inf, is_leftover=True)))
    costs = RoundCosts(context.job, rung, unlimited)
    return sum(costs.usual_j(row, passes) for row in rows)


def round_j(session: JobSession, context: JobContext, chosen: Team[Device]) -> float:
    """Estimate a usual round's energy. A leaf has done so as if its devices trained alone."""
    job = context.job
    invited = chosen.devices[: job.per_round or None]
    passes = runs.usual_passes(job, max(1, len(invited) + sum(chosen.leaves.values())))
    at_leaves_j = sum(
        each.round_j.get(chosen.rung, 0.0) * passes / runs.usual_passes(job, chosen.leaves[name])
        for name, each in context.leaf_ladders().items()
        if name in chosen.leaves
    )
    return total_j(session, context, invited, chosen.rung, passes) + at_leaves_j


def mean_steps(session: JobSession, context: JobContext, sharing: Step, place: Schedule) -> int:
    """Return the length of a round, for the step of the devices that share its work."""

    def fleet_affords(passes: int) -> bool:
        left_j = balance.fleet_left_j(session, context)
        return left_j == inf or total_j(session, context, sharing.devices, sharing.rung, passes) <= left_j

    costs = read_costs(session, context, sharing.devices, sharing.rung)
    return team.mean_steps_of(costs, sharing.devices, sharing.at_leaves, place, fleet_affords)


def steps_by_device(
    session: JobSession, context: JobContext, costs: RoundCosts, rows: Sequence[Device], mean: int
) -> dict[str, int]:
    names = [row.id for row in rows]

    def divide() -> dict[str, int]:
        return team.steps_by_device(costs, rows, mean, _last_passes(session, context, names))

    return draft.once((steps_by_device, costs.rung, mean, *names), divide)


# --- why devices do not train ---


def _obstacle(view: FleetView, ready: Sequence[Device], rung: str) -> str:
    """Say why one of the devices is not in a team that is too small."""
    job = view.context.job
    able = _able(view, ready, rung)
    costs = read_costs(view.session, view.context, able, rung)
    if why := costs.shortfall(able, runs.usual_passes(job, job.least)) or _why_put_off(view, ready):
        return why
    for device in ready:
        if why := team.why_unable(job, device, rung):
            return f"{device.id} cannot, because {why}"
    return _why_not_asked(view, ready) or f"'{spell('device list')}' shows why the others cannot"


def _why_not_asked(view: FleetView, ready: Sequence[Device]) -> str:
    """Describe a device with pictures that rounds do not ask, or whose labels are distrusted. Empty without one."""
    row = stored_devices.another_with_pictures(view.session, frozenset(row.id for row in ready))
    if row is not None and (why := view.why_excluded(row)):
        return f"{row.id} cannot, because {why}"
    name = min(stored_sums.distrusted_devices(view.session), default="")
    return f"{name} cannot, because its labels contradict those of the others" if name else ""


def _why_put_off(view: FleetView, ready: Sequence[Device]) -> str:
    """Describe a device that has declined its last training. Empty if there is none."""
    at = view.context.fleet.clock()
    resting = next((row for row in ready if capabilities.rests(row.train_retry_at, at)), None)
    if resting is None:
        return ""
    note = stored_tasks.last_tuning_note(view.session, resting.id)
    return f"{resting.id} has put it off ({decline_detail(note)})" if decline_reason(note) else ""


def record_left_out(session: JobSession, rung: str, left_out: Mapping[str, str]) -> None:
    """Store whom a new round leaves out, and log those that the last one did not."""
    stored = entries.LEFT_OUT.get(session) or {}
    before = stored.get(rung, {})
    for name in sorted(left_out.keys() - before.keys()):
        log.info("device %s: %s", name, describe_left_out(rung, left_out[name]))
    if left_out != before:
        entries.LEFT_OUT.put(session, stored | {rung: dict(left_out)})


def why_left_out(session: JobSession, device: Device, named: RungNamer = str) -> str:
    """Say why a device took no part in the last round for its own rung, or else for another. Empty if it did."""
    stored = session.once(entries.LEFT_OUT.get) or {}
    rungs = (rung for rung in (device.precision, *stored) if device.id in stored.get(rung, ()))
    return next((describe_left_out(named(rung), stored[rung][device.id]) for rung in rungs), "")
