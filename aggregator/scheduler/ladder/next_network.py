"""The network that a job is moving to is the top rung's candidate. `aggregator.rounds.new_features` begins the move."""

from collections.abc import Iterator
from contextlib import contextmanager

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.models import backbone, ratings, versions
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import stages
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.job_state import stored_models
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model


def origin_for(session: JobSession, rung: str) -> Model:
    """Return the pretrained network that a rung is made from. Withdrawn layers are replaced before a move goes on."""
    next_origin = backbone.next_origin(session) if rung == TOP_RUNG else None
    if next_origin is None or ladder.is_withdrawn(session, versions.current(session)):
        return backbone.origin(session)
    return next_origin


def candidate(session: JobSession) -> Model | None:
    move = entries.NEXT_NETWORK.get(session)
    if move is None:
        return None
    return next((row for row in versions.candidates(session) if row.backbone == move.backbone), None)


def complete(session: JobSession, context: JobContext, version: int) -> None:
    """Make the next network the job's own, from this version on."""
    move = entries.NEXT_NETWORK.get(session)
    assert move is not None
    origin = stored_models.newest_without_classes(session, move.backbone)
    assert origin is not None, "its candidate began with one"
    stages.retire(session)
    stages.release_as_origin(origin)
    credit.note_move(session, version)
    credit.store(session, context.name, move.credit, move.origin)
    entries.NEXT_NETWORK.delete(session)
    ratings.set_baseline(session, version)
    session.flush()


@contextmanager
def with_new_settings(context: JobContext) -> Iterator[None]:
    """Give a job the network and rungs that it is moving to. It gets the old ones back if the block fails."""
    old = context.job, context.move
    context.job = context.configured_job
    context.move = context.chosen_for = None
    try:
        yield
    except BaseException:
        context.job, context.move = old
        raise
    ratings.record_settings(context)
