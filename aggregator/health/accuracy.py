"""Accuracy problems: incidents, devices that send outliers, and precisions that do little better than guessing."""

from collections.abc import Iterator, Sequence
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health import incidents
from bitfleet.aggregator.health.incidents import Incident
from bitfleet.aggregator.health.problem import Kind, Problem, Severity
from bitfleet.aggregator.health.wordings import NAMED, subject
from bitfleet.aggregator.models import exports, ratings, release, versions
from bitfleet.aggregator.planner.versions.regressions import FALL_POINTS, Drop
from bitfleet.aggregator.rounds import gate
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import IS_OUTLIER, MAIN, Device, Round, Update
from bitfleet.common.spelling import spell

REPEATS: Final = 3
"""How many held-back versions, or outliers from one device, indicate a problem. Healthy fleets have fewer."""
ROUNDS: Final = 5
"""Outliers are counted over this many finished rounds."""


def problems(session: JobSession, context: JobContext, of_leaves: Sequence[Problem]) -> Iterator[Problem]:
    """Find a job's accuracy problems. `of_leaves` supplies the suspects at leaf aggregators."""
    incident = incidents.current(session, context)
    if incident is not None:
        elsewhere = [each for each in of_leaves if each.kind is Kind.OUTLIER and each.job == context.name]
        yield _of_incident(context, incident, elsewhere)
    if incident is None or incident.kind is not Kind.ACCURACY_FELL:
        yield from _weak_precisions(session, context)
    yield from _outliers(session, incident.suspects if incident else ())


def _of_incident(context: JobContext, incident: Incident, elsewhere: Sequence[Problem]) -> Problem:
    may_pass = incident.kind is Kind.HELD_BACK and incident.repeats < REPEATS and not (incident.suspects or elsewhere)
    verb = "undo" if incident.can_undo else "accept"
    return Problem(
        incident.kind,
        Severity.WARNING if may_pass else Severity.CRITICAL,
        _summary(context, incident, elsewhere),
        _remedy(incident),
        spell(verb, "" if context.name == MAIN else f"--job {context.name}"),
        f"{verb}_fall",
        incident.since,
        devices=incident.suspects,
        round=incident.round,
    )


def _summary(context: JobContext, incident: Incident, elsewhere: Sequence[Problem]) -> str:
    before = incident.fall.before
    after = incident.fall.after
    at_rung = f" at {context.job.rung_name(after.precision)}" if after.precision else ""
    fall = f"from {before.accuracy:.1%} to {after.accuracy:.1%}{at_rung}"
    if incident.kind is Kind.HARMFUL:
        effect = f"in round {incident.round}, accuracy would have fallen {fall}"
        return f"{subject(incident.suspects)} sent harmful updates, which were left out: {effect}"
    did = release.of(context.job).suspects_did
    causes = [f"{subject(incident.suspects)} {did}"] if incident.suspects else []
    causes += [f"{subject(each.devices)} at {each.leaf} {did}" for each in elsewhere]
    because = "; ".join([*causes, *incident.changes[:NAMED]]) or "the cause is unknown"
    if incident.kind is Kind.ACCURACY_FELL:
        return f"Accuracy fell {fall} with version {incident.round}: {because}"
    which = f"Version {incident.round} was" if incident.repeats == 1 else f"{incident.repeats} versions in a row were"
    return f"{which} not released, because accuracy would have fallen {fall}: {because}"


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


def _outliers(session: JobSession, named: Sequence[str]) -> Iterator[Problem]:
    newest = session.scalar(select(func.max(Round.number)).where(Round.of_job(session))) or 0
    recent = select(Update.device, func.min(Update.received_at)).where(
        IS_OUTLIER,
        Update.merged >= newest - ROUNDS,
        Update.doubt != gate.MORE_PICTURES,
        incidents.unhandled(session),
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
