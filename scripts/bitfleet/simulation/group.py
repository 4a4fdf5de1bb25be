"""Runs groups of simulated devices in workers, sums the updates of each group there, and merges the sums.

Sums are exact, so the model depends on neither the size of the groups nor the order of their answers. Workers read and
write residuals as files. The memory of the main process therefore does not grow with the number of devices.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from queue import SimpleQueue
from typing import TypeVar

from bitfleet.aggregator.merge import MergeError, PartialSum, check_headroom
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.robust import Entry, Merging, merge_robustly
from bitfleet.aggregator.merge.robust.clipping import whole_norm
from bitfleet.aggregator.merge.serialization import from_bytes, to_bytes, votes_from_bytes, votes_to_bytes
from bitfleet.aggregator.merge.vote_sum import VoteSum
from bitfleet.aggregator.rates import FIXED
from bitfleet.aggregator.rates.base import Reach
from bitfleet.aggregator.settings.job import NORM_LIMIT
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.edge.training.task import TrainerError
from bitfleet.protocol.codec.layout import layout_of_shared
from bitfleet.protocol.codec.payload import VOTED, read, read_header
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.privacy import votes
from bitfleet.simulation import device
from bitfleet.simulation.checkpoint import ResidualFolder
from bitfleet.simulation.device import Order, Update
from bitfleet.simulation.setup import Setup, SimulationError

Delivery = tuple[int, Callable[[], Update]]
"""A device's index, and a function that makes its update."""

T = TypeVar("T")


class Total:
    """The sum of updates, or of votes in a private run."""

    def __init__(self, setup: Setup, number: int) -> None:
        self._noise = setup.noise(number)
        self._sum = PartialSum(setup.network, vote=setup.vote)
        self._votes = VoteSum(layout_of_shared(setup.network))

    def add(self, payload: bytes, samples: int) -> None:
        """Add one update. Raises MergeError if it does not fit."""
        if self._noise is None:
            self._sum.add(read(payload), samples)
        else:
            self._votes.add(votes.read(payload)[1])

    def merge(self, data: bytes) -> None:
        """Add a sum that `to_bytes` serialized. Raises MergeError if it does not fit."""
        if self._noise is None:
            self._sum.merge(from_bytes(data))
        else:
            self._votes.merge(votes_from_bytes(data, self._votes.layout))

    def to_bytes(self) -> bytes:
        return to_bytes(self._sum) if self._noise is None else votes_to_bytes(self._votes)

    def finish(self, base: GlobalModel) -> GlobalModel:
        """The merged model; raises MergeError if nothing was added."""
        if self._noise is None:
            return self._sum.finish(base)
        return replace(base, shared=self._votes.moved(base.shared, self._noise.step))


@dataclass(frozen=True, slots=True)
class Report:
    """Facts about an accepted update. `has_residual` is whether the codec left something out."""

    device: int
    payload_bytes: int
    samples: int
    loss: float
    has_residual: bool
    codec: bytes = b""


@dataclass(frozen=True)
class Answer:
    """The result of a group.

    Attributes:
        reports: one for each accepted update.
        total: their sum (`Total.to_bytes`), or empty if `payloads` is used.
        payloads: the individual updates, if there is only one or the merge rule needs them.
        reach: the value ranges of the updates, if a rate policy needs them.
    """

    reports: Sequence[Report]
    total: bytes = b""
    payloads: Sequence[bytes] = ()
    reach: Reach = field(default_factory=Reach)


def learn(
    base: bytes, orders: Sequence[Order], left: Sequence[int], folder: ResidualFolder, steps: Sequence[float]
) -> Answer:
    """Train a group of devices for one round.

    Args:
        base: payload of the model to start from, in place of those in `orders`.
        orders: one for each device.
        left: the round of each device's last residual, 0 without one.
        folder: where residuals are stored.
        steps: the announced quantization steps, if any.
    """

    def update(order: Order, number: int) -> Update:
        residual = folder.aged(order.device, number, order.number)
        learned = device.learn(replace(order, base=base), residual, steps)
        if learned.residual:
            folder.keep(order.device, order.number, learned.residual)
        return learned

    pairs = zip(orders, left, strict=True)
    deliveries = [(order.device, partial(update, order, number)) for order, number in pairs]
    return added(orders[0].setup, orders[0].number, deliveries)


def measure(base: bytes, orders: Sequence[Order]) -> Answer:
    """Have a group of devices calibrate a model."""
    deliveries = [(order.device, partial(device.measure, replace(order, base=base))) for order in orders]
    return added(orders[0].setup, orders[0].number, deliveries)


def added(setup: Setup, number: int, deliveries: Sequence[Delivery]) -> Answer:
    """Add up the updates of a round, after the checks that the aggregator makes on arrival.

    Without an attack, any failure is an error and ends the run. Under an attack, rejected updates are left out, and so
    are devices whose training diverged, since a real device would decline.
    """
    is_single = len(deliveries) == 1 or bool(Merging.parse(setup.merge).why_single)
    total = Total(setup, number)
    reach = Reach()
    reports = []
    payloads = []
    for index, deliver in deliveries:
        try:
            update = deliver()
            _admit(update)
            if is_single:
                payloads.append(update.payload)
            else:
                total.add(update.payload, update.samples)
        except (TrainerError, ProtocolError, MergeError) as error:
            if setup.attack:
                continue
            raise SimulationError(f"round {number}, device {index}: {error}") from error
        has_residual = bool(update.residual)
        reports.append(Report(index, len(update.payload), update.samples, update.loss, has_residual, update.codec))
        if setup.rates != FIXED:
            reach.add(read(update.payload))
    return Answer(reports, b"" if is_single or not reports else total.to_bytes(), payloads, reach)


def _admit(update: Update) -> None:
    """Check an update as `aggregator.server.ingest` does; votes are checked as they are added up."""
    if read_header(update.payload)[0].content in VOTED:
        return
    payload = read(update.payload)
    norm = whole_norm(payload)
    if not norm <= NORM_LIMIT:
        raise MergeError(f"norm of the update is {norm:g}: expected at most {NORM_LIMIT:g}")
    check_headroom(payload, update.samples)


def merged(
    setup: Setup, base: GlobalModel, answers: list["Future[Answer]"], number: int
) -> tuple[GlobalModel, Reach, list[Report]]:
    """Return the merged model, the value ranges of the updates, and the reports of accepted updates by device.

    This empties `answers`, so that an answer is freed as soon as it has been merged.
    """
    total = Total(setup, number)
    reach = Reach()
    reports: list[Report] = []
    payloads: list[tuple[bytes, int]] = []
    merging = Merging.parse(setup.merge)
    try:
        for answer in _completed(answers):
            reports += answer.reports
            reach.merge(answer.reach)
            if answer.total:
                total.merge(answer.total)
            for payload, report in zip(answer.payloads, answer.reports if answer.payloads else (), strict=True):
                if merging.why_single:
                    payloads.append((payload, report.samples))
                else:
                    total.add(payload, report.samples)
        reports.sort(key=lambda report: report.device)
        if not reports:
            return base, reach, reports
        model = _merge_robustly(base, merging, payloads) if payloads else total.finish(base)
    except MergeError as error:
        raise SimulationError(f"round {number}: {error}") from error
    return model, reach, reports


def _merge_robustly(base: GlobalModel, merging: Merging, payloads: list[tuple[bytes, int]]) -> GlobalModel:
    by_digest = {sha256(payload).hexdigest(): payload for payload, _ in payloads}
    entries = [
        Entry(str(index), sha256(payload).hexdigest(), samples) for index, (payload, samples) in enumerate(payloads)
    ]
    with temporary_folder() as folder:
        return merge_robustly(base, merging, entries, by_digest.__getitem__, folder).model


def _completed(futures: list["Future[T]"]) -> Iterator[T]:
    """Yield results as they complete, without keeping them. After a failure, cancel the rest.

    `as_completed` would wait forever for the futures that a pool cancels when it shuts down.
    """
    left = set(futures)
    done = SimpleQueue["Future[T]"]()
    while futures:
        futures.pop().add_done_callback(done.put)
    try:
        while left:
            left.remove(future := done.get())
            yield future.result()
    finally:
        for other in left:
            other.cancel()
