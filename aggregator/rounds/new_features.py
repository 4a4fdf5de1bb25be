"""Move a fleet with a solved classifier to the features of `resnet18-layout`.

Classes, names and labels do not depend on the features, so they stay. The new network starts from the fleet's untrained
one, and devices run their old model until its classifier is solved.
"""

import logging

from aggregator import devices
from aggregator.context import JobContext
from aggregator.ladder import assignment, stages
from aggregator.models import backbone, ratings, versions
from aggregator.policy.reasons import Ending
from aggregator.pretrained import layout
from aggregator.rounds.failing import abort
from aggregator.rounds.moves import MOVES, move, newest
from aggregator.settings import defaults
from aggregator.settings.initial_model import model_of
from aggregator.settings.job import TOP
from aggregator.storage.tables import Model, Round, RoundCode, RoundState, Task
from aggregator.tasks import committed, mark_missed
from export.weights import Weights
from protocol.model.precision import FP32

NOTE = "the fleet moves to new features"

log = logging.getLogger("bitfleet.aggregator")


def move_if_asked(context: JobContext) -> None:
    """At startup, make the first version with a layout if the job has one and the stored model does not.

    Raises:
        BlobError, ModelError: the stored model is missing or damaged.
    """
    job = context.job
    with context.store.reading() as session:
        current = versions.newest(session)
        if current is None or not current.backbone:
            return
        origin = backbone.origin(session)
        digest = backbone.quantized(session, origin.backbone).get(str(TOP), origin.digest)  # it has the float weights
    if not layout.converts(context.models.read(current.digest).architecture, job.architecture):
        return
    old = context.models.read(digest)
    model = model_of(layout.with_layout(Weights(old.network, (FP32,), old.tensors(FP32))))
    digest, number, now = context.models.write(model), _end_round(context) + 1, context.fleet.clock()
    with context.store.transaction() as session:
        row = Round(
            number=number, state=RoundState.ANNOUNCED, base_version=current.version, opened_at=now, closed_at=now
        )
        row.kind = RoundCode.MAKE
        row.candidate, row.note = digest, NOTE
        session.add(row)
        stages.retire(session)
        key = backbone.key_of(model)
        session.add(Model(version=number, digest=digest, made_at=now, precisions=job.top_precisions, backbone=key))
        mark_missed(session, Task.round < number)
        defaults.note(session, context.name, defaults.of_new(solves=True, starts=True, network=job.network))
        ratings.set_baseline(session, number)
        session.flush()
        assignment.assign(session, job, *devices.members(session))
    committed(context, row)
    log.info("job %s: %s; devices keep their model until the next version", context.name, NOTE)


def _end_round(context: JobContext) -> int:
    """End the newest round if it is open, and return its number."""
    last = newest(context)
    if last is not None and RoundState.ABORTED in MOVES[last.state]:
        abort(context, NOTE, Ending.SUPERSEDED)
    elif last is not None and last.state is RoundState.COMMITTED:
        with move(context, RoundState.ANNOUNCED):
            pass
    return last.number if last else 0
