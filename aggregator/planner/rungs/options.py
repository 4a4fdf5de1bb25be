"""A device's options, with their daily cost and their gain for the fleet.

Latency limits apply to measured latencies, and to precisions that are all but certain to be too slow.
The energy of updates counts only if the job sets the rounds per day.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, lru_cache, partial
from math import prod
from typing import Any, Final

from bitfleet.aggregator.planner import budgets, capabilities
from bitfleet.aggregator.planner.bits.choice import TrainingOption, learning_value
from bitfleet.aggregator.planner.inputs import DeviceState, JobSettings
from bitfleet.aggregator.planner.rungs import measurements
from bitfleet.aggregator.planner.rungs.measurements import inferences
from bitfleet.aggregator.planner.rungs.reasons import PREPARING, Code
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.costs.cost_model import (
    ENGINE_STEP,
    Inference,
    Source,
    pytorch_inferences,
    relative_size,
    relative_time,
    speed_up,
    training_work,
    weighted_multiply_adds,
)
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.costs.energy import MJ_PER_J, backbone_bytes, model_bytes
from bitfleet.protocol.costs.limits import DOWNLOADS, ENERGY, LATENCY, MEMORY, Limits
from bitfleet.protocol.costs.training_memory import ENGINE
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import RungNamer, network_of, parse_rung

_CLEARLY_SLOWER: Final = 1.5
"""A rung that is predicted to take this many times the limit is not worth a trial. Predictions err by a quarter."""


EQUAL: Final = 0.05
"""Values within this fraction count as equal, because repeated measurements differ by that much."""

PRIOR_FP32: Final = 0.9
"""The baseline before any evaluation. It applies to all precisions, so it does not affect decisions."""
UNIT: Final = 1e-4
"""The minimum advantage of a wider precision: 0.01 points, or one in 10,000 held-out pictures."""


Uplink = Callable[[int], float]
"""Payload bytes → millijoules of the device's radio."""
UNPACKED_BYTES: Final = 1
"""Bytes per weight in the runtime, which unpacks weights to int8 when it loads a model."""
_FROZEN_COPIES: Final = 12
"""What the agent and its worker take while they load a transformer, in sizes of its file (`scripts/bench/dinov2`)."""
FLOAT_BYTES: Final = 4


def uncounted(payload_bytes: int) -> float:  # noqa: ARG001 (an `Uplink`)
    return 0.0


@dataclass(frozen=True, slots=True)
class Expected:
    """An accuracy in [0, 1], and whether it is `rated` or `prior`."""

    accuracy: float
    source: str


@dataclass(frozen=True)
class Previous:
    """A device's last decision, with the limits and daily inferences that it was based on."""

    precision: str
    recipe: str
    epochs: int
    limits: Limits
    inferences_per_day: int


@dataclass(frozen=True)
class Member:
    """The inputs for one device.

    Attributes:
        precisions: the allowed precisions that it can run, best first; at least one.
        costs: plausible measurements of the energy per inference in mJ, by precision.
        latency_ms: measured latency, by precision.
        samples: its number of pictures, or 0 if it does not train.
        training_mj: the energy per picture and epoch in its last training; None if it never trained.
        training_source: the source of `training_mj`.
        training_options: its possible recipes and epochs, the default first; at least one.
        doubts: the reasons why measurements were ignored.
        processor: the board or processor name that it reports.
        kernels: its native kernels for low-bit weights (`Birth.kernels`).
        has_engine: whether it trains with the engine, and not with PyTorch.
        modelled_mj: the energy per inference that it derived from processor time, by precision.
        backends: the provider and threads that these figures are for, by precision.
        has_upkeep: whether its budget pays for more than its options, such as the idle agent.
        download_bytes: on a metered link, the monthly downloads and feature sums that keep each rung up to date.
        outgrown: the precisions that it has left because their cost rose above its present budget.
        idle: the parts of its day that no precision changes. Its energy limit is for the whole day.
        reading_mj: what a picture takes besides the network, by precision.
        paces_itself: whether it is a camera that looks less often rather than exceed its budget.
        has_settled: whether its last choice left it over its budget.
        pinned: the precision that it gets whatever its limits, if any.
        worse: the precisions that have measured a lower accuracy than the one that it runs.
    """

    name: str
    precisions: tuple[Precision, ...]
    inferences_per_day: int
    limits: Limits = field(default_factory=Limits)
    costs: Mapping[str, float] = field(default_factory=dict)
    latency_ms: Mapping[str, float] = field(default_factory=dict)
    samples: int = 0
    training_mj: float | None = None
    training_source: Source = Source.PREDICTED
    training_options: tuple[TrainingOption, ...] = (TrainingOption("", 0),)
    previous: Previous | None = None
    doubts: tuple[str, ...] = ()
    processor: str = ""
    kernels: str = ""
    has_engine: bool = False
    modelled_mj: Mapping[str, float] = field(default_factory=dict)
    backends: Mapping[str, str] = field(default_factory=dict)
    has_upkeep: bool = False
    download_bytes: Mapping[str, int] = field(default_factory=dict)
    outgrown: Sequence[str] = ()
    idle: Day = field(default_factory=Day)
    reading_mj: Mapping[str, float] = field(default_factory=dict)
    paces_itself: bool = False
    has_settled: bool = False
    pinned: str = ""
    worse: Collection[str] = ()


def member_of(job: JobSettings, device: DeviceState, operators_training_j: float | None = None) -> Member:
    """Describe a device, so far without precisions. `operators_training_j` is its training budget, if one was set."""
    info = device.info
    last = device.choice
    limits = budgets.limits_of(device)
    training_j = operators_training_j
    if training_j is None:
        training_j = info.training_budget_j_per_day or MAINS_J_PER_DAY
    saves_energy = limits.j_per_day is not None or training_j < MAINS_J_PER_DAY or bool(job.fleet_j_per_day)
    chosen = measurements.choices(info, saves_energy=saves_energy)
    costs = measurements.costs_with(info, info.costs, chosen)
    backends = {at: str(chosen[at]) for at in chosen}
    # Another backend may well take a tenth of the energy.
    comparable_mj = {at: mj for at, mj in last.history_mj.items() if last.backends.get(at) == backends.get(at)}
    believed = measurements.filter_measurements(costs, comparable_mj, job.rung_name)
    is_passing = last.code in {*PREPARING, Code.FIXED_EXCEEDS, Code.PINNED_EXCEEDS}
    return Member(
        name=device.id,
        precisions=(),
        inferences_per_day=budgets.pictures_per_day(device),
        limits=limits,
        costs=believed.energy_mj,
        latency_ms=measurements.latencies(costs),
        samples=info.samples if capabilities.trains_everything(job, device) else 0,
        previous=_previous(device),
        doubts=believed.doubts,
        processor=info.processor,
        kernels=info.kernels,
        has_engine=ENGINE in info.codecs,
        # Agents without the capability `rungs` count the time that they wait for a core.
        modelled_mj=measurements.modelled(costs) if capabilities.knows_rungs(device) else {},
        backends=backends,
        has_upkeep=budgets.keeps_budget(device),
        outgrown=[name for name in last.outgrown if name != device.precision and has_same_budget(device)],
        idle=budgets.idle_day(device),
        paces_itself=budgets.paces_itself(device),
        has_settled=not is_passing and last.is_over_budget(device.precision),
    )


def has_same_budget(device: DeviceState) -> bool:
    """Whether its last choice was made for the budget that it has now."""
    return device.choice.budget == str(budgets.budget_of(device))


def _previous(device: DeviceState) -> Previous | None:
    choice = device.choice
    if not device.precision or choice.limits is None:
        return None
    limits = replace(Limits.from_names(choice.limits), j_per_day=choice.limit_j)
    return Previous(device.precision, choice.recipe, choice.epochs, limits, choice.inferences_per_day)


@dataclass(frozen=True)
class Common:
    """The inputs that all devices share.

    Attributes:
        accuracy: expected accuracy, by precision.
        rounds_per_day: the rounds that budgets must cover. With 0, they cover only inference.
        mean_samples: the mean number of pictures of the devices that train.
        uplink_mj: returns the energy needed to send a number of bytes.
        j_per_day: the energy limit of the whole fleet, if any.
        uplink_bytes: the limit on the total size of a round's updates, if any.
        least: the minimum number of devices, by precision.
        tie: if nothing fits, options that exceed the limits by this fraction more count as equally close.
        beats: the precisions that have measured a lower accuracy than a precision, by its name.
    """

    network: Architecture
    accuracy: Mapping[str, Expected]
    rounds_per_day: float = 0.0
    mean_samples: float = 0.0
    uplink_mj: Uplink = uncounted
    j_per_day: float | None = None
    uplink_bytes: float | None = None
    least: Mapping[str, int] = field(default_factory=dict)
    tie: float = EQUAL
    named: RungNamer = str
    beats: Mapping[str, Collection[str]] = field(default_factory=dict)

    @cached_property
    def relative_times(self) -> Callable[[str], dict[str, float]]:
        """Maps a device's kernels to each precision's latency relative to W8A8."""
        return cache(partial(_by_rung, relative_time, self.network, tuple(self.accuracy)))

    @cached_property
    def _speed_up(self) -> Callable[[str], float]:
        return cache(partial(speed_up, self.network))

    @cached_property
    def _work(self) -> Callable[[str], int]:
        return cache(lambda processor: weighted_multiply_adds(board_of(processor), self.network))

    def inferences(self, member: Member) -> dict[str, Inference]:
        """Return the cost of an inference on a device, by precision."""
        relative = self.relative_times(member.kernels)
        return inferences(
            member.processor,
            member.costs,
            member.latency_ms,
            relative,
            self._work(member.processor),
            member.modelled_mj,
            kernel_speed_up=self._speed_up(member.kernels),
        )

    @cached_property
    def arithmetic(self) -> dict[str, float]:
        """Each rung's multiplications, relative to those at the network's own input size."""
        whole = self.network.multiply_adds
        return {name: network_of(parse_rung(name), self.network).multiply_adds / whole for name in self.accuracy}

    @cached_property
    def relative_sizes(self) -> dict[str, float]:
        """What each rung's input size alone does to its latency."""
        return _by_rung(_relative_size, self.network, tuple(self.accuracy))

    @cached_property
    def file_bytes(self) -> dict[str, int]:
        """Without the classifier: a rung's file has only the few outputs that are in use."""
        return _by_rung(backbone_bytes, self.network, tuple(self.accuracy))

    @cached_property
    def memory_bytes(self) -> dict[str, int]:
        return _by_rung(memory_bytes, self.network, tuple(self.accuracy))

    @cached_property
    def _training_work(self) -> float:
        return training_work(self.network)

    def predicted_training_mj(self, processor: str, *, has_engine: bool = False) -> float:
        """Predict the training energy per picture and epoch for a device that has never trained."""
        board = board_of(processor)
        seconds = pytorch_inferences(board) * self._training_work / board.multiply_adds_per_s
        return seconds * (ENGINE_STEP if has_engine else 1) * board.core_w * MJ_PER_J


@lru_cache(maxsize=64)  # each device's message asks again
def _by_rung(figure: Callable[..., Any], network: Architecture, rungs: tuple[str, ...], *more: str) -> dict[str, Any]:
    return {name: figure(network, parse_rung(name), *more) for name in rungs}


def _relative_size(network: Architecture, rung: Precision) -> float:
    return relative_size(network, network_of(rung, network))


@dataclass(frozen=True, slots=True)
class Option:
    """A precision, recipe and number of epochs for one device, with their day and expected accuracy."""

    precision: Precision
    training: TrainingOption
    inference: Inference
    day: Day
    latency_ms: float | None
    memory_bytes: int
    accuracy: Expected
    learning: float
    download_bytes: int | None = None
    named: RungNamer = field(default=str, compare=False, repr=False)
    beats: Collection[str] = ()
    """The precisions that have measured a lower accuracy."""

    @property
    def energy_mj(self) -> float:
        return self.inference.energy_mj

    @property
    def source(self) -> Source:
        return self.inference.source

    @property
    def j_per_day(self) -> float:
        """Without reading and idling, which `day` has too."""
        return self.day.network.joules + self.day.learning.joules + self.day.training.joules

    @property
    def gain(self) -> float:
        """The device's expected accuracy, plus its updates' contribution to the fleet's accuracy."""
        return self.accuracy.accuracy + self.learning

    @property
    def needs(self) -> dict[str, float | None]:
        return {
            ENERGY: self.day.total_j,
            LATENCY: self.latency_ms,
            MEMORY: self.memory_bytes,
            DOWNLOADS: self.download_bytes,
        }


def options_of(common: Common, member: Member) -> list[Option]:
    """Combine each of a device's precisions, best first, with each of its recipes and epochs."""
    found = common.inferences(member)
    training_mj = member.training_mj
    if training_mj is None:
        training_mj = common.predicted_training_mj(member.processor, has_engine=member.has_engine)
    return [
        _option(common, member, precision, training, found[str(precision)], training_mj)
        for precision in member.precisions
        for training in member.training_options
    ]


def _option(
    common: Common,
    member: Member,
    precision: Precision,
    training: TrainingOption,
    inference: Inference,
    training_mj: float,
) -> Option:
    name = str(precision)
    rounds = common.rounds_per_day if member.samples else 0.0
    reading_mj = member.reading_mj.get(name, 0.0)
    day = replace(
        member.idle.with_pictures(member.inferences_per_day, reading_mj, inference.energy_mj, inference.source),
        learning=Part(rounds * common.uplink_mj(training.payload_bytes) / MJ_PER_J if rounds else 0.0),
        training=Part(rounds * training_mj * member.samples * training.epochs / MJ_PER_J, member.training_source),
    )
    return Option(
        precision=precision,
        training=training,
        inference=inference,
        day=day,
        latency_ms=_latency_ms(common, member, name),
        memory_bytes=common.memory_bytes[name],
        accuracy=common.accuracy[name],
        learning=learning_value(training, member.samples, common.mean_samples),
        download_bytes=member.download_bytes.get(name),
        named=common.named,
        beats=common.beats.get(name, ()),
    )


def _latency_ms(common: Common, member: Member, name: str) -> float | None:
    """Return the measured latency, or a prediction if the timing of a faster precision rules this one out."""
    limit_ms = member.limits.latency_ms
    if name in member.latency_ms or limit_ms is None:
        return member.latency_ms.get(name)
    relative = common.relative_times(member.kernels)
    too_slow_ms = []
    for other, time_ms in member.latency_ms.items():
        if other in relative and relative[other] < relative[name]:
            scaled_ms = time_ms * relative[name] / relative[other]
            if time_ms > limit_ms or scaled_ms > _CLEARLY_SLOWER * limit_ms:
                too_slow_ms.append(scaled_ms)
    return min(too_slow_ms, default=None)


def memory_bytes(network: Architecture, precision: Precision) -> int:
    """Memory of the runtime: the file, the unpacked weights, and the two largest activations."""
    if network.is_frozen:
        return _FROZEN_COPIES * model_bytes(network, precision)
    integer = precision.activation_bits <= 8
    network = network_of(precision, network)
    weights = sum(prod(layer.weight_shape) for layer in network.layers if layer.weight_shape is not None)
    largest = sorted(prod(layer.out_shape) for layer in network.layers)[-2:]
    size = UNPACKED_BYTES if integer else FLOAT_BYTES
    return model_bytes(network, precision) + size * (weights + sum(largest))


# --- hysteresis ---

STAY: Final = 0.001
"""The bonus of a device's current option: a tenth of a point of accuracy.

A new model has to be downloaded, tested and loaded, and the inputs are noisy: energy varies by a few percent and
accuracy by a tenth of a point. So a change must gain more than `STAY` and, if it uses more energy, leave `ROOM` of the
budget unused. Neither rule applies after a device's limits or daily inferences change, which must take effect
immediately.
"""
ROOM: Final = 0.05


def standing(member: Member) -> Previous | None:
    """The last decision, if the limits and inferences that it was based on have not changed."""
    last = member.previous
    if last is None or (last.limits, last.inferences_per_day) != (member.limits, member.inferences_per_day):
        return None
    return last


def same(option: Option, last: Previous) -> bool:
    training = option.training
    return (str(option.precision), training.recipe, training.epochs) == (last.precision, last.recipe, last.epochs)


def bonus(option: Option, last: Previous | None) -> float:
    """Return the bonus for keeping the last decision. It is halved if only the recipe or epochs change."""
    if last is None or str(option.precision) != last.precision:
        return 0.0
    return STAY if same(option, last) else STAY / 2


def has_room(option: Option, now: Option | None, limits: Limits) -> bool:
    """Return whether a change from `now` to `option` costs no more energy, or leaves `ROOM` of what idling leaves."""
    if now is None or limits.j_per_day is None or option.day.work_j <= now.day.work_j:
        return True
    return option.day.work_j <= (1 - ROOM) * (limits.j_per_day - option.day.waiting_j)


RETURN_ROOM: Final = 0.2
"""The share of its budget that a device must have to spare before it returns to a precision that it has outgrown.
Timings on a busy board, and daily counts of pictures, vary by about a tenth in either direction."""


def cautious_needs(member: Member, option: Option) -> dict[str, float | None]:
    """Return an option's needs, with `RETURN_ROOM` if the device has outgrown it."""
    if str(option.precision) not in member.outgrown:
        return option.needs
    return option.needs | {ENERGY: option.day.waiting_j + option.day.work_j / (1 - RETURN_ROOM)}
