"""The systems that `compare` runs from scratch, and the tables of all results."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import sqrt
from statistics import fmean
from typing import Any, Final

import numpy as np

from bitfleet.aggregator.jobs.presets import PRESETS, Preset
from bitfleet.common.terminal import Table
from bitfleet.datasets.dataset import Labels
from bitfleet.model import StrPath
from bitfleet.protocol import networks
from bitfleet.protocol.model.precision import Precision, join
from bitfleet.simulation.clients import sources_of
from bitfleet.simulation.partition import class_count
from bitfleet.simulation.pictures import has_colour, some_sides
from bitfleet.simulation.setup import SimulationError
from bitfleet.simulation.summary import ClientResult, SystemResult

PLAIN: Final = "plain averaging"
DEFAULT: Final = "default"
SIDES: Final = (16, 128)
"""Larger pictures are scaled down: a network from scratch gains nothing by them, and takes far longer."""
SMALL_STEM: Final = 48
"""Up to this side, the first layer keeps the resolution, as is usual on CIFAR-10."""
SHOWN_CLIENTS: Final = 12
"""A table has no room for more columns."""
COLUMNS: Final = (
    "system",
    "runs",
    "before",
    "accuracy",
    "95 % interval",
    "range",
    "bits up",
    "MB up",
    "MB down",
    "radio J",
    "model kB",
    "µJ a picture",
)


@dataclass(frozen=True)
class System:
    """A name, and options of `simulate`."""

    name: str
    options: Mapping[str, Any]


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


def preset_of(name: str) -> Preset:
    if name not in PRESETS:
        raise SimulationError(f"preset {name!r}: expected some of {', '.join(PRESETS)}")
    return PRESETS[name]


def systems_for(network: str, presets: Sequence[str], precisions: Sequence[Precision]) -> Iterator[System]:
    """Yield plain averaging and the presets. `precisions` replaces those of presets that quantize."""
    yield System(PLAIN, {"downlink": "fp32"})
    for name in dict.fromkeys(presets):
        preset = preset_of(name)
        wanted = precisions or preset.precisions
        if not preset.learns_steps:
            yield System(name, {"preset": name})
        elif len(preset.precisions) > 1:  # one model for all of them
            nested = f"{network.removesuffix(',codes=nested')},codes=nested"
            yield System(name, {"preset": name, "precision": join(wanted), "network": nested})
        else:
            yield from (System(name, {"preset": name, "precision": str(each)}) for each in wanted)


def name_of(settings: Iterable[str]) -> str:
    """Name a system after the settings that make it differ."""
    return " ".join(each.removeprefix("plugin:") for each in settings if each)


def chance_note(rows: Sequence[SystemResult], labels_N: Labels) -> str:
    """Warn if no system beats the most common class of the test pictures by two standard errors. Otherwise empty."""
    chance = float(np.bincount(labels_N).max() / len(labels_N))
    if max(row.accuracy for row in rows) > chance + 2 * sqrt(chance * (1 - chance) / len(labels_N)):
        return ""
    return f"no system is clearly better than guessing ({chance:.0%}): use more pictures, or more rounds from scratch"


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Table:
    shown = Table(*columns)
    for row in rows:
        shown.add_row(*row)
    return shown


def cells_of(row: SystemResult) -> list[str]:
    low, high = row.accuracy_range
    return [
        row.system,
        row.precision,
        _percent(row.accuracy_before),
        _percent(row.accuracy),
        "–".join(f"{100 * bound:.1f}" for bound in row.accuracy_interval),
        f"{100 * low:.1f}–{100 * high:.1f}" if low < high else "",
        f"{row.bits_up:.2f}",
        *(f"{count / 1e6:,.1f}" for count in (row.up_bytes, row.down_bytes)),
        f"{row.radio_j:,.1f}",
        f"{row.model_bytes / 1e3:,.0f}",
        f"{1e3 * row.inference_mj:,.1f}",
    ]


def client_cells(rows: Sequence[ClientResult]) -> list[list[str]]:
    """Return a header, and each system's accuracy by client, as means over the seeds.

    It is empty unless a few clients have their own test pictures.
    """
    names = list(dict.fromkeys(row.client for row in rows))
    if len(names) > SHOWN_CLIENTS or not any(row.test_pictures for row in rows):
        return []
    systems = defaultdict[tuple[str, str], dict[str, list[float]]](dict)
    for row in rows:
        for system, accuracy in ((row.system, row.accuracy), (f"{row.system}, own classifier", row.own_accuracy)):
            if accuracy is not None:
                systems[system, row.precision].setdefault(row.client, []).append(accuracy)
    cells = [["accuracy by client", "runs", *names]]
    for titles, clients in systems.items():
        cells.append([*titles, *(_percent(fmean(clients[name]) if name in clients else None) for name in names)])
    return cells


def _percent(share: float | None) -> str:
    return "" if share is None else f"{100 * share:.1f} %"
