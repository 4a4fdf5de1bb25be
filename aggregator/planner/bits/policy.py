"""The interface of rate policies: their inputs, including the cost of communication, and their decisions."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from math import sqrt
from statistics import fmean
from typing import Final, Protocol, Self

import numpy as np

from bitfleet.protocol.codec.payload import CodedPayload, Content, Header, encode
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.costs.traffic import Channel
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.model.architecture import Architecture, Role, Tensors
from bitfleet.protocol.model.precision import FP32, Float32

LOWEST: Final = 1
HIGHEST: Final = 8
"""The range of bit widths that `uniform` supports."""
FINEST: Final = 1e-8
COARSEST: Final = 10.0
"""The range of step sizes that a recipe allows."""


WHOLE: Final = frozenset({"fp32", "half", "uniform", "step"})
"""The quantizers that suit full models, because they assume nothing about the mean of the values."""
_BY_STEPS: Final = "delta:"


class BudgetError(ValueError):
    """No round can open: the budget is too small, or a plug-in is missing or fails. The message says what is needed."""


@dataclass(frozen=True)
class Downlink:
    """The parsed `downlink` setting. If `by_steps` is true, `recipe` encodes changes instead of full models."""

    recipe: Recipe
    by_steps: bool

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the setting.

        Raises:
            Unsupported: neither a recipe for whole models nor `delta:` and a recipe without error feedback.
        """
        by_steps = text.startswith(_BY_STEPS)
        recipe = Recipe.parse(text.removeprefix(_BY_STEPS))
        if recipe.is_plugin:
            raise Unsupported(f"downlink {text!r}: expected a built-in recipe, which all devices can decode")
        if recipe.feedback or not (by_steps or (recipe.quantizer in WHOLE and not recipe.is_sparse)):
            raise Unsupported(
                f"downlink {text!r}: expected fp32, half, uniform:b, step:s, or delta: and a recipe without ef or dgc"
            )
        return cls(recipe, by_steps)

    @property
    def whole(self) -> Self:
        """This downlink, or `half` if it uses steps."""
        return replace(self, recipe=Recipe.parse("half"), by_steps=False) if self.by_steps else self

    @property
    def stages(self) -> frozenset[str]:
        """The codecs that a device needs. Steps are optional, because a device can download the full state."""
        return Recipe.parse("fp32").stages if self.by_steps else self.recipe.stages

    def __str__(self) -> str:
        return f"{_BY_STEPS * self.by_steps}{self.recipe}"


@dataclass(frozen=True, slots=True)
class Spread:
    """The spread of the values in one weight tensor.

    Attributes:
        reach: maximum minus minimum. For an update, twice the largest magnitude, which is known without decoding.
        rms: root mean square.
    """

    size: int
    reach: float
    rms: float


Spreads = tuple[Spread, ...]
"""One for each weight tensor, in wire order."""


@dataclass(frozen=True, slots=True)
class Prices:
    """Joules per byte in one round: uploaded by each of its devices, and broadcast to all of them.

    The `most_` prices are the worst case, in which all devices are as far away as the fleet's farthest.
    """

    up_j_per_byte: float
    most_up_j_per_byte: float
    down_j_per_byte: float
    most_down_j_per_byte: float


@dataclass(frozen=True, slots=True)
class PolicyInput:
    """The information that a policy has before a round.

    Attributes:
        number: the round's number, counted from 1.
        rounds: the number of planned rounds, or 0 for no limit.
        shares: each selected device's fraction of the pictures; they sum to 1.
        loss: the mean training loss of each round so far, in nats.
        weights: the model's spreads before each round, including this one.
        updates: the mean spreads of the updates in each round so far.
        spent_j: the energy used in all rounds so far.
        last_j: the uplink and downlink energy of the previous round.
        last: the previous decision.
        fleet: the number of devices in the fleet.
        side_bytes: the sizes of an update and of a full model, excluding weights.
        decisions: those of all rounds so far.
    """

    number: int
    rounds: int
    shares: Sequence[float]
    loss: Sequence[float]
    weights: Sequence[Spreads]
    updates: Sequence[Spreads]
    spent_j: float
    last_j: tuple[float, float]
    last: "Rates | None"
    fleet: int
    prices: Prices
    side_bytes: tuple[int, int]
    decisions: "Sequence[Rates]" = ()

    @property
    def devices(self) -> int:
        return len(self.shares)

    @property
    def values(self) -> int:
        return sum(spread.size for spread in self.weights[-1])

    @property
    def bit_j(self) -> tuple[float, float]:
        """The uplink and downlink cost of one more bit per weight, in joules."""
        return self.values / 8 * self.prices.up_j_per_byte, self.values / 8 * self.prices.down_j_per_byte

    def cost_j(self, up: float, down: float) -> float:
        """Return this round's cost in joules, given the uplink and downlink bits per weight."""
        return self._cost_j(self.prices.up_j_per_byte, self.prices.down_j_per_byte, up, down)

    def most_j(self, up: float, down: float) -> float:
        """Return the worst-case `cost_j`, with the farthest devices."""
        return self._cost_j(self.prices.most_up_j_per_byte, self.prices.most_down_j_per_byte, up, down)

    def _cost_j(self, up_j_per_byte: float, down_j_per_byte: float, up: float, down: float) -> float:
        up_side, down_side = self.side_bytes
        return up_j_per_byte * (up_side + up * self.values / 8) + down_j_per_byte * (down_side + down * self.values / 8)


@dataclass(frozen=True, slots=True)
class Rates:
    """How one round is coded, and why.

    Attributes:
        up: recipe of each device's update, in the order of `PolicyInput.shares`.
        down: the text of a `Downlink`.
        reason: a sentence with the figures that it is based on.
        up_step: the step of updates, if they have one, for the next decision.
    """

    up: tuple[str, ...]
    down: str
    reason: str
    up_step: float = 0.0


class Policy(Protocol):
    """A stateless rule, so that a restart does not change any decision."""

    def rates(self, seen: PolicyInput) -> Rates:
        """Choose a round's encoding; raise BudgetError if nothing fits the budget."""
        ...


def step_recipe(step: float, coder: str, feedback: str = "") -> str:
    """Return the canonical recipe for a step size, clamped to the allowed range."""
    step = min(COARSEST, max(FINEST, step))
    return str(Recipe.parse(f"{feedback}step:{step:.8f}{coder}"))


def spreads_of_model(network: Architecture, shared: Tensors) -> Spreads:
    specs = (spec for spec in network.tensors(FP32) if spec.role is Role.WEIGHT)
    return tuple(_spread(shared[spec.name]) for spec in specs)


class Reach:
    """Collects the spreads of a round's updates."""

    def __init__(self) -> None:
        self.spreads: list[Spreads] = []

    def add(self, update: CodedPayload) -> None:
        """Add an update, unless it has no weights."""
        if update.header.layout.weights:
            self.spreads.append(_spreads_of_update(update))

    def merge(self, other: "Reach") -> None:
        """Add the updates of `other`. The order does not affect the result."""
        self.spreads += other.spreads

    @property
    def mean(self) -> Spreads:
        """Mean spread of each weight tensor over the updates; empty without any."""
        return tuple(
            Spread(parts[0].size, fmean(part.reach for part in parts), fmean(part.rms for part in parts))
            for parts in zip(*self.spreads, strict=True)
        )


def reach_of(spreads: Spreads) -> float:
    """Return the range of a single tensor that would have the same mean squared error at any bit width."""
    return _weighted((spread.size, spread.reach) for spread in spreads)


def rms_of(spreads: Spreads) -> float:
    """Root mean square of all weights."""
    return _weighted((spread.size, spread.rms) for spread in spreads)


def to_plain(spreads: Spreads) -> list[list[float]]:
    return [[spread.size, spread.reach, spread.rms] for spread in spreads]


def from_plain(rows: Iterable[Sequence[float]]) -> Spreads:
    return tuple(Spread(int(size), float(reach), float(rms)) for size, reach, rms in rows)


def _spreads_of_update(update: CodedPayload) -> Spreads:
    weights = update.weights
    found = ((spec.size, weights[spec.name]) for spec in update.header.layout.weights)
    return tuple(Spread(size, 2.0 * coded.peak(), coded.norm() / sqrt(size)) for size, coded in found)


def _spread(values: Float32) -> Spread:
    low = float(values.min())
    high = float(values.max())
    return Spread(values.size, high - low, float(np.sqrt(np.square(values, dtype=np.float64).mean())))


def _weighted(pairs: Iterable[tuple[int, float]]) -> float:
    pairs = list(pairs)
    total = sum(size for size, _ in pairs)
    return sqrt(sum(size * value**2 for size, value in pairs) / total) if total else 0.0


_J_PER_MJ = 1e-3


def prices_of(channel: Channel, distances_km: Sequence[float], fleet_km: Iterable[float]) -> Prices:
    """Return the prices of a round with devices at `distances_km`. `fleet_km` lists the distances of all devices."""
    farthest_km = max(fleet_km)
    return Prices(
        up_j_per_byte=_J_PER_MJ * sum(channel.up_mj(1.0, distance) for distance in distances_km),
        most_up_j_per_byte=_J_PER_MJ * len(distances_km) * channel.up_mj(1.0, farthest_km),
        down_j_per_byte=_J_PER_MJ * channel.down_mj(1.0, distances_km),
        most_down_j_per_byte=_J_PER_MJ * channel.down_mj(1.0, [farthest_km]),
    )


@lru_cache(maxsize=16)
def side_bytes(architecture: str, precision: str, pictures: int) -> tuple[int, int]:
    """Largest size of an update and of a whole model without the codes of `uniform`, in bytes."""
    return (
        _overhead_bytes(Header(architecture, "uniform:1", precision, Content.DELTA, pictures)),
        _overhead_bytes(Header(architecture, "uniform:1", precision, Content.WEIGHTS, 0)),
    )


def _overhead_bytes(header: Header) -> int:
    weights = header.layout.weights
    zeros = {spec.name: np.zeros(spec.shape, dtype=np.float32) for spec in header.specs}
    whole = len(encode(header, zeros, np.random.default_rng(0)))
    codes = sum(spec.size for spec in weights) // 8
    return whole - codes + len(weights)  # each tensor may need a byte of padding at another width
