"""A simulated pretrained fleet, without its devices: the real aggregator on a simulated clock."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from sqlalchemy import select

from bitfleet.aggregator import config
from bitfleet.aggregator.api.queries.rounds import result_of
from bitfleet.aggregator.api.round_results import RoundResult
from bitfleet.aggregator.context import ignore
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.models.weight_patches import Source
from bitfleet.aggregator.planner.accuracy import Basis
from bitfleet.aggregator.planner.bits.choice import CHANNEL
from bitfleet.aggregator.rounds.kinds.weights import air_mj
from bitfleet.aggregator.scheduler.ladder import requests
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.storage import tables
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Export, Model, Round, Update
from bitfleet.protocol import networks
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.costs.energy import MJ_PER_J, inference_energy
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.tasks import is_tuning, kind_of, update_architecture
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.steps import Steps
from bitfleet.simulation.setup import SimulationError
from bitfleet.simulation.summary import FleetResult, SystemResult, totals_of

# --- Its results ---
# Its aggregator has the same records as a real one, but sees no downloads and has no test pictures. This adds both.


@dataclass(frozen=True)
class Traffic:
    """A round of fine-tuning: the bytes of all devices' updates and base models, and their modelled radio energy."""

    devices: int
    parameters: int
    up_bytes: int
    down_bytes: int
    radio_j: float

    @property
    def bits_up(self) -> float:
        return 8 * self.up_bytes / (self.devices * self.parameters)

    @property
    def bits_down(self) -> float:
        return 8 * self.down_bytes / (self.devices * self.parameters)


class FleetLog:
    """Follows one fleet. `traffic` is by round, and `accuracy` by rung and version."""

    def __init__(self, aggregator: Aggregator) -> None:
        self._aggregator = aggregator
        self._context = aggregator.context
        self.traffic = dict[int, Traffic]()
        self.accuracy = defaultdict[str, dict[int, float]](dict)
        self._accuracy_before = dict[str, float]()

    def add_tuning(self, offers: Mapping[str, Offer], up_bytes: int) -> Traffic:
        """Record a round of fine-tuning, once all its updates have arrived.

        Raises:
            SimulationError: the caller's codec has made an update that the aggregator rejects.
        """
        job = self._context.job
        first = next(iter(offers.values()))
        with self._context.store.reading() as session:
            rung = terms_of(session.get_one(Round, first.round)).rung
            up_mj, down_mj = air_mj(session, job, first.round)
            for update in session.scalars(select(Update).where(Update.round == first.round, ~Update.accepted)):
                if (recipe := Recipe.parse(offers[update.device].recipe)).is_plugin:
                    raise SimulationError(f"round {first.round}, device {update.device}, {recipe}: {update.reason}")
        down_bytes = sum(offer.newest.payload_bytes for offer in offers.values())
        is_patched = first.steps and not first.newest.before and not first.broadcast
        if is_patched and self._aggregator.made(rung):  # each device fetches a weight patch
            _, file = self.made(rung)
            patch = Source(file).patch_for(self._aggregator.blobs.get(first.newest.digest.hex()))
            down_bytes = min(down_bytes, len(offers) * len(patch))
            down_mj = CHANNEL.down_mj(down_bytes, [job.distance_km])
        parameters = networks.parse(update_architecture(first)).parameters
        radio_j = (up_mj + down_mj) / MJ_PER_J
        self.traffic[first.round] = Traffic(len(offers), parameters, up_bytes, down_bytes, radio_j)
        return self.traffic[first.round]

    def test_new_versions(self, test: Callable[[bytes], float]) -> None:
        """Call `test` with the file of each released version that has no accuracy yet."""
        released = select(Export, Model.trained).join(Model).where(Model.released, Model.held_out != "")
        with self._context.store.reading() as session:
            files = session.execute(released.order_by(Model.version)).all()
        for file, trained in files:
            by_version = self.accuracy[file.precision]
            if file.version not in by_version:
                by_version[file.version] = test(self._aggregator.blobs.get(file.digest))
            if not trained:
                self._accuracy_before[file.precision] = by_version[file.version]

    def made(self, rung: str) -> tuple[Model, bytes]:
        """Return a rung's released version and its file."""
        made = self._aggregator.made(rung)
        if made is None:
            raise SimulationError(f"the fleet made no model at {rung}. {self._context.waits_for}".strip())
        version, file = made
        return version, self._aggregator.blobs.get(file.digest)

    def why_untrained(self, rung: str) -> str:
        """Say why a rung still has its pretrained layers. Empty if it has not."""
        if self.made(rung)[0].trained:
            return ""
        if not self.traffic:
            return str(self._context.reasons[rung])
        with self._context.store.reading() as session:
            rows = session.scalars(select(Round).order_by(Round.number.desc()))
            return next((row.note for row in rows if row.ending), "its fine-tuning did not finish")

    def result(self, rungs: Sequence[str], classes: int) -> FleetResult:
        """Sum up a fleet whose versions have all been tested."""
        with self._context.store.reading() as session:
            rows = session.scalars(select(Round).order_by(Round.number)).all()
            rounds = [self._round(session, row) for row in rows]
        files = {rung: self.made(rung)[1] for rung in rungs}
        return FleetResult(rounds, [self._summary(rung, classes, rounds) for rung in rungs], files)

    def _round(self, session: JobSession, row: Round) -> RoundResult:
        stored = result_of(session, self._context, row)
        accuracy = self.accuracy[stored.rung].get(row.number)
        traffic = self.traffic.get(row.number)
        up_mj, _ = air_mj(session, self._context.job, row.number)
        return replace(
            stored,
            accuracy=accuracy,
            accuracy_basis="" if accuracy is None else Basis.TEST.value,
            bits_down=traffic.bits_down if traffic else None,
            down_bytes=traffic.down_bytes if traffic else None,
            modelled_radio_mj=traffic.radio_j * MJ_PER_J if traffic else up_mj,
            compute_mj=None,  # simulated devices report a constant
            compute_source="",
        )

    def _summary(self, rung: str, classes: int, rounds: Sequence[RoundResult]) -> SystemResult:
        version, file = self.made(rung)
        accuracy = self.accuracy[rung][version.version]
        parsed = parse_rung(rung)
        network = network_of(parsed, networks.variant(self._context.job.network, classes=classes))
        return SystemResult(
            system=self._context.name,
            precision=rung,
            accuracy=accuracy,
            accuracy_range=(accuracy, accuracy),
            **totals_of(rounds),
            model_bytes=len(file),
            inference_mj=inference_energy(network, precision_of(parsed)).total_mj,
            why_untrained=self.why_untrained(rung),
            accuracy_before=self._accuracy_before.get(rung),
        )


# --- Its rounds ---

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
