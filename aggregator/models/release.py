"""The rules for release that a strategy can name: what is exported when, and who evaluates it."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import ClassVar, Final

from bitfleet.aggregator import devices
from bitfleet.aggregator.jobs.job import HOLD_OUT, Job
from bitfleet.aggregator.jobs.strategies import ReleaseName
from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model, Round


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
        return session.once(versions.current)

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
        last = session.once(versions.exported)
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
        top = session.once(versions.current)
        return top if precision in self.job.top_precisions else session.once(versions.released).get(precision, top)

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


def of(job: Job) -> Release:
    return _RULES[job.strategy.release](job)
