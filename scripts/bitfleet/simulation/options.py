"""Turns the options of `simulate` into setups. An option that would have no effect is rejected."""

import logging
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, fields, replace
from os import PathLike, fspath
from typing import Annotated, Any, Final

from pydantic import Field

from bitfleet.aggregator.jobs.presets import PRESETS, Preset
from bitfleet.aggregator.planner.bits.fedaq import Best, FedAq, FedAqLayers, FedAqShare
from bitfleet.aggregator.planner.bits.rates import FIXED, policy
from bitfleet.common.spelling import spell
from bitfleet.protocol import networks
from bitfleet.protocol.model.precision import join, parse_several
from bitfleet.protocol.privacy import votes
from bitfleet.simulation import clients, pretrained
from bitfleet.simulation.arguments import checked
from bitfleet.simulation.pictures import DIGITS, FASHION, has_colour
from bitfleet.simulation.pretrained_comparison import trainings_of
from bitfleet.simulation.samples import FASHION_MNIST
from bitfleet.simulation.setup import TIERS, Setup, SimulationError, Tier

log = logging.getLogger("bitfleet")

SIDE: Final = Annotated[int, Field(ge=8)]
_DERIVED: Final = frozenset({"seed", "own_methods", "once", "clients", "alone", "inputs"})
OPTIONS: Final = {field.name: field.type for field in fields(Setup) if field.name not in _DERIVED} | {"size": SIDE}


def checked_option(name: str, value: object) -> Any:
    if name not in OPTIONS:
        raise SimulationError(f"{name} is not an option: expected some of {', '.join(OPTIONS)}")
    if name == "partition":
        return clients.partition_text(value)
    if name == "evaluate" and isinstance(value, str):
        value = value.split(",")
    return checked(name, fspath(value) if isinstance(value, PathLike) else value, OPTIONS[name])


def completed(tier: Tier, preset: str | None, given: Mapping[str, Any]) -> dict[str, Any]:
    """Add the fields of a `Setup` that follow from the preset and from the data."""
    ways = _preset(preset)
    _require_used_codecs(ways.pretrained_job if tier is Tier.DEFAULT else ways.ways, given)
    values = dict(given) | _of_own_clients(given)
    if tier is Tier.DEFAULT:
        return _pretrained(preset, values)
    if wrong := sorted(values.keys() & {"start", "training_passes"}):
        raise SimulationError(f"{wrong[0]} {values[wrong[0]]}: expected the tier default with it")
    if values.get("clip", Setup.clip) != Setup.clip and not values.get("private"):
        raise SimulationError(f"clip {values['clip']}: expected private with it")
    if "data" not in values and not FASHION_MNIST.is_dir():
        log.warning("Fashion-MNIST is not installed in %s, so this uses handwritten digits", FASHION_MNIST)
        values["data"] = DIGITS
    if values.get("data", FASHION) != FASHION:
        values.setdefault("pictures", 0)
    size = values.pop("size", 0)
    if "network" not in values:
        values["network"] = tier_network(tier, values.get("data", FASHION), values.get("partition", ""), size)
    elif size:
        raise SimulationError(f"size {size}: expected none with network, which has its own input size")
    if preset:
        return ways.ways | ({"precision": join(ways.precisions)} if ways.learns_steps else {}) | values
    return values


def tier_network(tier: Tier, source: str, partition: str, size: int) -> str:
    """Return a tier's network, with three channels if the pictures have colour."""
    network = TIERS[tier].network
    side = size or networks.parse(network).input_shape[-1]
    channels = 3 if any(map(has_colour, clients.sources_of(source, partition))) else 1
    return re.sub(r"input=\w+", f"input={channels}x{side}x{side}", network)


def setups_of(base: Setup, seeds: Sequence[int], given: Mapping[str, Any]) -> list[Setup]:
    """Make a setup for each seed: apply the given values (unless None) to the tier, and adjust dependent fields."""
    values = asdict(base) | {name: value for name, value in given.items() if value is not None}
    if given.get("evaluate") is None:
        values["evaluate"] = tuple(str(precision) for precision in parse_several(values["precision"]))
    if values["private"]:
        network = networks.parse(values["network"]).spec
        values["network"] = (
            network if "norm=group" in network else re.sub(r"(,codes=|$)", r",norm=group\1", network, count=1)
        )
        if values["recipe"] == base.recipe:
            values["recipe"] = votes.RECIPE
    for name, bound in (("last", "rounds"), ("judged", "rounds"), ("sampled", "devices")):
        if given.get(name) is None:
            values[name] = min(values[name], values[bound])
    try:
        return [replace(Setup(**values), seed=seed) for seed in seeds]
    except ValueError as error:
        raise SimulationError(str(error)) from error


def _pretrained(preset: str | None, given: Mapping[str, Any]) -> dict[str, Any]:
    if "start" in given and "size" in given:
        raise SimulationError("start sets the network and its size: expected no size")
    usual: dict[str, Any] = {"start": TIERS[Tier.DEFAULT].start, "devices": TIERS[Tier.DEFAULT].devices}
    if "data" in given:
        usual["pictures"] = 0
    if preset and PRESETS[preset].precisions and "evaluate" not in given:
        (usual["precision"],) = trainings_of(PRESETS[preset], ())
    return pretrained.completed(usual | dict(given), preset)


def _of_own_clients(given: Mapping[str, Any]) -> dict[str, Any]:
    partition = given.get("partition", "")
    if not clients.is_own(partition):
        return {}
    if "data" not in given:
        raise SimulationError("partition: expected data with your own clients")
    fixed = {"devices": clients.count_clients(given["data"], partition), "pictures": 0}
    for name, value in fixed.items():
        if given.get(name, value) != value:
            raise SimulationError(f"{name} = {given[name]}: expected none, since the partition decides that")
    return fixed


def _require_used_codecs(of_preset: Mapping[str, Any], given: Mapping[str, Any]) -> None:
    """A bit policy replaces the recipe, and one with a budget also the downlink."""
    rates = given.get("rates", of_preset.get("rates", FIXED))
    if rates == FIXED:
        return
    recipe = given.get("recipe") or of_preset.get("recipe", Setup.recipe)
    if "recipe" in given or recipe != Setup.recipe:
        raise SimulationError(
            f"recipe {recipe} would never run, since rates {rates} chooses each round's: expected one"
        )
    has_budget = isinstance(policy(rates, recipe, Setup.downlink), FedAq | FedAqShare | FedAqLayers | Best)
    if has_budget and "downlink" in given:
        raise SimulationError(f"downlink {given['downlink']} would never run, since rates {rates} chooses each round's")


def _preset(name: str | None) -> Preset:
    if name is None:
        return Preset("")
    if "," in name:
        raise SimulationError(f"preset {name!r}: expected one; '{spell('compare')}' takes several")
    if name not in PRESETS:
        raise SimulationError(f"preset {name!r}: expected one of {', '.join(PRESETS)}")
    return PRESETS[name]
