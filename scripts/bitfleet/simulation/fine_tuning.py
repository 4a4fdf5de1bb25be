"""The rounds of a simulated pretrained fleet: the real aggregator on a simulated clock, and the agent's tasks."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from aggregator import config
from aggregator.context import ignore
from aggregator.errors import AggregatorError
from aggregator.ladder import requests
from aggregator.storage import tables
from aggregator.tasks.planning import terms_of
from bitfleet.learning import birth_of
from bitfleet.local.in_process import Aggregator
from bitfleet.local.lone_device import LoneDevice
from bitfleet.local.steps import Steps
from bitfleet.simulation._fleet_log import FleetLog
from bitfleet.simulation.setup import SimulationError
from edge.data import Dataset
from edge.storage.temporary import temporary_folder
from export.blas import one_thread
from protocol.wire.messages import Cost, EnergySource, Offer
from protocol.wire.tasks import is_tuning, kind_of

DEVICES: Final = 3
PIXELS: Final = 96
"""Fine-tuning takes about a quarter of the time that it does at 224 pixels."""


Work = Callable[[Mapping[str, Offer]], int]
"""Has each device do its task and upload the result, and returns the bytes of all updates."""


class Fleet:
    """Runs the rounds, and logs their traffic. `check` raises if one of the caller's methods has failed."""

    def __init__(self, aggregator: Aggregator, work: Work, steps: Steps, check: Callable[[], None] = ignore) -> None:
        self.aggregator = aggregator
        self.log = FleetLog(aggregator)
        self._work = work
        self._steps = steps
        self._check = check

    def request(self, rungs: Sequence[str]) -> None:
        """Ask for one rung, or several that share their training. The devices then only lend their pictures."""
        self.aggregator.context.trains_for_devices = False
        for rung in rungs:
            requests.request_rung(self.aggregator.context, rung, train=True)

    def rounds(self, *, once: bool) -> Iterator[Mapping[str, Offer]]:
        """Yield each round's offers, and then let the devices work on them, until the fleet is at rest.

        With `once`, a requested training is not repeated, so that all systems see the same number of pictures.
        """
        while offers := self.aggregator.next_offers(self._steps.on_quantizing):
            self._check()
            yield offers
            up_bytes = self._work(offers)
            if any(map(is_tuning, offers.values())):
                self.log.add_tuning(offers, up_bytes)
                if once:
                    self._end_requests_after(next(iter(offers.values())).round)
        self._check()

    def _end_requests_after(self, number: int) -> None:
        """Request no more training of the rungs whose last round this is."""
        context = self.aggregator.context
        with context.store.reading() as session:
            terms = terms_of(session.get_one(tables.Round, number))
            requested = requests.stored(session)
        if terms.rounds_done + 1 == terms.rounds:
            for rung in requested.keys() & {terms.rung, *terms.rungs}:
                requests.request_rung(context, rung, train=False)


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


def title_of(offers: Mapping[str, Offer]) -> str:
    first = next(iter(offers.values()))
    return f"round {first.round}: {kind_of(first).name.lower()} at {first.precision}"


def settings_of(start: str, given: Mapping[str, Any], folder: Path) -> config.Config:
    """Return the settings of `serve --start START` with these keys of [job]."""
    try:
        line = {"state_dir": folder, "start": start, "job": {**given, "classifier": "solved"}}
        return config.load(environment={}, overrides=line)
    except AggregatorError as error:
        raise SimulationError(str(error)) from error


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
