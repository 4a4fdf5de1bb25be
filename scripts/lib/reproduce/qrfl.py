"""Quantization-robust federated learning: one model for all widths, against models that are quantized after training.

`mqat` trains six widths at once on nested codes; `best` adds the kurtosis term. `fp32`, `kure`, `apqn` and `qat` train
in their own way and are then quantized to every width without training (`post_training`). The main baseline is plain
fp32 quantized this way after each of the last rounds, since a single round would be too noisy.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, Final

from evidence import Bound, Table, at_least, at_most

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.export.nested import write_nested
from bitfleet.export.passes import to_onnx
from bitfleet.protocol.model.nested import Nested
from bitfleet.protocol.model.precision import Precision, join
from reproduce import plots, post_training
from reproduce.figures import Gap, PerSeed, Spec, examined, gap_limits
from reproduce.latents import kurtoses, power_of_two, times, with_steps
from reproduce.results import FINAL, Cell, Results
from reproduce.run import CNN4, NESTED_CNN4, TITLES, Run, trained
from reproduce.study import Study
from reproduce.tables import listing, matrix

WIDTHS: Final = (8, 6, 4, 3, 2, 1)
INTEGER: Final = tuple(Precision(bits, 8) for bits in WIDTHS)
WEIGHTS_ONLY: Final = tuple(Precision(bits, 32) for bits in WIDTHS)
TRAINED: Final = join(INTEGER)
EVERY_WIDTH: Final = ("fp32", *map(str, INTEGER), *map(str, WEIGHTS_ONLY))
"""The precisions to evaluate at. Those that were not trained are quantized afterwards (`simulation.rounds`)."""
AFTERWARDS: Final = "afterwards "
"""Key prefix for the accuracy of the final model, quantized after training."""
NAIVE: Final = "not recalibrated "
"""Key prefix for the same accuracy when the full-precision moments are kept."""
STEP: Final = "step "
"""Key prefix for the accuracy at `SCALED` with a changed step and unchanged moments."""
STEP_CALIBRATED: Final = "step, calibrated again, "
"""Key prefix for the accuracy at `SCALED` with a changed step and recalibrated moments."""

LIMITS: Final = {8: -0.3, 6: -0.3, 4: -0.5, 3: -0.7, 2: -1.2, 1: -2.0}
"""Limits for weight-only quantization on F1. 8-bit activations may lose `MORE_WITH_A8` more, and F2 `MORE_ON_F2`."""
MORE_WITH_A8: Final = 0.3
MORE_ON_F2: Final = 0.5
KURTOSIS: Final = 1.8
USUAL_STEP: Final = "x1"
STEPS: Final = {f"x{factor:g}": times(factor) for factor in (0.8, 0.9, 1.0, 1.1, 1.25)} | {"2^n": power_of_two}
SCALED: Final = Precision(4, 32)

MULTI: Final = ("mqat", "best")
RATES: Final = {"f1": 0.1, "f2": 0.05}
"""Learning rates for `MULTI`. They are half the tier's fp32 rate, because a step adds the losses of three widths."""
POST: Final = {"fp32": "fp32", "kure": "fp32", "apqn": "W4A32", "qat": "W4A8"}
"""Methods that are quantized after training, and the precision they train at."""


def _multi(tier: str, method: str) -> Run:
    return trained(tier, method, NESTED_CNN4, method, TRAINED, *EVERY_WIDTH, learning_rate=RATES[tier])


def _post(method: str) -> Run:
    evaluate = EVERY_WIDTH if method == "fp32" else dict.fromkeys(("fp32", POST[method]))
    return trained("f1", method, CNN4, method, POST[method], *evaluate)


RUNS: Final = [
    *map(_post, POST),
    *(_multi("f1", method) for method in MULTI),
    trained("f2", "fp32", CNN4, "fp32", "fp32"),
    _multi("f2", "best"),
]


def _examine(run: Run, model: GlobalModel) -> dict[str, Any]:
    """Measure kurtosis, and either the nested file or the accuracy of post-training quantization."""
    found: dict[str, Any] = {"kurtosis": kurtoses(model)}
    if run.label in MULTI:
        found["nested"] = nested_file(model)
        found["agreement"] = {str(p): post_training.agreement(run.setup, model, p) for p in INTEGER}
    else:
        found["accuracy"] = _afterwards(run, model)
    return found


def nested_file(model: GlobalModel) -> dict[str, Any]:
    """Return the size of the nested file, and whether each slice is byte-identical to the direct export."""
    direct = {p: to_onnx(model.network, p, model.tensors(p)) for p in INTEGER}
    data = write_nested(model.network, model.tensors, direct)
    nested = Nested.parse(data)
    equal = {str(p): nested.cut(p) == file for p, file in direct.items()}
    return {"bytes": len(data), "of_w8a8": len(data) / len(direct[INTEGER[0]]), "equal": equal}


def _afterwards(run: Run, model: GlobalModel) -> dict[str, float]:
    """Accuracy of the final model quantized after training, in all the ways that are compared."""
    accuracy = partial(post_training.accuracy, run.setup)
    found = {}
    for precision in (*INTEGER, *WEIGHTS_ONLY):
        found[f"{AFTERWARDS}{precision}"] = accuracy(post_training.strong(run.setup, model, precision), precision)
    for precision in WEIGHTS_ONLY:
        found[f"{NAIVE}{precision}"] = accuracy(post_training.searched(model, precision), precision)
    usual = post_training.strong(run.setup, model, SCALED)
    for name, change in STEPS.items():
        changed = with_steps(usual, SCALED, change)
        found[f"{STEP}{name}"] = accuracy(changed, SCALED)
        found[f"{STEP_CALIBRATED}{name}"] = accuracy(post_training.calibrated(run.setup, changed, SCALED), SCALED)
    return found


def _figures() -> Iterator[Spec]:
    for method in MULTI:
        yield from _gaps("f1", method)
        yield from _rivals(method)
        yield from _files(method)
    yield from _gaps("f2", "best", MORE_ON_F2)
    note = f"largest distance of a hidden convolution's kurtosis from {KURTOSIS}"
    for label, bound in {"fp32": None, "kure": at_most(0.3), "best": None}.items():
        errors = examined("f1", label, _kurtosis_error)
        yield PerSeed(f"f1.{label}.kurtosis_error", "kurtosis", errors, bound, note, max)
    note = f"{SCALED}, step times 0.8 to 1.25 or at a power of two: loss at the worst, nothing trained"
    for label in ("fp32", "kure"):
        for name, prefix in {"step_loss": STEP, "step_loss_calibrated": STEP_CALIBRATED}.items():
            bound = at_most(1) if (label, prefix) == ("kure", STEP) else None
            losses = examined("f1", label, partial(_step_loss, prefix))
            yield PerSeed(f"f1.{label}.{name}", "points", losses, bound, note, max)


def _gaps(tier: str, method: str, more: float = 0.0) -> Iterator[Spec]:
    """Gaps to fp32 FedAvg at every width, with 8-bit and with float activations."""
    for kind, extra in ((8, MORE_WITH_A8), (32, 0.0)):
        for bits, bound in gap_limits(LIMITS, more + extra).items():
            name = str(Precision(bits, kind))
            yield Gap(f"{tier}.{method}.{name}.gap", Cell(tier, method, name), Cell(tier, "fp32"), bound)
    yield Gap(f"{tier}.{method}.fp32.gap", Cell(tier, method), Cell(tier, "fp32"))


def _rivals(method: str) -> Iterator[Spec]:
    """Gaps to plain FedAvg quantized after training."""
    note = "rival: fp32, clip-searched and recalibrated after each of the last rounds"
    for precision in map(str, (*INTEGER, *WEIGHTS_ONLY)):
        ours = Cell("f1", method, precision)
        rival = Cell("f1", "fp32", precision)
        yield Gap(f"f1.{method}.{precision}.over_rival", ours, rival, at_least(0), note)
    ours = Cell("f1", method, f"{FINAL}W1A32")
    naive = Cell("f1", "fp32", f"{NAIVE}W1A32")
    yield Gap(f"f1.{method}.W1A32.over_naive", ours, naive, at_least(10), "rival: clip-searched, not recalibrated")


def _files(method: str) -> Iterator[Spec]:
    sizes = examined("f1", method, lambda found: found.get("nested", {}).get("of_w8a8"))
    equal = examined("f1", method, _nested_equal)
    yield PerSeed(f"f1.{method}.nested.size", "of the W8A8 file", sizes, at_most(1.1), combined=max)
    note = "slice is direct export"
    yield PerSeed(f"f1.{method}.nested.equal", "% of widths", equal, Bound("==", 100), note, min)
    for key, bound in (("same_class", at_least(99.9)), ("bit_equal", Bound("==", 100))):
        shares = examined("f1", method, partial(post_training.least_agreement, key))
        yield PerSeed(f"f1.{method}.{key}", "% of test pictures", shares, bound, "worst width", min)


def _nested_equal(found: Any) -> float | None:
    equal = found.get("nested", {}).get("equal")
    return 100.0 * sum(equal.values()) / len(equal) if equal else None


def _kurtosis_error(found: Any) -> float | None:
    return max((abs(value - KURTOSIS) for value in found.get("kurtosis", {}).values()), default=None)


def _step_loss(prefix: str, found: Any) -> float | None:
    """Return the points lost with the worst of the changed steps."""
    accuracy = found.get("accuracy", {})
    by_step = {step: accuracy[f"{prefix}{step}"] for step in STEPS if f"{prefix}{step}" in accuracy}
    return 100.0 * (by_step[USUAL_STEP] - min(by_step.values())) if by_step else None


def _tables(results: Results) -> Iterator[Table]:
    """Yield a matrix of methods and widths for each kind of activation, and a list for F2."""

    def of(title: str, labels: Iterable[str], names: dict[str, str], what: str = "the final model") -> Table:
        note = f"{what}; in brackets the gap to fp32 FedAvg"
        return matrix(title, results, "f1", labels, names, Cell("f1", "fp32"), note)

    for kind, precisions in (("8-bit activations", INTEGER), ("weights only", WEIGHTS_ONLY)):
        names = {"fp32": "fp32"} | {str(p): str(p) for p in precisions}
        yield of(f"{TITLES['f1']}; {kind}", MULTI, names, "mean of the last rounds")
        names = {str(p): f"{AFTERWARDS}{p}" for p in precisions}
        yield of(f"Quantized after training, with calibration; {kind}", POST, names)
    names = {str(p): f"{NAIVE}{p}" for p in WEIGHTS_ONLY}
    yield of("Quantized after training, without calibration; weights only", POST, names)
    for prefix in (STEP, STEP_CALIBRATED):
        names = {step: f"{prefix}{step}" for step in STEPS}
        yield of(f"{SCALED} after training, {prefix}multiplied", POST, names)
    cells = [Cell("f2", "fp32"), *(Cell("f2", "best", str(p)) for p in (*INTEGER, *WEIGHTS_ONLY))]
    yield listing(TITLES["f2"], results, cells)


def _plots(results: Results) -> Iterator[tuple[str, str]]:
    """Plot accuracy against bits, kurtosis by layer, and accuracy against the scale of the step."""
    ticks = [str(bits) for bits in reversed(WIDTHS)]
    for kind, precisions in (("A8", INTEGER), ("A32", WEIGHTS_ONLY)):
        series = []
        for label, prefix in [*((m, "") for m in MULTI), *((m, AFTERWARDS) for m in POST)]:
            points = {str(p.weight_bits): results.percents(Cell("f1", label, f"{prefix}{p}")) for p in precisions}
            series.append(plots.Series(label, points, dashed=bool(prefix)))
        yield f"accuracy-{kind}", plots.curves(series, ticks, f"bits per weight ({kind})", "accuracy, %")
    series = [plots.Series(label, _by_layer(results, label)) for label in ("fp32", "kure")]
    layers = list(dict.fromkeys(layer for line in series for layer in line.points))
    yield "kurtosis", plots.bars(series, layers, "kurtosis of the weights", KURTOSIS)
    series = [
        plots.Series(label, {step: results.percents(Cell("f1", label, f"{STEP}{step}")) for step in STEPS})
        for label in POST
    ]
    yield "step", plots.curves(series, list(STEPS), f"step of {SCALED}", "accuracy, %")


def _by_layer(results: Results, label: str) -> dict[str, list[float]]:
    points: dict[str, list[float]] = {}
    for layers in results.examined("f1", label, "kurtosis").values():
        for layer, value in layers.items():
            points.setdefault(layer, []).append(value)
    return points


STUDY: Final = Study(
    name="qrfl",
    title="Quantization-robust federated learning: one model, every width",
    published=(
        "Published as arXiv 2206.10844 (TMLR 2023); we could not find its tables, so none are quoted. KURE's own "
        "effect, post-training on ImageNet with ResNet18, weights of 4 bits: 62.6 to 68.3 % at the best step, 61.4 to "
        "66.2 % at a power of two; of 3 bits: 52.4 to 62.6 % and 37.5 to 55.8 % (supplement of arXiv 2002.07686)."
    ),
    runs=RUNS,
    figures=list(_figures()),
    tables=_tables,
    plots=_plots,
    examine=_examine,
)
