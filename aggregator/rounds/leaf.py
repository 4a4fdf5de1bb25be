"""A leaf aggregator's rounds: it runs the root's round with its own devices, and submits their sum.

    PLANNED → … → MERGING      as usual, with the root's round number and terms
    MERGING                    the leaf submits its sum, then waits for the root's result
    MERGING → VALIDATING       with the root's version in place of a merged candidate

A round on the ladder usually makes no version for devices, and then just ends.
A leaf that was offline adopts the newest version and skips those in between.
"""

from collections.abc import Callable
from hashlib import sha256
from typing import Any, Final

from bitfleet.aggregator.background import NotYet
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.jobs import defaults, shared_job
from bitfleet.aggregator.models import classes, exports, versions
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import closing, kinds, leaves, opening, paths
from bitfleet.aggregator.rounds.kinds.base import Sum
from bitfleet.aggregator.rounds.moves import ACCEPTING, changed, move
from bitfleet.aggregator.rounds.rollback import abort
from bitfleet.aggregator.scheduler import leaf_ladder, pinning
from bitfleet.aggregator.scheduler.ladder import forgetting, requests
from bitfleet.aggregator.scheduler.tasks import committed, mean_loss, terms_of, was_put_off
from bitfleet.aggregator.storage.tables import Model, Round, RoundCode, RoundState
from bitfleet.aggregator.transport.leaves.client import RootClient
from bitfleet.aggregator.transport.leaves.messages import JobState, RootRound, SumNote, Version

COUNTS_LATER: Final = "these updates count in its next round"
Step = Callable[[JobContext, Round], bool]


def plan(context: JobContext, last: Round | None) -> bool:
    """Adopt the root's newest version, or else open the root's round locally."""
    root = _root(context)
    state = root.state(context.name)
    if state is None:
        return False
    _adopt_settings(context, state)
    forgetting.follow_root(context, state.forgotten)
    if pinning.follow_root(context, state) or _catch_up(context, root, state, is_new=last is None):
        return True
    with context.store.reading() as session:
        is_behind = versions.current(session).digest != state.versions[-1].digest  # its files are being fetched again
    has_backbone = bool(state.versions[-1].backbone)
    if is_behind or (has_backbone and not _has_files(context, root, state)):
        return False
    if has_backbone:
        leaf_ladder.adopt(context, state)
    given = state.round
    if given is None or not given.left_s:
        return False
    is_new = last is None or last.number < given.number
    if given.terms.ladder:
        return root.name in given.terms.leaves and _on_ladder(context, root, last, given, is_new=is_new)
    return is_new and opening.plan(context, last, given)


def _on_ladder(context: JobContext, root: RootClient, last: Round | None, given: RootRound, *, is_new: bool) -> bool:
    """Open a round on the ladder. If that fails, or the round did, an empty sum tells the root not to wait."""
    if root.is_known(context.name, given.number):
        return False
    if is_new and opening.plan(context, last, given):
        return True
    with context.store.reading() as session:
        is_put_off = was_put_off(session, [given.number])
    root.hand_in(
        SumNote(context.name, root.name, given.number, sha256().hexdigest(), 0, 0, 0.0, False, is_put_off), b""
    )
    return False


def unless_over(step: Step) -> Step:
    """Wrap a step to abort the round if the root has abandoned it, or has finished it while it is starved here."""

    def checked(context: JobContext, current: Round) -> bool:
        state = _root(context).state(context.name)
        if state is not None and pinning.follow_root(context, state):
            return True
        given = state.round if state is not None else None
        if state is not None and current.state is RoundState.STARVED and state.versions[-1].number >= current.number:
            if not step(context, current):
                abort(context, f"the root made version {state.versions[-1].number} without this leaf")
            return True
        if state is not None and given is not None and current.state in ACCEPTING:
            is_continued = current.kind != RoundCode.TUNE or terms_of(current).first_round == state.training
            ending = Ending.PAUSED if terms_of(current).ladder and is_continued else Ending.SUPERSEDED
            if given.number == current.number and given.failed:
                abort(context, given.failed, ending)
                return True
            if given.number > current.number and terms_of(current).ladder:
                abort(context, "the root has begun another round", ending)
                return True
        return step(context, current)

    return checked


def merge(context: JobContext, current: Round) -> bool:
    """MERGING: submit the sum, and continue once the root has finished the round."""
    root = _root(context)
    if not root.is_known(context.name, current.number):
        try:
            _hand_in(context, root, current)
        except NotYet:
            return False
        except closing.UNUSABLE as error:
            abort(context, f"merging failed: {error}")
            return True
    state = root.state(context.name)
    if state is None or not root.has_sum(context.name, current.number):
        return False
    return pinning.follow_root(context, state) or _take_result(context, root, current, state)  # pins come first


def _take_result(context: JobContext, root: RootClient, current: Round, state: JobState) -> bool:
    newest = state.versions[-1]
    given = state.round
    if newest.number == current.number:
        return _has_files(context, root, newest) and _take(context, newest)
    if terms_of(current).ladder and given is not None and (given.is_done or given.number > current.number):
        return _take(context, None)
    return _abort_if_over(context, current, state)


def _abort_if_over(context: JobContext, current: Round, state: JobState) -> bool:
    """End a round whose sum is submitted, if the root has gone on without it."""
    newest = state.versions[-1]
    given = state.round
    if newest.number > current.number:
        why = f"the root made version {newest.number} meanwhile"
        if newest.number - current.base_version <= leaves.staleness(context.job):
            abort(context, f"{why}; {COUNTS_LATER}", Ending.COUNTS_LATER)
        else:
            abort(context, f"{why}; the sum {leaves.TOO_LATE}")
    elif given is not None and given.failed:
        abort(context, given.failed, Ending.SUPERSEDED)
    elif given is not None and given.number > current.number:
        abort(context, f"the root has begun another round; {COUNTS_LATER}", Ending.COUNTS_LATER)
    else:
        return False
    return True


def _hand_in(context: JobContext, root: RootClient, current: Round) -> None:
    def added_up() -> tuple[Sum, bytes]:
        paths.collect(total := kind.new_sum(context, current))
        return total, total.to_bytes()

    kind = kinds.of_round(current)
    total, data = context.in_background(current.number, added_up) if kind.keeps_sums else added_up()
    with changed(context, current) as (session, handed_in):
        total.record(session, handed_in)
        loss = mean_loss(session, current.number)
    note = SumNote(
        job=context.name,
        leaf=root.name,
        round=current.number,
        digest=sha256(data).hexdigest(),
        updates=len(total.parts),
        samples=sum(part.samples for part in total.parts),
        loss=loss,
        classifier_alone=total.classifier_alone,
    )
    root.hand_in(note, data)


def _take(context: JobContext, version: Version | None) -> bool:
    """MERGING → VALIDATING with the version that the root has released in this round, if any."""
    with move(context, RoundState.VALIDATING) as (_, moved):
        if version is not None:
            moved.candidate = version.digest
            moved.terms = moved.terms | _learned(version)
    return True


def validate(context: JobContext, current: Round) -> bool:
    """VALIDATING → COMMITTED, with the root's version if the round has one."""
    if current.candidate:
        closing.commit_or_fail(context, current, _adopt_version)
    else:
        with move(context, RoundState.COMMITTED) as (_, moved):
            moved.closed_at = context.fleet.clock()
    return True


def _adopt_version(context: JobContext, current: Round, base: Model) -> None:
    """Whichever round made it, the job's main kind adopts it."""
    files = [file for file in _root(context).files(context.name, current.number) if file.digest in context.fleet.blobs]
    kinds.main_of(context.job).adopt(context, current, base, files)


def keep_missing(context: JobContext) -> bool:
    """Export a precision that the root has not, if a leaf can do so."""
    return versions.release_rule(context.job).leaves_export and exports.keep_missing(context)


def _learned(version: Version) -> dict[str, Any]:
    learned: dict[str, Any] = {"backbone": version.backbone, "held_out": version.held_out, "trained": version.trained}
    learned["solved"] = {"pictures": version.pictures, "coverage": version.coverage, "scores": version.scores}
    return learned if version.backbone else {}


def _catch_up(context: JobContext, root: RootClient, state: JobState, *, is_new: bool) -> bool:
    """Adopt a version that was produced without this leaf, recording it as a round."""
    exported = state.versions[0]
    newest = state.versions[-1]
    with context.store.reading() as session:
        own = versions.current(session)
        known = session.get(Model, exported.number)
    if is_new and own.version == newest.number and own.digest != newest.digest:
        if not _has_files(context, root, newest):
            return False
        with context.store.transaction() as session:  # the root started from a weights file
            session.merge(leaf_ladder.model_of(context, newest))
        return True
    if own.version > newest.number or (own.version == newest.number and own.digest != newest.digest):
        raise AggregatorError(
            f"job {context.name}: version {own.version} here is not among the root's, whose newest is {newest.number}:"
            " the root was restored from a backup, or is another fleet's; this leaf waits for a newer version"
        )
    if own.version == newest.number:
        return bool(newest.backbone) and _take_files(context, root, newest)
    if not all(_has_files(context, root, version) for version in state.versions):
        return False
    with context.store.transaction() as session:
        if known is None and exported is not newest:
            session.add(leaf_ladder.model_of(context, exported))
            session.flush()
            exports.register(session, context, exported.number, exported.files)
        row = session.merge(
            Round(
                job=context.name,
                number=newest.number,
                kind=kinds.main_of(context.job).name,
                state=RoundState.VALIDATING,
                base_version=own.version,
                opened_at=context.fleet.clock(),
                candidate=newest.digest,
                note="made without this leaf",
                terms=_learned(newest),
            )
        )
    committed(context, row)
    return True


def _take_files(context: JobContext, root: RootClient, version: Version) -> bool:
    """Adopt files that the root exported after releasing a version. A leaf cannot export them itself."""
    with context.store.reading() as session:
        known = {row.precision for row in exports.of_version(session, version.number)}
    added = [file for file in version.files if file.precision not in known]
    if not added or not _has_files(context, root, version):
        return False
    with context.store.transaction() as session:
        exports.register(session, context, version.number, added)
        for file in added:
            exports.offer_to_members(session, context, version.number, file.precision)
    return True


def _has_files(context: JobContext, root: RootClient, of: Version | JobState) -> bool:
    """Whether all files of a version, or of the whole job, are still here. If not, they are fetched again."""
    if all(digest in context.fleet.blobs for digest in of.digests):
        return True
    root.fetch_again(context.name)
    return False


def _adopt_settings(context: JobContext, state: JobState) -> None:
    """Adopt the root's job settings and class names."""
    job = shared_job.from_plain(state.settings)
    if job != context.job:
        context.job = job
        note_settings(context)
    classes.adopt(context, state.classes)


def note_settings(context: JobContext) -> None:
    """Store the root's job settings, so that the leaf can start while the root's database is down."""
    with context.store.transaction() as session:
        defaults.note(session, context.name, shared_job.to_plain(context.job))
        requests.drop_unlisted(session, context.job)


def _root(context: JobContext) -> RootClient:
    return RootClient.of(context.fleet.peers)
