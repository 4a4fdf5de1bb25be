"""The committed versions of the fleet's model."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Final

from sqlalchemy import Select, bindparam, delete, func, select

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import AggregatorError, StartError
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone
from bitfleet.aggregator.pretrained import credit
from bitfleet.aggregator.pretrained.own_model import OwnModel
from bitfleet.aggregator.settings import defaults
from bitfleet.aggregator.settings.initial_model import defaults_for, is_pretrained, origin_of, starting_model
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession, per_job
from bitfleet.aggregator.storage.tables import MASKED, TOP_RUNG, DeviceSums, Export, Model
from bitfleet.protocol.model.precision import MAX_PROFILES, Precision
from bitfleet.protocol.networks import with_levels


class JobMismatch(AggregatorError):
    """The job cannot train the stored model. The message says what to change."""


def prepare(context: JobContext, start: Path | None = None, first: GlobalModel | None = None) -> None:
    """Create version 0 in an empty store, or check that the stored model fits the job. Call once at startup.

    `start` is what version 0 comes from: a weights file, or a pretrained network. `first` is that model, if loaded.

    Raises:
        JobMismatch: the stored model, or the start, differs from the job in architecture; or the stored model started
            from something else.
        StartError: the start cannot be used.
    """
    with context.store.reading() as session:
        model = newest(session)
    if model is not None:
        with suppress(BlobError):  # `aggregator.maintenance.repair` replaces the file
            _check_architecture(context, context.models.read(model.digest))
        if start is not None and not _began_with(context, start):
            raise JobMismatch(
                f"start = {str(start)!r}: this fleet began without it and keeps its own model; start a new fleet with"
                " another --state, or leave --start out"
            )
        _forget_other_sums(context)
        return
    solves = context.job.solves
    first = first or _first(context.job, start, () if solves else context.job.precisions)
    digest = context.models.write(first)
    origin = origin_of(start) if start else ""
    facts = _credit_of(start, origin) if start else {}
    with context.store.transaction() as session:
        trained = context.job.top_precisions if solves else sorted(first.profiles)
        key = backbone.key_of(first) if solves else ""
        session.add(Model(version=0, digest=digest, made_at=context.fleet.clock(), precisions=trained, backbone=key))
        defaults.note(session, context.name, defaults_for(start, context.job.network, solves=solves))
        if start is not None:
            credit.store(session, context.name, facts, origin)


def _credit_of(start: Path, origin: str) -> dict[str, str]:
    own = OwnModel.at(start)
    return own.credit if own else credit.read(start, origin)


def read_start_again(context: JobContext, origin: Model) -> None:
    """Store the pretrained network again, from where the fleet got it.

    Raises:
        AggregatorError: it cannot be read, or is no longer the same.
    """
    with context.store.reading() as session:
        move = entries.NEXT_NETWORK.get(session)
        is_next = move is not None and move.backbone == origin.backbone
        noted = move.origin if move and is_next else entries.ORIGIN.get(session)
    start = context.start if is_next or move is None else None
    if start is None and noted:
        start = Path(noted)  # for a network from the hub, that is its name
    data = _first(context.configured_job if is_next else context.job, start, ()).to_bytes()
    if sha256(data).hexdigest() != origin.digest:
        raise StartError(f"{start} is not the network that this fleet began with")
    context.fleet.blobs.put(data, origin.digest)


def _forget_other_sums(context: JobContext) -> None:
    """Delete unmasked feature sums if the job now has helpers, and masked ones if it no longer does."""
    is_masked = DeviceSums.digest.startswith(MASKED)
    with context.store.transaction() as session:
        session.execute(delete(DeviceSums).where(~is_masked if context.job.helpers else is_masked))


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
        JobMismatch: `prepare` was never called.
    """
    model = newest(session)
    if model is None:
        raise JobMismatch("the store holds no model: call prepare first")
    return model


@once_per_reading
def exported(session: JobSession) -> int | None:
    """Return the newest released version that has ONNX files, if any."""
    return session.scalar(_EXPORTED(session))


@once_per_reading
def candidates(session: JobSession) -> Sequence[Model]:
    """List the versions that are neither released nor dropped yet, oldest first."""
    return session.scalars(_CANDIDATES).all()


def _first(job: Job, start: Path | None, trained: Sequence[Precision]) -> GlobalModel:
    if start is None:
        return GlobalModel.fresh(job.architecture, job.seed)
    model = starting_model(start, job.architecture, solves=job.solves)
    if job.solves and (model.network.classes < job.network.classes or OwnModel.at(start)):
        model = backbone.without_classes(model, job.network.classes)
    if job.network.levels:
        model = replace(model, architecture=with_levels(model.architecture, job.network.levels))
    if model.architecture != job.architecture:
        raise JobMismatch(
            f"job architecture {job.architecture!r}: {start} holds {model.architecture!r}; leave the"
            " architecture out to take the file's, or start from another file"
        )
    profiles = {*model.profiles, *map(str, trained)}
    if len(profiles) > MAX_PROFILES:
        raise JobMismatch(
            f"job precisions and those of {start} are {len(profiles)} together, {', '.join(sorted(profiles))}:"
            f" expected at most {MAX_PROFILES}"
        )
    return model


def _began_with(context: JobContext, start: Path) -> bool:
    """Whether version 0 came from `start`. True if the file is gone, since there is nothing to compare.

    Older fleets did not record their starting point, so their first model is compared instead.
    """
    origin = origin_of(start)
    if not origin:
        return True
    with context.store.reading() as session:
        move = entries.NEXT_NETWORK.get(session)
        noted = move.origin if move else entries.ORIGIN.get(session)
        first = session.scalar(select(Model.digest).where(Model.version == 0))
    if noted is not None:
        return noted == origin
    try:
        return not is_pretrained(start) and first == sha256(starting_model(start).to_bytes()).hexdigest()
    except StartError:
        return False


def _check_architecture(context: JobContext, model: GlobalModel) -> None:
    if model.architecture != context.job.architecture:
        raise JobMismatch(
            f"job architecture {context.job.architecture!r}: the fleet's model in {context.store.database} is"
            f" {model.architecture!r}; go back to that architecture, or start a new fleet in another state folder"
        )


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
