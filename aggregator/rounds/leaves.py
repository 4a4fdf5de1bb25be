"""The root's side of a round with leaves: which leaves take part, which have responded, and their sums.

A round waits only for leaves that are online. A late sum counts in the next round with its full weight, unless it is
tied to its round, as calibrations, votes and announced steps are.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Final

from sqlalchemy import ColumnElement, select, update

from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.jobs import shared_job
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import backbone, classes, forgotten, pins, scores, versions
from bitfleet.aggregator.models.exports import kept_of
from bitfleet.aggregator.rounds import kinds
from bitfleet.aggregator.rounds.kinds.base import RoundKind
from bitfleet.aggregator.rounds.moves import ACCEPTING, FAILED, MADE
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import fine_tuning
from bitfleet.aggregator.scheduler.tasks import newest_round, terms_of
from bitfleet.aggregator.scheduler.view import FleetView, Part
from bitfleet.aggregator.storage import entries, stored_rounds
from bitfleet.aggregator.storage.blobs import BlobReader
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_rounds import IS_TUNING
from bitfleet.aggregator.storage.tables import LeafSum, Model, Round, RoundCode, RoundState
from bitfleet.aggregator.transport.leaves.exchange import ExchangeError
from bitfleet.aggregator.transport.leaves.messages import JobState, ModelFile, RootRound, RoundTerms, SumNote, Version
from bitfleet.aggregator.transport.leaves.registry import SumRejected
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import RemoteProtocolError

STALENESS: Final = 3
"""How many versions a sum may lag. A calibration round and an aborted round may lie between two training rounds."""
TOO_LATE: Final = "came too late to count"


@dataclass(frozen=True, slots=True)
class Tally:
    """The number of devices at participating leaves, of updates they submitted, and of leaves still awaited."""

    devices: int = 0
    updates: int = 0
    awaited: int = 0


def available(view: FleetView) -> int:
    """Count the leaves' devices towards `min_devices`.

    If sums are kept, leaves offer only the devices that have new ones. The others count too: otherwise a sum that
    arrived late, or the new pictures of a few devices, would never open a round.
    """
    context = view.context
    if not kinds.main_of(context.job).keeps_sums:
        return sum(view.leaves.values())
    online = context.fleet.peers.online_devices(context.name)
    return sum(max(count, view.leaves.get(name, 0)) for name, count in online.items())


def tally(session: JobSession, context: JobContext, current: Round) -> Tally:
    leaves = context.fleet.peers
    if not (leaves.expects_sums and current.terms):
        return Tally()
    devices = terms_of(current).leaves
    answered = set(session.scalars(select(LeafSum.leaf).where(LeafSum.round == current.number)))
    awaited = {leaf for leaf in devices if leaf not in answered and leaves.is_there(leaf)}
    awaited = {leaf for leaf in awaited if not leaves.is_stalled(leaf, context.name)}
    updates = session.scalars(select(LeafSum.updates).where(_waits(session, context.job, current))).all()
    return Tally(sum(devices.get(leaf, 0) for leaf in answered | awaited), sum(updates), len(awaited))


def _waits(session: JobSession, job: Job, current: Round) -> ColumnElement[bool]:
    """SQL condition for the sums that a round can merge, including late ones."""
    unmerged = LeafSum.merged.is_(None) & (LeafSum.digest != "")
    own = LeafSum.round == current.number
    if current.kind == RoundCode.TUNE:
        return unmerged & LeafSum.round.in_(stored_rounds.select_with_pauses(current))
    if not (kinds.of_round(current).carries_over and staleness(job)):
        return unmerged & own
    oldest = current.base_version - staleness(job)
    earlier = select(Round).where(Round.base_version >= oldest, Round.state != RoundState.ABORTED)
    counted = [row.number for row in session.scalars(earlier) if kinds.of_round(row).carries_over]
    return unmerged & (own | LeafSum.round.in_(counted))


def staleness(job: Job) -> int:
    """Return how many versions a sum may lag and still count."""
    if job.vote or any(Recipe.parse(each).takes_steps for each in job.all_recipes):
        return 0
    return max(STALENESS, job.max_staleness)


def fix(session: JobSession, job: Job, current: Round) -> None:
    """Freeze the set of sums that the round merges. The others wait for the next round, unless they are too old."""
    taken = update(LeafSum).where(_waits(session, job, current)).values(merged=current.number)
    old = select(Round.number).where(Round.base_version < current.base_version - staleness(job), ~IS_TUNING)
    left = update(LeafSum).where(LeafSum.merged.is_(None), LeafSum.digest != "", LeafSum.round.in_(old))
    for change in (taken, left.values(digest="", refusal=TOO_LATE)):
        session.execute(change, execution_options={"synchronize_session": False})


def parts(session: JobSession, current: Round) -> list[Part]:
    """List the leaves' sums that a closed round merges. Those that are kept are stored like a device's instead."""
    rows = session.scalars(select(LeafSum).where(LeafSum.merged == current.number))
    return [Part(row.digest, row.samples, leaf=row.leaf, classifier_alone=row.classifier_alone) for row in rows]


def awaiting_merge(session: JobSession, number: int) -> list[str]:
    """List the digests of the sums that round `number` or a later round merges."""
    return list(session.scalars(select(LeafSum.digest).where(LeafSum.merged.is_(None) | (LeafSum.merged == number))))


def take(
    fleet: FleetContext, submit: Callable[[Callable[[], None]], None], note: SumNote, fetch: Callable[[], bytes]
) -> None:
    """Store a sum from a leaf, ignoring duplicates. `submit` runs a function on the coordinator thread.

    Raises:
        SumRejected: it can never be merged; the round does not wait for it any more.
    """
    context = fleet.jobs.get(note.job)
    if context is None:
        raise SumRejected(f"leaf {note.leaf}: there is no job {note.job}")
    with context.store.reading() as session:
        if session.get(LeafSum, (note.round, note.leaf)) is not None:
            return
        asked = session.get(Round, note.round)
    kind, terms = (kinds.of_round(asked), terms_of(asked)) if asked else (kinds.main_of(context.job), RoundTerms())
    data = b""
    digest = ""
    refusal = ""
    with fleet.blobs.held():  # prevents removal until a row refers to the blob
        try:
            data = fetch()
            if data or not terms.ladder:  # otherwise the leaf only says that it cannot take part
                kind.check_sum(context, terms, data)
                digest = fleet.blobs.put(data, note.digest)
        except (ExchangeError, RemoteProtocolError) as error:
            refusal = str(error)
        submit(lambda: _store(context, kind, replace(note, digest=digest), refusal, data))
    if refusal:
        raise SumRejected(f"leaf {note.leaf}, round {note.round}: {refusal}")


def _store(context: JobContext, kind: RoundKind, note: SumNote, refusal: str, data: bytes) -> None:
    fields = asdict(note)
    del fields["was_put_off"]
    row = LeafSum(**fields, refusal=refusal, received_at=context.fleet.clock())
    with context.store.transaction() as session:
        if session.get(LeafSum, (note.round, note.leaf)) is not None:
            return
        if note.was_put_off:
            entries.PUT_OFF_AT_LEAF.put(session, note.round, context.name)
        if note.digest and kind.keeps_sums:
            kind.keep(session, context, row, data)
            row.digest = ""
        session.add(row)


# --- the state published to leaves ---


def state(context: JobContext) -> JobState:
    """Describe the job for its leaves."""
    with context.store.reading() as session:
        current = newest_round(session)
        found = classes.known(session)
        latest = versions.current(session)
        numbers = {latest.version, versions.exported(session) or latest.version}
        rows = session.scalars(select(Model).where(Model.version.in_(numbers)).order_by(Model.version)).all()
        made = [_version(session, row, kept_of(session, row.version)) for row in rows]
        given = _round(session, context, current) if current is not None else None
        lower = [row for row in versions.released(session).values() if not row.is_top] if latest.backbone else []
        rungs = [_version(session, row, kept_of(session, row.version)) for row in lower]
        candidates = [_candidate(session, row) for row in versions.candidates(session)]
        training = fine_tuning.under_way(session)
        stops_training = training is not None and fine_tuning.must_stop(session, context, training)
        spans = forgotten.spans_for_leaves(session)
        shared = pins.shared(session)
        numbers = {file.version for file in pins.files_in(shared.values())}
        pinned = [_pinned(session, context.fleet.blobs, number) for number in sorted(numbers)]
    return JobState(
        fleet=context.fleet.topics.fleet,
        settings=shared_job.to_plain(context.job),
        classes=asdict(found) if found else {},
        versions=made,
        round=given,
        root_key=context.fleet.server_key.raw.hex(),
        rungs=rungs,
        trials=candidates,
        training=terms_of(training).first_round if training else 0,
        stops_training=stops_training,
        forgotten=list(spans.items()),
        pins=shared,
        pinned=pinned,
    )


def _version(session: JobSession, row: Model, files: list[ModelFile]) -> Version:
    return Version(
        number=row.version,
        digest=row.digest,
        made_at=row.made_at,
        precisions=list(row.precisions),
        files=files,
        backbone=row.backbone,
        held_out=row.held_out,
        trained=row.trained,
        pictures=row.pictures,
        rung=row.lower_rung,
        scores=scores.stored_for(session, row.backbone),
        coverage=row.coverage,
        accuracies=row.accuracies,
        is_withdrawn=ladder.is_withdrawn(session, row),
        is_approved=row.is_approved,
    )


def _pinned(session: JobSession, blobs: BlobReader, number: int) -> Version:
    """Leave out any file that is lost, which would keep the whole state from the leaves."""
    row = session.get_one(Model, number)
    files = [file for file in kept_of(session, number) if pins.is_available(blobs, file.digest)]
    return replace(
        _version(session, row, files),
        digest=row.digest if pins.is_available(blobs, row.digest) else "",
        held_out=row.held_out if pins.is_available(blobs, row.held_out) else "",
    )


def _candidate(session: JobSession, row: Model) -> Version:
    file = backbone.features_file(session, row.backbone) if row.backbone else None
    return _version(session, row, kept_of(session, file.version) if file else [])


def _round(session: JobSession, context: JobContext, current: Round) -> RootRound:
    """Describe the round using the wall clock, because only the coordinator thread may use `context.deadlines`."""
    begins = current.state is RoundState.OFFERED
    left_s = current.deadline_s if begins else max(0.0, current.deadline_at - context.fleet.clock())
    left_s = left_s if current.state in ACCEPTING else 0.0
    failed = (current.note or current.state.value) if current.state in FAILED else ""
    base = session.get_one(Model, current.base_version)
    candidate = _candidate(session, base) if base.on_trial and current.state in ACCEPTING else None
    return RootRound(current.number, terms_of(current), left_s, failed, candidate, is_done=current.state in MADE)
