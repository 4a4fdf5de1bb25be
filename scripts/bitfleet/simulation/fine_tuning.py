"""A pretrained fleet that fine-tunes once: the real aggregator and the agent's tasks, within this process."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from aggregator.context import ignore
from aggregator.ladder import requests
from aggregator.storage import tables
from aggregator.tasks.planning import terms_of
from bitfleet.learning import birth_of
from bitfleet.local.in_process import Aggregator
from bitfleet.local.lone_device import LoneDevice
from bitfleet.local.steps import Steps
from bitfleet.model import Model
from bitfleet.simulation._fleet_log import FleetLog
from bitfleet.simulation.default_fleet import settings_of
from edge.data import Dataset
from edge.storage.temporary import temporary_folder
from export.blas import one_thread
from protocol.wire.messages import Cost, EnergySource, Offer
from protocol.wire.tasks import is_tuning

DEVICES: Final = 3
PIXELS: Final = 96
"""Fine-tuning takes about a quarter of the time that it does at 224 pixels."""


class Fleet:
    """Makes rungs on request. A training is not repeated, so that all systems see the same number of pictures."""

    def __init__(self, aggregator: Aggregator, devices: Sequence[LoneDevice], steps: Steps, threads: int) -> None:
        self.aggregator = aggregator
        self.devices = devices
        self.log = FleetLog(aggregator)
        self._steps = steps
        self._threads = threads

    def train(self, rungs: Sequence[str], check: Callable[[], None] = ignore) -> None:
        """Fine-tune one rung, or several that share their training."""
        for device in self.devices:
            for rung in rungs:
                device.want(rung)
        self.settle(check)

    def settle(self, check: Callable[[], None] = ignore) -> None:
        """Go on until the fleet has nothing left to do, or `check` raises."""
        while offers := self.aggregator.next_offers(self._steps.on_quantizing):
            check()
            if any(map(is_tuning, offers.values())):
                self._tune(offers)
            else:
                self._work(offers, "computing features")
        check()

    def _tune(self, offers: Mapping[str, Offer]) -> None:
        context = self.aggregator.context
        first = next(iter(offers.values()))
        with context.store.reading() as session:
            terms = terms_of(session.get_one(tables.Round, first.round))
        up_bytes = self._work(offers, f"round {terms.rounds_done + 1} of {terms.rounds}")
        self.log.add_tuning(offers, up_bytes)
        if terms.rounds_done + 1 == terms.rounds:
            with context.store.reading() as session:
                requested = requests.stored(session)
            for rung in requested:
                requests.request_rung(context, rung, train=False)

    def _work(self, offers: Mapping[str, Offer], doing: str) -> int:
        sent_bytes = 0
        for device in self.devices:
            if device.name in offers:
                self._steps.begin(f"{doing}, {device.name}")
                sent_bytes += device.work(offers[device.name], self._threads)
        return sent_bytes


@contextmanager
def open_fleet(
    start: Path,
    job: Mapping[str, Any],
    pictures: Dataset,
    steps: Steps,
    *,
    devices: int = DEVICES,
    threads: int = 1,
    kind: type[LoneDevice] = LoneDevice,
) -> Iterator[Fleet]:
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
                np.savez(data, pictures=own.pictures_NCHW, labels=_names(own))
                birth = replace(birth_of(data), costs=costs)
                joined.append(kind(aggregator, data, work, birth, steps.on_event, work.name))
            yield Fleet(aggregator, joined, steps, threads)


def correct(file: bytes, test: Dataset) -> npt.NDArray[np.bool_]:
    """Return which pictures a model file classifies correctly. The answer `unknown` is a mistake."""
    answers = Model(file).classify(list(test.pictures_NCHW.transpose(0, 2, 3, 1)))
    return np.equal([answer.label for answer in answers], _names(test))


def _names(pictures: Dataset) -> npt.NDArray[np.str_]:
    return np.array(pictures.class_names)[pictures.labels_N]
