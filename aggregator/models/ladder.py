"""The ladder of a job with a solved classifier: its rungs, their accuracy, and whether devices may run them.

Each version is a model of one rung, with its own backbone and classifier. The top rung is the job's main model
(`versions.current`). A lower one is made when a device needs it, and is released only after devices have measured it.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from aggregator import devices
from aggregator.allocation.rungs import UNMEASURED, UNTRAINED
from aggregator.models import backbone, versions
from aggregator.models.falls import FALL_POINTS, Drop, Rating
from aggregator.settings.job import TOP, Job
from aggregator.storage import columns
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device, Model
from protocol.classifier.held_out import Score
from protocol.model.precision import Precision
from protocol.model.rungs import needs_training


@dataclass(frozen=True, slots=True)
class Standing:
    """A rung's newest measured version, if any, and why no device may run it, if none may."""

    rating: Rating | None
    objection: str = ""
    is_trained: bool = False


def total(scores: Iterable[Mapping[str, Any]]) -> Score:
    """Add up values of `Model.scores`."""
    return sum((Score(**each) for each in scores), Score())


def released(session: Session) -> dict[str, Model]:
    """Return the newest released version of each rung, by `Model.rung`."""
    since = Model.version >= backbone.origin(session).version
    newest = select(func.max(Model.version)).where(Model.of_job(session), Model.released, since).group_by(Model.rung)
    return {row.rung: row for row in session.scalars(select(Model).where(Model.version.in_(newest)))}


def backbones(session: Session) -> set[str]:
    """Return the keys of the backbones that are released or on trial."""
    return {row.backbone for row in (*released(session).values(), *versions.on_trial(session))}


def _measured(session: Session) -> dict[str, Model]:
    """Like `released`, but until devices have measured the top rung's newest version, the one before stands in."""
    found = released(session)
    if not found[""].scores:
        tops = select(Model).where(
            Model.released, Model.rung == "", Model.held_out != "", Model.backbone == found[""].backbone
        )
        recent = session.scalars(tops.order_by(Model.version.desc()).limit(10))
        found[""] = next((row for row in recent if row.scores), found[""])
    return {backbone.rung_of(row): row for row in found.values() if total(row.scores.values()).pictures}


def standings(session: JobSession, job: Job) -> dict[str, Standing]:
    """Return the standing of the top rung and of each lower one, by name."""
    rows, ratings = session.once(_measured), {}
    for name in rows.keys() & map(str, (TOP, *job.lower_rungs)):
        score = total(rows[name].scores.values())
        ratings[name] = Rating(rows[name].version, name, score.right / score.pictures, score.pictures)
    best = max(ratings.values(), key=lambda each: (each.accuracy, each.version), default=None)
    found = {}
    for rung in (TOP, *job.lower_rungs):
        name = str(rung)
        is_trained = name in rows and bool(rows[name].trained)
        objection = "" if rung == TOP else _objection(rung, ratings.get(name), best, is_trained=is_trained)
        found[name] = Standing(ratings.get(name), objection, is_trained)
    return found


def credited(found: Mapping[str, Standing]) -> dict[str, float]:
    """Return the accuracy by which measured rungs are ranked. A lower one counts as better only beyond chance."""
    higher, accuracies = list[Rating](), dict[str, float]()
    for name, each in found.items():
        if (own := each.rating) is not None:
            ties = (accuracies[other.precision] for other in higher if not Drop(own, other).exceeds(0))
            accuracies[name] = min([own.accuracy, *ties])
            higher += [] if each.objection else [own]
    return accuracies


def _objection(rung: Precision, rating: Rating | None, best: Rating | None, *, is_trained: bool) -> str:
    if rating is None or best is None:
        return UNMEASURED
    if Drop(best, rating).exceeds(FALL_POINTS):
        return (
            f"its precision is too low for these pictures: {rating.accuracy:.0%} accuracy"
            f" {'after' if is_trained else 'before'} training, against {best.accuracy:.0%} at {best.precision}"
        )
    return UNTRAINED if needs_training(rung) and not is_trained else ""


def in_demand(session: JobSession, job: Job, at_leaves: Iterable[str] = ()) -> list[Precision]:
    """List the rungs that devices run or wait for, from the lowest, which is the cheapest to work on."""
    names = session.once(_run_or_wanted).union(at_leaves)
    return [rung for rung in (*reversed(job.lower_rungs), TOP) if str(rung) in names]


def _run_or_wanted(session: Session) -> set[str]:
    rows = select(Device.precision, columns.WANTS).where(devices.belongs(session)).distinct()
    return {name for runs, wants in session.execute(rows) for name in (runs, *wants.split())}
