"""What a job's `fleet_j_per_day` leaves for training. Like a budget in joules, it does not include idle power."""

from math import inf

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.allocation.wording import FLEET_ENERGY
from bitfleet.aggregator.budgets.energy_ledger import spent_by_job
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.store import JobSession


def left_j(session: JobSession, context: JobContext) -> float:
    """Return what is left today, after this aggregator's devices and those of its leaves. Infinity without a limit."""
    if not context.job.fleet_j_per_day:
        return inf
    at_leaves_j = sum(each.committed_j for each in context.leaf_ladders(online=False).values())
    return max(0.0, context.job.fleet_j_per_day - committed_j(session, context) - at_leaves_j)


def committed_j(session: JobSession, context: JobContext) -> float:
    """Return what this aggregator's devices have spent in the last 24 hours, with at least their planned answers."""
    spent = spent_by_job(session, context.name, context.fleet.clock())
    planned = select(func.sum(columns.planned_use(FLEET_ENERGY))).where(devices.belongs(session))
    planned_j = float(session.scalar(planned) or 0.0)
    return spent.above_idle_j + max(0.0, planned_j - spent.answers_j)
