"""Choose the devices and leaves for a round of training, and estimate what it costs the fleet."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from sqlalchemy.orm import Session

from aggregator.budgets import training_cost
from aggregator.context import JobContext
from aggregator.leaves.messages import LeafLadder
from aggregator.rounds.kinds import budgeted, schedule
from aggregator.rounds.kinds.base import Occasion
from aggregator.settings.job import TOP
from aggregator.storage.tables import Device
from protocol.model.precision import Precision


@dataclass(frozen=True, slots=True)
class Team:
    """Who would train a rung now. It `is_last_resort` if it has devices that only train because no others can."""

    rung: Precision
    devices: Sequence[Device]
    leaves: Mapping[str, int]
    is_last_resort: bool = False

    @property
    def count(self) -> int:
        return len(self.devices) + sum(self.leaves.values())


def choose(now: Occasion, able: Sequence[Device], rung: Precision) -> Team:
    """Select those whose budget covers a round.

    While there are enough others, leave out the devices that would pay from their budget for a rung that is not theirs,
    and then those that would keep the round waiting.
    """
    job = now.context.job
    accounts = training_cost.accounts(now.session, now.context, able)
    passes = partial(schedule.usual_passes, job)
    affording = partial(training_cost.affording, job, rung=rung, accounts=accounts, passes=passes)
    bystanders = {name for name in _bystanders(now, rung) & accounts.keys() if accounts[name].is_leftover}
    concerned = affording([row for row in able if row.id not in bystanders])
    limited = (row for row in concerned if row.id in accounts)
    slow = {
        row.id for row in limited if training_cost.is_slow(job, row, rung, accounts[row.id], passes(len(concerned)))
    }
    ladders = _ladders(now.context)
    leaves = {name: count for name, each in ladders.items() if (count := each.trainers.get(str(rung)))}
    willing = {name: count for name, count in leaves.items() if str(rung) not in ladders[name].last_resort}
    best = Team(rung, affording([row for row in concerned if row.id not in slow]), willing)
    for team in (best, Team(rung, concerned, willing, is_last_resort=True)):
        if team.count >= job.least:
            return team
    anyone = affording(able)
    return Team(rung, anyone, leaves, is_last_resort=len(anyone) > len(best.devices))


def _bystanders(now: Occasion, rung: Precision) -> set[str]:
    """The top rung's training also serves the rungs that share it."""
    served = {rung, *now.context.job.sharing_rungs} if rung == TOP else {rung}
    return set.intersection(*(budgeted.bystanders(now.session, str(each)) for each in served))


def _ladders(context: JobContext) -> dict[str, LeafLadder]:
    return context.fleet.leaves.ladders(context.name) if context.fleet.leaves else {}


def round_j(session: Session, context: JobContext, team: Team) -> float:
    """Estimate a usual round's energy. A leaf has done so as if its devices trained alone."""
    job = context.job
    invited = team.devices[: job.per_round or None]
    passes = schedule.usual_passes(job, max(1, len(invited) + sum(team.leaves.values())))
    at_leaves_j = sum(
        each.round_j.get(str(team.rung), 0.0) * passes / schedule.usual_passes(job, team.leaves[name])
        for name, each in _ladders(context).items()
        if name in team.leaves
    )
    return training_cost.total_j(session, context, invited, team.rung, passes) + at_leaves_j
