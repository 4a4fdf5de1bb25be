"""Close a round: merge its updates, and check, export and announce the new version."""

from dataclasses import asdict

from bitfleet.aggregator.background import NotYet
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.merge import MergeError
from bitfleet.aggregator.merge.global_model import ModelError
from bitfleet.aggregator.rounds import kinds, paths
from bitfleet.aggregator.rounds.failing import abort, fail
from bitfleet.aggregator.rounds.moves import move
from bitfleet.aggregator.rounds.paths import masked
from bitfleet.aggregator.rounds.restoring import _begin_withdrawal, roll_back, withdraw_model
from bitfleet.aggregator.storage import outbox
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.tables import Model, Round, RoundState
from bitfleet.export.errors import ExportError
from bitfleet.protocol.errors import RemoteProtocolError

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
        if rejection.back_to is not None and kind.keeps_sums:
            _begin_withdrawal(context)
        abort(context, rejection.note, rejection.ending)
        if rejection.back_to is not None:  # after a crash here, the next round finds it again
            go_back = withdraw_model if kind.keeps_sums else roll_back
            go_back(context, rejection.back_to, rejection.note)
    return True


def validate(context: JobContext, current: Round) -> bool:
    """VALIDATING → COMMITTED if all exports pass their check and the gate accepts the candidate, or → ROLLED_BACK."""
    masked.discard(context, current)
    with context.store.reading() as session:
        base = session.get_one(Model, current.base_version)
    try:
        rejection = kinds.of_round(current).commit(context, current, base)
    except (BlobError, ModelError, ExportError) as error:
        abort(context, f"validation failed: {error}")
        return True
    if rejection is not None:
        harm = asdict(rejection.harm) if rejection.harm else None
        fail(context, RoundState.ROLLED_BACK, rejection.note, rejection.ending, harm)
    return True


def announce(context: JobContext, current: Round) -> bool:
    """COMMITTED → ANNOUNCED once the broker has every model offer."""
    with context.store.reading() as session:
        if outbox.waiting(session, current.number):
            return False
    with move(context, RoundState.ANNOUNCED):
        return True
