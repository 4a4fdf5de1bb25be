"""Compare published systems and the caller's own on the same pictures: a loop over `simulate`."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from math import sqrt
from pathlib import Path
from shutil import copytree
from typing import Any, Final

import numpy as np
from pydantic import PositiveFloat, PositiveInt

from bitfleet.aggregator.jobs.presets import PRESETS, Preset
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.common.number_formats import plural
from bitfleet.common.terminal import say
from bitfleet.datasets.dataset import Labels
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.errors import as_error
from bitfleet.model import OnProgress, StrPath, path_of
from bitfleet.protocol import networks
from bitfleet.protocol.model.precision import Precision, join
from bitfleet.protocol.model.rungs import typed_precision
from bitfleet.results import Results, summary_of
from bitfleet.simulating import Study, System
from bitfleet.simulation.fine_tuning import PIXELS
from bitfleet.simulation.options import (
    OPTIONS,
    SIDE,
    Data,
    checked,
    checked_seeds,
    checked_workers,
    source_of,
    tier_network,
    trainings_of,
    working_folder,
)
from bitfleet.simulation.partition import (
    class_count,
    count_clients,
    gather,
    is_own_partition,
    load_both,
    partition_text,
    sources_of,
)
from bitfleet.simulation.pictures import has_colour, some_sides
from bitfleet.simulation.samples import write_samples
from bitfleet.simulation.setup import Setup, SimulationError, Tier
from bitfleet.simulation.summary import ALONE, DEFAULT, PLAIN, TOGETHER, SystemResult

PUBLISHED: Final = ("fbq", "qrfl", "oqfl", "fedaq", "fedzip")
LAST: Final = 5
"""From scratch, accuracy is the mean of this many final rounds."""
PER_DEVICE: Final = 64
"""By default, a device has at least this many pictures."""
DIGIT_PIXELS: Final = 32
"""The size of the sample digits. Enlarging them would only take longer."""
_OF_ONE_SYSTEM: Final = ("preset", "recipe", "rates")
_OF_ALL_SYSTEMS: Final = ("data", "tier")
SIDES: Final = (16, 128)
"""Larger pictures are scaled down: a network from scratch gains nothing by them, and takes far longer."""
SMALL_STEM: Final = 48
"""Up to this side, the first layer keeps the resolution, as is usual on CIFAR-10."""


@dataclass(frozen=True)
class FromScratch:
    """The options that imply training from scratch if no tier is given, and their defaults."""

    width: PositiveFloat = 0.125
    sampled: PositiveInt | None = None
    rounds: PositiveInt = 20
    epochs: PositiveInt = 3
    learning_rate: PositiveFloat = 0.05


def compare(
    data: Data | None = None,
    *,
    presets: Sequence[str] = PUBLISHED,
    own: Mapping[str, Mapping[str, object]] | None = None,
    precisions: Sequence[str] = (),
    seeds: Sequence[int] = (0,),
    baselines: bool = False,
    devices: int | None = None,
    start: StrPath | None = None,
    size: int | None = None,
    scratch: bool = False,
    workers: int | None = None,
    cluster: str | None = None,
    device: str = "cpu",
    folder: StrPath | None = None,
    fresh: bool = False,
    progress: OnProgress | bool | None = None,
    **options: Any,
) -> Results:
    """Simulate published systems and your own, and compare them with plain averaging and the defaults.

    Args:
        data: as for `simulate`.
        presets: the published systems.
        own: your systems by name, each with any options of `simulate`, such as `recipe`, `precision` or `optimizer`.
            Their other settings are the defaults; from scratch, those of plain averaging.
        precisions: run the presets that quantize at these instead of their own.
        seeds: one run of each system for each.
        baselines: also train each client alone, and on all data in one place, as plain averaging does.
        devices: by default 3, or up to 10 from scratch.
        start: another pretrained network, at its own input size.
        size: the pixels of a side. By default 96, or the data's from scratch.
        scratch: train a narrow ResNet18 from scratch instead.
        workers: the number of processes; by default, one per core.
        cluster: the address of a Dask scheduler, whose workers do the training instead.
        device: "cpu", "cuda" or "auto".
        folder: keeps finished runs, so that the same call resumes. By default, nothing is kept.
        fresh: discard what `folder` has of these runs.
        progress: called as the work goes on. True shows progress as the command does.
        options: options of `simulate` for all systems, such as `partition` or `tier`. Without a tier, `width`,
            `sampled`, `rounds`, `epochs` and `learning_rate` imply `scratch`.

    Raises:
        Error: a setting or the pictures are unusable, or your own method has failed.
    """
    given = {"devices": devices, "start": start and path_of(start), "size": size, **options}
    shared = {name: value for name, value in given.items() if value is not None}
    if wrong := [name for name in _OF_ONE_SYSTEM if name in shared]:
        raise SimulationError(f"{wrong[0]} would replace that of every system: expected it in one of own")
    names = checked("presets", presets, list[str])
    own_systems = list(_own_systems(checked("own", own or {}, dict[str, dict[str, Any]])))
    with as_error(), working_folder(folder) as place:
        wanted = [typed_precision(name) for name in checked("precisions", precisions, list[str])]
        if data is None:
            data = _samples(place)
            if shared.keys().isdisjoint({"start", "network"}):
                shared.setdefault("size", DIGIT_PIXELS)
        shared["data"] = source_of(data, place)
        if _is_from_scratch(shared, scratch=scratch):
            systems = _from_scratch(shared, names, wanted, own_systems)
        else:
            systems = _pretrained(shared, names, wanted, own_systems)
        study = Study(checked_seeds(seeds), place, checked_workers(workers), cluster or "", device, fresh, progress)
        plain, *_ = [study.check(system) for system in systems]  # fails now instead of after hours
        title = _title(plain)
        if progress is True:
            say(title)
        for number, system in enumerate(systems, 1):
            if progress is True:
                say(f"system {number} of {len(systems)}: {system.name}", stderr=True)
            study.simulate(system, baselines=baselines and system.name == PLAIN)
        summary = summary_of(study.runs)
        warning = chance_note(summary, gather(plain).test.labels_N)
    setup = asdict(plain) | {"data": Path(plain.data).name, "pretrained": bool(plain.start)}
    clients = [asdict(row) for run in study.runs for row in run.clients]
    document = {"setup": setup, "rows": list(map(asdict, summary)), "clients": clients}
    return Results(title, study.runs, document, warning, notes=study.notes)


def _own_systems(own: Mapping[str, Mapping[str, object]]) -> Iterator[System]:
    known = [name for name in (*_OF_ONE_SYSTEM, *OPTIONS) if name not in _OF_ALL_SYSTEMS]
    for name, options in own.items():
        if name in {*PRESETS, PLAIN, DEFAULT, ALONE, TOGETHER}:
            raise SimulationError(f"system {name!r}: that name is taken by a preset or a baseline")
        if not options or options.keys() - known:
            expected = ", ".join(dict.fromkeys(["recipe", *known]))
            raise SimulationError(f"system {name!r} sets {list(options)}: expected some of {expected}")
        yield System(name, options)


def _preset_named(name: str) -> Preset:
    if name not in PRESETS:
        raise SimulationError(f"preset {name!r}: expected some of {', '.join(PRESETS)}")
    return PRESETS[name]


def _samples(folder: Path) -> Path:
    with temporary_folder() as temporary:
        write_samples(temporary / "digits")
        return Path(copytree(temporary / "digits", folder / "samples" / "digits", dirs_exist_ok=True))  # to resume


def _title(setup: Setup) -> str:
    deal = gather(setup)
    pictures = (
        f"{sum(map(len, deal.parts)):,} pictures on {plural(setup.devices, 'device')}, {len(deal.test):,} to test"
    )
    pixels = networks.parse(setup.network).input_shape[-1]
    network = f"pretrained, {pixels} pixels" if setup.start else f"from scratch, {setup.network}"
    return f"{Path(setup.data).name}: {pictures}; {network}"


def chance_note(rows: Sequence[SystemResult], labels_N: Labels) -> str:
    """Warn if no system beats the most common class of the test pictures by two standard errors. Otherwise empty."""
    chance = float(np.bincount(labels_N).max() / len(labels_N))
    if max(row.accuracy for row in rows) > chance + 2 * sqrt(chance * (1 - chance) / len(labels_N)):
        return ""
    return f"no system is clearly better than guessing ({chance:.0%}): use more pictures, or more rounds from scratch"


def _is_from_scratch(shared: Mapping[str, Any], *, scratch: bool) -> bool:
    if "tier" not in shared:
        return scratch or not shared.keys().isdisjoint({*FromScratch.__annotations__, "network"})
    is_pretrained = checked("tier", shared["tier"], Tier) is Tier.DEFAULT
    if scratch and is_pretrained:
        raise SimulationError("the tier default is pretrained: expected no scratch")
    return not is_pretrained


# --- Pretrained fleets ---


def pretrained_systems(presets: Sequence[str], precisions: Sequence[Precision]) -> Iterator[System]:
    """Yield plain averaging, the defaults and the presets. `precisions` replaces those of presets that quantize."""
    yield System(PLAIN, {"recipe": "fp32", "downlink": "fp32"})
    yield System(DEFAULT, {})
    for name in dict.fromkeys(presets):
        if not (preset := _preset_named(name)).precisions:
            yield System(name, {"preset": name})
            continue
        yield from (System(name, {"preset": name, "precision": each}) for each in trainings_of(preset, precisions))


def _pretrained(
    shared: Mapping[str, Any], presets: Sequence[str], precisions: Sequence[Precision], own: Sequence[System]
) -> list[System]:
    """Each system fine-tunes once, so that all see the same number of pictures."""
    systems = []
    for system in (*pretrained_systems(presets, precisions), *own):
        options = {**shared, **system.options}
        preset = PRESETS.get(options.get("preset", ""))
        if "evaluate" not in options and not (preset and preset.precisions):
            options.setdefault("precision", str(TOP))
        if "start" not in options:
            options.setdefault("size", PIXELS)
        systems.append(System(system.name, options))
    return systems


# --- From scratch ---


def network_for(data: StrPath, width: float, side: int | None, partition: str = "") -> str:
    """Return a ResNet18 for the classes of a data set, and for the usual size and colours of its pictures."""
    sources = sources_of(str(data), partition)
    side = side or int(np.clip(np.median([each for source in sources for each in some_sides(source)] or SIDES), *SIDES))
    channels = 3 if any(map(has_colour, sources)) else 1
    classes = class_count(str(data), partition, (channels, side, side))
    if classes < 2:
        raise SimulationError(f"{data}: only one class: expected at least two")
    stem = "3x3" if side <= SMALL_STEM else "7x7"
    return networks.parse(f"resnet18:width={width:g},stem={stem},input={channels}x{side}x{side},classes={classes}").spec


def scratch_systems(network: str, presets: Sequence[str], precisions: Sequence[Precision]) -> Iterator[System]:
    """Yield plain averaging and the presets. `precisions` replaces those of presets that quantize."""
    yield System(PLAIN, {"downlink": "fp32"})
    for name in dict.fromkeys(presets):
        preset = _preset_named(name)
        wanted = precisions or preset.precisions
        if not preset.learns_steps:
            yield System(name, {"preset": name})
        elif len(preset.precisions) > 1:  # one model for all of them
            nested = f"{network.removesuffix(',codes=nested')},codes=nested"
            yield System(name, {"preset": name, "precision": join(wanted), "network": nested})
        else:
            yield from (System(name, {"preset": name, "precision": str(each)}) for each in wanted)


def _from_scratch(
    given: Mapping[str, Any], presets: Sequence[str], precisions: Sequence[Precision], own: Sequence[System]
) -> list[System]:
    if "start" in given:
        raise SimulationError("start sets the network and its size: expected no size, and no options from scratch")
    shared = dict(given)
    partition = partition_text(shared.get("partition", ""))
    if "network" not in shared:
        size = checked("size", shared.pop("size", None), SIDE | None)
        if "tier" in shared:
            shared["network"] = tier_network(Tier(shared["tier"]), shared["data"], partition, size or 0)
        else:
            width = checked("width", shared.pop("width", FromScratch.width), PositiveFloat)
            shared["network"] = network_for(shared["data"], width, size, partition)
    systems = [*scratch_systems(shared["network"], presets, precisions), *own]
    systems = [System(system.name, {**shared, **system.options}) for system in systems]
    if "tier" in shared:
        return systems
    return [System(system.name, _scratch_defaults(system.options) | dict(system.options)) for system in systems]


def _scratch_defaults(options: Mapping[str, Any]) -> dict[str, Any]:
    partition = partition_text(options.get("partition", ""))
    if is_own_partition(partition):
        devices = count_clients(options["data"], partition)
    else:
        train, _ = load_both(options["data"], networks.parse(options["network"]).input_shape, "")
        devices = options.get("devices", max(2, min(10, len(train) // PER_DEVICE)))
    rounds = checked("rounds", options.get("rounds", FromScratch.rounds), PositiveInt)
    return {
        "tier": Tier.F1,
        "method": "fp32" if options.keys().isdisjoint({"preset", "precision"}) else None,
        "pictures": 0,
        "augment": True,
        "devices": devices,
        "sampled": devices,
        "rounds": rounds,
        "last": min(LAST, rounds),
        "epochs": FromScratch.epochs,
        "learning_rate": FromScratch.learning_rate,
    }
