"""Close a round: merge its updates, check, export and announce the new version, or restore an older one."""

from dataclasses import asdict

from aggregator import devices
from aggregator.budgets import assignment
from aggregator.context import JobContext, NotYet
from aggregator.merge import MergeError
from aggregator.merge.global_model import ModelError
from aggregator.models import exports, ratings, release
from aggregator.pretrained.layout import has_layout
from aggregator.rounds import kinds, paths
from aggregator.rounds.failing import abort, fail
from aggregator.rounds.kinds import trials
from aggregator.rounds.kinds.base import RoundKind
from aggregator.rounds.moves import announce_state, committed, move, newest
from aggregator.rounds.paths import masked
from aggregator.storage import outbox
from aggregator.storage.blobs import BlobError
from aggregator.storage.tables import FINISHED, Model, Round, RoundState
from export.errors import ExportError
from protocol.errors import RemoteProtocolError

UNUSABLE = (BlobError, ModelError, MergeError, RemoteProtocolError)
"""The errors of adding up what a round has collected."""


def merge(context: JobContext, current: Round) -> bool:
    """MERGING → VALIDATING: add up what the round has collected, and make a candidate of it."""
    kind = kinds.of_round(current)
    try:
        with context.fleet.timed("merge"):
            rejection = kind.finish(context, current, paths.collect)
    except NotYet:
        return False
    except UNUSABLE as error:
        masked.discard(context, current)
        abort(context, f"{kind.failure}: {error}")
        return True
    if rejection is not None:
        abort(context, rejection.note)
        if rejection.back_to is not None:
            roll_back(context, rejection.back_to, rejection.note)  # after a crash here, the next round finds it again
    return True


def validate(context: JobContext, current: Round, kind: RoundKind | None = None) -> bool:
    """VALIDATING → COMMITTED if all exports pass their check and the gate accepts the candidate, or → ROLLED_BACK."""
    masked.discard(context, current)
    with context.store.reading() as session:
        base = session.get_one(Model, current.base_version)
    try:
        rejection = (kind or kinds.of_round(current)).commit(context, current, base)
    except (BlobError, ModelError, ExportError) as error:
        abort(context, f"validation failed: {error}")
        return True
    if rejection is not None:
        fail(context, RoundState.ROLLED_BACK, rejection.note, asdict(rejection.harm) if rejection.harm else None)
    return True


def announce(context: JobContext, current: Round) -> bool:
    """COMMITTED → ANNOUNCED once the broker has every model offer."""
    with context.store.reading() as session:
        if outbox.waiting(session, current.number):
            return False
    with move(context, RoundState.ANNOUNCED):
        return True


def aborted_for(version: int) -> str:
    """Return the note for a round that was aborted by a rollback."""
    return f"aborted, to go back to version {version}"


def roll_back(context: JobContext, version: int, why: str) -> int:
    """Roll back to an older version, recording this as a new round. Return that round's number.

    A round that is running is aborted.

    Raises:
        KeyError: there is no such version.
        BlobError: its files were removed as old.
        ExportError: it was never exported, and cannot be.
        IllegalMove: a new version is being announced.
    """
    with context.store.reading() as session:
        old = session.get(Model, version)
        if old is None or not old.released:
            raise KeyError(version)
        kept = exports.kept_of(session, version)
        in_use = devices.precisions_in_use(session)
    if old.digest not in context.fleet.blobs:
        raise BlobError(f"model version {version} is no longer kept: see keep_rounds and keep_mb, or a backup")
    if old.backbone and has_layout(context.models.read(old.digest).network) != has_layout(context.job.network):
        raise BlobError(f"model version {version} is from before the fleet moved to its present features")
    kept = kept or exports.keep_all(context, old, in_use)
    last = newest(context)
    if last is not None and last.state not in FINISHED:
        abort(context, aborted_for(version))
    with context.store.transaction() as session:
        number, now = (last.number if last else 0) + 1, context.fleet.clock()
        row = Round(number=number, state=RoundState.ROLLED_BACK, base_version=version, opened_at=now, closed_at=now)
        row.candidate, row.note = old.digest, f"back to version {version}: {why}"
        session.add(row)
        again = {"precisions": old.precisions, "backbone": old.backbone, "held_out": old.held_out}
        again |= {"rung": old.rung, "trained": old.trained, "scores": old.scores, **old.solved}
        session.add(Model(version=number, digest=old.digest, made_at=now, **again))
        session.flush()
        exports.register(session, context, number, kept)
        if old.backbone:
            trials.restore(session, old)
            assignment.apply(assignment.choose_all(session, context.job, (), over=False))
        exports.offer_to_members(session, context, release.of(context.job).to_run(session, number, old.precisions))
        if not old.rung:
            ratings.set_baseline(session, number)
        announce_state(session, context, row, number)
    committed(context, row)
    return number
