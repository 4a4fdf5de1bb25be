"""Drops in accuracy, whether they happened or were prevented, and their likely causes."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from sqlalchemy import ColumnElement, func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.problem import Kind
from bitfleet.aggregator.models import classes, forgotten, ratings, versions
from bitfleet.aggregator.planner.versions.regressions import Drop
from bitfleet.aggregator.rounds import gate
from bitfleet.aggregator.storage import audit, columns
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import IS_OUTLIER, Audit, Device, Model, Round, RoundState, Update
from bitfleet.protocol.classifier.class_names import quoted
from bitfleet.protocol.costs.budget import DAY_S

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
    fall: Drop
    round: int
    since: float
    suspects: tuple[str, ...]
    changes: tuple[str, ...] = ()
    back_to: int | None = None
    repeats: int = 0

    @property
    def can_undo(self) -> bool:
        return bool(self.suspects) or self.back_to is not None


def current(session: JobSession, context: JobContext) -> Incident | None:
    """Find a job's most serious incident. Leaf aggregators have none, because the root evaluates versions."""
    if context.fleet.root is not None:
        return None
    if fall := ratings.released_fall(session, context):
        return _explained(session, context, Kind.ACCURACY_FELL, fall, ratings.began_with(session, fall))
    newest = session.scalar(select(func.max(Round.number)).where(Round.of_job(session))) or 0
    exported = session.once(versions.exported) or 0
    first = max(ratings.baseline(session), min(exported, newest - RECENT_ROUNDS))
    harmful = select(Round).where(
        Round.of_job(session), Round.number >= first, Round.harm["after"].as_string().is_not(None)
    )
    rows = session.scalars(harmful.order_by(Round.number)).all()
    if held := [row for row in rows if row.state is RoundState.ROLLED_BACK and row.number > exported]:
        return _explained(session, context, Kind.HELD_BACK, Drop.stored(held[-1].harm), held[0].number, len(held))
    return _left_out(session, [row for row in rows if row.opened_at > context.fleet.clock() - DAY_S])


def _left_out(session: JobSession, rounds: list[Round]) -> Incident | None:
    by_number = {row.number: row for row in rounds}
    outliers = select(Update.merged, Update.device).where(IS_OUTLIER, Update.merged.in_(by_number), unhandled(session))
    found = session.execute(outliers.order_by(Update.merged)) if rounds else ()
    harmful = [(number, name) for number, name in found if number and name in by_number[number].harm["left_out"]]
    if not harmful:
        return None
    first = by_number[harmful[0][0]]
    names = tuple(sorted({name for _, name in harmful}))
    return Incident(Kind.HARMFUL, Drop.stored(first.harm), first.number, first.closed_at or first.opened_at, names)


def unhandled(session: JobSession) -> ColumnElement[bool]:
    """SQL condition: the update's device has not been quarantined, released or removed since it sent the update."""
    trusted = devices.belongs(session) & (Device.quarantined == "") & (Update.received_at > Device.released_at)
    return (Update.job == session.job) & select(Device.id).where(Device.id == Update.device, trusted).exists()


def _explained(
    session: JobSession, context: JobContext, kind: Kind, fall: Drop, number: int, repeats: int = 0
) -> Incident:
    good = session.get_one(Model, fall.before.version)
    bad = session.get_one(Round, number)
    since = bad.closed_at or bad.opened_at
    changes = list(_changes(session, good.made_at, since))
    if not good.backbone:
        names = _outliers(session, good.version, fall.after.version if kind is Kind.HELD_BACK else number)
        target = session.get_one(Model, versions.exported(session)) if kind is Kind.HELD_BACK else good
        helps = target.digest != versions.current(session).digest and target.digest in context.fleet.blobs
        helps = helps and not forgotten.is_withheld(session, target)
        return Incident(kind, fall, number, since, names, tuple(changes), target.version if helps else None, repeats)
    # No rollback: solving again without the suspects removes their contribution exactly, and an older version might
    # still contain a forgotten device.
    known = classes.known(session)
    added = gate.new_labels(context, good, bad)
    changes += [f"the class {quoted(known.names[label])} was added" for label in added if known]
    names = () if added else _senders(session, good.backbone, good.made_at, since)
    return Incident(kind, fall, number, since, names, tuple(changes), None, repeats)


def _outliers(session: JobSession, good: int, bad: int) -> tuple[str, ...]:
    """Find the main suspects between two versions. If they are already quarantined, no others are blamed."""
    columns = select(Update.task, Update.device, Update.doubt, unhandled(session).label("is_open"))
    rows = {row.task: row for row in session.execute(columns.where(IS_OUTLIER, Update.merged.between(good + 1, bad)))}
    tasks = gate.most_suspect({task: row.doubt for task, row in rows.items()})
    return tuple(sorted({rows[task].device for task in tasks if rows[task].is_open}))


def _senders(session: JobSession, backbone: str, after: float, until: float) -> tuple[str, ...]:
    """List the devices that sent new feature sums in a period, provided they are a minority."""
    sent = select(Update.device).where(Update.accepted, Update.received_at > after, Update.received_at <= until)
    of_sums = select(Round.number).where(columns.ROUND_BACKBONE == backbone)
    names = sorted(set(session.scalars(sent.where(unhandled(session), Update.round.in_(of_sums)))))
    members = session.scalar(select(func.count()).select_from(Device).where(devices.belongs(session))) or 0
    return tuple(names) if 2 * len(names) < members else ()


def _changes(session: JobSession, after: float, until: float) -> Iterator[str]:
    of_job = select(Device.id).where(Device.job == session.job)
    is_setting = (Audit.action == ratings.SETTINGS_ACTION) & (Audit.object == session.job)
    is_forgotten = (Audit.action == "forget") & Audit.object.in_(of_job)
    rows = select(Audit).where(Audit.at.between(after, until), Audit.outcome == audit.DONE, is_setting | is_forgotten)
    for row in session.scalars(rows.order_by(Audit.id)):
        if row.action == ratings.SETTINGS_ACTION:
            yield from (f"{key} was changed ({change})" for key, change in row.detail.items())
        else:
            yield f"{row.object} was forgotten"
