"""What a version's model card says besides the metadata of its stored file."""

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.models import evaluation
from bitfleet.aggregator.storage.job_state import stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model
from bitfleet.export.card_facts import FLEET_ACCURACY, FLEET_RECORD, FLEET_UNTRAINED_SITES, FLEET_VALIDATION


def of_version(session: JobSession, row: Model, precision: str, context: JobContext | None = None) -> dict[str, str]:
    """Return the pretrained network, what fine-tuning lacked and, if this precision was measured, its accuracy."""
    facts = credit.of_version(session, row.version)
    accuracy = evaluation.accuracy_of(session, context, row) if precision == row.rung else None
    if accuracy and not accuracy.has_small_classes:
        caveat = "" if accuracy.predicts_new_pictures else " Expect less on other days or objects."
        facts[FLEET_ACCURACY] = f"{accuracy.value:.6f}"
        facts[FLEET_VALIDATION] = " ".join([accuracy.method + caveat, *accuracy.caveats])
        facts[FLEET_RECORD] = accuracy.model_dump_json()
    if names := fine_tuned_without(session, row):
        facts[FLEET_UNTRAINED_SITES] = str(len(names))
    return facts


def fine_tuned_without(session: JobSession, row: Model) -> list[str]:
    """Name the devices with pictures that use a fine-tuned model, although none of their updates went into it.

    Empty on a leaf, which does not know the rounds behind a version.
    """
    if not any(row.trained_in):
        return []
    return list(stored_tasks.users_not_merged_in(session, row.rung, tuple(row.trained_in)))
