"""The two ways in which a job's versions reach devices: what is exported when, and who evaluates it."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import ClassVar

from bitfleet.aggregator import devices
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model, Round


@dataclass(frozen=True)
class Release:
    """For a trained model. Versions follow each other quickly, so not all are exported.

    Attributes:
        is_rare: whether versions are made only when pictures change, so that the aggregator is mostly idle.
        drifts: whether each version builds on the last, so that small drops in accuracy add up.
        leaves_export: whether a leaf can export a precision that its root has not.
        suspects_did: what the devices did that are suspected of a drop in accuracy.
    """

    job: Job
    is_rare: ClassVar[bool] = False
    drifts: ClassVar[bool] = True
    leaves_export: ClassVar[bool] = True
    suspects_did: ClassVar[str] = "sent updates unlike all others"

    @property
    def devices_evaluate(self) -> bool:
        """Whether devices report the accuracy of each version on their own pictures."""
        return False

    def precisions(self, model: GlobalModel) -> list[str]:
        """List the precisions at which a model is or will be exported."""
        return sorted(model.profiles)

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


class SolvedRelease(Release):
    """For a solved classifier. No version is skipped, because the next one may be months away."""

    is_rare = True
    drifts = False
    leaves_export = False
    suspects_did = "added or changed pictures"

    @property
    def devices_evaluate(self) -> bool:
        return not self.job.helpers

    def precisions(self, model: GlobalModel) -> list[str]:  # noqa: ARG002
        return self.job.top_precisions

    def needed(self, session: JobSession, row: Model) -> tuple[set[str], set[str]]:
        wanted = set(self.job.top_precisions)
        return wanted, wanted & set(backbone.quantized(session, row.backbone))

    def to_run(self, session: JobSession, newest: int, trained: Collection[str]) -> int:  # noqa: ARG002
        return newest

    def can_classify(self, session: JobSession, version: int) -> bool:
        row = session.get(Model, version)
        return row is not None and bool(row.held_out)


def of(job: Job) -> Release:
    return SolvedRelease(job) if job.solves else Release(job)
