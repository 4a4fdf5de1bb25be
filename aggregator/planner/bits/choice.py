"""Choose the bits per weight that a round sends up and down.

    the job has `rates`           `choose_rates`: its policy decides (`rates`)
    otherwise, in fine-tuning     `coding_by_budgets`: each device's budget decides
      with a metered link         `with_sparse_recipes`
    otherwise, from scratch       the job's recipe, or the `TrainingOption` chosen with a device's precision

`fedaq.FedAq` divides one budget of the whole fleet. In fine-tuning, each device has its own, and most of it goes into
computing. A device therefore sends fewer bits only if that pays for one more of the run's rounds.

Fine-tuning may also train only the centres of filters (`protocol.model.method`), which makes updates smaller.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from math import sqrt
from typing import Any, Final, NamedTuple

import numpy as np

from bitfleet.aggregator.planner.bits.policy import HIGHEST, Downlink, Policy, PolicyInput, Rates, Spreads, prices_of
from bitfleet.aggregator.planner.bits.rates import FIXED
from bitfleet.aggregator.planner.inputs import DeviceState, JobSettings
from bitfleet.protocol import networks
from bitfleet.protocol.codec.base import FALLBACK_RECIPE
from bitfleet.protocol.codec.payload import Content, Header, decode, encode
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.costs.traffic import Channel
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Norm, Role, Tensors
from bitfleet.protocol.model.method import CENTRES_CAPABILITY, Method
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.model.rungs import parse_rung, precision_of
from bitfleet.protocol.networks.resnet import RESNET18

CHANNEL: Final = Channel()


@dataclass(frozen=True, slots=True)
class MergedRound:
    """A finished round of training.

    Attributes:
        weights: the spreads of the model before it.
        updates: those of its updates, averaged over devices.
        loss: the mean training loss.
        up_mj: the modelled radio energy of all updates.
        down_mj: that of the base models.
    """

    rates: Rates
    weights: Spreads
    updates: Spreads
    loss: float
    up_mj: float
    down_mj: float


@dataclass(frozen=True, slots=True)
class NextRound:
    """The round whose rates are chosen.

    Attributes:
        samples: the pictures of each selected device.
        distances_km: the distance of each from the base station.
        fleet_km: that of every device of the fleet.
        rounds_left: including this one; 0 without a limit.
        side_bytes: the sizes of an update and of a whole model, without weights.
    """

    weights: Spreads
    samples: Sequence[int]
    distances_km: Sequence[float]
    fleet_km: Sequence[float]
    rounds_left: int
    side_bytes: tuple[int, int]


def choose_rates(policy: Policy, merged: Sequence[MergedRound], upcoming: NextRound, spent_mj: float) -> Rates:
    """Ask a policy. `spent_mj` includes the energy of rounds that were not merged. Raises BudgetError."""
    total = sum(upcoming.samples)
    last = merged[-1] if merged else None
    seen = PolicyInput(
        number=len(merged) + 1,
        rounds=upcoming.rounds_left and len(merged) + upcoming.rounds_left,
        shares=[count / total for count in upcoming.samples],
        loss=[each.loss for each in merged],
        weights=[*(each.weights for each in merged), upcoming.weights],
        updates=[each.updates for each in merged],
        spent_j=spent_mj / MJ_PER_J,
        last_j=(last.up_mj / MJ_PER_J, last.down_mj / MJ_PER_J) if last else (0.0, 0.0),
        last=last.rates if last else None,
        fleet=len(upcoming.fleet_km),
        prices=prices_of(CHANNEL, upcoming.distances_km, upcoming.fleet_km),
        side_bytes=upcoming.side_bytes,
        decisions=[each.rates for each in merged],
    )
    return policy.rates(seen)


# --- by the budgets of the devices ---


class Bits(NamedTuple):
    """Bits per weight of an update, and of the changes that devices receive."""

    up: float
    down: float


USUAL: Final = Bits(1.0, 2.0)
FEWEST: Final = Bits(0.5, 1.0)
"""Half a bit has four times the squared error of one bit, and a quarter would have nine times."""


AS_ACCURATE_BITS: Final = frozenset({4})
"""The widths of weights at which centres have been measured to be as accurate as all weights. Eight lose a point."""


@dataclass(frozen=True, slots=True)
class RoundCost:
    """What a round costs a device, in joules.

    Attributes:
        training_j: its passes over the pictures.
        reserve_j: what any round may add: a download of the whole model, and the work after the last round.
        up_j: each bit per weight of its update.
        down_j: each bit per weight of the changes that it receives.
    """

    training_j: float
    reserve_j: float
    up_j: float
    down_j: float

    def needed_j(self, bits: Bits) -> float:
        """Return what a device must have left to take part."""
        return self.training_j + self.reserve_j + bits.up * self.up_j

    def rounds_within(self, left_j: float, bits: Bits) -> int:
        spare_j = left_j - self.needed_j(bits)
        if spare_j < 0:
            return 0
        each_j = self.training_j + bits.up * self.up_j + bits.down * self.down_j
        return 1 + int(spare_j / each_j) if each_j else 1


def choices(job: JobSettings) -> list[Bits]:
    """List the bits that a job may use, its own first. Only `eden` can send less than a bit."""
    if job.rates != FIXED:
        return [Bits(HIGHEST, HIGHEST)]  # the policy decides after the devices are selected
    return [USUAL] if job.recipes else list(_choices(job.recipe, job.downlink))


@lru_cache(maxsize=8)
def _choices(recipe: str, downlink: str) -> tuple[Bits, ...]:
    up = Recipe.parse(recipe)
    down = Downlink.parse(downlink)
    if not (up.quantizer == "eden" and down.by_steps and down.recipe.is_seeded):
        return (USUAL,)
    own = Bits(up.rate, down.recipe.rate)
    fewest = Bits(min(own.up, FEWEST.up), min(own.down, FEWEST.down))
    return own, Bits(own.up, fewest.down), fewest


def best(job: JobSettings, cost: RoundCost, left_j: float, rounds_left: int) -> Bits:
    """Return the most bits with which a device takes part in as many rounds as it can."""
    return max(choices(job), key=lambda bits: min(rounds_left, cost.rounds_within(left_j, bits)))


def coding_by_budgets(
    job: JobSettings, names: Sequence[str], limited: Mapping[str, tuple[RoundCost, float]], rounds_left: int
) -> dict[str, Any]:
    """Return a round's coding as it is stored. Empty if all devices afford the job's own bits.

    `limited` has a round's cost and the joules that are left, for the devices with a limit.
    All devices follow one chain of base models, so the downlink has the fewest bits that any of them chose.
    """
    usual = choices(job)[0]
    chosen = {name: best(job, *limited[name], rounds_left) if name in limited else usual for name in names}
    saving = sorted(name for name, bits in chosen.items() if bits != usual)
    if not saving:
        return {}
    up = Recipe.parse(job.recipe)
    downlink = Downlink.parse(job.downlink)
    down = min(bits.down for bits in chosen.values())
    least_up = min(bits.up for bits in chosen.values())
    others = " and others" if len(saving) > 1 else ""
    return {
        "up": {name: str(replace(up, rate=bits.up)) for name, bits in chosen.items()},
        "down": str(replace(downlink, recipe=replace(downlink.recipe, rate=down))),
        "reason": f"bits per weight are {least_up:g} up and {down:g} down, for the budget of {saving[0]}{others}",
    }


# --- sparse updates and steps for metered links: a few directions of each layer (`protocol.codec.klt`) ---
# They are for runs that must train all weights, as when an agent lacks `centres`. Updates of centres are small already.
# Updates have error feedback. Without it they are smaller, but a fleet that reads digits loses about five points.


QUANTIZER: Final = "klt"
LEAST_PARAMETERS: Final = 3_000_000
"""Half of a MobileNetV2's update are values per channel, which stay. A step that saves bytes there costs accuracy."""
UPDATE_STEP: Final = 6.0
"""The codec's step for a `learning_rate` of 1, in units of the weights' root mean square, which updates grow with."""
FEW_BITS_FACTOR: Final = 1.5
"""Weights of fewer than eight bits are trained at a higher rate."""
DOWNLINK_SHARE: Final = 0.5
"""The mean of several updates is smaller than each, so it needs a finer step."""


def should_send_sparse(job: JobSettings, devices: Sequence[DeviceState]) -> bool:
    """Whether a round has a metered device, and the owner has left the coding to bitfleet.

    Robust merge rules compare updates with each other, so they need all in one coding.
    """
    is_suitable = job.network.parameters >= LEAST_PARAMETERS and job.averages_updates
    return job.has_default_coding and is_suitable and any(row.info.metered_mb_per_month for row in devices)


def with_sparse_recipes(coding: Mapping[str, Any], job: JobSettings, rung: str, start: Tensors) -> dict[str, Any]:
    """Return a round's stored coding with a recipe for metered devices. All devices follow one chain of steps."""
    step = UPDATE_STEP * job.learning_rate * _typical_weight_size(start)
    if precision_of(parse_rung(rung)).weight_bits < 8:
        step *= FEW_BITS_FACTOR
    return {
        "up": coding.get("up", {}),
        "metered": f"ef+{_recipe_with_step(step)}",
        "down": f"delta:{_recipe_with_step(DOWNLINK_SHARE * step)}",
        "reason": "sparse updates from devices on metered links, and sparse steps to all",
    }


def _recipe_with_step(step: float) -> str:
    """Two digits suffice, within the range that a recipe can have."""
    rounded = float(f"{step:.2g}")
    return str(Recipe(QUANTIZER, rate=min(max(rounded, 1e-8), 1.0)))


def _typical_weight_size(shared: Tensors) -> float:
    """Return the root mean square of the median layer. A mean would follow a few layers, such as the classifier."""
    weights = (values for name, values in shared.items() if name.endswith(f".{Role.WEIGHT}"))
    return sqrt(np.median([np.square(values).mean() for values in weights]))


# --- the weights that train ---


def wants_centres(job: JobSettings, rung: str, *, is_constrained: bool) -> bool:
    """Whether a rung trains only centres if its devices can. `is_constrained` if one has a budget or a metered link."""
    given = Method.parse(job.method)
    if given.centres:
        return True
    is_measured = RESNET18.has_spec(job.architecture) and job.network.norm is Norm.BATCH
    if not (is_measured and given.allows_centres and job.has_default_coding):
        return False
    return is_constrained or precision_of(parse_rung(rung)).weight_bits in AS_ACCURATE_BITS


def all_support_centres(devices: Iterable[DeviceState]) -> bool:
    return all(CENTRES_CAPABILITY in row.info.codecs for row in devices)


# --- training options (recipe and epochs), and the value of the resulting updates to the fleet ---
# The mean of n updates with a relative error ω each is as good as that of n/(1 + ω) exact ones (D. Alistarh et al.,
# "QSGD", NeurIPS 2017, arXiv 1610.02132), and each further epoch on the same pictures adds less, since devices drift
# apart (X. Li et al., "On the Convergence of FedAvg on Non-IID Data", ICLR 2020, arXiv 1907.02189). So an update with e
# epochs is worth
#
#     (1 − DRIFT^e) / (1 + ω)
#
# of a perfect one, which is concave in e and in the bits above one. `POINTS` turns that into accuracy.

DRIFT: Final = 0.5
"""Each epoch is worth half of the one before it: an assumption, not measured."""
POINTS: Final = 0.02
"""Accuracy that the fleet gains from a device of average size with perfect updates: an assumption, not measured."""


@dataclass(frozen=True, slots=True)
class TrainingOption:
    """A recipe and a number of epochs, with the size and the relative squared error of an update."""

    recipe: str
    epochs: int
    payload_bytes: int = 0
    error: float = 0.0

    @property
    def quality(self) -> float:
        """Quality of the device's updates, in [0, 1)."""
        return float(1.0 - DRIFT**self.epochs) / (1.0 + self.error)


def training_options(job: JobSettings, codecs: Collection[str]) -> tuple[TrainingOption, ...]:
    """List each of the job's recipes that a device with these `codecs` supports, with each of its numbers of epochs."""
    usual = TrainingOption(job.recipe, job.epochs)
    if not (job.recipes or job.epoch_choices or job.rounds_per_day or job.fleet_uplink_bytes):
        return (usual,)
    options = []
    for recipe in job.all_recipes:
        if Recipe.parse(recipe).stages <= set(codecs):
            tried = trial(job.architecture, recipe)
            options += [TrainingOption(recipe, epochs, tried.payload_bytes, tried.error) for epochs in job.all_epochs]
    return tuple(options) or (usual,)


def learning_value(training: TrainingOption, samples: int, mean_samples: float) -> float:
    """What the updates of a device with `samples` pictures add to the fleet's accuracy."""
    return POINTS * training.quality * samples / mean_samples if samples and mean_samples else 0.0


_SCALE = 0.01


@dataclass(frozen=True, slots=True)
class Trial:
    """An update's size and the relative squared error of its weights."""

    payload_bytes: int
    error: float


@lru_cache(maxsize=32)
def trial(architecture: str, recipe: str) -> Trial:
    """Estimate size and error before any training, by encoding and decoding an update of Gaussian noise.

    Without error feedback: for `ef+` and `dgc+` this is the loss of one round, most of which later rounds bring back.

    Raises:
        ProtocolError: there is no such network or recipe.
    """
    specs = networks.parse(architecture).tensors(FP32)
    rng = np.random.default_rng(0)
    tensors = {spec.name: np.abs(rng.normal(scale=_SCALE, size=spec.shape)).astype(np.float32) for spec in specs}
    weights = [spec.name for spec in specs if spec.role is Role.WEIGHT]
    for name in weights:
        tensors[name] *= rng.choice(np.array([-1, 1], dtype=np.float32), size=tensors[name].shape)
    header = Header(architecture, str(Recipe.parse(recipe).without_feedback), str(FP32), Content.DELTA, 1)
    try:
        data = encode(header, tensors, rng)
        read = decode(data).tensors
    except ProtocolError:
        if not Recipe.parse(recipe).is_plugin:
            raise
        return trial(architecture, FALLBACK_RECIPE)  # devices use that if the plug-in is missing or fails
    lost = sum(float(((read[name] - tensors[name]) ** 2).sum()) for name in weights)
    return Trial(len(data), lost / sum(float((tensors[name] ** 2).sum()) for name in weights))
