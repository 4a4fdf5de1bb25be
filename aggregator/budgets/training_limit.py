"""What a job's `fleet_j_per_day` leaves for training. Like a budget in joules, it does not include idle power."""

from math import inf

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from aggregator import devices
from aggregator.allocation.rules import FLEET_ENERGY
from aggregator.budgets.energy_ledger import today_since
from aggregator.context import JobContext
from aggregator.storage import columns
from aggregator.storage.history import DAY_S, FIGURES, FLEET, HOURS
from protocol.costs.energy import MJ_PER_J

_ABOVE_IDLE = [HOURS.c[name] for name in FIGURES if name.endswith("_mj") and not name.startswith("idle")]
_ANSWERS = HOURS.c.inference_measured_mj + HOURS.c.inference_modelled_mj


def left_j(session: Session, context: JobContext) -> float:
    """Return what is left today, after this aggregator's devices and those of its leaves. Infinity without a limit."""
    if not context.job.fleet_j_per_day:
        return inf
    ladders = context.fleet.leaves.ladders(context.name, online=False) if context.fleet.leaves else {}
    at_leaves_j = sum(each.committed_j for each in ladders.values())
    return max(0.0, context.job.fleet_j_per_day - committed_j(session, context) - at_leaves_j)


def committed_j(session: Session, context: JobContext) -> float:
    """Return what this aggregator's devices have spent in the last 24 hours, with at least their planned answers."""
    since = today_since(context.fleet.clock())
    is_today = (HOURS.c.start >= since) & (HOURS.c.start < since + DAY_S)
    totals = select(*map(func.sum, (_ANSWERS, *_ABOVE_IDLE)))
    totals = totals.where(HOURS.c.device == FLEET, HOURS.c.job == context.name, is_today)
    answers_j, *spent_j = (float(each or 0.0) / MJ_PER_J for each in session.execute(totals).one())
    planned = select(func.sum(columns.planned_use(FLEET_ENERGY))).where(devices.belongs(session))
    planned_j = float(session.scalar(planned) or 0.0)
    return sum(spent_j) + max(0.0, planned_j - answers_j)
