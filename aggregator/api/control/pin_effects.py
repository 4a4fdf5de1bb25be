"""Which file each device is to run after a change of pins, and whether it has that already."""

from collections.abc import Sequence
from dataclasses import replace

from bitfleet.aggregator.api.queries import rung_namer_at
from bitfleet.aggregator.api.views.changes import Effect
from bitfleet.aggregator.api.views.pins import ModelEffect
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.models import evaluation, exports, pins
from bitfleet.aggregator.storage import stored_models
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model
from bitfleet.common.number_formats import percent


def with_models(
    session: JobSession, fleet: FleetContext, rows: Sequence[Device], effects: Sequence[Effect]
) -> list[Effect]:
    """Add the `model` to the effect of each row. Even a large fleet has only a few different ones."""
    alike = {_files(row): row for row in rows}
    models = {files: _model_effect(session, fleet.jobs[row.job], row) for files, row in alike.items()}
    return [replace(effect, model=models[_files(row)]) for row, effect in zip(rows, effects, strict=True)]


def _files(row: Device) -> tuple[object, ...]:
    return row.job, row.precision, row.pinned_file, row.model_digest, row.holds_pin, row.knows_pins


def _model_effect(session: JobSession, context: JobContext, row: Device) -> ModelEffect:
    session.enter(context.name)
    runs = stored_models.newest_with_file(session, row.model_digest)
    is_pinned = row.pinned_version is not None
    file = pins.pinned_export(session, row) if is_pinned else exports.latest_file_for(session, context, row)
    if file is None:
        return ModelEffect(runs=runs, gets=None)
    has_file = row.model_digest == file.digest
    record = evaluation.accuracy_of(session, context, session.get_one(Model, file.version))
    measured = "" if file.accuracy is None else percent(file.accuracy)
    return ModelEffect(
        runs=file.version if has_file else runs,
        gets=file.version,
        rung=rung_namer_at(session, context.job, file.version)(file.precision),
        accuracy=record.text if record else measured,
        lacking=pins.lacking_classes(session, file.version) if is_pinned else (),
        has_arrived=row.has_pinned_file if is_pinned else has_file and not row.holds_pin,
    )
