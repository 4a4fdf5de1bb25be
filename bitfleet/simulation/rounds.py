"""A simulated round from scratch: hand the work to groups of devices in the workers, and collect their sums.

    state = learn(setup, state, …)                 every round
    state, calibrated = evaluated(setup, state, …) after each of the last ones

The aggregator's code decides the rates, the base model, the checks, the merge and the optimizer's step, with the
settings of `Setup.job`. Its state machine is left out: it would store every device, task and update in one process,
which takes longer than training a small device. A checkpoint replaces its database.

Training continues from the merged model. Evaluation uses a copy that the same devices have calibrated first, as a
fleet's last round does.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.aggregator.merge import optimizers
from bitfleet.aggregator.merge.global_model import GlobalModel, base_payload
from bitfleet.aggregator.models.base_models import next_step, offered_steps
from bitfleet.aggregator.planner.bits.choice import CHANNEL, MergedRound, NextRound, choose_rates
from bitfleet.aggregator.planner.bits.policy import BudgetError, Downlink, Rates, Spreads, side_bytes, spreads_of_model
from bitfleet.aggregator.planner.bits.rates import Fixed, policy
from bitfleet.aggregator.rounds.merging import announced_steps, with_derived_profiles
from bitfleet.datasets.dataset import Pictures
from bitfleet.export import ort
from bitfleet.export.arithmetic import require_supported
from bitfleet.export.check import export_model
from bitfleet.export.compare import BATCH, logits
from bitfleet.export.errors import ExportError
from bitfleet.export.passes import to_onnx
from bitfleet.export.pictures import synthetic
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.costs.traffic import FARTHEST_KM, NEAREST_KM
from bitfleet.protocol.model.base_model import cheapest, length
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import MAX_PROFILES, Float32, Precision, join
from bitfleet.protocol.wire.messages import Step
from bitfleet.simulation.checkpoint import Chain, ResidualFolder, State
from bitfleet.simulation.device import Answer, Order, Report, learn_together, measure_together, merged
from bitfleet.simulation.partition import gather
from bitfleet.simulation.pool import Workers
from bitfleet.simulation.setup import Setup, SimulationError, generator, seed_of

# --- The base model: the bytes that each device downloads, and what it then trains from ---


@dataclass(frozen=True, slots=True)
class Fetched:
    """Downlink bytes: the part that all devices of a round need, and each device's total including that part."""

    common_bytes: int
    by_device: Mapping[int, int]

    @property
    def total_bytes(self) -> int:
        return sum(self.by_device.values())


def send_base(
    setup: Setup, way: str, model: GlobalModel, chain: Chain, number: int, devices: Sequence[int]
) -> tuple[bytes, Chain, Fetched]:
    """The base model of round `number`, the chain after it, and the bytes that `devices` download."""
    downlink = Downlink.parse(way)
    seed = _base_seed(setup, setup.precisions, number)
    if not downlink.by_steps:
        base = base_payload(model, setup.precisions, str(downlink.recipe), seed)
        return base, chain, Fetched(len(base), dict.fromkeys(devices, len(base)))
    payload, state = next_step(model, setup.precisions, chain.state or None, downlink.recipe, seed)
    before = sha256(chain.state).digest() if chain.state else b""
    name = sha256(state).digest()
    steps = offered_steps([*chain.steps, Step(before, sha256(payload).digest(), len(payload))], len(state))
    fetched = {}
    for device in devices:
        missed = cheapest(steps, name, len(state), {chain.held.get(device, b"")})
        fetched[device] = len(state) if missed is None else length(missed)
    held = {**chain.held, **dict.fromkeys(devices, name)}
    return state, Chain(state, steps, held), Fetched(len(payload), fetched)


def _calibration_base(setup: Setup, model: GlobalModel, precisions: Sequence[Precision], number: int) -> bytes:
    """The base model of a calibration."""
    recipe = str(setup.job.downlink_for(setup.calibration_round).recipe)
    return base_payload(model, precisions, recipe, _base_seed(setup, precisions, number))


def _base_seed(setup: Setup, precisions: Sequence[Precision], number: int) -> int:
    return seed_of(setup.seed, number, f"base {join(precisions)}")


# --- The radio cell: what the rate policy sees of it, and the energy of each round ---
# The run's seed determines how far away the devices are. Updates are sent one by one. Data that all devices of a round
# need is broadcast once, at the rate of the farthest device. Data that a device missed earlier is sent only to it.


def _choose_rates(setup: Setup, past: Sequence[MergedRound], weights: Spreads, devices: Sequence[int]) -> Rates:
    """Choose the encodings of the next round. Raises BudgetError if none fits the budget."""
    chosen = policy(setup.rates, setup.recipe, setup.downlink)
    if isinstance(chosen, Fixed):  # needs no inputs, so this process need not load the pictures
        return chosen.every(len(devices))
    fleet_km = _distances_km(setup)
    parts = gather(setup).parts
    upcoming = NextRound(
        weights,
        samples=[len(parts[device]) for device in devices],
        distances_km=[fleet_km[device] for device in devices],
        fleet_km=fleet_km,
        rounds_left=setup.rounds - len(past),
        side_bytes=side_bytes(setup.network, join(setup.precisions), 0),
    )
    spent_mj = sum(each.up_mj for each in past) + sum(each.down_mj for each in past)
    return choose_rates(chosen, past, upcoming, spent_mj)


def _distances_km(setup: Setup) -> list[float]:
    drawn = generator(setup.seed, 0, "distances").uniform(NEAREST_KM, FARTHEST_KM, setup.devices)
    return [float(distance) for distance in drawn]


def _radio_mj(setup: Setup, sent_bytes: Mapping[int, int], fetched: Fetched) -> tuple[float, float]:
    """Return the radio energy of one round, for the uplink and the downlink."""
    fleet_km = _distances_km(setup)
    up = sum(CHANNEL.up_mj(count, fleet_km[device]) for device, count in sent_bytes.items())
    down = CHANNEL.down_mj(fetched.common_bytes, [fleet_km[device] for device in sent_bytes])
    alone = (
        CHANNEL.down_mj(count - fetched.common_bytes, [fleet_km[device]])
        for device, count in fetched.by_device.items()
        if count > fetched.common_bytes
    )
    return up, down + sum(alone)


# --- The round ---

GROUPS_PER_WORKER: Final = 4
MAX_GROUP_SIZE: Final = 50
"""The largest group. A group is redone if its worker dies, but must be far more work than sending its sum."""


def start(setup: Setup) -> State:
    return State(GlobalModel.fresh(networks.parse(setup.network).spec, setup.seed))


def learn(setup: Setup, state: State, pool: Workers, tick: Callable[[int], None], residuals: ResidualFolder) -> State:
    """Train the next round. `tick` is called with the number of devices in each group that finishes."""
    job = setup.job
    number = state.number + 1
    devices = sampled(setup, number)
    weights = spreads_of_model(state.model.network, state.model.shared)
    try:
        rates = _choose_rates(setup, state.past, weights, devices)
    except BudgetError as error:
        raise SimulationError(f"round {number}: {error}") from error
    base, chain, fetched = send_base(setup, rates.down, state.model, state.chain, number, devices)
    fresh = job.calibrates_steps(number, state.model.profiles, setup.precisions)
    orders = [
        Order(setup, number, index, b"", fresh, pool.processor, recipe, state.codecs.get(index, b""))
        for index, recipe in zip(devices, rates.up, strict=True)
    ]
    answers = []
    shared = pool.share(base)
    for group in _groups(orders, pool.workers):
        left = [state.residuals.get(order.device, 0) for order in group]
        answer = pool.submit(learn_together, shared, group, left, residuals, state.steps)
        answer.add_done_callback(partial(_tick, tick, len(group)))
        answers.append(answer)
    del answer  # otherwise its result would stay in memory
    model, reach, reports = merged(setup, state.model, answers, number)
    optimizer = state.optimizer
    if reports:
        model, optimizer = optimizers.stepped(state.model, model, optimizers.parse(job.optimizer), optimizer)
    if job.private:
        model = with_derived_profiles(model, setup.precisions)
    sent_bytes = {report.device: report.payload_bytes for report in reports}
    loss = _loss(reports, state.loss)
    this_round = MergedRound(rates, weights, reach.mean, loss, *_radio_mj(setup, sent_bytes, fetched))
    return replace(
        state,
        model=model,
        steps=announced_steps(state.model, model) if Recipe.parse(job.recipe).takes_steps else (),
        residuals={**state.residuals, **{report.device: number for report in reports if report.has_residual}},
        loss=(*state.loss, loss),
        up_bytes=(*state.up_bytes, sum(sent_bytes.values())),
        down_bytes=(*state.down_bytes, fetched.total_bytes),
        devices=(*state.devices, len(reports)),
        optimizer=optimizer,
        codecs={**state.codecs, **{report.device: report.codec for report in reports if report.codec}},
        chain=chain,
        past=(*map(_with_first_recipe, state.past), this_round),
    )


def evaluated(setup: Setup, state: State, pictures: int, pool: Workers) -> tuple[State, GlobalModel]:
    """Evaluate the model at every precision. Return the new state and the calibrated copy that was evaluated."""
    model, sent_bytes = calibrated(setup, state.model, state.number, pool)
    data = model.to_bytes()
    slices = test_slices(pictures)
    answers = {
        name: [pool.submit(correct_answers, setup, data, Precision.parse(name), test_slice) for test_slice in slices]
        for name in setup.evaluate
    }
    try:
        marks = {name: np.concatenate([answer.result() for answer in parts]) for name, parts in answers.items()}
    except ExportError as error:
        raise SimulationError(f"round {state.number}: the model cannot be exported for evaluation: {error}") from error
    seen = {name: (*state.accuracy.get(name, ()), float(marks_N.mean())) for name, marks_N in marks.items()}
    if state.number > setup.rounds - setup.last:
        counts = {name: marks_N.astype(int) + state.correct.get(name, 0) for name, marks_N in marks.items()}
        state = replace(state, correct={name: counts_N.tolist() for name, counts_N in counts.items()})
    return replace(state, accuracy=seen, calibration_bytes=sent_bytes), model


def accuracy_before(setup: Setup, pictures: int, pool: Workers) -> dict[str, float]:
    """Evaluate the initial model by precision. It has learned no steps yet, so it is quantized as it is."""
    untrained = replace(setup, method="fp32", attack="")
    state, _ = evaluated(untrained, start(untrained), pictures, pool)
    return {name: accuracy for name, (accuracy,) in state.accuracy.items()}


def calibrated(setup: Setup, model: GlobalModel, number: int, pool: Workers) -> tuple[GlobalModel, int]:
    """Have the devices of round `number` calibrate `model`. Return the result and the bytes that they sent.

    A precision whose steps were learned keeps them and gets moments. Any other is quantized after training: its
    weight steps follow from the weights as they are now, its activation steps from the devices' pictures.
    """
    job = setup.job
    wanted = [Precision.parse(name) for name in setup.evaluate]
    if not job.calibrate_last:  # it would reveal a private run's pictures
        return with_derived_profiles(replace(model, profiles={}), wanted), 0
    learned = set(setup.precisions) if Method.parse(setup.method).learns_steps else set[Precision]()
    model = replace(model, profiles={str(p): model.profiles[str(p)] for p in learned})
    is_fresh = {each: job.calibrates_steps(setup.calibration_round, model.profiles, [each]) for each in wanted}
    answers = []
    for fresh in (False, True):
        orders = [Order(setup, number, index, b"", fresh, pool.processor) for index in sampled(setup, number)]
        for part in _parts([each for each in wanted if is_fresh[each] is fresh]):
            shared = pool.share(_calibration_base(setup, model, part, number))
            answers += [pool.submit(measure_together, shared, group) for group in _groups(orders, pool.workers)]
    measured, _, reports = merged(setup, model, answers, number)
    for precision in wanted:  # a precision that no device could calibrate is evaluated as it is
        measured = measured.with_profile(precision)
    return measured, sum(report.payload_bytes for report in reports)


def sampled(setup: Setup, number: int) -> list[int]:
    """The devices that are available in a round, in ascending order. They are drawn uniformly, as in the papers."""
    drawn = generator(setup.seed, number, "sampling").choice(setup.devices, setup.sampled, replace=False)
    return sorted(int(index) for index in drawn)


def _with_first_recipe(earlier: MergedRound) -> MergedRound:
    """Forget the recipes of the other devices, or checkpoints would grow with devices times rounds."""
    return replace(earlier, rates=replace(earlier.rates, up=earlier.rates.up[:1]))


def _tick(tick: Callable[[int], None], devices: int, _: "Future[Answer]") -> None:
    tick(devices)


def _groups(orders: Sequence[Order], workers: int) -> list[Sequence[Order]]:
    """Split orders into several groups per worker, so that no worker waits long for the last one."""
    size = min(max(len(orders) // (GROUPS_PER_WORKER * workers), 1), MAX_GROUP_SIZE)
    return [orders[start : start + size] for start in range(0, len(orders), size)]


def _parts(precisions: Sequence[Precision]) -> list[Sequence[Precision]]:
    """Split precisions into groups that fit into one payload."""
    return [precisions[start : start + MAX_PROFILES] for start in range(0, len(precisions), MAX_PROFILES)]


def _loss(reports: Iterable[Report], before: Sequence[float]) -> float:
    """Return the mean loss over a round's pictures, or the previous round's loss if no update arrived."""
    pairs = [(report.loss, report.samples) for report in reports]
    samples = sum(count for _, count in pairs)
    return sum(loss * count for loss, count in pairs) / samples if samples else before[-1] if before else 0.0


# --- Evaluating a model at one precision, in the workers ---
# If the exporter supports the precision, ONNX Runtime runs the exported integer file, as on a device. The trainer's
# network evaluates everything else: float activations, 16-bit weights, and `fbq`, which uses different codes.

INTEGER: Final = "integer"
FLOAT: Final = "float"
PICTURES_PER_TASK: Final = 2500
"""Test pictures per task: a quarter of the usual test set, so that several workers can evaluate one precision."""

Marks = npt.NDArray[np.bool_]
"""Whether each test picture was classified correctly."""


def arithmetic_of(method: Method, precision: Precision) -> str:
    """Return `integer` if an exported integer file is evaluated, otherwise `float`."""
    return INTEGER if _is_exported(method, precision) and not precision.is_float else FLOAT


def test_slices(pictures: int) -> list[slice]:
    """Split the test pictures into parts that do not depend on the number of workers."""
    return [slice(start, min(start + PICTURES_PER_TASK, pictures)) for start in range(0, pictures, PICTURES_PER_TASK)]


def correct_answers(setup: Setup, file: bytes, precision: Precision, test_slice: slice) -> Marks:
    """Return which test pictures in `test_slice` the model classifies correctly.

    `file` is a `GlobalModel` file with a calibrated profile for `precision`.
    """
    network = GlobalModel.from_bytes(file)
    test = gather(setup).test
    pictures_NCHW = test.pictures_NCHW[test_slice]
    method = Method.parse(setup.method)
    if _is_exported(method, precision):
        logits_NL = logits(ort.session(to_onnx(network.network, precision, network.tensors(precision))), pictures_NCHW)
    else:
        logits_NL = _of_trainer(network, precision, method, pictures_NCHW)
    labels_N = test.labels_N[test_slice]
    classifier = LinearClassifier((*test.class_names, *map(str, range(len(test.class_names), logits_NL.shape[1]))))
    return np.equal(classifier.decide(logits_NL, None, labels_N).answers_N, labels_N)


def model_file(model: GlobalModel, method: str, classes: tuple[str, ...], name: str) -> bytes:
    """Export a final model at one of the precisions that it was evaluated at."""
    precision = Precision.parse(name)
    if not _is_exported(Method.parse(method), precision):
        raise SimulationError(f"there is no ONNX file of {name} with the method {method}: only PyTorch runs it")
    network = model.network
    tensors = model.tensors(precision)
    unused = [f"unused output {at}" for at in range(len(classes), network.classes)]
    names = (*classes, *unused) if classes else None
    return export_model(
        network, precision, tensors, pictures_NCHW=synthetic(network).pictures_NCHW, metadata={}, class_names=names
    ).model


def _is_exported(method: Method, precision: Precision) -> bool:
    try:
        require_supported(precision)
    except ExportError:
        return False
    return method.base != "fbq"


def _of_trainer(model: GlobalModel, precision: Precision, method: Method, pictures_NCHW: Pictures) -> Float32:
    import torch  # noqa: PLC0415 (takes seconds to load)

    from bitfleet.edge.training.reference import methods, trainer  # noqa: PLC0415
    from bitfleet.edge.training.reference.network import Model  # noqa: PLC0415

    trainer.use_threads(1)
    trained = Model(model.network, (precision,), model.tensors(precision))
    evaluated = methods.method_for(method, trained, seed=0)  # only training uses the seed
    with torch.no_grad():
        parts = [evaluated.logits(trained.own, torch.from_numpy(batch)) for batch in batches(pictures_NCHW)]
    return torch.cat(parts).numpy()


def batches(pictures_NCHW: Pictures) -> Iterator[Pictures]:
    return (pictures_NCHW[start : start + BATCH] for start in range(0, len(pictures_NCHW), BATCH))
