"""Give up a round, or a version that has been released."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import Any

from bitfleet.aggregator import devices
from bitfleet.aggregator.background import Lane
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.jobs.pretrained.layout import has_layout
from bitfleet.aggregator.merge.global_model import ModelError
from bitfleet.aggregator.models import backbone, exports, forgotten, pins, ratings, scores, versions
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import kinds
from bitfleet.aggregator.rounds.moves import FAILED, changed, move, newest, summary
from bitfleet.aggregator.scheduler import decisions, inherited, ladder
from bitfleet.aggregator.scheduler.ladder import candidates, forgetting, requests, stages
from bitfleet.aggregator.scheduler.ladder.candidates import export_backbone
from bitfleet.aggregator.scheduler.tasks import announce_state, committed, has_ended, mark_missed
from bitfleet.aggregator.storage import stored_models
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, Model, QuantizedBackbone, Round, RoundCode, RoundState, Task
from bitfleet.aggregator.transport.leaves.messages import ModelFile
from bitfleet.export.errors import ExportError

# --- ending a round without a model, and the pause before the next one ---

log = logging.getLogger("bitfleet.aggregator")


def abort(context: JobContext, note: str, ending: Ending = Ending.FAILED) -> None:
    """Abort the current round; the model stays as it is.

    Raises:
        IllegalMove: the round is already committed or aborted, or there is none.
    """
    fail(context, RoundState.ABORTED, note, ending)


def fail(context: JobContext, to: RoundState, note: str, ending: Ending, harm: dict[str, Any] | None = None) -> None:
    """End the current round without a model. `harm` is the fall in accuracy that the gate prevented."""
    with move(context, to) as (session, current):
        kind = kinds.of_round(current)
        now = context.fleet.clock()
        current.note = note[:400]
        current.closed_at = now
        current.harm = harm or current.harm
        current.ending = ending
        current.deadline_at = now + kind.pause_s(context.job, was_harmful=bool(harm))
        if not (kind.keeps_sums or kind.outlasts):
            mark_missed(session, Task.round == current.number)
    log.info("round %d has ended: %s", current.number, summary(current, context.job.rung_name))


def resting_until(context: JobContext, last: Round | None) -> float:
    """Return the wall-clock time at which the pause after a failed round ends, or 0 if there is none."""
    if last is None or last.state not in FAILED or has_ended(context.job, last):
        return 0.0
    return last.deadline_at if last.deadline_at > context.fleet.clock() else 0.0


def end_rest(context: JobContext) -> None:
    """End the pause after a failed round."""
    last = newest(context)
    if last is not None and resting_until(context, last):
        with changed(context, last) as (_, rested):
            rested.deadline_at = context.fleet.clock()


# --- going back to an older version, which is recorded as a new round and aborts the running one ---
# A solved classifier always follows today's pictures and names, so only its backbone is restored. It becomes a
# candidate; devices get it as soon as it is solved again.


def aborted_for(version: int) -> str:
    """Return the note for a round that was aborted by a rollback."""
    return f"aborted, to go back to version {version}"


def roll_back(context: JobContext, version: int, why: str, ending: Ending = Ending.RESTORED) -> int:
    """Roll back to an older version, and return the number of the round that records it.

    Raises:
        KeyError: there is no such version.
        BlobError: its files were removed as old.
        CommandRefused: its training was withdrawn, a forgotten device has taught it, or the fleet has moved since.
        ExportError: it was never exported, and cannot be.
        IllegalMove: a new version is being announced.
    """
    with context.store.reading() as session:
        old = session.get(Model, version)
        if old is None or not old.released:
            raise KeyError(version)
        if why_not := why_not_restorable(session, old):
            raise CommandRefused(Fault.CONFLICT, why_not)
        in_use = versions.released(session).get(old.rung) if old.backbone else None
    if old.digest not in context.fleet.blobs:
        raise BlobError(f"model version {version} is no longer kept: see keep_rounds and keep_mb, or a backup")
    if not old.backbone:
        return _release_again(context, old, old, why, ending)
    if has_layout(context.models.read(old.digest).network) != has_layout(context.job.network):
        raise BlobError(f"model version {version} is from before the fleet moved to its present features")
    if in_use is not None and in_use.backbone == old.backbone:
        return _release_again(context, old, in_use, why, ending)
    file = candidates.features_of(context, old, _next_number(context))
    return _make_candidate(context, old, file, why, ending)


class Restored(StrEnum):
    """What a restore has changed for the devices that follow the latest."""

    FILE = "file"
    """They get the old version's file."""
    NOTHING = "nothing"
    """Its backbone is the one in use, and the classifier follows today's labels."""
    LAYERS = "layers"
    """They get its backbone once the classifier has been solved again."""


def what_was_restored(session: JobSession, number: int) -> Restored:
    """Describe the result of `roll_back`, which has just returned this number."""
    made = session.get_one(Model, number)
    if not made.released:
        return Restored.LAYERS
    replaced = stored_models.released_before(session, made.rung, number)
    is_same = replaced is not None and session.get_one(Model, replaced).digest == made.digest
    return Restored.NOTHING if is_same else Restored.FILE


def why_not_restorable(session: JobSession, old: Model) -> str:
    """Say what forbids a rollback to a released version, apart from missing files. Empty if nothing does."""
    if ladder.is_withdrawn(session, old):
        return f"model version {old.version} was fine-tuned with a device that was forgotten, or before a reset"
    if forgotten.is_taught(session, old) and not forgotten.is_in_service(session, old):
        return forgotten.why_withheld(session, old)
    if old.version < credit.last_move(session) and old.version != backbone.origin(session).version:
        cause = "the fleet has moved to another network or other features"
        return f"model version {old.version} cannot be restored: {cause}"
    return ""


def reset(context: JobContext, rung: str | None = None) -> list[str]:
    """Return one rung or all to the pretrained network, and name those that change. Raises CommandRefused."""
    if not context.job.rungs:
        raise CommandRefused(Fault.CONFLICT, f"job {context.name} trains from scratch: restore a version instead")
    context.fleet.peers.refuse_at_leaf("this is a leaf aggregator: reset the model at its root")
    name = None if rung is None else requests.checked_name(context, rung)
    with context.store.transaction() as session:
        return forgetting.reset(session, context.fleet, name)


def begin_withdrawal(context: JobContext) -> None:
    """Before a round ends without classes, note that the next version withdraws the model, and keep its backbones."""
    number = _next_number(context)
    with context.store.transaction() as session:
        forgetting.keep_backbones(session, number, context.fleet.clock())


def resume_withdrawal(context: JobContext, last: Round) -> bool:
    """Withdraw the model if a crash or an error has prevented that after the `last` round. Return whether it had."""
    if last.ending != Ending.TOO_FEW_CLASSES:
        return False
    with context.store.reading() as session:
        is_due = any(withdrawal.version > last.number for withdrawal in forgetting.withdrawals(session))
        origin = backbone.origin(session).version
    if is_due:
        withdraw_model(context, origin, last.note)
    return is_due


def withdraw_model(context: JobContext, origin: int, why: str) -> None:
    """Replace all rungs with the network that has no classes, or with the start model. Their pictures were deleted."""
    with context.store.reading() as session:
        old = session.get_one(Model, origin)
    _release_again(context, old, old, why, Ending.RESTORED)
    inherited.release(context)


def restore_kept_backbone(context: JobContext) -> bool:
    """If deleted pictures have returned, restore or give up one of their backbones. Return whether there was one.

    Raises:
        NotYet: its file is being exported in the background.
    """
    with context.store.reading() as session:
        withdrawal = forgetting.with_returned_pictures(session, context.fleet.clock())
        if withdrawal is None:
            return False
        kept = [row for row in forgetting.kept_backbones(session) if row.version in withdrawal.kept[:1]]
        wanted = [row for row in kept if _can_return(session, context, row)]
    for old in wanted:
        try:
            file = export_backbone(context, old, _next_number(context), Lane.EXPORT)
            _make_candidate(context, old, file, "its pictures have returned", Ending.RESTORED)
        except (BlobError, ModelError, ExportError) as error:
            log.warning("the fine-tuned layers of %s cannot be restored, and are fine-tuned again: %s", old.rung, error)
    with context.store.transaction() as session:
        forgetting.drop_first_kept(session, withdrawal)
    return True


def _can_return(session: JobSession, context: JobContext, old: Model) -> bool:
    """Whether the job still has a version's network and rung, and no other fine-tuned layers for that."""
    if old.version < credit.last_move(session) or old.rung not in requests.all_rungs(session, context.job):
        return False
    approved = (row for row in versions.candidates(session) if row.is_approved)
    return not any(row.rung == old.rung and row.trained_in for row in (*versions.released(session).values(), *approved))


def _release_again(context: JobContext, asked: Model, old: Model, why: str, ending: Ending) -> int:
    """Give a version a new number. `old` is the one that was `asked` for, or the newest with its backbone."""
    with context.store.reading() as session:
        kept = exports.kept_of(session, old.version)
        in_use = devices.precisions_in_use(session)
    if not (kept and all(file.digest in context.fleet.blobs for file in kept)):
        kept = exports.keep_all(context, old, old.precisions if old.backbone else in_use)
    with _recorded(context, asked, why, ending) as (session, row):
        made = _copy(old, row)
        made.held_out = old.held_out
        made.missing = old.missing
        for name, value in old.solved.items():
            setattr(made, name, value)
        forgotten.note_restored(session, old, made.version)
        session.add(made)
        session.flush()
        pins.end_taught(session)
        exports.register(session, context, made.version, kept)
        if old.backbone:
            stages.retire(session, rung=old.rung if old.held_out else None)
            if old.held_out:
                scores.renumber(session, old, made.version)
            else:
                stored_models.delete_other_scores(session, ())
            choices = decisions.choose_all(session, context.job, (), over=False)
            decisions.apply(choices)
        exports.offer_to_members(
            session, context, versions.release_rule(context.job).to_run(session, row.number, old.precisions)
        )
        if old.is_top:
            ratings.set_baseline(session, row.number)
        announce_state(session, context, row, row.number)
    return row.number


def _make_candidate(context: JobContext, old: Model, file: ModelFile, why: str, ending: Ending) -> int:
    rung = old.rung
    with _recorded(context, old, why, ending) as (session, row):
        made = _copy(old, row)
        made.is_approved = True
        if rung not in backbone.quantized(session, old.backbone):
            session.add(QuantizedBackbone(backbone=old.backbone, precision=rung, digest=old.digest))
        candidates.add(session, context, made, [file])
        announce_state(session, context, row, versions.released(session)[TOP_RUNG].version)
    return row.number


def _copy(old: Model, row: Round) -> Model:
    return Model(
        version=row.number,
        made_at=row.opened_at,
        digest=old.digest,
        precisions=old.precisions,
        backbone=old.backbone,
        rung=old.rung,
        trained=old.trained,
        trained_in=old.trained_in,
    )


def _next_number(context: JobContext) -> int:
    last = newest(context)
    return (last.number if last else 0) + 1


@contextmanager
def _recorded(context: JobContext, old: Model, why: str, ending: Ending) -> Iterator[tuple[JobSession, Round]]:
    last = newest(context)
    if last is not None and last.state not in FINISHED:
        abort(context, aborted_for(old.version), Ending.ABORTED_FOR_RESTORE)
    now = context.fleet.clock()
    row = Round(
        number=_next_number(context),
        kind=RoundCode.RESTORE,
        state=RoundState.ROLLED_BACK,
        ending=ending,
        note=f"back to version {old.version}: {why}",
        base_version=old.version,
        candidate=old.digest,
        opened_at=now,
        closed_at=now,
    )
    with context.store.transaction() as session:
        session.add(row)
        yield session, row
    committed(context, row)
