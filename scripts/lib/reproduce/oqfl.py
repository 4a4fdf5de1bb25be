"""Optimized quantization in federated learning: 4 bits as good as 32, on three kinds of network.

Steps of weights and activations are learned with the weights and averaged by the fleet (`oqfl`); `qat` takes them from
minimum and maximum instead. Accuracy is that of the exported integer files.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from evidence import Bound, Table, at_least

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.protocol.costs.energy import bops
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.networks import resnet18
from reproduce import plots, post_training
from reproduce.figures import Gap, PerSeed, Spec, examined, fact, gap_limits
from reproduce.results import Cell, Results
from reproduce.run import CNN4, TITLES, Run, trained
from reproduce.study import Study
from reproduce.tables import listing

NETWORKS: Final = {
    "cnn4": CNN4,
    "resnet18": "resnet18-8:width=0.125,stem=7x7,input=1x28x28,classes=10",
    "mobile": "mobile8:width=0.5,input=1x28x28,classes=10",
}
"""A plain, a residual and a depthwise-separable network, with 0.1 to 0.2 M parameters each."""
LEARNING_RATES: Final = {"resnet18": 0.1, "mobile": 0.1}
"""The tier's rate was tuned for cnn4. Among 0.05, 0.1 and 0.2, these were best at fp32, by 0.4 and 0.3 points."""
PRECISIONS: Final = ("W4A4", "W3A3", "W2A2")
LIMITS: Final = {4: -0.3, 3: -1.0, 2: -3.0}
MORE_ON_F2: Final = 0.5
RIVAL: Final = ("W3A3", "W2A2")
AGREEMENT: Final = {
    "same_class": (at_least(99.9), "exported integers against fake quantization"),
    "bit_equal": (Bound("==", 100), "exported file against the integer reference"),
}


def _run(tier: str, network: str, method: str, precision: str) -> Run:
    label = f"{network} {method} {precision}" if method == "qat" else f"{network} {precision}"
    changes = {"learning_rate": LEARNING_RATES[network]} if network in LEARNING_RATES else {}
    return trained(tier, label, NETWORKS[network], method, precision, **changes)


def _cell(tier: str, network: str, precision: str) -> Cell:
    return Cell(tier, f"{network} {precision}", precision)


def _baseline(cell: Cell) -> Cell:
    return _cell(cell.tier, cell.label.split()[0], "fp32")


def _rival(tier: str, precision: str) -> Cell:
    return Cell(tier, f"cnn4 qat {precision}", precision)


def _runs() -> Iterator[Run]:
    for tier, networks in (("f1", list(NETWORKS)), ("f2", ["cnn4"])):
        for network in networks:
            yield _run(tier, network, "fp32", "fp32")
            for precision in PRECISIONS:
                yield _run(tier, network, "oqfl", precision)
    for precision in RIVAL:
        yield _run("f1", "cnn4", "qat", precision)


def _examine(run: Run, model: GlobalModel) -> dict[str, Any]:
    """Check that the trainer, the integer reference and the exported file agree."""
    precision = run.setup.precisions[0]
    return {} if precision.is_float else {"agreement": post_training.agreement(run.setup, model, precision)}


def _figures() -> Iterator[Spec]:
    for tier, networks, more in (("f1", list(NETWORKS), 0.0), ("f2", ["cnn4"], MORE_ON_F2)):
        for network in networks:
            for bits, bound in gap_limits(LIMITS, more).items():
                cell = _cell(tier, network, f"W{bits}A{bits}")
                yield Gap(f"{tier}.{network}.{cell.evaluated_at}.gap", cell, _baseline(cell), bound)
    note = "against steps from minimum and maximum; its limit is of tier R"
    for precision in RIVAL:
        ours = _cell("f1", "cnn4", precision)
        theirs = _rival("f1", precision)
        yield Gap(f"f1.cnn4.{precision}.over_qat", ours, theirs, note=note)
    yield fact("resnet18.W4A4.bops", _bops_ratio, "times fewer", at_least(30), "whole ResNet18, full width")
    for network in NETWORKS:
        for precision in PRECISIONS:
            for key, (bound, note) in AGREEMENT.items():
                shares = examined("f1", f"{network} {precision}", partial(_agreement, key))
                name = f"f1.{network}.{precision}.{key}"
                yield PerSeed(name, "% of test pictures", shares, bound, note, min)


def _agreement(key: str, found: Any) -> float | None:
    shares = found.get("agreement")
    return 100.0 * shares[key] if shares else None


def _bops_ratio() -> float:
    network = resnet18()
    return bops(network, FP32) / bops(network, Precision(4, 4))


def _tables(results: Results) -> Iterator[Table]:
    for tier in ("f1", "f2"):
        cells = [_cell(tier, network, precision) for network in NETWORKS for precision in ("fp32", *PRECISIONS)]
        cells += [_rival(tier, precision) for precision in RIVAL]
        published = {cell: "gap 0" for cell in cells if cell.evaluated_at == "W4A4"}
        yield listing(TITLES[tier], results, cells, _baseline, published)


def _plots(results: Results) -> Iterator[tuple[str, str]]:
    """Plot accuracy against bits, with a line for each network."""
    series = []
    for network in NETWORKS:
        points = {name[1]: results.percents(_cell("f1", network, name)) for name in PRECISIONS}
        series.append(plots.Series(network, points | {"32": results.percents(_cell("f1", network, "fp32"))}))
    points = {name[1]: results.percents(_rival("f1", name)) for name in RIVAL}
    series.append(plots.Series("cnn4, minimum and maximum", points, dashed=True))
    ticks = [*sorted(name[1] for name in PRECISIONS), "32"]
    yield "accuracy", plots.curves(series, ticks, "bits of weights and activations", "accuracy, %")


STUDY: Final = Study(
    name="oqfl",
    title="Optimized quantization in federated learning: learned steps",
    published=(
        "Published at APNOMS 2020 (Kim, Hong); its abstract says that 4-bit federated learning matches 32-bit "
        "federated learning in test accuracy. Its tables were not found, so the only reference is a gap of "
        "0 at W4A4."
    ),
    runs=list(_runs()),
    figures=list(_figures()),
    tables=_tables,
    plots=_plots,
    examine=_examine,
)
