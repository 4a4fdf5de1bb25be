"""Checks the arguments of `simulate`, and turns its options into setups. An option that has no effect is rejected."""

import io
import logging
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, fields, replace
from hashlib import sha256
from os import PathLike, fspath
from pathlib import Path
from typing import Annotated, Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt
from pydantic import Field, NonNegativeInt, TypeAdapter, ValidationError

from bitfleet.aggregator.jobs.presets import PRESETS, Preset
from bitfleet.aggregator.jobs.pretrained.network import CONFIG
from bitfleet.aggregator.models.initial_model import origin_of
from bitfleet.aggregator.planner.bits.fedaq import Best, FedAq, FedAqLayers, FedAqShare
from bitfleet.aggregator.planner.bits.rates import FIXED, policy
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.common.files.outputs import write_output
from bitfleet.common.spelling import spell
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.model import StrPath, path_of
from bitfleet.protocol import networks
from bitfleet.protocol.model.precision import Precision, join, parse_several
from bitfleet.protocol.model.rungs import needs_training
from bitfleet.protocol.privacy import votes
from bitfleet.provisioning.machine import software
from bitfleet.simulation import pretrained
from bitfleet.simulation.checkpoint import create_folder
from bitfleet.simulation.partition import (
    count_clients,
    forget_pictures,
    gather,
    is_own_partition,
    partition_text,
    sources_of,
)
from bitfleet.simulation.pictures import DIGITS, FASHION, digest_of, has_colour
from bitfleet.simulation.samples import FASHION_MNIST
from bitfleet.simulation.setup import TIERS, Setup, SimulationError, Tier

# --- The arguments that `simulate` and `compare` have in common ---

Arrays: TypeAlias = tuple[npt.ArrayLike, npt.ArrayLike]
"""Pictures and their labels."""
Data: TypeAlias = StrPath | Arrays | tuple[Arrays, Arrays]

_SEEDS: Final = Annotated[list[NonNegativeInt], Field(min_length=1)]


def checked(name: str, value: object, kind: Any) -> Any:
    """Convert an argument to the type `kind`."""
    try:
        return TypeAdapter(kind).validate_python(value)
    except ValidationError as error:
        raise SimulationError(f"{name} = {value!r:.80}: {error.errors()[0]['msg'].lower()}") from error


def checked_seeds(seeds: Sequence[int]) -> list[int]:
    return list(dict.fromkeys(checked("seeds", seeds, _SEEDS)))


def checked_workers(workers: int | None) -> int:
    if workers is None:
        return os.cpu_count() or 1
    return checked("workers", workers, NonNegativeInt)


@contextmanager
def working_folder(folder: StrPath | None) -> Iterator[Path]:
    """Yield the folder for checkpoints, or a temporary one. Pictures are read again, since they may have changed."""
    try:
        if folder is None:
            with temporary_folder() as temporary:
                yield temporary
        else:
            yield create_folder(path_of(folder))
    finally:
        forget_pictures()


def source_of(data: Data, folder: Path) -> str:
    """Return a name or a path that workers can read. Arrays become a file in `folder`, named by their content."""
    if isinstance(data, str) and not data.startswith("~"):
        return data  # "./digits" is a folder, and "digits" is the packaged set
    if not isinstance(data, tuple | list):
        return str(path_of(data).absolute())
    archive = io.BytesIO()
    digest = sha256()
    arrays: dict[str, Any] = {}
    try:
        is_split = all(isinstance(part, tuple) for part in data)
        parts: Any = zip(("train", "test"), data, strict=True) if is_split else [("train", data)]
        for split, (pictures, labels) in parts:
            arrays[f"pictures_{split}"] = np.asarray(pictures)
            arrays[f"labels_{split}"] = _as_names(np.asarray(labels))
        np.savez(archive, allow_pickle=False, **arrays)
    except (TypeError, ValueError) as error:
        raise SimulationError(
            f"data: expected a path, (pictures, labels), or such a pair each for training and testing: {error}"
        ) from error
    for array in arrays.values():
        digest.update(f"{array.dtype} {array.shape}".encode() + array.tobytes())
    file = folder.absolute() / f"arrays-{digest.hexdigest()[:12]}.npz"
    if not file.exists():
        write_output(file, archive.getvalue())
    return str(file)


def _as_names(labels: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """A pretrained fleet knows classes by name, and pandas keeps names as objects."""
    return labels.astype(str) if labels.ndim == 1 and labels.dtype.kind in "iubO" else labels


# --- Setups ---

log = logging.getLogger("bitfleet")

SIDE: Final = Annotated[int, Field(ge=8)]
_DERIVED: Final = frozenset({"seed", "own_methods", "once", "clients", "alone", "inputs"})
OPTIONS: Final = {field.name: field.type for field in fields(Setup) if field.name not in _DERIVED} | {"size": SIDE}
SHARED: Final = (TOP, Precision(4, 8))
"""The ends of the range that one training serves. A third rung would make it longer than the other systems'."""


def checked_option(name: str, value: object) -> Any:
    if name not in OPTIONS:
        raise SimulationError(f"{name} is not an option: expected some of {', '.join(OPTIONS)}")
    if name == "partition":
        return partition_text(value)
    if name == "evaluate" and isinstance(value, str):
        value = value.split(",")
    return checked(name, fspath(value) if isinstance(value, PathLike) else value, OPTIONS[name])


def completed_options(tier: Tier, preset: str | None, given: Mapping[str, Any]) -> dict[str, Any]:
    """Add the fields of a `Setup` that follow from the preset and from the data."""
    ways = _preset(preset)
    _require_used_codecs(ways.pretrained_job if tier is Tier.DEFAULT else ways.training_options, given)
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
        return ways.training_options | ({"precision": join(ways.precisions)} if ways.learns_steps else {}) | values
    return values


def trainings_of(preset: Preset, precisions: Sequence[Precision]) -> list[str]:
    """Return the `precision` of each fleet that a quantizing preset needs. Rungs below four bits train alone."""
    if len(preset.precisions) == 1:
        return list(map(str, precisions or preset.precisions))
    together = [each for each in precisions or SHARED if not needs_training(each)]
    alone = [str(each) for each in precisions if needs_training(each)]
    return [join(together), *alone] if together else alone


def tier_network(tier: Tier, source: str, partition: str, size: int) -> str:
    """Return a tier's network, with three channels if the pictures have colour."""
    network = TIERS[tier].network
    side = size or networks.parse(network).input_shape[-1]
    channels = 3 if any(map(has_colour, sources_of(source, partition))) else 1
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


def with_inputs(setup: Setup) -> Setup:
    """Return the setup with the digest of its pictures, its pretrained network and this software."""
    deal = gather(setup)
    clients = deal.names, [len(part) for part in (*deal.parts, *deal.own_tests) if deal.names]
    inputs: list[object] = [software(), digest_of(deal.train, deal.test), deal.train.class_names, clients]
    if setup.start:
        config = Path(setup.start, CONFIG)
        inputs += [origin_of(Path(setup.start)), config.read_bytes() if config.is_file() else b""]
    return replace(setup, inputs=sha256(repr(inputs).encode()).hexdigest()[:12])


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
    if not is_own_partition(partition):
        return {}
    if "data" not in given:
        raise SimulationError("partition: expected data with your own clients")
    fixed = {"devices": count_clients(given["data"], partition), "pictures": 0}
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
