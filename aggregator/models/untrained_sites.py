"""The devices that use a fine-tuned model, although none of their updates went into it."""

from bitfleet.aggregator.storage.job_state import stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model


def fine_tuned_without(session: JobSession, row: Model) -> list[str]:
    """Name those that have pictures. Empty on a leaf, which does not know the rounds behind a version."""
    if not any(row.trained_in):
        return []
    return list(stored_tasks.users_not_merged_in(session, row.rung, tuple(row.trained_in)))
