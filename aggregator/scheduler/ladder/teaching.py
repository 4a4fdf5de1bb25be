"""The top rung labels unlabelled pictures for the lower rungs (`protocol.classifier.model_labelled`).

A device renews these sums only with its other sums. So they are left out once their teacher is out of date.
"""

from collections.abc import Sequence
from functools import reduce
from operator import add
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.planner.records import DeviceReport
from bitfleet.aggregator.scheduler import balance, ladder
from bitfleet.aggregator.scheduler.ladder import budgeted, collected_sums
from bitfleet.aggregator.scheduler.view import Part
from bitfleet.aggregator.storage import entries, stored_models
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model
from bitfleet.protocol.classifier import feature_sums, model_labelled
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.wire.messages import Teacher

MOST_DEVICES: Final = 8
"""The unlabelled pictures of more devices would add little, and each doubles the size of a device's sums."""
LABEL_WAIT_S: Final = 10.0
"""How long a new label may wait while a device looks at unlabelled pictures."""
FIRST_WAIT_S: Final = 300.0
"""The same for the first sums of a backbone, which no label waits for."""
MOST_GROWTH: Final = 2
"""A teacher is out of date when the fleet has this many times its pictures."""


def teachers_for(context: JobContext, base: Model, rows: Sequence[Device]) -> dict[Device, Teacher]:
    """Select the devices that label their pictures for a version: those without a limit on their energy."""
    if base.is_top or not context.job.unlabelled_pictures:
        return {}
    able = [row for row in rows if model_labelled.CAPABILITY in row.info.codecs]
    with context.store.reading() as session:
        top = versions.current(session)
        file = backbone.features_file(session, top.backbone)
        limited = balance.with_leftovers(session, able, context.fleet.clock())
        keeping = {each.name for each in budgeted.keeping_budget(session, [row.id for row in able])}
    able = [row for row in able if row.id not in limited and row.id not in keeping]
    if not able or file is None or top.held_out not in context.fleet.blobs:
        return {}
    teacher = Teacher(
        backbone=bytes.fromhex(top.backbone),
        model=bytes.fromhex(file.digest),
        model_bytes=file.model_bytes,
        held_out=bytes.fromhex(top.held_out),
        held_out_bytes=len(context.fleet.blobs.get(top.held_out)),
        pictures=context.job.unlabelled_pictures,
        seconds=LABEL_WAIT_S if base.held_out else FIRST_WAIT_S,
    )
    able.sort(key=lambda row: -DeviceReport.view(row.telemetry).unlabelled)
    return dict.fromkeys(able[:MOST_DEVICES], teacher)


def check(context: JobContext, teachers: Sequence[Teacher], wanted: str, data: bytes) -> None:
    """Raise RemoteProtocolError if model-labelled sums follow a device's sums, and are not what was asked for."""
    if not (guessed := feature_sums.model_labelled_in(data)):
        return
    header, _ = feature_sums.read_header(guessed)
    collected_sums.require_fitting_header(context, header, wanted)
    most = sum(each.pictures for each in teachers if each.held_out == header.source)
    pictures = sum(row.pictures for row in header.rows) / model_labelled.COPIES
    if pictures > most:
        raise Malformed(f"sums over {pictures:g} model-labelled pictures: expected at most {most} from this teacher")


def total(context: JobContext, parts: Sequence[Part], labelled: FeatureSums) -> FeatureSums | None:
    """Add up the model-labelled sums that follow the newest `parts`. None if none are current and fit the labels."""
    if not context.job.unlabelled_pictures:
        return None
    usable = list[FeatureSums]()
    of_devices = (part for part in parts if not (part.leaf or part.is_substitute))
    for part in sorted(of_devices, key=lambda each: -each.received_at)[:MOST_DEVICES]:
        if data := feature_sums.model_labelled_in(context.fleet.blobs.get(part.digest)):
            header, sums = feature_sums.read(data)
            with context.store.reading() as session:
                is_current = _is_current(session, header.source.hex(), labelled)
            if is_current and model_labelled.agrees(labelled, sums, roots_of(context.job.network)):
                usable.append(sums)
    return reduce(add, usable) if usable else None


def _is_current(session: JobSession, held_out: str, labelled: FeatureSums) -> bool:
    """Whether a teacher knew all of today's classes and much of its pictures, and none that are gone since."""
    teacher = stored_models.released_with(session, held_out)
    if teacher is None or ladder.is_withdrawn(session, teacher):
        return False
    if teacher.made_at <= (entries.SUMS_DELETED_AT.get(session) or 0.0):
        return False
    today = collected_sums.coverage_of(session, labelled)
    if teacher.coverage.keys() != today.keys() or labelled.count > MOST_GROWTH * teacher.fleet_pictures:
        return False
    return all(count <= today[name] for name, count in teacher.coverage.items())
