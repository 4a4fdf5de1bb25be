"""A job's versions. `aggregator.models.versions` has those in use."""

from collections.abc import Collection

from sqlalchemy import Select, delete, func, select

from bitfleet.aggregator.storage.queries import OWN_JOB, as_first, as_list, once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import BackboneScores, DeviceSums, Export, Model, QuantizedBackbone


@as_list
def job_names() -> Select[str]:
    """Name all jobs that have a model, in a session of the whole fleet."""
    return select(Model.job).distinct()


@as_list
def newest_versions(count: int | None, *, only_released: bool = False) -> Select[Model]:
    rows = select(Model).order_by(Model.version.desc()).limit(count)
    return rows.where(Model.released) if only_released else rows


@as_list
def newest_with_files(count: int) -> Select[Model]:
    exported = select(Export.version).distinct().order_by(Export.version.desc()).limit(count)
    return select(Model).where(Model.version.in_(exported))


@as_first
def newest_with_file(digest: str) -> Select[int]:
    return select(func.max(Export.version)).where(Export.job == OWN_JOB, Export.digest == digest)


@as_first
def released_before(rung: str, version: int) -> Select[int]:
    """Return the version that a rung had in use when another was made."""
    released = select(func.max(Model.version)).where(Model.job == OWN_JOB, Model.released, Model.rung == rung)
    return released.where(Model.version < version)


@as_first
def validated_before(rung: str, version: int) -> Select[Model]:
    """Return a rung's last release before a version that has an accuracy on the devices' pictures."""
    is_validated = Model.accuracies["validated"]["basis"].as_string().is_not(None)
    released = select(Model).where(Model.job == OWN_JOB, Model.released, Model.rung == rung, is_validated)
    return released.where(Model.version < version).order_by(Model.version.desc()).limit(1)


@as_first
def released_with(held_out: str) -> Select[Model]:
    """Return the newest released version that has these held-out classifiers."""
    rows = select(Model).where(Model.held_out == held_out, Model.released)
    return rows.order_by(Model.version.desc()).limit(1)


@as_first
def newest_without_classes(backbone: str) -> Select[Model]:
    return select(Model).where(Model.backbone == backbone, Model.held_out == "").order_by(Model.version.desc()).limit(1)


def was_released(session: JobSession, backbone: str) -> bool:
    return session.scalar(select(Model.version).where(Model.released, Model.backbone == backbone).limit(1)) is not None


@as_first
def first_released(backbone: str) -> Select[Model]:
    return select(Model).where(Model.backbone == backbone, Model.released).order_by(Model.version).limit(1)


@once_per_reading
def backbone_made_at(session: JobSession, backbone: str) -> float:
    first = select(Model.made_at).where(Model.backbone == backbone).order_by(Model.version).limit(1)
    return session.scalar(first) or 0.0


def file_accuracies(session: JobSession) -> list[tuple[str, float]]:
    """List the precision and accuracy of each file that was evaluated, newest first."""
    rows = select(Export.precision, Export.accuracy).where(Export.accuracy.is_not(None)).order_by(Export.version.desc())
    return [(precision, accuracy or 0.0) for precision, accuracy in session.execute(rows)]


def delete_quantized(session: JobSession, backbone: str, rung: str) -> None:
    session.execute(delete(QuantizedBackbone).filter_by(backbone=backbone, precision=rung))


def delete_other_backbones(session: JobSession, kept: Collection[str]) -> None:
    """Delete the sums and quantized weights of all backbones but these."""
    for table in (DeviceSums, QuantizedBackbone):
        session.execute(delete(table).where(table.backbone.not_in(kept)))


def delete_other_scores(session: JobSession, kept: Collection[str]) -> None:
    session.execute(delete(BackboneScores).where(BackboneScores.backbone.not_in(kept)))
