"""The devices of a simulation from scratch. They turn a base model into updates, with the agent's trainer and codec.

PyTorch takes over on an accelerator, and for the methods and precisions that no fleet has.
They run in worker processes. Everything random follows from the run's seed, the round and the device, so results
depend neither on the process nor on interruptions.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from pathlib import Path
from queue import SimpleQueue
from tempfile import gettempdir
from typing import Any, Final, TypeVar

from bitfleet.aggregator.jobs.privacy import Noise, noise_of_round
from bitfleet.aggregator.merge import MergeError
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.robust import Entry
from bitfleet.aggregator.planner.bits.policy import Reach
from bitfleet.aggregator.planner.bits.rates import FIXED
from bitfleet.aggregator.rounds.merging import VoteCounts, WeightChanges, checked_norm
from bitfleet.datasets import Dataset
from bitfleet.edge.agent.preferring_trainer import FAILED
from bitfleet.edge.settings.config import AUTO, ENGINE
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.edge.training.process import TRAINABLE, uses_engine, write_request
from bitfleet.edge.training.task import (
    TrainerError,
    TrainingResult,
    TrainingTask,
    read_result,
    write_result,
)
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import (
    Content,
    Header,
    Payload,
    decode,
    encode,
    encode_with_feedback,
    header_seed,
    read,
)
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.privacy import votes
from bitfleet.simulation.checkpoint import ResidualFolder
from bitfleet.simulation.local.gpu import shared_gpu
from bitfleet.simulation.own_methods import CodecState
from bitfleet.simulation.partition import gather
from bitfleet.simulation.setup import Setup, SimulationError, generator, seed_of

# --- One device ---


log = logging.getLogger(__name__)

TRAINERS: Final = {"cpu": ENGINE, "cuda": "cuda", "auto": AUTO}
"""The agent's setting `trainer` for each value of `--device`."""


@dataclass(frozen=True, slots=True)
class Order:
    """A task for one device.

    Attributes:
        number: the round number, starting at 1.
        base: payload of the model to start from; its header names the precisions.
        fresh: whether activation steps are set from the first pictures.
        processor: one of `TRAINERS`.
        recipe: the encoding of the update, if the task is to train.
        codec: the state of the device's own codec, if it has any. `Update` has the next one.
    """

    setup: Setup
    number: int
    device: int
    base: bytes
    fresh: bool
    processor: str
    recipe: str = ""
    codec: bytes = b""


@dataclass(frozen=True, slots=True)
class Update:
    """A device's answer: a payload, plus values that only the simulation sees.

    Attributes:
        samples: the number of pictures used.
        loss: mean training loss, in nats.
        residual: what the codec dropped, which the device keeps; empty without error feedback.
    """

    payload: bytes
    samples: int
    loss: float
    residual: Tensors
    codec: bytes = b""


def learn(order: Order, residual: Tensors, steps: Sequence[float] = ()) -> Update:
    """Train one round and encode the update, with the steps that were announced, if any.

    Moments are not measured: nothing reads them before the calibration that precedes an evaluation.
    """
    setup = order.setup
    base = decode(order.base)
    result = _train(order, base, _pictures(order), epochs=setup.epochs, moment_pictures=0)
    noise = noise_of_round(setup.job, order.number)
    if noise is not None:
        return Update(_voted(order, base.header, result.tensors, noise), 1, result.report.loss, {})
    recipe = Recipe.parse(order.recipe).in_round(order.number)
    seed = header_seed(recipe, seed_of(setup.seed, order.number, "codec"))
    header = replace(base.header, recipe=str(recipe), content=Content.DELTA, pictures=0, seed=seed)
    rng = generator(setup.seed, order.number, f"rounding {order.device}")
    attack = setup.attack_of(order.device)
    codec = CodecState(order.codec)
    with codec.in_use(setup.recipe):
        payload, residual = encode_with_feedback(header, attack.tensors(result.tensors, rng), residual, rng, steps)
    return Update(attack.payload(payload), result.report.samples, result.report.loss, residual, codec.data)


def _voted(order: Order, base: Header, update: Tensors, noise: Noise) -> bytes:
    """Draw votes like an agent, but from the run's seed."""
    header = replace(base, recipe=votes.RECIPE, content=Content.VOTES, pictures=0, seed=0)
    random = generator(order.setup.seed, order.number, f"votes {order.device}").bytes
    return votes.encode(header, votes.cast(header, update, noise.clip, noise.step, random))


def measure(order: Order) -> Update:
    """Measure the base model's moments on a sample of pictures, and its activation steps if `order.fresh`."""
    setup = order.setup
    base = decode(order.base)
    pictures = _pictures(order)
    rng = generator(setup.seed, order.number, f"calibration {order.device}")
    drawn = pictures.take(rng.permutation(len(pictures))[: setup.calibration_pictures])
    result = _train(order, base, drawn, epochs=0, moment_pictures=None)
    recipe = setup.job.recipe_for(setup.calibration_round)
    header = replace(base.header, recipe=recipe, content=Content.PROFILES, pictures=result.report.samples)
    attack = setup.attack_of(order.device)
    payload = attack.payload(encode(header, attack.tensors(result.tensors, rng), rng))
    return Update(payload, result.report.samples, result.report.loss, {})


def _pictures(order: Order) -> Dataset:
    deal = gather(order.setup)
    pictures = deal.train.take(deal.parts[order.device])
    classes = networks.parse(order.setup.network).classes
    return order.setup.attack_of(order.device).pictures(pictures, classes)


def _train(
    order: Order, base: Payload, pictures: Dataset, *, epochs: int, moment_pictures: int | None
) -> TrainingResult:
    setup = order.setup
    task = TrainingTask(
        architecture=base.header.architecture,
        precision=base.header.precision,
        epochs=epochs,
        batch=setup.batch,
        learning_rate=setup.job.learning_rate_for(order.number),
        seed=seed_of(setup.seed, order.number, f"training {order.device}"),
        calibrate_steps=order.fresh,
        held_out=0.0,
        method=setup.method,
        moment_pictures=moment_pictures,
        augment=setup.augment,
    )
    if epochs and order.processor != "cpu":
        return _train_preferring_gpu(task, base.tensors, pictures, TRAINERS[order.processor])
    return _train_on_cpu(task, base.tensors, pictures)


def _train_preferring_gpu(task: TrainingTask, base: Tensors, pictures: Dataset, setting: str) -> TrainingResult:
    """The GPU's process takes its task as files."""
    with temporary_folder() as folder:
        request = write_request(folder, task, base, pictures)

        def train_here() -> Path:
            write_result(request.result, _train_on_cpu(task, base, pictures))
            return request.result

        return read_result(shared_gpu(setting).train(request, len(pictures), 1, warn_of_gpu, train_here))


def warn_of_gpu(event: dict[str, Any]) -> None:
    """Log a trainer's note if it says that the GPU has failed."""
    if FAILED in event.get("message", ""):
        log.warning("%s", event["message"])


def _train_on_cpu(task: TrainingTask, base: Tensors, pictures: Dataset) -> TrainingResult:
    if uses_engine(task.method) and set(task.precision.split("+")) <= set(TRAINABLE):
        from bitfleet.edge.training.engine import trainer as engine  # noqa: PLC0415 (not built everywhere)

        return engine.train(task, base, pictures, lambda _: None)
    from bitfleet.edge.training.reference import trainer  # noqa: PLC0415 (takes seconds to load)

    trainer.use_threads(1)
    return trainer.train(task, base, pictures, lambda _: None)


# --- Groups of devices ---
# Like a leaf aggregator, each group sends the sum of its updates. Sums are exact, so the model depends on neither the
# size of the groups nor the order of their answers. Workers read and write residuals as files. The memory of the main
# process therefore does not grow with the number of devices.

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


def learn_together(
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
        learned = learn(replace(order, base=base), residual, steps)
        if learned.residual:
            folder.keep(order.device, order.number, learned.residual)
        return learned

    pairs = zip(orders, left, strict=True)
    deliveries = [(order.device, partial(update, order, number)) for order, number in pairs]
    return added(orders[0].setup, orders[0].number, deliveries)


def measure_together(base: bytes, orders: Sequence[Order]) -> Answer:
    """Have a group of devices calibrate a model."""
    deliveries = [(order.device, partial(measure, replace(order, base=base))) for order in orders]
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
