"""A simulated round from scratch: hand the work to groups of devices in the workers, and collect their sums.

    state = learn(setup, state, …)                 every round
    state, calibrated = evaluated(setup, state, …) after each of the last ones

The aggregator's code decides the rates, the base model, the checks, the merge and the optimizer's step, with the
settings of `Setup.job`. Its state machine is left out: it would store every device, task and update in one process,
which takes longer than training a small device. A checkpoint replaces its database.

Training continues from the merged model. Evaluation uses a copy that the same devices have calibrated first, as a
fleet's last round does.
"""

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from bitfleet.aggregator.merge import optimizers
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.planner.bits.choice import MergedRound
from bitfleet.aggregator.planner.bits.policy import BudgetError, spreads_of_model
from bitfleet.aggregator.rounds.merging import announced_steps, with_derived_profiles
from bitfleet.export.errors import ExportError
from bitfleet.protocol import networks
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import MAX_PROFILES, Precision
from bitfleet.simulation import evaluation
from bitfleet.simulation.checkpoint import ResidualFolder, State
from bitfleet.simulation.device import Order
from bitfleet.simulation.downlink import calibration_base, send_base
from bitfleet.simulation.group import Answer, Report, merged
from bitfleet.simulation.group import learn as learn_together
from bitfleet.simulation.group import measure as measure_together
from bitfleet.simulation.pool import Workers
from bitfleet.simulation.rates import decide, radio_mj
from bitfleet.simulation.seeds import generator
from bitfleet.simulation.setup import Setup, SimulationError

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
        rates = decide(setup, state.past, weights, devices)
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
    this_round = MergedRound(rates, weights, reach.mean, loss, *radio_mj(setup, sent_bytes, fetched))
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
    slices = evaluation.test_slices(pictures)
    answers = {
        name: [
            pool.submit(evaluation.correct_answers, setup, data, Precision.parse(name), test_slice, pool.processor)
            for test_slice in slices
        ]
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
            shared = pool.share(calibration_base(setup, model, part, number))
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
