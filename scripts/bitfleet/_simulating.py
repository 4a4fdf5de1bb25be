"""Simulate one system, with any settings and several seeds."""

import logging
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, fields, replace
from os import PathLike, fspath
from typing import Any, Final

from aggregator.settings.presets import PRESETS
from bitfleet._own_methods import OwnMethods
from bitfleet._results import Results
from bitfleet.errors import as_error
from bitfleet.methods import BitPolicy, Codec, MergeRule
from bitfleet.model import OnProgress, StrPath
from bitfleet.samples import FASHION_MNIST
from bitfleet.simulation import Setup, SimulationError, default_fleet, forget, run
from bitfleet.simulation._arguments import Data, checked, checked_seeds, checked_workers, source_of, working_folder
from bitfleet.simulation._runs import run_of_outcome
from bitfleet.simulation.comparison import name_of
from bitfleet.simulation.setup import TIERS, Tier
from protocol import networks
from protocol.cli.spelling import spell
from protocol.model.precision import join, parse_several
from protocol.privacy import votes

log = logging.getLogger("bitfleet")

_FASHION: Final = "fashion-mnist"
_OPTIONS: Final = {field.name: field.type for field in fields(Setup) if field.name not in {"seed", "own_methods"}}


def simulate(
    data: Data | None = None,
    *,
    tier: str = "default",
    preset: str | None = None,
    recipe: str | Codec | None = None,
    merge: str | MergeRule | None = None,
    rates: str | BitPolicy | None = None,
    seeds: Sequence[int] = (0,),
    workers: int | None = None,
    cluster: str | None = None,
    device: str = "auto",
    folder: StrPath | None = None,
    fresh: bool = False,
    progress: OnProgress | bool | None = None,
    **options: Any,
) -> Results:
    """Simulate a fleet on this machine or on a cluster. The same seed gives the same results.

    Args:
        data: a folder or any other source that an agent reads, `(pictures, labels)`, or such a pair each for training
            and testing. By default, sample pictures.
        tier: "default" fine-tunes a pretrained network; "f1", "f2", "z", "r" and "smoke" train from scratch.
        preset: a published system, such as "fedzip".
        recipe: how updates are encoded: a name, your own codec, or "file.py:Class".
        merge: how they are merged, likewise.
        rates: the policy that chooses their bits, likewise.
        seeds: one run for each.
        workers: the number of processes; by default, one per core. With 0, a debugger sees your codec.
        cluster: the address of a Dask scheduler, whose workers do the training instead.
        device: "cpu", "cuda", or "auto" for an accelerator if PyTorch has one.
        folder: keeps checkpoints and finished runs, so that the same call resumes. By default, nothing is kept.
        fresh: discard what `folder` has of these runs.
        progress: called as the work goes on. True shows progress as the command does.
        options: the command's other changes to the tier, such as `devices=5` or `evaluate=["W8A8", "W4A8"]`.

    Raises:
        Error: a setting or the pictures are unusable, or your own method has failed.
    """
    chosen = checked("tier", tier, Tier)
    given = {name: _option(name, value) for name, value in options.items() if value is not None}
    methods = {"recipe": recipe, "merge": merge, "rates": rates}
    with as_error(), OwnMethods() as own, working_folder(folder) as place:
        named = {key: own.setting(key, value) for key, value in methods.items() if value is not None}
        if data is not None:
            given["data"] = source_of(data, place)
        given = _completed(chosen, preset, given | named)
        given["own_methods"] = own.fingerprint(*named.values())
        setups = setups_of(TIERS[chosen], checked_seeds(seeds), given)
        if fresh:
            forget(setups, place)
        outcomes = run(setups, place, checked_workers(workers), device, progress, cluster or "", own)
        system = name_of([preset or "", *named.values()]) or chosen.value
        runs = [run_of_outcome(system, outcome, place) for outcome in outcomes]
    document = [outcome.to_json() for outcome in outcomes]
    return Results(f"tier {chosen}: {setups[0].network}", runs, document, outcomes=outcomes)


def _option(name: str, value: object) -> Any:
    if name not in _OPTIONS:
        raise SimulationError(f"{name} is not an option: expected some of {', '.join(_OPTIONS)}")
    if name == "evaluate" and isinstance(value, str):
        value = value.split(",")
    return checked(name, fspath(value) if isinstance(value, PathLike) else value, _OPTIONS[name])


def _completed(tier: Tier, preset: str | None, given: Mapping[str, Any]) -> dict[str, Any]:
    """Add the fields of a `Setup` that follow from the preset and from the data."""
    usual: dict[str, Any] = {}
    if tier is Tier.DEFAULT:
        usual = {"start": TIERS[tier].start, "devices": TIERS[tier].devices}
        if "data" in given:
            usual["pictures"] = 0
        return default_fleet.completed(usual | dict(given), preset)
    if "start" in given:
        raise SimulationError(f"start {given['start']}: expected the tier default with it")
    if "data" not in given and not FASHION_MNIST.is_dir():
        log.warning("Fashion-MNIST is not installed in %s, so this uses handwritten digits", FASHION_MNIST)
        usual = {"data": "digits", "pictures": 0}
    elif given.get("data", _FASHION) != _FASHION:
        usual = {"pictures": 0}
    return _preset(preset) | usual | dict(given)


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
        values["recipe"] = votes.RECIPE
    for name, bound in (("last", "rounds"), ("judged", "rounds"), ("sampled", "devices")):
        if given.get(name) is None:
            values[name] = min(values[name], values[bound])
    try:
        return [replace(Setup(**values), seed=seed) for seed in seeds]
    except ValueError as error:
        raise SimulationError(str(error)) from error


def _preset(name: str | None) -> dict[str, Any]:
    """Return the setup fields that a preset defines."""
    if name is None:
        return {}
    if "," in name:
        raise SimulationError(f"preset {name!r}: expected one; '{spell('compare')}' takes several")
    if name not in PRESETS:
        raise SimulationError(f"preset {name!r}: expected one of {', '.join(PRESETS)}")
    preset = PRESETS[name]
    return preset.ways | ({"precision": join(preset.precisions)} if preset.learns_steps else {})
