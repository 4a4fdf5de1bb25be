"""A user's bit policy as a `Policy`."""

from collections.abc import Sequence
from dataclasses import dataclass
from numbers import Real

import numpy as np

from bitfleet.aggregator.rates.base import HIGHEST, LOWEST, BudgetError, PolicyInput, Rates, reach_of
from bitfleet.protocol import plugins
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.plugins import Kind, Plugin, PluginError, RoundInfo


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
