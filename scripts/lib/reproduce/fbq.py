"""Federated Binary Quantization: accuracy against bits per weight, and updates of one bit.

Our runs train at each width with learned steps per channel (`oqfl`). The published scheme, one affine grid per tensor,
is the method `fbq` and runs with `--faithful`. Only weights are quantized, as published.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

import numpy as np
from evidence import Table, at_least, at_most

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.export.passes import to_onnx
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.networks import resnet18
from reproduce import plots
from reproduce.figures import Gap, LargestDrop, PerSeed, Range, Spec, examined, fact, gap_limits, link_bits
from reproduce.latents import level_counts, most_levels
from reproduce.results import FLOAT, Cell, Results
from reproduce.run import CNN4, TITLES, Run, trained
from reproduce.study import Study
from reproduce.tables import listing

WIDTHS: Final = (1, 2, 3, 4, 5, 6, 7, 8, 16)
FAITHFUL_WIDTHS: Final = (1, 2, 3, 4, 8)
LIMITS_F1: Final = {8: -0.3, 4: -0.3, 3: -0.5, 2: -1.0, 1: -1.5}
MORE_ON_F2: Final = 0.5
PUBLISHED: Final = {
    1: "31.6",
    3: "54.1",
    4: "77.6",
    5: "82.2",
    6: "81.5",
    7: "81.4",
    8: "82.1",
    16: "81.5–82.7",
    32: "84.4",
}
"""Published CIFAR-10 accuracy by bit width. 16 gives the range for 9 to 16 bits; 32 is unquantized."""

SMOKE_RESNET: Final = "resnet18:width=0.125,stem=3x3,input=1x32x32,classes=10"
SMOKE_BINARY: Final = "binary18:width=0.125,input=1x32x32,classes=10"
DELTA_DEVIATION: Final = 1e-3
"""Standard deviation of the random update whose payload is measured."""


def _width(bits: int) -> str:
    return f"W{bits}A32"


def _cell(tier: str, label: str) -> Cell:
    """Return the cell of a run that is named after the precision it is evaluated at."""
    return Cell(tier, label, label)


FAITHFUL: Final = {bits: Cell("f1", f"fbq {_width(bits)}", _width(bits)) for bits in FAITHFUL_WIDTHS}
UPLINKS: Final = {recipe: Cell("f2", f"fp32 {recipe}") for recipe in ("sign", "ef+sign")}

RUNS: Final = [
    trained("f1", FLOAT, CNN4, "fp32", FLOAT),
    *(trained("f1", _width(bits), CNN4, "oqfl", _width(bits)) for bits in WIDTHS),
    *(replace(trained("f1", cell.label, CNN4, "fbq", cell.evaluated_at), faithful=True) for cell in FAITHFUL.values()),
    trained("f2", FLOAT, CNN4, "fp32", FLOAT),
    trained("f2", _width(1), CNN4, "oqfl", _width(1)),
    *(trained("f2", cell.label, CNN4, "fp32", FLOAT, recipe=recipe) for recipe, cell in UPLINKS.items()),
    trained("smoke", FLOAT, SMOKE_RESNET, "fp32", FLOAT),
    trained("smoke", _width(1), SMOKE_RESNET, "oqfl", _width(1)),
    trained("smoke", "W1A1", SMOKE_BINARY, "oqfl", "W1A1"),
]


def _examine(run: Run, model: GlobalModel) -> dict[str, Any]:
    """Count the levels of every convolution, except in the published scheme, whose grid cannot be exported."""
    precision = run.setup.precisions[0]
    if run.tier != "f1" or run.faithful:
        return {}
    found: dict[str, Any] = {"levels": level_counts(model, precision)}
    if precision.weight_bits <= 8:
        found["most_levels"] = most_levels(model, precision)
    return found


def _figures() -> Iterator[Spec]:
    limits = gap_limits(LIMITS_F1)
    for bits in WIDTHS:
        yield Gap(f"f1.W{bits}A32.gap", _cell("f1", _width(bits)), _cell("f1", FLOAT), limits.get(bits))
    for bits, cell in FAITHFUL.items():
        yield Gap(f"f1.fbq.W{bits}A32.gap", cell, _cell("f1", FLOAT), note="scheme as published")
    curve = [_cell("f1", label) for label in (*map(_width, WIDTHS), FLOAT)]
    note = "of the curve of means, between any width and any wider one"
    yield LargestDrop("f1.largest_fall", curve, at_most(0.5), note)
    yield Range("f1.W3A32.spread", _cell("f1", _width(3)), at_most(1.5), "over seeds; published: 43")
    note = "distinct codes in one channel of any hidden convolution"
    for bits in WIDTHS[:-1]:
        levels = examined("f1", _width(bits), lambda found: found.get("most_levels"))
        yield PerSeed(f"f1.W{bits}A32.levels", "levels", levels, at_most(2**bits), note, max)
    note = "ResNet18, 3x3 stem, full width; fp32 is 44.8 MB"
    yield fact("W1A8.resnet18.file", _packed_mb, "MB", at_most(1.5), note)
    note = "length of a whole payload"
    yield fact("sign.resnet18.uplink", _uplink_bits, "bits per parameter", at_most(1.10), note)
    bound = gap_limits(LIMITS_F1, MORE_ON_F2)[1]
    yield Gap("f2.W1A32.gap", _cell("f2", _width(1)), _cell("f2", FLOAT), bound)
    for recipe, cell in UPLINKS.items():
        yield Gap(f"f2.{recipe}.gap", cell, cell.plain, at_least(0) if recipe == "sign" else None, "uplink of one bit")
        note = "a small network: side tensors weigh more than on R"
        yield PerSeed(f"f2.{recipe}.uplink", "bits per parameter", link_bits("f2", cell.label), note=note)
    note = "smoke run in place of tier R"
    yield Gap("smoke.W1A32.gap", _cell("smoke", _width(1)), _cell("smoke", FLOAT), note=note)
    note += "; binary18 against fp32 on ResNet18"
    yield Gap("smoke.W1A1.gap", _cell("smoke", "W1A1"), _cell("smoke", FLOAT), at_least(-8), note)


def _tables(results: Results) -> Iterator[Table]:
    by_bits = {bits: _cell("f1", _width(bits)) for bits in WIDTHS} | {32: _cell("f1", FLOAT)}
    published = {
        cell: PUBLISHED[bits] for cells in (by_bits, FAITHFUL) for bits, cell in cells.items() if bits in PUBLISHED
    }
    cells = [*by_bits.values(), *FAITHFUL.values()]
    yield listing(TITLES["f1"], results, cells, published=published, note="published: CIFAR-10, ResNet18, accuracy %")
    yield listing(TITLES["f2"], results, [_cell("f2", FLOAT), _cell("f2", _width(1)), *UPLINKS.values()])
    yield listing(TITLES["smoke"], results, [_cell("smoke", label) for label in (FLOAT, _width(1), "W1A1")])


def _plots(results: Results) -> Iterator[tuple[str, str]]:
    """Plot accuracy against bits, and histograms of the weights at every width."""
    ours = {str(bits): results.percents(_cell("f1", _width(bits))) for bits in WIDTHS}
    ours["32"] = results.percents(_cell("f1", FLOAT))
    theirs = {str(bits): results.percents(cell) for bits, cell in FAITHFUL.items()}
    series = [plots.Series("learned steps", ours)]
    series += [plots.Series("scheme as published", theirs, dashed=True)] if any(theirs.values()) else []
    yield "accuracy", plots.curves(series, list(ours), "bits per weight", "accuracy, %")
    if grid := _grid(results):
        yield "weights", plots.histograms(grid, "level, in units of the largest")


def _grid(results: Results) -> dict[str, dict[str, dict[float, int]]]:
    """Return the weight counts of the first available seed, by layer, width and level."""
    grid: dict[str, dict[str, dict[float, int]]] = {}
    for label in [*map(_width, WIDTHS), FLOAT]:
        for levels in list(results.examined("f1", label, "levels").values())[:1]:
            for layer, counts in levels.items():
                column = {float(level): int(count) for level, count in counts.items()}
                grid.setdefault(layer, {})[label.removesuffix("A32")] = column
    return grid


def _packed_mb() -> float:
    network = resnet18()
    precision = Precision(1, 8)
    return len(to_onnx(network, precision, initial_tensors(network, precision, 0))) / 1e6


def _uplink_bits() -> float:
    network = resnet18()
    rng = np.random.default_rng(0)
    delta = {
        spec.name: np.abs(rng.normal(0, DELTA_DEVIATION, spec.shape)).astype(np.float32)
        for spec in network.tensors(FP32)
    }
    header = Header(network.spec, "sign", str(FP32), Content.DELTA, pictures=0)
    return 8 * len(encode(header, delta, rng)) / network.parameters


STUDY: Final = Study(
    name="fbq",
    title="Federated Binary Quantization: accuracy against bits",
    published=(
        "Published as a repository (2023), ResNet18 on CIFAR-10, 10 devices, 3 a round, 30 rounds: 31.6 % labelled "
        "binary, 54.1 % at 3 bits (27.5 to 70.7 over 4 runs), 77.6 % at 4, 82.2, 81.5, 81.4 and 82.1 % at 5, 6, 7 and "
        "8, 81.5 to 82.7 % at 9 to 16, 84.4 % unquantized. We use other pictures, so compare the curves' shapes."
    ),
    runs=RUNS,
    figures=list(_figures()),
    tables=_tables,
    plots=_plots,
    examine=_examine,
)
