"""The fleets of one call of `learn`, each with its own network, in a temporary folder."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from bitfleet.aggregator import config
from bitfleet.aggregator.errors import DISK_FULL, storage_failure
from bitfleet.aggregator.jobs.pretrained.network import SPARE
from bitfleet.aggregator.models.classes import name_classes
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.errors import Error
from bitfleet.learning.attempt import Attempt, Request, attempt
from bitfleet.protocol.classifier.class_names import is_unsorted
from bitfleet.protocol.model.architecture import Levels
from bitfleet.protocol.networks import variant, with_levels
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.steps import Steps

FULL_BYTES: Final = 1 << 20
"""A disk with less free space than this is the likely cause of an error."""


@dataclass(frozen=True)
class LocalFleets:
    """Starts fleets of one device, which stay open as long as `stack`. `flips` is None for the network's default.

    `classes` are the folders to learn. A fleet finds them itself, unless the start model has one such as `inbox`.
    """

    request: Request
    start: Path | None
    flips: str | None
    steps: Steps
    stack: ExitStack
    classes: tuple[str, ...] = ()

    def attempt(self, network: str | None, most_pixels: float = 0, **job: object) -> Attempt:
        """Make a model with a network, by default without fine-tuning. Raises like `attempt`, or StartError."""
        self.steps.begin("loading the pretrained network")
        folder = self.stack.enter_context(fleet_folder())
        settings = fleet_settings(folder, self.start, network=network, turns=self.flips, **job)
        if settings.job.network.classes < len(self.request.birth.classes) <= SPARE:  # a weights file's old classes
            widened = variant(settings.job.network, classes=len(self.request.birth.classes))
            settings = replace(settings, job=replace(settings.job, architecture=widened.spec))
        if levels := self.request.birth.levels:  # otherwise the fleet would first quantize without them, and then move
            architecture = with_levels(settings.job.architecture, Levels.parse(levels))
            settings = replace(settings, job=replace(settings.job, architecture=architecture))
        fleet = self.stack.enter_context(closing(Aggregator(settings, inherits_classes=False)))
        if any(map(is_unsorted, self.classes)):
            name_classes(fleet.context, self.classes)
        made = attempt(fleet, folder, replace(self.request, most_pixels=most_pixels), self.steps)
        fleet.context.models.release()
        return made


def fleet_settings(folder: Path, start: Path | None = None, **job: object) -> config.Config:
    job = {"gather_s": 0.0, "training_share": 0.0, "classifier": "solved", **job}
    return config.load(environment={}, overrides={"state_dir": folder, "start": start, "job": job})


@contextmanager
def fleet_folder() -> Iterator[Path]:
    """Yield a temporary folder. If its disk fills up, say so: the aggregator's advice is about a running fleet."""
    with temporary_folder() as folder:
        try:
            yield folder
        except Exception as error:
            if shutil.disk_usage(folder).free < FULL_BYTES or storage_failure(error) == DISK_FULL:
                place = folder.parent
                raise Error(f"the disk of {place} is full: free 600 MB, or set TMPDIR to another folder") from error
            raise
