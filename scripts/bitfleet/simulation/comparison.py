"""Compares presets with plain averaging on one data set: their setups, one table and one chart."""

import io
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from math import sqrt
from pathlib import Path
from statistics import mean
from typing import Final

import numpy as np
from PIL import Image

from aggregator.settings.presets import PRESETS, Preset
from bitfleet.simulation.report import bits_per_parameter
from bitfleet.simulation.setup import Outcome, Setup, SimulationError
from edge.data.dataset import Labels
from edge.data.fit import is_grey
from edge.data.load import open_source
from edge.data.source import StoredArray, StoredFiles
from protocol import networks
from protocol.cli.terminal import Table
from protocol.costs.energy import MJ_PER_J, inference_energy, model_bytes
from protocol.model.precision import Precision, join

PLAIN: Final = "plain averaging"
SIDES: Final = (16, 128)
"""Larger pictures are scaled down: a network from scratch gains nothing by them, and takes far longer."""
SMALL_STEM: Final = 48
"""Up to this side, the first layer keeps the resolution, as is usual on CIFAR-10."""
SAMPLED: Final = 32


@dataclass(frozen=True)
class Row:
    """A system at one precision, as means over the seeds. Energy is modelled; traffic is of all rounds and devices."""

    system: str
    precision: str
    accuracy: float
    accuracy_range: tuple[float, float]
    bits_up: float
    up_bytes: float
    down_bytes: float
    radio_j: float
    model_bytes: int
    inference_mj: float
    why_untrained: str = ""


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


def rows_of(system: str, outcomes: Sequence[Outcome]) -> Iterator[Row]:
    """Summarize the seeds of one setup."""
    setup = outcomes[0].setup
    network = networks.parse(setup.network)
    for name in setup.evaluate:
        accuracies = [each.mean(name) for each in outcomes]
        precision = Precision.parse(name)
        yield Row(
            system=system,
            precision=name,
            accuracy=mean(accuracies),
            accuracy_range=(min(accuracies), max(accuracies)),
            bits_up=mean(bits_per_parameter(setup, each.up_bytes) for each in outcomes),
            up_bytes=mean(sum(each.up_bytes) for each in outcomes),
            down_bytes=mean(sum(each.down_bytes) for each in outcomes),
            radio_j=mean(sum(each.up_mj) + sum(each.down_mj) for each in outcomes) / MJ_PER_J,
            model_bytes=model_bytes(network, precision),
            inference_mj=inference_energy(network, precision).total_mj,
        )


def chance_note(rows: Sequence[Row], labels_N: Labels) -> str:
    """Warn if no system beats the most common class of the test pictures by two standard errors. Otherwise empty."""
    chance = float(np.bincount(labels_N).max() / len(labels_N))
    if max(row.accuracy for row in rows) > chance + 2 * sqrt(chance * (1 - chance) / len(labels_N)):
        return ""
    return f"no system is clearly better than guessing ({chance:.0%}): use more pictures, or more --rounds from scratch"


def table(rows: Sequence[Row]) -> Table:
    shown = Table(
        "system", "runs", "accuracy", "range", "bits up", "MB up", "MB down", "radio J", "model kB", "µJ a picture"
    )
    for row in rows:
        low, high = row.accuracy_range
        shown.add_row(
            row.system,
            row.precision,
            f"{100 * row.accuracy:.1f} %",
            f"{100 * low:.1f}–{100 * high:.1f}" if low < high else "",
            f"{row.bits_up:.2f}",
            *(f"{count / 1e6:,.1f}" for count in (row.up_bytes, row.down_bytes)),
            f"{row.radio_j:,.1f}",
            f"{row.model_bytes / 1e3:,.0f}",
            f"{1e3 * row.inference_mj:,.1f}",
        )
    return shown


def chart(rows: Sequence[Row], title: str, form: str) -> bytes:
    """Draw a bar for each row in each of four panels, as `svg` or `png`."""
    import matplotlib as mpl  # noqa: PLC0415 (workers import this module too)
    from matplotlib.figure import Figure  # noqa: PLC0415

    panels: Mapping[str, Sequence[float]] = {
        "accuracy, %": [100 * row.accuracy for row in rows],
        "sent in training, MB": [row.up_bytes / 1e6 for row in rows],
        "received in training, MB": [row.down_bytes / 1e6 for row in rows],
        "µJ a picture, modelled\nfor a hypothetical 45 nm chip": [1e3 * row.inference_mj for row in rows],
    }
    figure = Figure(figsize=(11, 1.2 + 0.32 * len(rows)), layout="constrained")
    names = [f"{row.system} {row.precision}{', not fine-tuned' * bool(row.why_untrained)}" for row in rows]
    colours = ["#14968f" if row.system in PRESETS else "#8c959f" for row in rows]
    for axes, (label, values) in zip(figure.subplots(1, len(panels), sharey=True), panels.items(), strict=True):
        axes.bar_label(axes.barh(names, values, color=colours), fmt="{:,.1f}", padding=2, fontsize=8)
        axes.set_title(label, fontsize=9)
        axes.set(xticks=[], xlim=(0, 1.25 * max(values) or 1), ylim=(len(rows) - 0.4, -0.6))
        axes.spines[["top", "right", "bottom"]].set_visible(False)
    figure.suptitle(title, parse_math=False, fontsize=10)
    with mpl.rc_context({"svg.hashsalt": title}):
        figure.savefig(drawn := io.BytesIO(), format=form, metadata={"Date": None} if form == "svg" else {})
    return drawn.getvalue()
