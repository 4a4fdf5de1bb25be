"""The committed versions of the fleet's model."""

from collections.abc import Sequence
from typing import Final

from sqlalchemy import Select, bindparam, func, select

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.models import backbone
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession, per_job
from bitfleet.aggregator.storage.tables import Export, Model

_LATEST: Final = select(Model).where(Model.rung == TOP_RUNG).order_by(Model.version.desc()).limit(1)
_RELEASED: Final = per_job(lambda session: _LATEST.where(Model.of_job(session), Model.released))
_WITH_FILES: Final = (
    select(Export.version).join(Model).where(Model.rung == TOP_RUNG).order_by(Model.version.desc()).limit(1)
)
_EXPORTED: Final = per_job(lambda session: _WITH_FILES.where(Model.of_job(session), Model.released))
_CANDIDATES: Final = select(Model).where(Model.on_trial).order_by(Model.version)


@once_per_reading
def newest(session: JobSession) -> Model | None:
    """Return the newest released version of the main model. None only before `prepare`."""
    with session.no_autoflush:  # the code that adds a version flushes it
        return session.scalar(_RELEASED(session))


def current(session: JobSession) -> Model:
    """Return the newest released version.

    Raises:
        AggregatorError: `initial_model.prepare` was never called.
    """
    model = newest(session)
    if model is None:
        raise AggregatorError("the store holds no model: call prepare first")
    return model


@once_per_reading
def exported(session: JobSession) -> int | None:
    """Return the newest released version that has ONNX files, if any."""
    return session.scalar(_EXPORTED(session))


@once_per_reading
def candidates(session: JobSession) -> Sequence[Model]:
    """List the versions that are neither released nor dropped yet, oldest first."""
    return session.scalars(_CANDIDATES).all()


@once_per_reading
def released(session: JobSession) -> dict[str, Model]:
    """Return the newest released version of each rung, by `Model.rung`."""
    rows = session.scalars(_released(session), {"origin": backbone.first_version(session)})
    return {row.rung: row for row in rows}


@per_job
def _released(session: JobSession) -> Select[Model]:
    """Jump through the index from one rung to the next. Grouping would read an entry for every version."""
    is_released = Model.of_job(session) & Model.released
    lowest_name = select(func.min(Model.rung).label("name")).where(is_released)
    rungs = lowest_name.cte("rungs", recursive=True)
    next_name = lowest_name.where(Model.rung > rungs.c.name).correlate(rungs).scalar_subquery()
    rungs = rungs.union_all(select(next_name).where(rungs.c.name.is_not(None)))
    newest = select(func.max(Model.version)).where(is_released, Model.rung == rungs.c.name).correlate(rungs)
    numbers = select(newest.scalar_subquery()).select_from(rungs)
    return select(Model).where(Model.version.in_(numbers), Model.version >= bindparam("origin"))
