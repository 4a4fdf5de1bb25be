"""The committed versions of the fleet's model, and which of them devices get."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Final

from sqlalchemy import Select, bindparam, func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.jobs.job import HOLD_OUT, Job
from bitfleet.aggregator.jobs.strategies import ReleaseName
from bitfleet.aggregator.models import backbone
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession, per_job
from bitfleet.aggregator.storage.tables import Export, Model, Round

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


def released_and_candidates(session: JobSession) -> list[Model]:
    return [*released(session).values(), *candidates(session)]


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


# --- the rules for release that a strategy can name: what is exported when, and who evaluates it ---


@dataclass(frozen=True)
class Release:
    """For a trained model. Versions follow each other quickly, so not all are exported.

    Attributes:
        is_rare: whether versions are made only when pictures change, so that the aggregator is mostly idle.
        drifts: whether each version builds on the last, so that small drops in accuracy add up.
        leaves_export: whether a leaf can export a precision that its root has not.
        prunes: whether the rows of old rounds and versions are deleted, because every label makes new ones.
        devices_evaluate: whether devices report the accuracy of each version on their own pictures.
        suspects_did: what the devices did that are suspected of a drop in accuracy.
    """

    job: Job
    is_rare: ClassVar[bool] = False
    drifts: ClassVar[bool] = True
    leaves_export: ClassVar[bool] = True
    prunes: ClassVar[bool] = False
    devices_evaluate: ClassVar[bool] = False
    suspects_did: ClassVar[str] = "sent updates unlike all others"

    def newest_for(self, session: JobSession, precision: str) -> Model:  # noqa: ARG002
        """Return the newest version that has a precision."""
        return session.once(current)

    def on_offer(self, session: JobSession) -> list[int]:
        """List the versions that devices get unless they are pinned."""
        row = current(session)
        return [self.to_run(session, row.version, row.precisions)]

    def needed(self, session: JobSession, row: Model) -> tuple[set[str], set[str]]:
        """Return the precisions at which a version needs a file, and those of them that can be exported now."""
        wanted = devices.precisions_in_use(session) & set(row.precisions)
        return wanted, wanted

    def to_run(self, session: JobSession, newest: int, trained: Collection[str]) -> int:
        """Return the version that devices should run: the newest or, if the job skips it, the last exported one.

        `export_every` skips versions, and `calibrate_every` skips uncalibrated ones. The first version with a new
        precision is never skipped, because a device may be waiting for it. `trained` lists the precisions of `newest`.
        """
        job = self.job
        last = session.once(exported)
        if (
            last is None
            or newest == job.last_round
            or (newest >= last + job.export_every and self._is_measured(session, newest))
        ):
            return newest
        return last if set(trained) <= set(session.get_one(Model, last).precisions) else newest

    def _is_measured(self, session: JobSession, version: int) -> bool:
        if not self.job.calibrate_every:
            return True
        made_by = session.get(Round, version)
        return made_by.calibrates if made_by is not None and made_by.deadline_s else self.job.calibrates(version)

    def can_classify(self, session: JobSession, version: int) -> bool:  # noqa: ARG002
        """Cameras without a model get a version even if it cannot, to group pictures by its features (BF-153)."""
        return True

    @property
    def uses_hold_out(self) -> bool:
        """Whether the gate compares versions on the held-out pictures, and not by the votes of devices."""
        return self.job.gate == HOLD_OUT


class SolvedRelease(Release):
    """For a solved classifier. No version is skipped, because the next one may be months away."""

    is_rare = True
    drifts = False
    leaves_export = False
    prunes = True
    suspects_did = "added or changed pictures"

    def newest_for(self, session: JobSession, precision: str) -> Model:
        top = session.once(current)
        return top if precision in self.job.top_precisions else session.once(released).get(precision, top)

    def on_offer(self, session: JobSession) -> list[int]:
        return [row.version for row in released(session).values()]

    def needed(self, session: JobSession, row: Model) -> tuple[set[str], set[str]]:
        wanted = set(self.job.top_precisions)
        return wanted, wanted & set(backbone.quantized(session, row.backbone))

    def to_run(self, session: JobSession, newest: int, trained: Collection[str]) -> int:  # noqa: ARG002
        return newest

    def can_classify(self, session: JobSession, version: int) -> bool:
        row = session.get(Model, version)
        return row is not None and bool(row.held_out)

    @property
    def uses_hold_out(self) -> bool:
        return True


class EvaluatedRelease(SolvedRelease):
    """For a solved classifier whose accuracy the devices may reveal."""

    devices_evaluate = True


_RULES: Final[Mapping[ReleaseName, type[Release]]] = {
    "some_versions": Release,
    "every_version": SolvedRelease,
    "evaluated_by_devices": EvaluatedRelease,
}


def release_rule(job: Job) -> Release:
    return _RULES[job.strategy.release](job)
