"""Move a job with a solved classifier to new features: those of another pretrained network, a layout, or other levels.

Classes, names and labels do not depend on the features, so they stay. The new network becomes a candidate
(`aggregator.scheduler.ladder.candidates`). Until it has the same pictures, the job goes on with its old
network and rungs. The move begins with one transaction, after the network is stored, so a kill or a failed download
leaves the job as it was.
"""

import logging
from contextlib import suppress
from dataclasses import replace
from typing import Any

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext, Move
from bitfleet.aggregator.errors import StartError
from bitfleet.aggregator.jobs import defaults
from bitfleet.aggregator.jobs.pretrained import credit, layout
from bitfleet.aggregator.jobs.stored_jobs import precisions_in
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone, ratings, versions
from bitfleet.aggregator.models.initial_model import is_other_network, model_of, origin_of, starting_model
from bitfleet.aggregator.planner.inputs import TOP, TOP_RUNG
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import moves
from bitfleet.aggregator.rounds.moves import MOVES, newest
from bitfleet.aggregator.rounds.rollback import abort
from bitfleet.aggregator.scheduler import decisions, inherited
from bitfleet.aggregator.scheduler.ladder import candidates, stages
from bitfleet.aggregator.scheduler.tasks import committed, mark_missed
from bitfleet.aggregator.storage import entries, stored_devices
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.entries import NextNetwork
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model, Round, RoundCode, RoundState, Task
from bitfleet.export.weights import Weights
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.architecture import LEVELS_CAPABILITY, Levels, covering_levels
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.networks import parse, pretrained_of, with_levels

NOTE = "the fleet moves to new features"

log = logging.getLogger("bitfleet.aggregator")


def move_if_asked(context: JobContext) -> None:
    """At startup, begin, resume or give up a move, depending on the network and the layout in the settings.

    Raises:
        BlobError, ModelError: the stored model is missing or damaged.
        StartError: the other network cannot be loaded.
    """
    with context.store.reading() as session:
        current = versions.newest(session)
    if current is None or not current.backbone:
        return
    with context.store.reading() as session:
        move = entries.NEXT_NETWORK.get(session)
    stored = move.architecture if move else _stored_architecture(context, current)
    _take_stored_levels(context, stored, move.old_architecture if move else stored)
    wanted = context.job.architecture
    if move and wanted == move.old_architecture:
        _give_up(context, move)
    elif context.start and is_other_network(stored, wanted):
        _to_network(context)
    elif layout.converts(stored, wanted):
        _to_layout(context)
    elif move and wanted == stored:
        _keep_old_settings(context, move)


def _take_stored_levels(context: JobContext, *stored: str) -> None:
    """The devices' pictures decide on the levels (`follow_levels`), so the settings need not name them."""
    for spec in stored:
        if _differ_only_in_levels(spec, context.job.architecture):
            context.job = replace(context.job, architecture=spec)
            return


def _differ_only_in_levels(one: str, other: str) -> bool:
    return with_levels(one, None) == with_levels(other, None)


def _stored_architecture(context: JobContext, current: Model) -> str:
    try:
        return context.models.read(current.digest).architecture
    except BlobError:
        with context.store.reading() as session:
            return context.models.read(backbone.origin(session).digest).architecture


def _to_layout(context: JobContext) -> None:
    with context.store.reading() as session:
        origin = backbone.origin(session)
        digest = backbone.quantized(session, origin.backbone).get(str(TOP), origin.digest)  # it has the float weights
    old = context.models.read(digest)
    _begin_move(context, model_of(layout.with_layout(Weights(old.network, (FP32,), old.tensors(FP32)))), NOTE)


def _to_network(context: JobContext) -> None:
    network = pretrained_of(context.job.architecture)
    assert network is not None
    assert context.start is not None
    try:
        model = starting_model(context.start, context.job.architecture)
    except StartError as error:
        raise StartError(f"job {context.name} has not moved to {network.title}, and is unchanged: {error}") from error
    _begin_move(context, model, f"the fleet moves to {network.title}", origin_of(context.start))


def _begin_move(context: JobContext, model: GlobalModel, note: str, origin: str = "") -> None:
    """Store the network that `context.job` names. `origin` identifies its pretrained weights, if they are new."""
    with context.store.reading() as session:
        current = versions.current(session)
        move = NextNetwork(
            architecture=model.architecture,
            digest=context.models.write(model),
            backbone=backbone.key_of(model),
            origin=origin or entries.ORIGIN.get(session),
            credit=credit.read(context.start, origin) if context.start and origin else credit.stored(session),
            old_architecture=_stored_architecture(context, current),
            old_precisions=precisions_in(entries.LAST_SETTINGS.get(session) or {}) or tuple(current.precisions),
        )
    if not current.held_out:
        _move_at_once(context, move, note)
        return
    with context.store.transaction() as session:
        _note_network(session, context, move)
        entries.NEXT_NETWORK.put(session, move)
    _keep_old_settings(context, move)
    log.info("job %s: %s; its present model goes on learning until then", context.name, note)


def _note_network(session: JobSession, context: JobContext, move: NextNetwork) -> None:
    stages.retire(session, rung=TOP_RUNG)
    if not _differ_only_in_levels(move.architecture, move.old_architecture):
        defaults.note(session, context.name, defaults.of_pretrained(context.job.network))


def _keep_old_settings(context: JobContext, move: NextNetwork) -> None:
    context.move = Move(context.job, move.backbone)
    precisions = tuple(map(parse_rung, move.old_precisions))
    settings: dict[str, Any] = defaults.required_by(parse(move.old_architecture)) | {"precisions": precisions}
    context.job = replace(context.job, architecture=move.old_architecture, **settings)


def _give_up(context: JobContext, move: NextNetwork) -> None:
    with context.store.transaction() as session:
        _note_network(session, context, move)
        entries.NEXT_NETWORK.delete(session)
        candidates.forget_others(session)
    log.info("job %s: its move to another network is given up, and it keeps its model", context.name)


def _move_at_once(context: JobContext, move: NextNetwork, note: str) -> None:
    """A job without a classifier has nothing to keep."""
    number = _end_round(context, note) + 1
    row = Round(number=number, kind=RoundCode.MAKE, state=RoundState.ANNOUNCED, candidate=move.digest, note=note)
    origin = Model(version=number, digest=move.digest, precisions=context.job.top_precisions, backbone=move.backbone)
    row.opened_at = row.closed_at = origin.made_at = context.fleet.clock()
    with context.store.transaction() as session:
        row.base_version = versions.current(session).version
        session.add_all([row, origin])
        mark_missed(session, Task.round < number)
        _note_network(session, context, move)
        entries.NEXT_NETWORK.put(session, move)
        candidates.complete_move(session, context, number)
        decisions.assign(session, context.job, *devices.members(session))
    committed(context, row)
    log.info("job %s: %s", context.name, note)


def _end_round(context: JobContext, note: str) -> int:
    """End the newest round if it is open, and return its number."""
    last = newest(context)
    if last is not None and RoundState.ABORTED in MOVES[last.state]:
        abort(context, note, Ending.SUPERSEDED)
    elif last is not None and last.state is RoundState.COMMITTED:
        with moves.move(context, RoundState.ANNOUNCED):
            pass
    return last.number if last else 0


# --- the scale of brightness of the devices' pictures (BF-296) ---
# The levels are a part of the architecture. Other levels give other features, so the job moves to them as it would to
# another network, and no features or sums are used with the wrong ones.


def follow_levels(context: JobContext) -> bool:
    """Between rounds, begin a move if the devices' pictures need other levels. Return whether one has begun."""
    if not context.has_new_levels or context.move or not context.fleet.peers.is_alone:
        return False
    with context.store.reading() as session:
        levels = covering_levels(map(_parse_levels, stored_devices.reported_levels(session)))
        architecture = with_levels(context.job.architecture, levels)
        if levels is None or architecture == context.job.architecture:
            context.has_new_levels = False
            return False
        if obstacle := _obstacle(session):
            _warn_once(context, f"its pictures need the scale of brightness {levels}, but {obstacle}")
            return False
        origin = backbone.origin(session)
    model = replace(context.models.read(origin.digest), architecture=architecture)
    old = context.job
    context.job = replace(old, architecture=architecture)
    try:
        _begin_move(context, model, f"the fleet moves to the scale of brightness {levels}")
    except BaseException:
        context.job = old
        raise
    ratings.record_settings(context)
    return True


def _parse_levels(text: str) -> Levels | None:
    with suppress(Malformed):
        return Levels.parse(text)
    return None


def _obstacle(session: JobSession) -> str:
    """A move keeps neither fine-tuning nor a start file's classifier. One odd picture must not cost those."""
    if any(backbone.is_trained(session, row) for row in versions.released(session).values()):
        return "a change would lose its fine-tuning"
    if inherited.start_classifiers(session):
        return "a change would lose the classifier of its start file"
    if name := stored_devices.member_without(session, LEVELS_CAPABILITY):
        return f"the agent of {name} is too old"
    return ""


def _warn_once(context: JobContext, warning: str) -> None:
    if warning != context.levels_warning:
        context.levels_warning = warning
        log.warning("job %s: %s", context.name, warning)
