"""Budgets that are not kept, cannot be kept, or cost much accuracy."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.problem import subject
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.rungs import advice
from bitfleet.aggregator.planner.rungs.reasons import PREPARING
from bitfleet.aggregator.problems import Kind, Problem, Severity
from bitfleet.aggregator.scheduler import balance, energy_ledger
from bitfleet.aggregator.scheduler.balance import Reading
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.history import DAY_S, HOUR_S
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.common.number_formats import figure
from bitfleet.common.spelling import spell
from bitfleet.protocol.costs.budget import J_PER_WH

TOLERANCE: Final = 1.1
"""A device that keeps its budget may be this far above it, with its burst and the work that it had begun."""
REMEDY: Final = "Classify or label fewer pictures, or raise the budget. The device keeps classifying."


class Cause(Enum):
    """Why a budget is not kept. Only the first that applies is reported."""

    IDLE = auto()
    ZERO = auto()
    WAITING = auto()
    WORK = auto()


_REMEDIES: Final[Mapping[Cause, str]] = {
    Cause.IDLE: "Let the board sleep between pictures with --sleep, or raise the budget.",
    Cause.ZERO: "Raise the budget, or switch the device off.",
    Cause.WAITING: "Raise the budget.",
    Cause.WORK: REMEDY,
}


class _Budgeted(NamedTuple):
    """A device with a budget. `idle_j` is 0 if it sleeps, and `waiting_j` until it is measured."""

    reading: Reading
    idle_j: float
    waiting_j: float


def problems(session: JobSession, context: JobContext) -> Iterator[Problem]:
    now = context.fleet.clock()
    budgeted = list(_budgeted(session))
    used_j = balance.used_joules(session, (each.reading for each in budgeted), now)
    by_cause = defaultdict[Cause, list[str]](list)
    for each in budgeted:
        if cause := _cause(each, used_j.get(each.reading.name, 0.0)):
            by_cause[cause].append(each.reading.name)
    for cause, names in by_cause.items():
        yield _over_budget(session, cause, tuple(names), used_j.get(names[0], 0.0), now)
    if unenforced := tuple(each.reading.name for each in budgeted if not each.reading.keeps_budget):
        yield _unenforced_budgets(unenforced)
    if budgeted:
        yield from _large_losses(session, context)
    yield from _of_fleet(session, context)


def _budgeted(session: JobSession) -> Iterator[_Budgeted]:
    """Read only a few fields, because thousands of whole rows take seconds."""
    rows = select(
        Device.id,
        Device.budget,
        columns.OWN_BUDGET,
        columns.OWN_BUDGET_J_PER_DAY,
        columns.PROCESSOR,
        columns.IDLE_W,
        columns.IDLE_J_PER_DAY,
        columns.WAITING_J_PER_DAY,
        columns.KEEPS_ITS_BUDGET,
        columns.KEPT_BUDGET,
        columns.USED_J,
        columns.RECEIVED_AT,
        columns.SYNC_S,
        columns.TRAINING_BUDGET_J_PER_DAY,
    ).where(devices.belongs(session), columns.HAS_BUDGET, columns.CODECS.is_not(None))
    found: Iterable[Any] = session.execute(rows.order_by(Device.id))
    for name, operators, own, own_j, processor, stated_w, idle_j, waiting_j, *use in found:
        reading = Reading(name, budgets.budget_in_force(operators, own, own_j), *use)
        yield _Budgeted(reading, budgets.awake_j(processor, reading.sync_s, idle_j, stated_w), waiting_j)


def _cause(device: _Budgeted, used_j: float) -> Cause | None:
    """Compare with the whole budget: a falling charge does not make earlier work a fault."""
    budget = device.reading.budget
    idle_j = device.idle_j if budget.includes_idle else 0.0
    if budget.is_below_idle(idle_j):
        return Cause.IDLE
    if not budget.j_per_day and device.reading.keeps_budget:
        return Cause.ZERO
    if idle_j + device.waiting_j > budget.j_per_day:
        return Cause.WAITING
    return Cause.WORK if used_j > TOLERANCE * budget.j_per_day else None


def _over_budget(session: JobSession, cause: Cause, names: tuple[str, ...], used_j: float, now: float) -> Problem:
    device = session.get_one(Device, names[0])
    budget = budgets.budget_of(device)
    match cause:
        case Cause.IDLE:
            detail = f"idle power alone takes about {figure(budgets.idle_j(device) / J_PER_WH)} Wh a day"
        case Cause.ZERO:
            detail = "it still waits, learns its own labels, and runs inference for your programs"
        case Cause.WAITING:
            detail = (
                f"the idle agent alone takes {figure(device.report.use.waiting_j_per_day)} J a day above idle power"
            )
        case Cause.WORK:
            amount = f"{figure(used_j / J_PER_WH)} Wh" if budget.includes_idle else f"{figure(used_j)} J"
            detail = f"it has used {amount}{_largest_use(session, device, now)}"
    summary = f"{device.id} exceeds its energy budget of {budget.for_people}: {detail}"
    if len(names) > 1:
        example = f"{device.id} has {budget.for_people}, and {detail}"
        summary = f"{subject(names)} exceed their energy budgets. For example, {example}"
    remedy = _REMEDIES[cause]
    smallest = advice.smallest(device, used_j if cause is Cause.WORK else 0.0)
    if smallest and device.choice.code not in PREPARING:
        remedy += f" For {device.id}, a budget of {smallest} works."
    command = spell("energy", device.id)
    return Problem(Kind.OVER_BUDGET, Severity.WARNING, summary, remedy, command, "set_budget", devices=names)


def _largest_use(session: JobSession, device: Device, now: float) -> str:
    began_at = (now - (device.report.use.seconds or DAY_S)) // HOUR_S * HOUR_S
    since = max(began_at, energy_ledger.today_since(now))
    spent = balance.counted(session, [Reading.of(device)], since)[device.id]
    uses_j = {
        "idle power": spent.idle_j,
        "starting and waiting": spent.overhead_j,
        "classifying pictures": spent.answers_j,
        "labels and new models": spent.learning_j,
        "training": spent.training_j,
        "its radio": spent.radio_j,
    }
    return f", mainly for {max(uses_j, key=uses_j.__getitem__)}" if spent.total_j else ""


def _unenforced_budgets(names: tuple[str, ...]) -> Problem:
    whose = "its energy budget" if len(names) == 1 else "their energy budgets"
    summary = f"{subject(names)} cannot keep {whose}: an agent of an earlier release only runs a model that fits"
    command = spell("agents devices")
    return Problem(Kind.OLD_AGENT, Severity.WARNING, summary, "Update the agent.", command, devices=names)


def _large_losses(session: JobSession, context: JobContext) -> Iterator[Problem]:
    losing = select(Device.id).where(devices.belongs(session), columns.HAS_LARGE_LOSS.is_(True))
    names = tuple(session.scalars(losing.order_by(Device.id)))
    if not names:
        return
    loss = advice.describe_loss(session.get_one(Device, names[0]), context.job.rung_name)
    summary = f"{names[0]} loses much accuracy to its budget: {loss}"
    if len(names) > 1:
        summary = f"{subject(names)} lose much accuracy to their budgets. On {names[0]}, {loss}"
    remedy = "Raise the budget, or classify fewer pictures. Fine-tuning may also narrow the gap."
    command = spell("explain", names[0])
    yield Problem(Kind.LOW_ACCURACY, Severity.WARNING, summary, remedy, command, "set_budget", devices=names)


def _of_fleet(session: JobSession, context: JobContext) -> Iterator[Problem]:
    limit_j = context.job.fleet_j_per_day
    if not limit_j:
        return
    spent_j = energy_ledger.spent_by_job(session, context.name, context.fleet.clock()).above_idle_j
    leaves = context.leaf_ladders()
    spent_j += sum(each.committed_j for each in leaves.values())
    verb = "used or planned" if leaves else "used"
    if spent_j > TOLERANCE * limit_j:
        summary = (
            f"The fleet exceeds its limit of {figure(limit_j)} J a day: its devices have {verb} {figure(spent_j)} J"
            " above idle power in the last 24 hours"
        )
        remedy = "Raise fleet_j_per_day, or give the devices that use the most their own budgets."
        yield Problem(Kind.OVER_BUDGET, Severity.WARNING, summary, remedy, spell("energy --last 24h"))
