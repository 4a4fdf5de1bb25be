"""Compares presets with plain averaging on one data set: their setups, and one table."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from math import sqrt
from pathlib import Path
from typing import Final

import numpy as np
from PIL import Image

from aggregator.settings.presets import PRESETS, Preset
from bitfleet.simulation._summary import SystemResult
from bitfleet.simulation.setup import Setup, SimulationError
from edge.data.dataset import Labels
from edge.data.fit import is_grey
from edge.data.load import open_source
from edge.data.source import StoredArray, StoredFiles
from protocol import networks
from protocol.cli.terminal import Table
from protocol.model.precision import Precision, join

PLAIN: Final = "plain averaging"
DEFAULT: Final = "default"
SIDES: Final = (16, 128)
"""Larger pictures are scaled down: a network from scratch gains nothing by them, and takes far longer."""
SMALL_STEM: Final = 48
"""Up to this side, the first layer keeps the resolution, as is usual on CIFAR-10."""
SAMPLED: Final = 32
COLUMNS: Final = (
    "system",
    "runs",
    "accuracy",
    "range",
    "bits up",
    "MB up",
    "MB down",
    "radio J",
    "model kB",
    "µJ a picture",
)


def network_for(data: Path, width: float, side: int | None) -> str:
    """Return a ResNet18 for the classes of a data set, and for the usual size and colours of its pictures."""
    source = open_source(data)
    classes = len(source.indexed(None)[0])
    if classes < 2:
        raise SimulationError(f"{data}: only one class: expected at least two")
    some_N = np.unique(np.linspace(0, len(source.pictures) - 1, SAMPLED).astype(np.int64))
    side = side or int(np.clip(np.median([*_sides(source.pictures.chosen(some_N))] or SIDES), *SIDES))
    pictures_NCHW = source.read((3, side, side), SAMPLED).pictures_NCHW
    channels = 1 if all(is_grey(picture.transpose(1, 2, 0)) for picture in pictures_NCHW) else 3
    stem = "3x3" if side <= SMALL_STEM else "7x7"
    return networks.parse(f"resnet18:width={width:g},stem={stem},input={channels}x{side}x{side},classes={classes}").spec


def _sides(pictures: object) -> Iterator[int]:
    if isinstance(pictures, StoredArray):
        yield min(pictures.load().shape[2:])
    for path in pictures.paths if isinstance(pictures, StoredFiles) else ():
        with suppress(Exception), Image.open(path) as picture:  # unreadable pictures are left out later, too
            yield min(picture.size)


def preset_of(name: str) -> Preset:
    if name not in PRESETS:
        raise SimulationError(f"preset {name!r}: expected some of {', '.join(PRESETS)}")
    return PRESETS[name]


def setups_for(plain: Setup, presets: Sequence[str], precisions: Sequence[Precision]) -> list[tuple[str, Setup]]:
    """Return plain averaging and the presets, by name. `precisions` replaces those of presets that quantize."""
    found = [(PLAIN, plain)]
    for name in dict.fromkeys(presets):
        preset = preset_of(name)
        setup = replace(plain, **preset.ways)  # type: ignore[arg-type]
        wanted = tuple(precisions or preset.precisions)
        if not preset.learns_steps:
            found.append((name, setup))
        elif len(preset.precisions) > 1:  # one model for all of them
            nested = {"network": f"{plain.network},codes=nested", "precision": join(wanted)}
            found.append((name, replace(setup, **nested, evaluate=tuple(map(str, wanted)))))  # type: ignore[arg-type]
        else:
            found += [(name, replace(setup, precision=str(each), evaluate=(str(each),))) for each in wanted]
    return found


def name_of(settings: Iterable[str]) -> str:
    """Name a system after the settings that make it differ."""
    return " ".join(each.removeprefix("plugin:") for each in settings if each)


def chance_note(rows: Sequence[SystemResult], labels_N: Labels) -> str:
    """Warn if no system beats the most common class of the test pictures by two standard errors. Otherwise empty."""
    chance = float(np.bincount(labels_N).max() / len(labels_N))
    if max(row.accuracy for row in rows) > chance + 2 * sqrt(chance * (1 - chance) / len(labels_N)):
        return ""
    return f"no system is clearly better than guessing ({chance:.0%}): use more pictures, or more rounds from scratch"


def table(rows: Sequence[SystemResult]) -> Table:
    shown = Table(*COLUMNS)
    for row in rows:
        shown.add_row(*cells_of(row))
    return shown


def cells_of(row: SystemResult) -> list[str]:
    low, high = row.accuracy_range
    return [
        row.system,
        row.precision,
        f"{100 * row.accuracy:.1f} %",
        f"{100 * low:.1f}–{100 * high:.1f}" if low < high else "",
        f"{row.bits_up:.2f}",
        *(f"{count / 1e6:,.1f}" for count in (row.up_bytes, row.down_bytes)),
        f"{row.radio_j:,.1f}",
        f"{row.model_bytes / 1e3:,.0f}",
        f"{1e3 * row.inference_mj:,.1f}",
    ]
