"""Record what a classifier is solved from, and read what is stored now. `freshness` adds what the devices have."""

from collections.abc import Collection, Mapping
from typing import Any, Final

from bitfleet.aggregator.models import classes
from bitfleet.aggregator.planner.versions.freshness import Freshness, Inputs, Present, assess
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder.sums import collected_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model

NO_SUMS: Final = "none"
"""The fingerprint of no sums."""


def to_record(names: Mapping[int, str], labels: Collection[int], flips: bytes) -> dict[str, Any]:
    """Return `Model.inputs` for a classifier of these labels."""
    return {"names": {str(label): name for label, name in names.items() if label in labels}, "flips": flips.hex()}


def recorded_inputs(row: Model) -> Inputs:
    if not row.held_out:
        return Inputs(row.backbone, NO_SUMS, {})
    if not row.inputs:
        return Inputs(row.backbone, row.sums or None)
    names = {int(label): name for label, name in row.inputs["names"].items()}
    return Inputs(row.backbone, row.sums, names, bytes.fromhex(row.inputs["flips"]))


def class_names(session: JobSession) -> Mapping[int, str]:
    known = classes.known(session)
    return known.classes if known else {}


def stored_present(session: JobSession, row: Model) -> Present:
    return Present(
        backbone="" if ladder.is_withdrawn(session, row) else row.backbone,
        sums=collected_sums.present_fingerprint(session, row.backbone) or NO_SUMS,
        names=class_names(session),
    )


def assess_stored(session: JobSession, row: Model) -> Freshness:
    """Compare a version with the stored sums and names alone."""
    return assess(recorded_inputs(row), stored_present(session, row))
