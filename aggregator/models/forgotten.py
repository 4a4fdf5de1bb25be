"""The versions that a forgotten device has taught. Nobody can export or restore them, and their files are deleted.

No version records whose sums it had. So forgetting a device notes a *span*: all versions from the round of its first
update to the newest. Later versions belong to it too, as long as they have layers that the device has fine-tuned.

Devices must keep working, so they can download such a version until it is replaced. A model that is trained from
scratch is not replaced, and so its current version stays available to all.
"""

from collections.abc import Iterator, Mapping, Sequence

from sqlalchemy import func, select

from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.storage import entries, stored_devices, stored_rounds, stored_tasks
from bitfleet.aggregator.storage.blobs import BlobReader
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Export, Model, Pause, Round, Task

Spans = dict[int, int]
"""The first version of each span, by its last. Devices that are forgotten together then share one."""


# --- spans ---


@once_per_reading
def spans(session: JobSession) -> Spans:
    """Return the spans of the session's job. On a leaf, they include those of its root."""
    return united(own_spans(session), entries.FORGOTTEN_AT_ROOT.get(session) or {})


def own_spans(session: JobSession) -> Spans:
    return entries.FORGOTTEN_VERSIONS.get(session) or {}


def spans_for_leaves(session: JobSession) -> Spans:
    """A leaf does not know which rounds have fine-tuned a version, so each such version is a span of its own."""
    found = spans(session)
    taught = [row.version for row in versions.released(session).values() if is_taught(session, row)] if found else []
    return united(found, {version: version for version in taught})


def add_spans(session: JobSession, more: Spans) -> None:
    before = own_spans(session)
    entries.FORGOTTEN_VERSIONS.put(session, united(before, more))
    if not before:
        session.flush()  # a change to many devices does not flush by itself, and would add the entry again


def covers(found: Mapping[int, int], number: int) -> bool:
    return any(first <= number <= last for last, first in found.items())


def newest_version(session: JobSession) -> int:
    return session.scalar(select(func.max(Model.version)).where(Model.of_job(session))) or 0


def united(some: Spans, others: Spans) -> Spans:
    return some | {last: min(first, some.get(last, first)) for last, first in others.items()}


def note_restored(session: JobSession, old: Model, number: int) -> None:
    """Follow a rollback that makes version `number` a copy of `old`."""
    if is_taught(session, old):
        add_spans(session, {number: number})
    elif not old.backbone and (undone := [first for first in spans(session).values() if first > old.version]):
        add_spans(session, {number - 1: min(undone)})  # all versions since then have built on the span


# --- versions ---


def is_taught(session: JobSession, row: Model) -> bool:
    """Whether a version may have learned from a forgotten device."""
    found = spans(session)
    if not found:
        return False
    if covers(found, row.version) and _has_learned(row):
        return True
    tuning = [number for number in row.trained_in if covers(found, number)]
    return bool(tuning) and not stored_rounds.withdrawn_tuning(session).isdisjoint(tuning)


def _has_learned(row: Model) -> bool:
    if not row.backbone:
        return row.version > 0
    has_only_start = row.is_inherited and not row.fleet_pictures
    return bool(row.held_out) and not has_only_start


def is_withheld(session: JobSession, row: Model) -> bool:
    """Whether users cannot export or download a version."""
    return is_taught(session, row) and (bool(row.backbone) or not is_in_service(session, row))


def is_in_service(session: JobSession, row: Model) -> bool:
    """Whether devices are meant to run a version, or to work on it."""
    if row.on_trial:
        return True
    if not row.backbone:
        return row.version in {versions.current(session).version, versions.exported(session)}
    newest = versions.released(session).get(row.rung)
    if newest is None or newest.version != row.version:
        return False
    return row.is_top or row.rung in stored_devices.run_or_wanted(session)


def why_withheld(session: JobSession, row: Model) -> str:
    cause = f"model version {row.version} has learned from a device that was forgotten"
    if not is_in_service(session, row):
        return cause
    if session.get(Pause, ()):
        return f"{cause}, and rounds are paused: resume them to get the next version"
    return f"{cause}: wait until the running fleet has made the next version"


# --- files ---


def can_download(session: JobSession, blobs: BlobReader, digest: str) -> bool:
    return digest in blobs and not is_file_withheld(session, digest)


def is_file_withheld(session: JobSession, digest: str, *, from_devices: bool = False) -> bool:
    """Whether a file of any job belongs only to withheld versions. Devices also get those that they still need."""
    verdicts = [
        _is_withheld_in_job(session, digest, rows, from_devices=from_devices)
        for rows in _versions_with_file(session, digest)
    ]
    return bool(verdicts) and all(verdicts)


def _versions_with_file(session: JobSession, digest: str) -> Iterator[Sequence[Model]]:
    """Enter each job that has the file, and yield its versions with it. Yield nothing if no job has a span."""
    if not any(entries.FORGOTTEN_VERSIONS.by_owner(session).values()) and not entries.FORGOTTEN_AT_ROOT.by_owner(
        session
    ):
        return
    before = session.job
    try:
        session.enter(None)
        for job in session.scalars(select(Model.job).distinct()).all():
            session.enter(job)
            exported = select(Export.version).where(Export.of_job(session), Export.digest == digest)
            rows = session.scalars(select(Model).where(Model.version.in_(exported) | (Model.held_out == digest))).all()
            is_its_own = (Model.digest == digest) | (Model.confidence == digest)
            rows = rows or session.scalars(select(Model).where(is_its_own)).all()  # these have no index
            if rows or _is_rejected_in_span(session, digest):
                yield rows
    finally:
        session.enter(before)


def _is_rejected_in_span(session: JobSession, digest: str) -> bool:
    numbers = session.scalars(select(Round.number).where(Round.candidate == digest)).all()
    return any(covers(spans(session), number) for number in numbers)


def _is_withheld_in_job(session: JobSession, digest: str, rows: Sequence[Model], *, from_devices: bool) -> bool:
    if not spans(session):
        return False
    for row in rows:
        is_weights = digest == row.digest
        if is_weights and not row.released:  # a candidate's weights have the classifier that it was fine-tuned with
            continue
        if not is_withheld(session, row):
            return False
        if from_devices and not is_weights and (is_in_service(session, row) or _is_worked_on(session, row)):
            return False
    return True


def _is_worked_on(session: JobSession, row: Model) -> bool:
    """A rung that was out of use has only its old file, with which devices compute the features for its next one."""
    file = backbone.features_file(session, row.backbone) if row.backbone else None
    if file is None or file.version != row.version:
        return False
    tasks = select(Task.id).where(Task.state.in_(stored_tasks.OPEN_TASKS), Task.base == file.digest)
    return session.scalar(tasks.limit(1)) is not None
