"""Close a round: merge its updates, check, export and announce the new version, or restore an older one."""

from collections.abc import Mapping
from dataclasses import asdict

from sqlalchemy import select
from sqlalchemy.orm import Session

from aggregator import devices
from aggregator.context import JobContext
from aggregator.leaves.messages import ModelFile
from aggregator.merge import MergeError, optimizers
from aggregator.merge.global_model import GlobalModel, ModelError
from aggregator.models import backbone, exports, ladder, ratings
from aggregator.models.falls import Fall
from aggregator.pretrained.layout import has_layout
from aggregator.rounds import (
    adaptive_rates,
    assignment,
    collected_sums,
    gate,
    masked_solving,
    planning,
    quarantine,
    scoring,
    solving,
    trials,
    tuning,
)
from aggregator.rounds.merging import base_of, merge_journal, without_harm
from aggregator.rounds.moves import abort, announce_state, committed, fail, move, newest
from aggregator.storage import outbox
from aggregator.storage.blobs import BlobError
from aggregator.storage.store import JobSession
from aggregator.storage.tables import FINISHED, Device, Model, Round, RoundState, Task, Update
from export.errors import ExportError
from protocol.errors import RemoteProtocolError


def merge(context: JobContext, current: Round) -> bool:
    """MERGING → VALIDATING: merge all accepted updates into the base to get the candidate.

    If devices report that the base is worse than its predecessor, abort the round and roll back instead.
    """
    if solving.is_solving(current):
        return _solve(context, current)
    if scoring.is_scoring(current):
        return _score(context, current)
    if (worse := gate.voted_down(context, current)) is not None:
        abort(context, worse.why)
        roll_back(context, worse.better, worse.why)  # after a crash here, the next round repeats the vote
        return True
    try:
        with context.fleet.timed("merge"):
            (merged, spreads, doubts), harm = without_harm(context, current, merge_journal(context, current))
            candidate, memory = _stepped(context, current, merged)
            if tuning.is_tuning(current):
                candidate = backbone.with_frozen(candidate, base_of(context, current))
            digest = context.models.write(candidate)
    except (BlobError, ModelError, MergeError, RemoteProtocolError) as error:
        abort(context, f"merging failed: {error}")
        return True
    remembered = context.fleet.blobs.put(memory) if memory else ""
    with move(context, RoundState.VALIDATING) as (session, moved):
        moved.candidate, moved.memory = digest, remembered
        moved.coding = adaptive_rates.with_updates(session, context.job, moved, spreads)
        note_doubts(session, context, doubts)
        if harm is not None:
            moved.harm, moved.note = asdict(harm), f"left out harmful updates of {', '.join(harm.left_out)}"[:400]
    return True


def _solve(context: JobContext, current: Round) -> bool:
    """MERGING → VALIDATING: solve the classifier from all feature sums, and attach it to the base."""
    try:
        with context.fleet.timed("merge"):
            found = solving.solve(context, current)
            digest = context.models.write(found.model)
    except (BlobError, ModelError, MergeError, RemoteProtocolError) as error:
        if current.masks:
            masked_solving.discard(context, current)
        abort(context, f"the classifier was not solved: {error}")
        return True
    with move(context, RoundState.VALIDATING) as (session, moved):
        more = {"pictures": found.pictures} if current.masks else {}
        moved.candidate, moved.terms = digest, moved.terms | {"sums": found.sums} | more
        moved.terms = moved.terms | {"held_out": found.held_out}
        collected_sums.note_doubts(session, found.doubted)
        if current.masks:
            masked_solving.keep(session, found.rows)
    return True


def _score(context: JobContext, current: Round) -> bool:
    """MERGING → VALIDATING: note the devices' scores, and compare a trained backbone with the one in use."""
    try:
        scores = scoring.scores_of(context, current)
    except (BlobError, RemoteProtocolError) as error:
        abort(context, f"the accuracy was not measured: {error}")
        return True
    with move(context, RoundState.VALIDATING) as (session, moved):
        base = session.get_one(Model, current.base_version)
        base.scores, moved.candidate = scores, base.digest
        moved.terms = moved.terms | {"objection": scoring.objection(session, base, scores)}
    return True


def note_doubts(session: Session, context: JobContext, doubts: Mapping[str, str]) -> None:
    """Record why updates are outliers, and quarantine devices that sent too many."""
    for task, doubt in doubts.items():
        judged = session.get_one(Update, task)
        judged.doubt = doubt
        quarantine.judge(session, context, session.get_one(Device, judged.device))


def _stepped(context: JobContext, current: Round, merged: GlobalModel) -> tuple[GlobalModel, bytes]:
    """Apply the job's optimizer, except in calibration rounds. Return the model and the optimizer's new state."""
    optimizer = optimizers.parse(context.job.optimizer)
    if not optimizer.slots:
        return merged, b""
    with context.store.reading() as session:
        before = session.get(Round, current.base_version)
    memory = context.fleet.blobs.get(before.memory) if before is not None and before.memory else b""
    if current.calibrates:
        return merged, memory
    return optimizers.stepped(base_of(context, current), merged, optimizer, memory)


def validate(context: JobContext, current: Round) -> bool:
    """VALIDATING → COMMITTED if the candidate is finite, all exports pass their check and the gate accepts it."""
    if current.masks and solving.is_solving(current):
        masked_solving.discard(context, current)
    with context.store.reading() as session:
        base = session.get_one(Model, current.base_version)
    is_scored = scoring.is_scoring(current)
    try:
        if why := current.terms.get("objection"):
            trials.drop(context, current, why)
        elif is_scored and base.released:
            with move(context, RoundState.COMMITTED) as (session, moved):
                moved.closed_at = context.fleet.clock()
                _serve(session, context, current)
        elif tuning.is_tuning(current) or (not is_scored and (base.rung or base.on_trial)):
            trials.keep(context, current, base)
        else:
            _release(context, current, base)
    except (BlobError, ModelError, ExportError) as error:
        abort(context, f"validation failed: {error}")
    return True


def _release(context: JobContext, current: Round, base: Model) -> None:
    """Export the candidate, and offer it to devices unless the gate holds it back."""
    job, number, candidate = context.job, current.number, context.models.read(current.candidate)
    made = Model(
        version=number, digest=current.candidate, rung=base.rung, trained=base.trained, backbone="", held_out=""
    )
    made.precisions = [base.rung] if base.rung else exports.precisions_of(job, candidate)
    if scoring.is_scoring(current):
        made.backbone, made.held_out, made.scores = base.backbone, base.held_out, base.scores
    elif job.solves:
        made.backbone, made.held_out = current.terms["backbone"], current.terms["held_out"]
    with context.store.reading() as session:
        choices = (
            [] if job.solves else assignment.choose_all(session, job, made.precisions, over=number == job.last_round)
        )
        to_run = exports.to_run(session, job, number, made.precisions)
    if context.fleet.root is not None and context.fleet.root.files(context.name, number):
        to_run = number  # a version restored by the root is released immediately
    kept = _exported(context, candidate, made, choices) if to_run == number else []
    if (fall := gate.lost_on_hold_out(context, current, kept)) is not None:
        _hold_back(context, current, base, fall)
        return
    with move(context, RoundState.COMMITTED) as (session, moved):
        moved.closed_at = made.made_at = context.fleet.clock()
        if not made.rung:
            ratings.save_reports(session, context)
        session.add(made)
        session.flush()
        exports.register(session, context, number, kept)
        if job.solves:
            trials.end(session, base.version)
            if not scoring.is_scoring(current):
                trials.outdate_unused(session, context)
            trials.forget_others(session)
            _serve(session, context, current)
            return
        too_old = select(Round.number).where(Round.base_version < number - job.max_staleness)
        planning.mark_missed(session, Task.round.in_(too_old) if job.buffer else Task.round == number)
        session.add_all(assignment.apply(choices))  # they were read outside of this transaction
        session.flush()
        exports.offer_to_members(session, context, to_run, round=number)


def _serve(session: JobSession, context: JobContext, current: Round) -> None:
    """Choose every device's rung again, and offer each the newest version of its rung."""
    if scoring.is_scoring(current):
        planning.mark_missed(session, Task.round == current.number)
    session.flush()
    assignment.apply(assignment.choose_all(session, context.job, (), over=False))
    session.flush()
    for row in ladder.released(session).values():
        exports.offer_to_members(session, context, row.version, round=current.number)


def _hold_back(context: JobContext, current: Round, base: Model, fall: Fall) -> None:
    """VALIDATING → ROLLED_BACK. A version on trial is expected to fail sometimes, so that is not an incident."""
    if base.on_trial:
        trials.drop(context, current, gate.note(context, fall))
    else:
        fail(context, RoundState.ROLLED_BACK, gate.note(context, fall), asdict(fall))


def _exported(context: JobContext, candidate: GlobalModel, made: Model, choices: assignment.Choices) -> list[ModelFile]:
    """Export the candidate at the precisions that devices will run. A leaf uses the root's files instead."""
    if context.fleet.root is not None:
        files = context.fleet.root.files(context.name, made.version)
        return [file for file in files if file.digest in context.fleet.blobs]
    chosen = {str(choice.option.precision) for _, choice in choices if not isinstance(choice, str)}
    wanted = made.precisions if context.job.solves else chosen | _run_by_leaves(context)
    return exports.keep_all(context, candidate, made, wanted)


def _run_by_leaves(context: JobContext) -> set[str]:
    """Return the precisions in use at leaf aggregators."""
    return context.fleet.leaves.precisions(context.name) if context.fleet.leaves is not None else set()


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
        in_use = devices.precisions_in_use(session) | _run_by_leaves(context)
    if old.digest not in context.fleet.blobs:
        raise BlobError(f"model version {version} is no longer kept: see keep_rounds and keep_mb, or a backup")
    if context.job.solves and has_layout(context.models.read(old.digest).network) != has_layout(context.job.network):
        raise BlobError(f"model version {version} is from before the fleet moved to its present features")
    kept = kept or exports.keep_all(context, context.models.read(old.digest), old, in_use)
    last = newest(context)
    if last is not None and last.state not in FINISHED:
        abort(context, aborted_for(version))
    with context.store.transaction() as session:
        number, now = (last.number if last else 0) + 1, context.fleet.clock()
        row = Round(number=number, state=RoundState.ROLLED_BACK, base_version=version, opened_at=now, closed_at=now)
        row.candidate, row.note = old.digest, f"back to version {version}: {why}"
        session.add(row)
        again = {"precisions": old.precisions, "backbone": old.backbone, "held_out": old.held_out}
        again |= {"rung": old.rung, "trained": old.trained, "scores": old.scores}
        session.add(Model(version=number, digest=old.digest, made_at=now, **again))
        session.flush()
        exports.register(session, context, number, kept)
        if context.job.solves:
            trials.restore(session, old)
            assignment.apply(assignment.choose_all(session, context.job, (), over=False))
        exports.offer_to_members(session, context, exports.to_run(session, context.job, number, old.precisions))
        if not old.rung:
            ratings.set_baseline(session, number)
        announce_state(session, context, row, number)
    committed(context, row)
    return number
