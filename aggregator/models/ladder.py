"""The ladder of a job with a solved classifier: its rungs, their accuracy, and whether devices may run them.

Each version is a model of one rung, with its own backbone and classifier. The top rung is the job's main model
(`versions.current`). A lower one is made when a device needs it, and is released only after devices have measured it.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from sqlalchemy import Select, bindparam, func, select
from sqlalchemy.orm import Session

from aggregator import devices
from aggregator.allocation.rungs import BEHIND, UNMEASURED, UNTRAINED, WITHDRAWN
from aggregator.context import FleetContext, JobContext
from aggregator.models import backbone, scores, versions
from aggregator.models.falls import FALL_POINTS, Drop, Rating
from aggregator.policy import pretrained
from aggregator.policy.coverage import Pictures, covers
from aggregator.policy.snapshot import Version
from aggregator.settings.job import TOP, Job
from aggregator.storage import columns
from aggregator.storage.store import JobSession, per_job
from aggregator.storage.tables import Device, Model, Round, RoundCode
from protocol.model.precision import Precision
from protocol.model.rungs import needs_training, parse_rung

WITHDRAWN_AT_ROOT: Final = 0
"""A leaf does not know all rounds. This number in `Model.trained_in` stands for one that its root has withdrawn."""
_WITHDRAWN_ROUNDS: Final = select(Round.number).where(Round.is_withdrawn, Round.kind == RoundCode.TUNE)


@dataclass(frozen=True, slots=True)
class Standing:
    """A rung's accuracy if it is measured, why no device may run it if none may, and the pictures behind it.

    Rungs may be measured by different devices. `ranked` is the top rung's accuracy, plus the difference between the two
    on the devices that have measured both.
    """

    rating: Rating | None
    objection: str = ""
    is_trained: bool = False
    coverage: Pictures = field(default_factory=dict)
    is_withdrawn: bool = False
    ranked: Rating | None = None


def released(session: Session) -> dict[str, Model]:
    """Return the newest released version of each rung, by `Model.rung`."""
    rows = session.scalars(_released(session), {"origin": backbone.origin(session).version})
    return {row.rung: row for row in rows}


@per_job
def _released(session: Session) -> Select[Model]:
    since = Model.version >= bindparam("origin")
    newest = select(func.max(Model.version)).where(Model.of_job(session), Model.released, since).group_by(Model.rung)
    return select(Model).where(Model.version.in_(newest))


def backbones(session: Session) -> set[str]:
    """Return the keys of the backbones that are released or on trial."""
    return {row.backbone for row in (*released(session).values(), *versions.on_trial(session))}


def carries_labels(row: Model) -> bool:
    """Whether solving a version brings labels to devices: it is released, or only lacks the newest ones."""
    trial = Version(row.version, is_approved=row.is_approved, has_classifier=bool(row.held_out))
    return row.released or pretrained.carries_labels(trial)


def withdrawn_rounds(session: Session) -> set[int]:
    """Return the training rounds whose results must not be used (`aggregator.rounds.forgetting`)."""
    return set(session.scalars(_WITHDRAWN_ROUNDS))


def is_withdrawn(session: Session, row: Model) -> bool:
    return bool(row.trained_in) and not {WITHDRAWN_AT_ROOT, *withdrawn_rounds(session)}.isdisjoint(row.trained_in)


def standings(session: JobSession, job: Job) -> dict[str, Standing]:
    """Return the standing of the top rung and of each lower one, by name."""
    rows = {backbone.rung_of(row): row for row in released(session).values()}
    listed = rows.keys() & map(str, (TOP, *job.lower_rungs))
    ranked = {name: each for name in listed if (each := _ranked(rows[name], rows[str(TOP)]))}
    best = max(ranked.values(), key=lambda each: (each.accuracy, each.version), default=None)
    found = {}
    for rung in (TOP, *job.lower_rungs):
        name = str(rung)
        row = rows.get(name)
        is_trained = row is not None and bool(row.trained)
        drop = _compared(rows[best.precision], row) if best and row else None
        objection = "" if rung == TOP else _objection(rung, drop, is_trained=is_trained)
        if row is None:
            found[name] = Standing(None, objection)
        else:
            found[name] = Standing(
                _rating(row), objection, is_trained, row.coverage, is_withdrawn(session, row), ranked.get(name)
            )
    return found


def _rating(row: Model, names: Iterable[str] | None = None) -> Rating | None:
    score = scores.total(row, names)
    if not score.pictures:
        return None
    return Rating(row.version, backbone.rung_of(row), score.right / score.pictures, score.pictures)


def _compared(one: Model, other: Model) -> Drop | None:
    """Rate two versions on the devices that have measured both, or else on all. None unless both are measured."""
    for names in (one.scores.keys() & other.scores.keys(), None):
        before = _rating(one, names)
        after = _rating(other, names)
        if before and after:
            return Drop(before, after)
    return None


def _ranked(row: Model, top: Model) -> Rating | None:
    drop = _compared(top, row)
    overall = _rating(top)
    if drop is None or overall is None:
        return _rating(row)
    accuracy = drop.after.accuracy + (overall.accuracy - drop.before.accuracy)
    return replace(drop.after, accuracy=min(1.0, max(0.0, accuracy)))


def objections_for(found: Mapping[str, Standing], runs: str) -> dict[str, str]:
    """Say for each rung why a device that `runs` one may not move there. Empty if it may.

    Rungs learn a label one after another, and a move in between must not undo it. The same goes for a reset.
    """
    top = found[str(TOP)]
    own = found.get(runs)
    objections = {name: each.objection for name, each in found.items()}
    if own is not None and own.objection and _may_stay(runs, own, top):
        objections[runs] = ""
    elif own is None or own.objection:
        own = top
    for name, each in found.items():
        is_level = covers(each.coverage, own.coverage) and covers(top.coverage, each.coverage)
        if each.objection or each is own:
            continue
        if each.is_withdrawn and not own.is_withdrawn:
            objections[name] = WITHDRAWN
        elif not is_level:
            objections[name] = BEHIND
    return objections


def _may_stay(name: str, own: Standing, top: Standing) -> bool:
    """Whether a device keeps a rung that nobody may move to: it only awaits new scores, or the top rung lags."""
    if not own.coverage:
        return False
    is_usable = own.is_trained or not needs_training(parse_rung(name))
    is_top_behind = not covers(top.coverage, own.coverage) or (top.is_withdrawn and not own.is_withdrawn)
    return (own.objection == UNMEASURED and is_usable) or is_top_behind


def credited(found: Mapping[str, Standing]) -> dict[str, float]:
    """Return the accuracy by which measured rungs are ranked. A lower one counts as better only beyond chance."""
    higher, accuracies = list[Rating](), dict[str, float]()
    for name, each in found.items():
        if (own := each.ranked or each.rating) is not None:
            ties = (accuracies[other.precision] for other in higher if not Drop(own, other).exceeds(0))
            accuracies[name] = min([own.accuracy, *ties])
            higher += [] if each.objection else [own]
    return accuracies


def _objection(rung: Precision, drop: Drop | None, *, is_trained: bool) -> str:
    if drop is None:
        return UNMEASURED
    if drop.exceeds(FALL_POINTS):
        best = drop.before
        return (
            f"its precision is too low for these pictures: {drop.after.accuracy:.0%} accuracy"
            f" {'after' if is_trained else 'before'} training, against {best.accuracy:.0%} at {best.precision}"
        )
    return UNTRAINED if needs_training(rung) and not is_trained else ""


def in_demand(session: JobSession, context: JobContext) -> list[Precision]:
    """List the rungs that devices run or wait for, here or at leaves, from the lowest."""
    names = session.once(run_or_wanted) | wanted_at_leaves(context.fleet, context.name)
    if not names.isdisjoint(map(str, context.job.sharing_rungs)):
        names.add(str(TOP))  # it carries their training
    return [rung for rung in (*reversed(context.job.lower_rungs), TOP) if str(rung) in names]


def run_or_wanted(session: Session) -> set[str]:
    rows = select(Device.precision, columns.WANTS).where(devices.belongs(session)).distinct()
    return {name for runs, wants in session.execute(rows) for name in (runs, *wants.split())}


def wanted_at_leaves(fleet: FleetContext, job: str) -> set[str]:
    ladders = fleet.leaves.ladders(job, online=False) if fleet.leaves else {}
    return {name for each in ladders.values() for name in each.wanted}
