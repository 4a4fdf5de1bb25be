"""Calibrate in two passes: at full precision for activation steps, then quantized for weights and moments.

Moments are chosen so that each normalised output keeps its full-precision mean and deviation.
Quantized weights and inputs shift and stretch a layer's sums v. With m, s the mean and deviation of the float network's
sums over the calibration pictures and m', s' those of the quantized network's, the stored μ and σ become

    σ' = σ · s'/s          μ' = m' − (m − μ) · s'/s

so that (v' − μ')/σ' has over those pictures the mean and deviation of (v − μ)/σ. This corrects biases as M. Nagel et
al., "Data-Free Quantization Through Weight Equalization and Bias Correction", ICCV 2019, arXiv 1906.04721, section 4.2
do from data, and deviations as well, which matter at few bits.

A fleet uses m' and s' directly, but it pools thousands of pictures, while calibration has only a few hundred. In the
formula above, sampling noise affects m and m' equally and cancels. If nothing is quantized, nothing changes.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.common.progress import Progress, ignore
from bitfleet.export.arithmetic import UInt8, dequantize, require_supported, store
from bitfleet.export.calibration.rounding import rounded_layer, suffices
from bitfleet.export.calibration.walk import Walk
from bitfleet.export.errors import ExportError
from bitfleet.export.graph import codings_of, is_signed_recode
from bitfleet.export.reference import Values, per_channel
from bitfleet.export.weights import Weights
from bitfleet.protocol.model.architecture import NORM_EPSILON, PROFILE, Architecture, Kind, Layer, Role, Tensors
from bitfleet.protocol.model.initial import derive_profile
from bitfleet.protocol.model.precision import FP32, MIN_STEP, Float32, Precision, activation_range
from bitfleet.protocol.model.weights import coded_weight, latent_weight

# --- Activation steps with the least squared error ---
# Y. Bhalgat et al., "LSQ+: Improving low-bit quantization through learnable offsets and better initialization", CVPR
# Workshops 2020, arXiv 2004.09576, section 3.3: s = argmin ‖v̂(s) − v‖². The trainer does the same in PyTorch
# (`edge/training/reference/trainer.py`); a test compares them.
#
# The layers of a scale group share one step. For a residual add, the error is measured on the stored sum, because
# clipping mostly affects negative addends, which the ReLU would remove anyway.
#
# Shapes: S activations.

Range = tuple[int, int]
"""The smallest and largest code."""

FRACTIONS: Final = tuple(0.95**k for k in range(60))
"""Fractions of the step that avoids all clipping, down to 1/20. At one bit, the best is near 1/2."""
SAMPLED_ACTIVATIONS: Final = 1 << 16
"""The number of values sampled per layer. More would change little."""
RARE: Final = 1e-3
"""This fraction of the largest values is always included. Clipping affects them, and a sample would contain few."""


@dataclass(frozen=True, slots=True)
class Activations:
    """A weighted sample of a layer's activations, used to evaluate steps.

    Attributes:
        reach: the smallest step that avoids clipping.
        codes: the range of the stored codes.
        values_S: the activations at full precision.
        addends: the inputs of an add, each with its range. For other layers, the values themselves.
        weights_S: the weight of each sample.
    """

    reach: float
    codes: Range
    values_S: Values
    addends: Sequence[tuple[Values, Range]]
    weights_S: Values

    def error(self, step: float) -> float:
        """The mean squared error with a step."""
        total_S = sum(np.clip(np.rint(addend_S / step), *codes) for addend_S, codes in self.addends)
        return float(self.weights_S @ np.square(np.clip(total_S, *self.codes) * step - self.values_S))


def activations(values: Values, codes: Range, addends: Sequence[tuple[Values, Range]] = ()) -> Activations:
    """Sample a layer's output of any shape, together with its addends if it is a sum."""
    rows = [(row.reshape(-1), own) for row, own in ((values, codes), *addends)]
    reach = max(float(MIN_STEP), *(_reach(row, own) for row, own in rows))
    chosen, weights_S = _sample([row for row, _ in rows])
    (values_S, _), *parts = ((row[chosen], own) for row, own in rows)
    return Activations(reach, codes, values_S, parts or [(values_S, codes)], weights_S)


def shared_step(rows: Iterable[Activations]) -> np.float32:
    """Find the step that minimizes the total error of these layers."""
    samples = list(rows)
    reach = max(row.reach for row in samples)
    return np.float32(
        min((reach * share for share in FRACTIONS), key=lambda step: sum(row.error(step) for row in samples))
    )


def best_step(values: Values, bits: int, *, signed: bool) -> np.float32:
    """The step of least error for activations of any shape."""
    return shared_step([activations(values, activation_range(bits, signed=signed))])


def _reach(values: Values, codes: Range) -> float:
    low, high = codes
    return max(float(values.max()) / high if high else 0.0, float(values.min()) / low if low else 0.0)


def _sample(rows: Sequence[Values]) -> tuple[Values, Values]:
    """Return the indices and weights of all large values and of a sample of the rest.

    The sample is drawn at random from a fixed seed, because evenly spaced values could all come from one column.
    """
    size = rows[0].size
    if size <= SAMPLED_ACTIVATIONS:
        return np.arange(size), np.full(size, 1 / size)
    drawn = np.random.default_rng(0).integers(0, size, SAMPLED_ACTIVATIONS)
    limits = [np.quantile(np.abs(row[drawn]), 1 - RARE) for row in rows]
    is_large = np.zeros(size, bool)
    for row, limit in zip(rows, limits, strict=True):
        is_large |= (row > limit) | (row < -limit)
    large = np.flatnonzero(is_large)
    others = drawn[~is_large[drawn]]
    weights = np.full(len(large) + len(others), 1 / size)
    weights[len(large) :] *= (size - len(large)) / len(others)
    return np.concatenate([large, others]), weights


# --- The two passes ---

PICTURES: Final = 256
"""Each picture gives every layer at least one window, and most layers hundreds. Time grows linearly with the count."""
HELD_VALUES: Final = 1 << 26
"""The size limit of one layer's output over all pictures: 256 MB in float32. A few are in memory at a time."""
MAX_STRETCH: Final = 1e3
"""The limit on s'/s. The ratio is meaningless for a channel that was almost constant."""

Float64 = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Moments:
    """Mean and variance of a layer's sums over pictures and pixels, float64[O] each."""

    mean_O: Float64
    variance_O: Float64


def most_seen(architecture: Architecture) -> int:
    """Return the number of calibration pictures: `PICTURES`, or fewer if the layers are large."""
    widest = max(int(np.prod(layer.out_shape)) for layer in architecture.layers)
    return max(1, min(PICTURES, HELD_VALUES // widest))


def chosen(pictures_NCHW: UInt8, architecture: Architecture) -> UInt8:
    """Select up to `most_seen` evenly spaced pictures, because folders are sorted by class."""
    count = min(most_seen(architecture), len(pictures_NCHW))
    return pictures_NCHW[np.linspace(0, len(pictures_NCHW) - 1, count).astype(np.int64)]


def calibrated(weights: Weights, precision: Precision, pictures_NCHW: UInt8, progress: Progress = ignore) -> Tensors:
    """Calibrate a precision, trained or not, and return its tensors in the form of `Weights.at`.

    The precision's profile is recomputed. A layer's weights are rounded to multiples of their steps if there are enough
    pictures, and are otherwise unchanged.

    Args:
        weights: the trained weights. Normalisation starts from the profile closest to full precision.
        precision: fp32 (nothing to calibrate), or one that the exporter writes.
        pictures_NCHW: uint8[N, C, H, W], at least one; no labels are needed.
        progress: called after each layer of both passes.

    Raises:
        ExportError: the exporter does not write this precision, or the network narrows signed activations at it. Their
        zero points can only be learned.
    """
    if precision.is_float:
        require_supported(precision, nested=weights.architecture.nested)
        return weights.at(FP32)
    pictures = chosen(pictures_NCHW, weights.architecture)
    tensors, moments = _stepped(weights, precision, pictures, lambda done, total: progress(done, 2 * total))
    _Corrector(weights.architecture, precision, tensors, moments).walk(
        pictures, lambda done, total: progress(total + done, 2 * total)
    )
    return tensors


def stepped(weights: Weights, precision: Precision, pictures_NCHW: UInt8, progress: Progress = ignore) -> Tensors:
    """Like `calibrated`, but set only the steps and keep the trained weights and moments.

    That is enough at eight bits, takes half the time and needs only a few pictures.

    Raises:
        ExportError: see `calibrated`.
    """
    return _stepped(weights, precision, chosen(pictures_NCHW, weights.architecture), progress)[0]


def _stepped(
    weights: Weights, precision: Precision, pictures_NCHW: UInt8, progress: Progress
) -> tuple[Tensors, dict[str, "Moments"]]:
    """Return the tensors with fitted steps, and the network's moments at full precision."""
    network = weights.architecture
    require_supported(precision, nested=network.nested)
    _require_searchable(network, precision)
    floats = weights.at(FP32)
    shared = {spec.name: floats[spec.name] for spec in network.tensors(FP32) if spec.role not in PROFILE}
    before = _Observer(network, precision, floats)
    before.walk(pictures_NCHW, progress)
    return shared | derive_profile(network, precision, shared, floats) | before.log_steps(), before.moments


def calibrated_weights(
    weights: Weights, precision: Precision, pictures_NCHW: UInt8, progress: Progress = ignore
) -> Weights:
    """Like `calibrated`, but return `Weights` that can be saved to a file.

    Raises:
        ExportError: see `calibrated`.
    """
    return Weights(weights.architecture, (precision,), calibrated(weights, precision, pictures_NCHW, progress))


def _require_searchable(network: Architecture, precision: Precision) -> None:
    for layer in network.at(precision).layers:
        if is_signed_recode(layer):
            raise ExportError(
                f"layer {layer.name} narrows signed activations at {precision}, around a zero that is learned:"
                " train it in a federation, or calibrate 8-bit activations"
            )


class _Observer:
    """Runs the float network and records each layer's moments and activations."""

    def __init__(self, network: Architecture, precision: Precision, floats: Tensors) -> None:
        self._network = network
        self._precision = precision
        self._tensors = floats
        self._rows = network.at(precision)
        readers = [(name, row.kind) for row in self._rows.layers for name in row.inputs]
        self._addends_alone = {name for name, _ in readers} - {name for name, kind in readers if kind is not Kind.ADD}
        self._addends: tuple[Values, ...] = ()
        self._seen: defaultdict[str, list[Activations]] = defaultdict(list)
        self.moments: dict[str, Moments] = {}

    def walk(self, pictures_NCHW: UInt8, progress: Progress) -> None:
        weighted = (layer for layer in self._rows.layers if layer.weight_shape is not None)
        weights = {layer.name: latent_weight(self._network, layer, self._tensors) for layer in weighted}
        Walk(self._rows, self._tensors, weights, self._normalise, self._store, self._enter).run(pictures_NCHW, progress)

    def log_steps(self) -> Tensors:
        """The step of each scale group, as tensors."""
        return {
            f"{scale}.{Role.ACTIVATION_LOG_STEP}": np.log(np.array([shared_step(rows)], np.float32))
            for scale, rows in self._seen.items()
        }

    def _enter(self, layer: Layer, *inputs: Values) -> None:
        self._addends = inputs if layer.kind is Kind.ADD else ()

    def _normalise(self, layer: Layer, sums: Values) -> Values:
        self.moments[layer.name] = measured(sums)
        return _normalised(layer, sums, self._tensors)

    def _store(self, layer: Layer, y: Values) -> Values:
        y = np.clip(y, 0, layer.ceiling) if layer.relu else y
        if layer.name not in self._addends_alone:
            addends = [
                (x, self._codes(self._rows.by_name[name])) for name, x in zip(layer.inputs, self._addends, strict=False)
            ]
            self._seen[layer.scale].append(activations(y, self._codes(layer), addends))
        return y

    def _codes(self, layer: Layer) -> tuple[int, int]:
        return activation_range(self._network.activation_bits(layer.scale, self._precision), signed=layer.signed)


class _Corrector:
    """Runs the quantized network, updating each layer's weights and moments in `tensors` once its inputs are final."""

    def __init__(
        self, network: Architecture, precision: Precision, tensors: Tensors, before: dict[str, Moments]
    ) -> None:
        self._network = network
        self._precision = precision
        self._tensors = tensors
        self._before = before
        self._rows = network.at(precision)
        self._weights: dict[str, Float32] = {}
        self._codings = codings_of(self._rows, precision, tensors)

    def walk(self, pictures_NCHW: UInt8, progress: Progress) -> None:
        walk = Walk(self._rows, self._tensors, self._weights, self._normalise, self._store, self._enter)
        walk.run(pictures_NCHW, progress)

    def _enter(self, layer: Layer, x: Values, *_others: Values) -> None:
        if layer.weight_shape is None:
            return
        name = f"{layer.name}.{Role.WEIGHT}"
        coded = coded_weight(self._network, layer, self._precision, self._tensors)
        is_derived = self._network.nested or self._network.standardizes(layer)  # not quantized directly
        if is_derived or not suffices(layer, x, coded.codes_OX[0].size):
            step = coded.step_O.reshape(-1, *(1,) * (coded.codes_OX.ndim - 1))
            self._weights[layer.name] = (coded.codes_OX * step).astype(np.float32)
        else:
            self._tensors[name] = rounded_layer(layer, x, self._tensors[name], coded.step_O, coded.bits)
            self._weights[layer.name] = self._tensors[name]

    def _normalise(self, layer: Layer, sums: Values) -> Values:
        mean, variance = (f"{layer.name}.{role}" for role in (Role.MEAN, Role.VARIANCE))
        trained = self._tensors[mean], self._tensors[variance]
        self._tensors[mean], self._tensors[variance] = matched(*trained, self._before[layer.name], measured(sums))
        return _normalised(layer, sums, self._tensors)

    def _store(self, layer: Layer, y: Values) -> Values:
        coding = self._codings[layer.name]
        stored = np.empty_like(y, np.float32)
        for picture, out in zip(y, stored, strict=True):
            out[:] = dequantize(store(picture / coding.step, coding), coding)
        return stored


def _normalised(layer: Layer, sums: Values, tensors: Tensors) -> Values:
    gamma_O, beta_O, mean_O, variance_O = (
        tensors[f"{layer.name}.{role}"] for role in (Role.GAMMA, Role.BETA, Role.MEAN, Role.VARIANCE)
    )
    gain_O = gamma_O / np.sqrt(variance_O.astype(np.float64) + NORM_EPSILON)
    constant_O = beta_O - mean_O * gain_O
    sums *= per_channel(gain_O.astype(np.float32))
    sums += per_channel(constant_O.astype(np.float32))
    return sums


def measured(sums_NOHW: npt.NDArray[Any]) -> Moments:
    mean_O = sums_NOHW.mean(axis=(0, 2, 3), dtype=np.float64)
    variances_NO = [np.square(sums_OHW - mean_O[:, None, None]).mean(axis=(1, 2)) for sums_OHW in sums_NOHW]
    return Moments(mean_O, np.mean(variances_NO, axis=0))


def matched(mean_O: Float32, variance_O: Float32, before: Moments, after: Moments) -> tuple[Float32, Float32]:
    """μ' and σ'² for a normalisation by μ and σ², float32[O] each.

    Args:
        mean_O: μ, as trained.
        variance_O: σ², as trained; the table's ε is added to it in use.
        before: the moments of the sums at full precision.
        after: the moments of the quantized layer's sums, over the same pictures.
    """
    ratio_O = np.divide(after.variance_O, before.variance_O, where=before.variance_O > 0, out=np.ones(len(mean_O)))
    stretch_O = np.clip(np.sqrt(ratio_O), 1 / MAX_STRETCH, MAX_STRETCH)
    new_mean_O = after.mean_O - (before.mean_O - mean_O) * stretch_O
    new_variance_O = (variance_O.astype(np.float64) + NORM_EPSILON) * stretch_O**2 - NORM_EPSILON
    return new_mean_O.astype(np.float32), np.maximum(new_variance_O, 0).astype(np.float32)
