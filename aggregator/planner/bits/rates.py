"""Policies that choose the number of bits for each round and direction.

    fixed               the job's recipe and downlink
    feddq:0.01          updates use steps of 0.01, so they need fewer bits as their range shrinks
    adaquantfl:2        2 levels at first, more as the loss falls
    dadaquant:1         1 level at first, doubled whenever the loss stalls; more for devices with more pictures
    fedaq:0.1           bit widths for both directions, within an average of 0.1 joules per round
    fedaq:60%           the same, within 60 % of the energy of 8 bits each way
    fedaq-layers:0.1    `fedaq:0.1` with a separate width for each layer
    best:0.1            steps and error feedback in both directions, within the same kind of budget
    plugin:NAME         a user's policy for updates

Those with a number accept the suffix `+rc` for lossless range coding. Without it, `best` uses rotation instead.
Those without a budget are in this file, and leave the downlink as the job sets it. The others are in `fedaq`.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from math import ceil, log2, sqrt
from numbers import Real
from typing import Final

import numpy as np

from bitfleet.aggregator.planner.bits.fedaq import Best, FedAq, FedAqLayers, FedAqShare
from bitfleet.aggregator.planner.bits.policy import (
    HIGHEST,
    LOWEST,
    BudgetError,
    Policy,
    PolicyInput,
    Rates,
    reach_of,
    step_recipe,
)
from bitfleet.protocol import plugins
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.plugins import Kind, Plugin, PluginError, RoundInfo

FIXED: Final = "fixed"
BY_STEPS: Final = frozenset({"feddq", "best"})
"""Policies whose updates are mostly zeros."""
_FORM: Final = re.compile(r"(?P<name>[a-z-]+)(:(?P<number>\d*\.?\d+(e-?\d+)?))?(?P<coder>\+rc)?")
_SHARE_FORM: Final = re.compile(r"fedaq:(?P<percent>\d{1,3}(\.\d+)?)%(?P<coder>\+rc)?")
_MAX_LEVELS: Final = 255


@dataclass(frozen=True)
class Fixed:
    """Uses the job's recipe and downlink in every round."""

    recipe: str
    downlink: str

    def rates(self, seen: PolicyInput) -> Rates:
        return self.every(seen.devices)

    def every(self, devices: int) -> Rates:
        return Rates((self.recipe,) * devices, self.downlink, f"{self.recipe} up and {self.downlink} down, fixed")


RESOLUTION: Final = 0.01
"""FedDQ's default step, taken from a public implementation."""


@dataclass(frozen=True)
class FedDq:
    """Quantizes updates in steps of `resolution`, so that they need fewer bits as their range shrinks.

    L. Qu, S. Song, C.-Y. Tsui, "FedDQ: Communication-Efficient Federated Learning with Descending Quantization",
    GLOBECOM 2022, arXiv 2110.02291: every tensor gets b = ⌈log2(range/resolution)⌉ bits. Each device works this out
    locally (`protocol.codec.uniform`). We do not enforce a minimum of two bits for ranges below the step.
    """

    resolution: float
    coder: str
    downlink: str

    def rates(self, seen: PolicyInput) -> Rates:
        recipe = step_recipe(self.resolution, self.coder)
        return Rates((recipe,) * seen.devices, self.downlink, f"updates in steps of {self.resolution:g}")


LEVELS: Final = 2
"""AdaQuantFL's default number of levels in the first round."""


@dataclass(frozen=True)
class AdaQuantFl:
    """Adds quantization levels as the loss falls, starting from `levels`.

    D. Jhunjhunwala, A. Gadhikar, G. Joshi, Y. C. Eldar, "Adaptive Quantization of Model Updates for
    Communication-Efficient Federated Learning", ICASSP 2021, arXiv 2102.04487. With s₀ levels in the first round and
    loss F,

        s_k = ⌈ s₀·√(F(w₀)/F(w_k)) ⌉        b_k = ⌈ log2(s_k + 1) ⌉ bits
    """

    levels: int
    coder: str
    downlink: str

    def rates(self, seen: PolicyInput) -> Rates:
        ratio = seen.loss[0] / seen.loss[-1] if seen.loss and seen.loss[-1] > 0 else 1.0
        levels = ceil(self.levels * sqrt(max(ratio, 0.0)))
        reason = f"{levels} levels, because the loss has fallen to 1/{ratio:.3g}"
        return Rates((f"uniform:{bits_of(levels)}{self.coder}",) * seen.devices, self.downlink, reason)


def bits_of(levels: int) -> int:
    """Return the bits needed for `levels` levels and zero, within the limits of `uniform`."""
    return min(HIGHEST, max(LOWEST, ceil(log2(levels + 1))))


FIRST_LEVELS: Final = 1
SMOOTHING: Final = 0.9
PATIENCE: Final = 0.1
"""DAdaQuant's φ, as a fraction of all rounds."""
HORIZON: Final = 50
"""The number of rounds that DAdaQuant assumes if the job has no limit."""


@dataclass(frozen=True)
class DAdaQuant:
    """Doubles the levels whenever the loss stalls, and gives more levels to devices with more pictures.

    R. Hönig, Y. Zhao, R. Mullins, "DAdaQuant: Doubly-adaptive quantization for communication-efficient Federated
    Learning", ICML 2022, arXiv 2111.00465. q starts at `levels` and doubles when the running loss (ψ = 0.9) has not
    fallen for φ rounds, a tenth of all rounds. With shares w of the pictures, device i gets

        q_i = √(a/b)·w_i^(2/3)        a = Σ w_j^(2/3)        b = Σ w_j²/q²
    """

    levels: int
    coder: str
    downlink: str

    def rates(self, seen: PolicyInput) -> Rates:
        levels = doubled(self.levels, seen.loss, max(1, round(PATIENCE * (seen.rounds or HORIZON))))
        own = [bits_of(round(q)) for q in by_share(levels, seen.shares)]
        reason = f"{levels} levels, {min(own)} to {max(own)} bits by how many pictures a device has"
        return Rates(tuple(f"uniform:{bits}{self.coder}" for bits in own), self.downlink, reason)


def doubled(levels: int, loss: Sequence[float], patience: int) -> int:
    """Return the number of levels after rounds with these losses, at most 2⁸ − 1."""
    running: list[float] = []
    changed = 0
    for number, value in enumerate(loss):
        running.append(value if not running else SMOOTHING * running[-1] + (1 - SMOOTHING) * value)
        waited = number - changed
        if waited >= patience and running[number] >= running[number - patience]:
            levels = min(2 * levels, 2**HIGHEST - 1)
            changed = number
    return levels


def by_share(levels: int, shares: Sequence[float]) -> list[float]:
    """Return per-device levels that need fewer bits than `levels` for everyone, at the same total error."""
    a = sum(share ** (2 / 3) for share in shares)
    b = sum(share**2 for share in shares) / levels**2
    return [sqrt(a / b) * share ** (2 / 3) for share in shares]


@dataclass(frozen=True)
class PluginPolicy:
    """Lets a plug-in choose how updates are encoded. If it fails, the job pauses, as with too small a budget."""

    name: str
    downlink: str

    def rates(self, seen: PolicyInput) -> Rates:
        info = RoundInfo(
            number=seen.number,
            rounds=seen.rounds,
            shares=np.array(seen.shares, dtype=np.float64),
            losses=np.array(seen.loss, dtype=np.float64),
            update_ranges=np.array([reach_of(spreads) for spreads in seen.updates], dtype=np.float64),
            spent_j=seen.spent_j,
        )
        try:
            recipes = _recipes(plugins.find(Kind.BIT_POLICY, self.name), info)
        except PluginError as error:
            raise BudgetError(str(error)) from error
        return Rates(recipes, self.downlink, f"{self.name} chose {', '.join(sorted(set(recipes)))}")


def _recipes(plugin: Plugin, info: RoundInfo) -> tuple[str, ...]:
    chosen = plugin.call("bits", info)
    if isinstance(chosen, np.ndarray):
        chosen = chosen.tolist()
    devices = len(info.shares)
    if isinstance(chosen, str) or not isinstance(chosen, Sequence):
        chosen = [chosen] * devices
    if len(chosen) != devices:
        raise plugin.error(f"bits returned {len(chosen)} values: expected one, or one for each of {devices} devices")
    return tuple(_recipe(plugin, choice) for choice in chosen)


def _recipe(plugin: Plugin, choice: object) -> str:
    if isinstance(choice, Real) and float(choice) in range(LOWEST, HIGHEST + 1):
        return f"uniform:{float(choice):.0f}"
    if not isinstance(choice, str):
        raise plugin.error(f"bits returned {choice!r:.48}: expected {LOWEST} to {HIGHEST}, or a recipe")
    try:
        recipe = Recipe.parse(choice)
    except Unsupported as error:
        raise plugin.error(f"bits returned {error}") from error
    if recipe.is_plugin and (problem := plugins.why_missing(Kind.CODEC, recipe.quantizer)):
        raise plugin.error(f"bits returned {recipe}, but {problem}")
    return str(recipe)


def policy(spec: str, recipe: str, downlink: str) -> Policy:
    """Create the policy that `spec` names. The job's `recipe` and `downlink` apply to whatever it does not adapt.

    Raises:
        Unsupported: there is no such policy, or its number is out of bounds.
    """
    match = _FORM.fullmatch(spec)
    number = None if match is None or match["number"] is None else float(match["number"])
    coder = "" if match is None else match["coder"] or ""
    made = _MAKERS[match["name"]](number, coder, downlink) if match and match["name"] in _MAKERS else None
    if spec == FIXED:
        made = Fixed(recipe, downlink)
    elif plugins.SETTING.fullmatch(spec):
        made = PluginPolicy(spec, downlink)
    elif found := _SHARE_FORM.fullmatch(spec):
        share = float(found["percent"]) / 100
        made = FedAqShare(share, found["coder"] or "") if LOWEST / HIGHEST <= share <= 1 else None
    if made is None:
        raise Unsupported(
            f"rates {spec[:48]!r}: expected fixed, feddq:STEP, adaquantfl:LEVELS, dadaquant:LEVELS,"
            " fedaq:JOULES, fedaq:PERCENT%, fedaq-layers:JOULES or best:JOULES, all but the first with +rc if needed;"
            " steps up to 10, levels 1 to 255, joules above 0, percent 12.5 to 100; or plugin:NAME"
        )
    return made


def _feddq(number: float | None, coder: str, downlink: str) -> Policy | None:
    step = RESOLUTION if number is None else number
    return FedDq(step, coder, downlink) if 1e-8 <= step <= 10 else None


def _by_levels(
    made: type[AdaQuantFl | DAdaQuant], usual: int, number: float | None, coder: str, downlink: str
) -> Policy | None:
    levels = usual if number is None else number
    return made(int(levels), coder, downlink) if levels in range(1, _MAX_LEVELS + 1) else None


def _by_budget(made: type[FedAq | FedAqLayers | Best], number: float | None, coder: str, _: str) -> Policy | None:
    return made(number, coder) if number else None


_MAKERS: Final[dict[str, Callable[[float | None, str, str], Policy | None]]] = {
    "feddq": _feddq,
    "adaquantfl": partial(_by_levels, AdaQuantFl, LEVELS),
    "dadaquant": partial(_by_levels, DAdaQuant, FIRST_LEVELS),
    "fedaq": partial(_by_budget, FedAq),
    "fedaq-layers": partial(_by_budget, FedAqLayers),
    "best": partial(_by_budget, Best),
}
