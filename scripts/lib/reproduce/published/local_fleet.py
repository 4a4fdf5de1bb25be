"""A pretrained fleet whose devices a study can look into."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from bitfleet.datasets import Dataset
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.export.blas import one_thread
from bitfleet.learning import birth_of
from bitfleet.protocol.wire.messages import Cost, EnergySource, Offer
from bitfleet.simulation.fine_tuning import DEVICES, Fleet, settings_of, title_of
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.lone_device import LoneDevice
from bitfleet.simulation.local.steps import Steps


class LocalFleet(Fleet):
    """A fleet whose devices work in this process, one after the other, so that a study can look into them."""

    def __init__(self, aggregator: Aggregator, devices: Sequence[LoneDevice], steps: Steps) -> None:
        super().__init__(aggregator, self._work_in_turn, steps)
        self.devices = devices

    def train(self, rungs: Sequence[str]) -> None:
        for device in self.devices:
            for rung in rungs:
                device.want(rung)
        self.settle()

    def settle(self) -> None:
        for offers in self.rounds(once=True):
            self._steps.begin(title_of(offers))

    def _work_in_turn(self, offers: Mapping[str, Offer]) -> int:
        return sum(device.work(offers[device.name], threads=1) for device in self.devices if device.name in offers)


@contextmanager
def open_fleet(
    start: Path,
    job: Mapping[str, Any],
    pictures: Dataset,
    steps: Steps,
    *,
    devices: int = DEVICES,
    kind: type[LoneDevice] = LoneDevice,
) -> Iterator[LocalFleet]:
    """Start a fleet as `serve --start` would with these keys of [job], and deal the pictures evenly by its seed."""
    steps.begin("loading the pretrained network")
    with one_thread(), temporary_folder() as folder:
        settings = settings_of(str(start), {"gather_s": 0.0, "training_share": 1.0, **job}, folder / "state")
        costs = tuple(Cost(str(rung), 1, 1, EnergySource.MODELLED) for rung in settings.job.rungs)
        order_N = np.random.default_rng(settings.job.seed).permutation(len(pictures))
        order_N = order_N[np.argsort(pictures.labels_N[order_N], kind="stable")]
        with closing(Aggregator(settings)) as aggregator:
            joined = []
            for index in range(devices):
                own = pictures.take(order_N[index::devices])
                work = folder / f"device-{index + 1}"
                work.mkdir()
                data = work.with_suffix(".npz")
                np.savez(data, pictures=own.pictures_NCHW, labels=np.array(own.class_names)[own.labels_N])
                birth = replace(birth_of(data), costs=costs)
                joined.append(kind(aggregator, data, work, birth, steps.on_event, work.name))
            yield LocalFleet(aggregator, joined, steps)
