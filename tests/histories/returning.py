"""Fine-tuning returns with deleted pictures that are back within a day, and never after it."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from histories.device import Device
from histories.model_files import ModelFile
from histories.pictures import Picture
from histories.spending import DAY_S
from histories.violation import Code, Violation
from sqlalchemy import select

from bitfleet.aggregator.storage.tables import Model

if TYPE_CHECKING:
    from histories.world import World


@dataclass
class _Job:
    """What the devices of a job have been given.

    Attributes:
        tuned: by rung, the fine-tuned backbone that was installed last.
        pictures: all that its files have learned.
        emptied_at: since when its devices have not announced two classes. None while they have.
        withdrawn_at: when a device first got a file without classes. None once one has classes again.
        return_by: the earliest time at which the day for its pictures can be over.
        kept: `tuned` at the withdrawal, and `owed` those of them whose pictures have returned in time.
    """

    tuned: dict[str, str] = field(default_factory=dict)
    pictures: set[Picture] = field(default_factory=set)
    emptied_at: float | None = None
    withdrawn_at: float | None = None
    return_by: float = 0.0
    kept: dict[str, str] = field(default_factory=dict)
    owed: dict[str, str] = field(default_factory=dict)


class Returns:
    """Follows each job's fine-tuned backbones through the withdrawals of its model.

    Attributes:
        erased: the backbones whose pictures were away for more than a day.
    """

    def __init__(self, world: "World") -> None:
        self._world = world
        self._jobs = defaultdict[str, _Job](_Job)
        self._is_excused = False
        self.erased = set[str]()

    def excuse(self) -> None:
        """Something has happened that replaces backbones, or removes them for good. Other checks follow those."""
        self._is_excused = True

    def note_change(self) -> None:
        now = self._world.clock.wall()
        for name, job in self._jobs.items():
            if job.emptied_at is None and job.withdrawn_at is None:
                job.return_by = now + DAY_S  # a withdrawal that follows is no older than this
            announced = (each for device in self._world.members if device.job == name for each in device.announced)
            if self._world.judge.has_two_classes(announced, name):
                job.emptied_at = None
            elif job.emptied_at is None:
                job.emptied_at = now

    def note_time(self) -> None:
        for job in self._jobs.values():
            if job.withdrawn_at is None or job.emptied_at is None or self._is_excused:
                continue
            if job.kept and self._world.clock.wall() > max(job.withdrawn_at, job.emptied_at) + DAY_S:
                self.erased.update(job.kept.values())
                self._world.counts["backbones erased"] += len(job.kept)
                job.kept = {}

    def on_install(self, device: Device, file: ModelFile) -> None:
        job = self._jobs[device.job]
        if not file.pictures:
            self._on_withdrawal(job)
            return
        if job.withdrawn_at is not None:
            is_back = self._world.judge.has_two_classes(file.pictures & job.pictures, device.job)
            job.owed = job.kept if is_back and self._world.clock.wall() < job.return_by else {}
            job.kept = {}
            job.withdrawn_at = None
        job.pictures |= file.pictures
        if file.is_trained:
            job.tuned[file.rung] = file.backbone
        if file.rung in job.owed and self._descends_from(file, job.owed[file.rung]):
            del job.owed[file.rung]
            self._world.counts["backbones returned"] += 1

    def _on_withdrawal(self, job: _Job) -> None:
        if job.withdrawn_at is None:
            job.withdrawn_at = self._world.clock.wall()
            job.kept = job.owed | job.tuned
            job.owed = {}
            job.tuned = {}
            self._world.counts["models withdrawn"] += 1

    def _descends_from(self, file: ModelFile, backbone: str) -> bool:
        with self._world.root.fleet.store.of(None).reading() as session:
            rounds = dict(session.execute(select(Model.backbone, Model.trained_in)).all())
        return set(rounds[backbone]) <= set(rounds[file.backbone])

    def gaps(self) -> Iterator[Violation]:
        for device in self._world.members if not self._is_excused else ():
            if device.model and device.model.pictures and device.model.rung in self._jobs[device.job].owed:
                detail = f"{device.name} holds {device.model}, without the fine-tuning that its pictures had"
                yield Violation(Code.LOST_TRAINING, detail)
