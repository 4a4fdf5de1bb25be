"""Accuracy problems: incidents, devices that send outliers, and precisions that do little better than guessing."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from sqlalchemy import ColumnElement, func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.problem import NAMED, job_option, subject
from bitfleet.aggregator.models import classes, exports, forgotten, ratings, versions
from bitfleet.aggregator.planner.accuracy import FALL_POINTS, Drop
from bitfleet.aggregator.problems import Kind, Problem, Severity
from bitfleet.aggregator.rounds import gate
from bitfleet.aggregator.storage import audit, columns
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import IS_OUTLIER, Audit, Device, Model, Round, RoundState, Update
from bitfleet.common.spelling import spell
from bitfleet.protocol.classifier.class_names import quoted
from bitfleet.protocol.costs.budget import DAY_S

# --- incidents ---
# A drop in accuracy, whether it happened or was prevented, and its likely causes.

RECENT_ROUNDS: Final = 100
"""Harmful updates are reported for this many rounds, because a device may be selected only rarely."""


@dataclass(frozen=True, slots=True)
class Incident:
    """What is wrong with the accuracy of a job.

    Attributes:
        kind: accuracy fell, new versions are held back, or harmful updates were left out.
        round: the first affected round, and `since` its time.
        suspects: devices that probably caused it and are not in quarantine.
        changes: what else happened since the last good version.
        back_to: the version to roll back to; None if that is unnecessary or impossible.
        repeats: how many versions were held back in a row.
    """

    kind: Kind
    drop: Drop
    round: int
    since: float
    suspects: tuple[str, ...]
    changes: tuple[str, ...] = ()
    back_to: int | None = None
    repeats: int = 0

    @property
    def can_undo(self) -> bool:
        return bool(self.suspects) or self.back_to is not None


def current_incident(session: JobSession, context: JobContext) -> Incident | None:
    """Find a job's most serious incident. Leaf aggregators have none, because the root evaluates versions."""
    if not context.fleet.peers.evaluates_versions:
        return None
    if drop := ratings.released_drop(session, context):
        return _explain_drop(session, context, Kind.ACCURACY_FELL, drop, ratings.began_with(session, drop))
    newest = session.scalar(select(func.max(Round.number)).where(Round.of_job(session))) or 0
    exported = session.once(versions.exported) or 0
    first = max(ratings.baseline(session), min(exported, newest - RECENT_ROUNDS))
    harmful = select(Round).where(
        Round.of_job(session), Round.number >= first, Round.harm["after"].as_string().is_not(None)
    )
    rows = session.scalars(harmful.order_by(Round.number)).all()
    if held := [row for row in rows if row.state is RoundState.ROLLED_BACK and row.number > exported]:
        return _explain_drop(session, context, Kind.HELD_BACK, Drop.stored(held[-1].harm), held[0].number, len(held))
    return _left_out(session, [row for row in rows if row.opened_at > context.fleet.clock() - DAY_S])


def _left_out(session: JobSession, rounds: list[Round]) -> Incident | None:
    by_number = {row.number: row for row in rounds}
    outliers = select(Update.merged, Update.device).where(
        IS_OUTLIER, Update.merged.in_(by_number), _is_unhandled(session)
    )
    found = session.execute(outliers.order_by(Update.merged)) if rounds else ()
    harmful = [(number, name) for number, name in found if number and name in by_number[number].harm["left_out"]]
    if not harmful:
        return None
    first = by_number[harmful[0][0]]
    names = tuple(sorted({name for _, name in harmful}))
    return Incident(Kind.HARMFUL, Drop.stored(first.harm), first.number, first.closed_at or first.opened_at, names)


def _is_unhandled(session: JobSession) -> ColumnElement[bool]:
    """SQL condition: the update's device has not been quarantined, released or removed since it sent the update."""
    trusted = devices.belongs(session) & (Device.quarantined == "") & (Update.received_at > Device.released_at)
    return (Update.job == session.job) & select(Device.id).where(Device.id == Update.device, trusted).exists()


def _explain_drop(
    session: JobSession, context: JobContext, kind: Kind, drop: Drop, number: int, repeats: int = 0
) -> Incident:
    good = session.get_one(Model, drop.before.version)
    bad = session.get_one(Round, number)
    since = bad.closed_at or bad.opened_at
    changes = list(_audited_changes(session, good.made_at, since))
    if not good.backbone:
        names = _main_suspects(session, good.version, drop.after.version if kind is Kind.HELD_BACK else number)
        target = session.get_one(Model, versions.exported(session)) if kind is Kind.HELD_BACK else good
        helps = target.digest != versions.current(session).digest and target.digest in context.fleet.blobs
        helps = helps and not forgotten.is_withheld(session, target)
        return Incident(kind, drop, number, since, names, tuple(changes), target.version if helps else None, repeats)
    # No rollback: solving again without the suspects removes their contribution exactly, and an older version might
    # still contain a forgotten device.
    known = classes.known(session)
    added = gate.new_labels(context, good, bad)
    changes += [f"the class {quoted(known.names[label])} was added" for label in added if known]
    names = () if added else _senders(session, good.backbone, good.made_at, since)
    return Incident(kind, drop, number, since, names, tuple(changes), None, repeats)


def _main_suspects(session: JobSession, good: int, bad: int) -> tuple[str, ...]:
    """Find the main suspects between two versions. If they are already quarantined, no others are blamed."""
    columns = select(Update.task, Update.device, Update.doubt, _is_unhandled(session).label("is_open"))
    rows = {row.task: row for row in session.execute(columns.where(IS_OUTLIER, Update.merged.between(good + 1, bad)))}
    tasks = gate.most_suspect({task: row.doubt for task, row in rows.items()})
    return tuple(sorted({rows[task].device for task in tasks if rows[task].is_open}))


def _senders(session: JobSession, backbone: str, after: float, until: float) -> tuple[str, ...]:
    """List the devices that sent new feature sums in a period, provided they are a minority."""
    sent = select(Update.device).where(Update.accepted, Update.received_at > after, Update.received_at <= until)
    of_sums = select(Round.number).where(columns.ROUND_BACKBONE == backbone)
    names = sorted(set(session.scalars(sent.where(_is_unhandled(session), Update.round.in_(of_sums)))))
    members = session.scalar(select(func.count()).select_from(Device).where(devices.belongs(session))) or 0
    return tuple(names) if 2 * len(names) < members else ()


def _audited_changes(session: JobSession, after: float, until: float) -> Iterator[str]:
    of_job = select(Device.id).where(Device.job == session.job)
    is_setting = (Audit.action == ratings.SETTINGS_ACTION) & (Audit.object == session.job)
    is_forgotten = (Audit.action == "forget") & Audit.object.in_(of_job)
    rows = select(Audit).where(Audit.at.between(after, until), Audit.outcome == audit.DONE, is_setting | is_forgotten)
    for row in session.scalars(rows.order_by(Audit.id)):
        if row.action == ratings.SETTINGS_ACTION:
            yield from (f"{key} was changed ({change})" for key, change in row.detail.items())
        else:
            yield f"{row.object} was forgotten"


# --- the problems that are reported ---

REPEATS: Final = 3
"""How many held-back versions, or outliers from one device, indicate a problem. Healthy fleets have fewer."""
ROUNDS: Final = 5
"""Outliers are counted over this many finished rounds."""


def problems(session: JobSession, context: JobContext, of_leaves: Sequence[Problem]) -> Iterator[Problem]:
    """Find a job's accuracy problems. `of_leaves` supplies the suspects at leaf aggregators."""
    incident = current_incident(session, context)
    if incident is not None:
        elsewhere = [each for each in of_leaves if each.kind is Kind.OUTLIER and each.job == context.name]
        yield _of_incident(context, incident, elsewhere)
    if incident is None or incident.kind is not Kind.ACCURACY_FELL:
        yield from _weak_precisions(session, context)
    yield from _repeated_outliers(session, incident.suspects if incident else ())


def _of_incident(context: JobContext, incident: Incident, elsewhere: Sequence[Problem]) -> Problem:
    may_pass = incident.kind is Kind.HELD_BACK and incident.repeats < REPEATS and not (incident.suspects or elsewhere)
    verb = "undo" if incident.can_undo else "accept"
    return Problem(
        incident.kind,
        Severity.WARNING if may_pass else Severity.CRITICAL,
        _summary(context, incident, elsewhere),
        _remedy(incident),
        spell(verb, job_option(context.name)),
        f"{verb}_fall",
        incident.since,
        devices=incident.suspects,
        round=incident.round,
    )


def _summary(context: JobContext, incident: Incident, elsewhere: Sequence[Problem]) -> str:
    before = incident.drop.before
    after = incident.drop.after
    at_rung = f" at {context.job.rung_name(after.precision)}" if after.precision else ""
    drop = f"from {before.accuracy:.1%} to {after.accuracy:.1%}{at_rung}"
    if incident.kind is Kind.HARMFUL:
        effect = f"in round {incident.round}, accuracy would have fallen {drop}"
        return f"{subject(incident.suspects)} sent harmful updates, which were left out: {effect}"
    did = versions.release_rule(context.job).suspects_did
    causes = [f"{subject(incident.suspects)} {did}"] if incident.suspects else []
    causes += [f"{subject(each.devices)} at {each.leaf} {did}" for each in elsewhere]
    because = "; ".join([*causes, *incident.changes[:NAMED]]) or "the cause is unknown"
    if incident.kind is Kind.ACCURACY_FELL:
        return f"Accuracy fell {drop} with version {incident.round}: {because}"
    which = f"Version {incident.round} was" if incident.repeats == 1 else f"{incident.repeats} versions in a row were"
    return f"{which} not released, because accuracy would have fallen {drop}: {because}"


def describe_undo(incident: Incident) -> str:
    """Return `Roll back to version 15 and quarantine a`, or the part of it that applies."""
    if incident.back_to is None:
        return f"Quarantine {subject(incident.suspects)}"
    quarantine = f" and quarantine {subject(incident.suspects)}" if incident.suspects else ""
    return f"Roll back to version {incident.back_to}{quarantine}"


def _remedy(incident: Incident) -> str:
    if incident.kind is Kind.HARMFUL:
        return f"{describe_undo(incident)}, then check the device's pictures and log."
    first = describe_undo(incident) if incident.can_undo else "Check the pictures and settings that changed"
    return f"{first}, or accept the lower accuracy if you expected it."


def _repeated_outliers(session: JobSession, named: Sequence[str]) -> Iterator[Problem]:
    newest = session.scalar(select(func.max(Round.number)).where(Round.of_job(session))) or 0
    recent = select(Update.device, func.min(Update.received_at)).where(
        IS_OUTLIER,
        Update.merged >= newest - ROUNDS,
        Update.doubt != gate.MORE_PICTURES,
        _is_unhandled(session),
    )
    enough = (func.count() >= REPEATS) | (func.count().filter(Update.doubt == gate.FAR_LARGER) > 0)
    found = {
        name: at for name, at in session.execute(recent.group_by(Update.device).having(enough)) if name not in named
    }
    if names := tuple(sorted(found)):
        yield Problem(
            Kind.OUTLIER,
            Severity.WARNING,
            f"{subject(names)} sent updates unlike all others in recent rounds",
            "Check the device's pictures and log, and quarantine it if it is faulty.",
            spell("explain", names[0]),
            "shut_out",
            min(found.values()),
            devices=names,
        )


def _weak_precisions(session: JobSession, context: JobContext) -> Iterator[Problem]:
    """Report devices whose model file is closer to guessing than to the best file of the same version."""
    version = session.once(versions.exported) or 0
    files = exports.kept_of(session, version)
    rated = sorted(ratings.of_files(version, files), key=lambda each: each.accuracy)
    named = context.job.rung_name
    for low in rated[:-1]:
        best = rated[-1]
        is_weak = 2 * low.accuracy < best.accuracy + 1 / context.job.network.classes
        if not (is_weak and Drop(best, low).exceeds(FALL_POINTS)):
            return
        assigned = select(Device.id).where(devices.belongs(session), Device.precision == low.precision)
        if names := tuple(sorted(session.scalars(assigned))):
            yield Problem(
                Kind.LOW_ACCURACY,
                Severity.WARNING,
                f"Accuracy is only {low.accuracy:.1%} on {subject(names)} at {named(low.precision)}, against"
                f" {best.accuracy:.1%} at {named(best.precision)}",
                f"Raise the limit that led to {named(low.precision)}, or remove it from the job's precisions.",
                spell("explain", names[0]),
                devices=names,
            )
            return
