"""Rounds in which devices measure a rung's accuracy, before any device runs it.

They classify their own pictures with the version's held-out classifiers (`protocol.held_out`). The features are still
cached from the sums, so this takes a moment.
"""

from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any, Final

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from aggregator import classes, devices
from aggregator.context import JobContext
from aggregator.models import backbone, ladder
from aggregator.rounds import collected_sums, planning
from aggregator.storage.tables import Device, Model, Round, Task, Update
from protocol import held_out
from protocol.errors import Malformed
from protocol.messages import Manifest

MOST_DEVICES: Final = 100
"""More devices would not make the accuracy more certain."""
SCORED: Final = "scored"
"""The key in `Round.terms` of the backbone that is measured."""
IS_SCORING: Final = func.coalesce(Round.terms[SCORED].as_string(), "") != ""


def is_scoring(current: Round) -> bool:
    """`IS_SCORING` for a loaded round."""
    return bool(current.terms.get(SCORED))


def scorers(session: Session, model: Model, ready: Sequence[Device]) -> list[Device]:
    """Select devices whose sums the classifier was solved from. Their fixed order lets versions be compared."""
    trusted = {row.device for row in collected_sums.usable(session, model) if not row.doubt}
    return [row for row in ready if row.id in trusted and devices.knows_rungs(row)][:MOST_DEVICES]


def tasks(context: JobContext, number: int, model: Model, invited: Sequence[Device]) -> list[Task]:
    size_bytes = context.fleet.blobs.path(model.held_out).stat().st_size
    changes = {"held_out": bytes.fromhex(model.held_out), "held_out_bytes": size_bytes}
    work = replace(planning.sum_work(context, model), changes=changes)
    return planning.special_tasks(context, number, dict.fromkeys(invited, work), classes.names_of(context))


def check(manifest: Manifest, data: bytes) -> int:
    """Check a device's score, and return its size in bytes.

    Raises:
        RemoteProtocolError: no pictures of this device could have it.
    """
    if (pictures := held_out.decode_score(data).pictures) > manifest.samples:
        raise Malformed(f"score of {pictures} pictures: the manifest says {manifest.samples}")
    return len(data)


def scores_of(context: JobContext, current: Round) -> dict[str, Any]:
    """Return a closed round's scores in the form of `Model.scores`.

    Raises:
        BlobError, RemoteProtocolError: a score is missing or damaged.
    """
    with context.store.reading() as session:
        rows = session.execute(select(Update.device, Update.digest).where(Update.merged == current.number)).all()
    return {name: asdict(held_out.decode_score(context.fleet.blobs.get(digest))) for name, digest in rows}


def objection(session: Session, trial: Model, scores: dict[str, Any]) -> str:
    """Return why a version on trial is not released, or "" if it is. A trained backbone must beat the one in use."""
    rung, before = backbone.rung_of(trial), ladder.released(session).get(trial.rung)
    if before is None or before.backbone == trial.backbone:
        return ""
    both = sorted(scores.keys() & before.scores.keys())
    old, new = (ladder.total(each[name] for name in both) for each in (before.scores, scores))
    if not (old.held_back and new.held_back):
        return f"trained {rung} is not used: no device has compared it on held-back pictures"
    merit_before, merit = old.merit / old.held_back, new.merit / new.held_back
    if merit > merit_before:
        return ""
    merits = f"merit {merit:.2f}, before {merit_before:.2f}"
    return f"trained {rung} is no better on {new.held_back} held-back pictures: {merits}"
