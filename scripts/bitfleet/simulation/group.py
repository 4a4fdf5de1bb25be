"""Runs groups of simulated devices in workers. Like a leaf aggregator, each group sends the sum of its updates.

Sums are exact, so the model depends on neither the size of the groups nor the order of their answers. Workers read and
write residuals as files. The memory of the main process therefore does not grow with the number of devices.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from pathlib import Path
from queue import SimpleQueue
from tempfile import gettempdir
from typing import TypeVar

from bitfleet.aggregator.jobs.privacy.accountant import noise_of_round
from bitfleet.aggregator.merge import MergeError
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.robust import Entry
from bitfleet.aggregator.planner.bits.policy import Reach
from bitfleet.aggregator.planner.bits.rates import FIXED
from bitfleet.aggregator.rounds.merging import VoteCounts, WeightChanges, checked_norm
from bitfleet.edge.training.task import TrainerError
from bitfleet.protocol.codec.payload import read
from bitfleet.protocol.errors import ProtocolError
from bitfleet.simulation import device
from bitfleet.simulation.checkpoint import ResidualFolder
from bitfleet.simulation.device import Order, Update
from bitfleet.simulation.setup import Setup, SimulationError

Delivery = tuple[int, Callable[[], Update]]
"""A device's index, and a function that makes its update."""

T = TypeVar("T")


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
        total: their sum, or empty if `payloads` is used.
        payloads: the individual updates, if there is only one or the merge rule needs them.
        reach: the value ranges of the updates in `total`, if a rate policy needs them.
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
    reach = Reach()
    total = _new_sum(setup, number, reach)
    sends_sum = total.is_summable and len(deliveries) > 1
    reports = []
    payloads = []
    for index, deliver in deliveries:
        try:
            update = deliver()
            if not setup.private:
                checked_norm(setup.job, read(update.payload), update.samples)
            report = Report(
                index, len(update.payload), update.samples, update.loss, bool(update.residual), update.codec
            )
            if sends_sum:
                _add(total, report, update.payload)
            else:
                payloads.append(update.payload)
        except (TrainerError, ProtocolError, MergeError) as error:
            if setup.attack:
                continue
            raise SimulationError(f"round {number}, device {index}: {error}") from error
        reports.append(report)
    return Answer(reports, total.to_bytes() if sends_sum and reports else b"", payloads, reach)


def merged(
    setup: Setup, base: GlobalModel, answers: list["Future[Answer]"], number: int
) -> tuple[GlobalModel, Reach, list[Report]]:
    """Return the merged model, the value ranges of the updates, and the reports of accepted updates by device.

    This empties `answers`, so that an answer is freed as soon as it has been merged.
    """
    reach = Reach()
    total = _new_sum(setup, number, reach)
    reports: list[Report] = []
    try:
        for answer in _completed(answers):
            reports += answer.reports
            reach.merge(answer.reach)
            if answer.total:
                total.merge(answer.total)
            for report, payload in zip(answer.reports, answer.payloads, strict=not answer.total):
                _add(total, report, payload)
        model = total.applied_to(base) if reports else base
    except MergeError as error:
        raise SimulationError(f"round {number}: {error}") from error
    return model, reach, sorted(reports, key=lambda report: report.device)


def _new_sum(setup: Setup, number: int, reach: Reach) -> WeightChanges | VoteCounts:
    job = setup.job
    if noise := noise_of_round(job, number):
        return VoteCounts(job, noise)
    return WeightChanges(job, setup.network, Path(gettempdir()), None if job.rates == FIXED else reach)


def _add(total: WeightChanges | VoteCounts, report: Report, payload: bytes) -> None:
    total.add(Entry(str(report.device), sha256(payload).hexdigest(), report.samples), lambda _: payload)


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
