"""Track the accuracy of released versions and detect drops.

A version is evaluated at each precision on the aggregator's held-out pictures, or else by the devices (`evaluation`).
Versions older than the job's baseline are ignored. The baseline moves when the held-out pictures change, after a
rollback, when an operator accepts a drop, and when devices begin to hold back whole days or objects.
"""

import logging
from collections.abc import Collection, Iterable
from typing import Final

from sqlalchemy import Subquery, func, literal, select

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs import shared_job
from bitfleet.aggregator.models import evaluation, exports, scores, versions
from bitfleet.aggregator.models.evaluation import Evaluation
from bitfleet.aggregator.planner.accuracy import FALL_POINTS, Drop, Rating
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.roles import Actor, Role
from bitfleet.aggregator.storage import audit, entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Export, Model
from bitfleet.aggregator.transport.leaves.messages import ModelFile
from bitfleet.protocol.classifier.accuracy import APPLIES_TO

BY_DEVICES: Final = ""
"""The value of `Rating.precision` for an evaluation by devices."""
REPORTING_S: Final = 120.0
"""How long to wait for all devices to evaluate a new version. The first to report may have the hardest pictures."""
SETTINGS_ACTION: Final = "change_settings"
"""The action in the audit log. Its object is the job, and its detail maps each key to `old → new`."""

log = logging.getLogger("bitfleet.aggregator")


def worst(drops: Iterable[Drop]) -> Drop | None:
    return max(drops, key=lambda drop: drop.points, default=None)


def baseline(session: JobSession) -> int:
    """Return the oldest version that counts in comparisons."""
    return entries.BASELINE_VERSION.get(session) or 0


def set_baseline(session: JobSession, version: int) -> None:
    entries.BASELINE_VERSION.put(session, version)


def of_files(version: int, files: Iterable[ModelFile]) -> list[Rating]:
    return [
        Rating(version, each.precision, each.accuracy, each.pictures) for each in files if each.accuracy is not None
    ]


def best(session: JobSession, precision: str) -> Rating | None:
    rated = _history(session, precision)
    rows = select(rated).where(rated.c.accuracy.between(0, 1))  # the bounds make SQLite take the index on the accuracy
    row = session.execute(rows.order_by(rated.c.accuracy.desc(), rated.c.version.desc()).limit(1)).first()
    return Rating(*row) if row else None


def latest(session: JobSession, precision: str, at_least: float = 0.0) -> Rating | None:
    rated = _history(session, precision)
    good = select(rated).where(rated.c.accuracy >= at_least)
    row = session.execute(good.order_by(rated.c.version.desc()).limit(1)).first()
    return Rating(*row) if row else None


def began_with(session: JobSession, drop: Drop) -> int:
    """Find the first version that was clearly worse than `drop.before`."""
    rated = _history(session, drop.after.precision)
    is_worse = rated.c.accuracy < drop.before.accuracy - FALL_POINTS / 100
    worse = select(rated.c.version).where(rated.c.version > drop.before.version, is_worse)
    return session.scalar(worse.order_by(rated.c.version).limit(1)) or drop.after.version


def _history(session: JobSession, precision: str) -> Subquery:
    """Select the `Rating` fields of all versions since the baseline."""
    counts = (Model.job == session.job) & Model.released & (Model.version >= baseline(session))
    counts &= (Model.backbone == "") | (Model.held_out != "")  # skip a backbone that has no solved classifier yet
    if precision == BY_DEVICES:
        columns = select(
            Model.version, literal(BY_DEVICES), Model.rated_accuracy.label("accuracy"), Model.rated_pictures
        )
        return columns.where(counts, Model.rung == TOP_RUNG, Model.rated_accuracy.is_not(None)).subquery()
    files = select(Export.version, Export.precision, Export.accuracy, Export.pictures).join(Model)
    return files.where(counts, Export.precision == precision, Export.accuracy.is_not(None)).subquery()


def released_drop(session: JobSession, context: JobContext) -> Drop | None:
    """If the released version is much worse than the best one, return the drop since the last good version."""
    version = session.once(versions.exported) or 0
    now = of_files(version, exports.kept_of(session, version))
    if not now and (reported := _by_devices(session, context)):
        now = [reported]
    now = [rating for rating in now if _may_have_fallen(session, rating)]
    drops = (Drop(peak, rating) for rating in now if (peak := best(session, rating.precision)))
    drop = worst(each for each in drops if each.before.version < each.after.version and each.exceeds(limit(context)))
    if drop is None:
        return None
    good = latest(session, drop.after.precision, at_least=drop.before.accuracy - FALL_POINTS / 200)
    return Drop(good or drop.before, drop.after)


def _may_have_fallen(session: JobSession, rating: Rating) -> bool:
    """A cheap check for every page refresh: one index lookup."""
    if rating.precision == BY_DEVICES:
        return True
    threshold = rating.accuracy + FALL_POINTS / 100
    highest = select(func.max(Export.accuracy)).where(Export.of_job(session), Export.precision == rating.precision)
    return threshold < 1 and (session.scalar(highest) or 0.0) > threshold


def limit(context: JobContext) -> float:
    """Return by how many points a version may fall short of the best one."""
    return max(FALL_POINTS, context.job.gate_points)


def _by_devices(session: JobSession, context: JobContext) -> Rating | None:
    """Return the accuracy that devices report, unless earlier versions were measured on other kinds of group."""
    found = _reported(session, context)
    if found is None:
        has_any = versions.release_rule(context.job).devices_evaluate and best(
            session, BY_DEVICES
        )  # `latest` would read all
        return latest(session, BY_DEVICES) if has_any else None
    return _rating(found) if _held_back(found) == _compared_on(session) else None


def _rating(found: Evaluation) -> Rating:
    pictures = max(1, round(found.validated.claim.worth)) if found.validated else found.accuracy.pictures
    return Rating(found.version, BY_DEVICES, found.figure, pictures)


def _held_back(found: Evaluation) -> str:
    return found.held_back if found.validated and found.validated.basis in APPLIES_TO else ""


def _compared_on(session: JobSession) -> str:
    return entries.BASELINE_HELD_BACK.get(session) or ""


def _reported(session: JobSession, context: JobContext) -> Evaluation | None:
    """Return the evaluation of the newest version of the top rung that enough devices have evaluated."""
    if not versions.release_rule(context.job).devices_evaluate:
        return None
    found = evaluation.by_version(session, context)
    models = {version: session.get_one(Model, version) for version in found}
    found = {version: each for version, each in found.items() if models[version].is_top and each.validated}
    pictures = sum({models[version].held_out: each.reported for version, each in found.items()}.values())
    for version, each in found.items():
        is_recent = context.fleet.clock() - models[version].made_at < REPORTING_S
        if each.reported >= pictures * (1.0 if is_recent else 0.5):
            return each
    return None


def save_reports(session: JobSession, context: JobContext) -> None:
    """Save the devices' evaluation of their version, before reports on a new version replace it."""
    if found := _reported(session, context):
        if _held_back(found) != _compared_on(session):  # a second day usually lowers the figure, and that is no fall
            entries.BASELINE_HELD_BACK.put(session, _held_back(found))
            if context.hold_out is None:
                set_baseline(session, max(baseline(session), found.version))
        rating = _rating(found)
        model = session.get_one(Model, rating.version)
        model.rated_accuracy = rating.accuracy
        model.rated_pictures = rating.pictures
        if context.fleet.peers.evaluates_versions:
            scores.store_validated(model, found.validated)


def record_settings(context: JobContext, ignored: Collection[str] = ()) -> None:
    """At startup, record changed settings, which may explain a later drop. New held-out pictures reset the baseline."""
    settings = shared_job.to_plain(context.job) | {"holdout": context.hold_out.fingerprint if context.hold_out else ""}
    now = {key: str(value) for key, value in settings.items()}
    with context.store.transaction() as session:
        stored = entries.LAST_SETTINGS.get(session)
        before = {key: value for key, value in (stored or {}).items() if key not in ignored}
        changed = {
            key: f"{before[key] or 'none'} → {new or 'none'}" for key, new in now.items() if before.get(key, new) != new
        }
        if changed:
            log.info("job %s: settings changed: %s", context.name, ", ".join(map(" ".join, changed.items())))
            command = audit.AuditedCommand(Actor("aggregator", Role.ADMIN), SETTINGS_ACTION, context.name, changed)
            audit.record(session, command, context.fleet.clock())
            context.has_new_scores = True  # devices would otherwise keep their rungs until the next label
        if stored is None:
            set_baseline(session, versions.exported(session) or 0)
        elif "holdout" in changed:
            set_baseline(session, versions.current(session).version + 1)
        entries.LAST_SETTINGS.put(session, now)
