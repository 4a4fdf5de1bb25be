"""Give a lower rung the layers that it has trained together with the top rung. They are checked like any others."""

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import candidates
from bitfleet.aggregator.scheduler.ladder.training import training_start
from bitfleet.aggregator.storage.job_state import stored_rounds
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of


def are_untried(session: JobSession, top: Model, own: Model | None) -> bool:
    """Whether the top rung has trained layers that were never tried for the rung whose released version is `own`."""
    if own is None or not top.trained_in or top.trained_in[-1] in own.trained_in or ladder.is_withdrawn(session, top):
        return False
    return not stored_rounds.was_made_from(session, own.rung, top.backbone, top.trained_in[-1])


def make_candidate(context: JobContext, number: int, rung: str) -> None:
    """Make a rung's version from the top rung's weights. If it was not part of their training, its steps are derived.

    Raises:
        BlobError, ModelError, ExportError: a model is damaged, or differs from its reference.
    """
    with context.store.reading() as session:
        released = versions.released(session)
        top = released[TOP_RUNG]
        integers = backbone.integers_of(session, top)
    precision = precision_of(parse_rung(rung))
    whole = training_start.with_precision(context, context.models.read(integers), precision, released[rung])
    network = network_of(parse_rung(rung), whole.network)
    own = GlobalModel(network.spec, whole.shared, {str(precision): whole.profiles[str(precision)]})
    note = f"{context.job.rung_name(rung)} was made from the fine-tuned layers"
    candidates.make_from_trained(context, number, rung, context.models.write(own), top, note)
