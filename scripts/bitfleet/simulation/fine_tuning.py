"""The rounds of a simulated pretrained fleet: the real aggregator on a simulated clock, and the agent's tasks."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from bitfleet.aggregator import config
from bitfleet.aggregator.context import ignore
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.scheduler.ladder import requests
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.storage import tables
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.tasks import is_tuning, kind_of
from bitfleet.simulation.fleet_log import FleetLog
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.steps import Steps
from bitfleet.simulation.setup import SimulationError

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

        With `once`, a requested training has no second run, so that all systems see the same number of pictures.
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
            requested = requests.requested_rungs(session)
        if terms.rounds_done + 1 == terms.rounds:
            for rung in requested.keys() & {terms.rung, *terms.rungs}:
                requests.request_rung(context, rung, train=False)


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
