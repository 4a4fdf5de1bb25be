"""Heat maps: divide a class's score among the places of a picture, without gradients.

B. Zhou et al., "Learning Deep Features for Discriminative Localization", CVPR 2016, arXiv 1512.04150.

The score is w·x + b, and each feature x is pooled from the places of a layer:

    a mean, over all places or a cell of the layout    a place adds its distance from the channel's mean, times w
    the root of a mean                                 w·x is shared in proportion to the channel's activations
    a transformer's class token                        the same, weighted by the token's attention to each patch

The rest of w·x depends on no single place, and is spread evenly. Model files are not changed: a second session
exposes these layers.

Shapes: I features, C channels, P places, G cells of the layout, K classes; H and W are rows and columns of places.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt
from PIL import Image, ImageOps

from bitfleet.edge.inference.runtime import Serving
from bitfleet.edge.inference.session import (
    INPUT_NAME,
    OUTPUT_NAME,
    InferenceFailed,
    ModelRefused,
    runtime_errors,
    session_of,
)
from bitfleet.edge.inference.sources import Read
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.model.architecture import InputShape, Kind, Layer, Shape, crop_of, levels_of
from bitfleet.protocol.model.feature_layers import Transformer, cell_weights, cells
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.model.rungs import parse_rung, precision_of
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.operators.onnx_file import with_last_values

Values = npt.NDArray[np.float64]

TOKENS: Final = "LayerNormalization"
ATTENTION: Final = "Softmax"
"""The operators whose last nodes give a transformer's tokens, and the attention of its last block."""
SIGNED_ZERO: Final = 128
"""The stored value that stands for 0 in features that can be negative."""
DRAWN_PIXELS: Final = 384
WARM: Final = (255, 40, 0)
HOT: Final = (255, 230, 0)
MOST_OPACITY: Final = 0.7
DIMMING: Final = 0.75
"""The picture is drawn grey and this bright, so that the colours show on any picture."""


@dataclass(frozen=True)
class Division:
    """`cells_HW` and `bias` add up to `score`, which is the class's logit."""

    cells_HW: Values
    bias: float
    score: float


class HeatMapper:
    """Divides the scores of one model, whose file is `onnx`. Raises ModelRefused if they cannot be divided."""

    def __init__(self, onnx: bytes, serving: Serving, threads: int = 1) -> None:
        self.input_shape = serving.slot.network.input_shape
        self._personal = serving.session.personal
        precision = precision_of(parse_rung(serving.slot.precision))
        network = serving.slot.network.at(precision)
        self._pool = network.by_name[network.layers[-1].inputs[0]]
        if self._pool.kind not in {Kind.AVGPOOL, Kind.FEATURES, Kind.TRANSFORMER}:
            raise ModelRefused(f"no heat maps for {network.spec}: expected a classifier that reads pooled features")
        self._zero = SIGNED_ZERO if self._pool.signed and not precision.is_float else 0
        try:
            constants = onnx_file.Model(onnx).constants
            classifier = LinearClassifier.from_file(onnx)
            self._gain = 1.0 if precision.is_float else _gain_of(constants, self._pool, network.by_name)
            if isinstance(self._pool, Transformer):
                onnx = with_last_values(onnx, (TOKENS, ATTENTION))
            for name in (self._pool.name, *filter(network.by_name.__contains__, self._pool.inputs)):
                onnx = onnx_file.with_activations(onnx, name, precision)
        except (ValueError, LookupError) as error:
            raise ModelRefused("no heat maps for this file: expected it as bitfleet wrote it") from error
        if self._personal is not None:
            classifier = classifier.with_outputs(self._personal.labels_K, self._personal.layer_KJ, {})
        self._weight_KI = classifier.layer_OJ[:, :-1]
        self._bias_K = classifier.layer_OJ[:, -1] + self._zero * self._weight_KI.sum(axis=1)
        self._session = session_of(onnx, threads)

    def divide(self, picture_CHW: UInt8, output: int) -> Division:
        """Divide the logit with this number. Raises InferenceFailed, usually for lack of memory."""
        values = self._run(picture_CHW)
        weight_I = self._weight_KI[output]
        parts_I = weight_I * (values[self._pool.name].ravel() - self._zero)
        if isinstance(self._pool, Transformer):
            cells_HW = self._of_transformer(values, weight_I, parts_I).reshape(self._pool.grid)
        elif self._pool.kind is Kind.FEATURES:
            cells_HW = self._of_roots_and_layout(values, weight_I, parts_I)
        else:
            planes_CHW = values[self._pool.inputs[0]]
            cells_HW = self._of_means(_by_place(planes_CHW), weight_I).reshape(planes_CHW.shape[1:])
        cells_HW += (parts_I.sum() - cells_HW.sum()) / cells_HW.size
        return Division(cells_HW, float(self._bias_K[output]), float(values[OUTPUT_NAME][output]))

    def _run(self, picture_CHW: UInt8) -> dict[str, Values]:
        try:
            outputs = self._session.run(None, {INPUT_NAME: picture_CHW[None]})
        except runtime_errors() as error:
            raise InferenceFailed(f"inference for a heat map: {error}") from error
        values = {output.name: value for output, value in zip(self._session.get_outputs(), outputs, strict=True)}
        if self._personal is not None:
            self._personal.replace_in(values[OUTPUT_NAME], values[self._pool.name])
        return {name: value[0].astype(np.float64) for name, value in values.items()}

    def _of_means(self, values_CP: Values, weight_C: Values) -> Values:
        return self._gain * weight_C @ _centred(values_CP) / values_CP.shape[1]

    def _of_roots_and_layout(self, values: dict[str, Values], weight_I: Values, parts_I: Values) -> Values:
        what_CHW, where_CHW = (values[name] for name in self._pool.inputs)
        roots = len(what_CHW)
        roots_HW = _shared(parts_I[:roots], _by_place(what_CHW)).reshape(what_CHW.shape[1:])
        weight_CG = weight_I[roots:].reshape(len(where_CHW), -1)
        layout_PG = self._gain * cell_weights(where_CHW.shape) * (_centred(_by_place(where_CHW)).T @ weight_CG)
        return layout_PG.sum(axis=1).reshape(where_CHW.shape[1:]) + _regridded(roots_HW, where_CHW.shape[1:])

    def _of_transformer(self, values: dict[str, Values], weight_I: Values, parts_I: Values) -> Values:
        patches_CP = values[TOKENS][1:].T
        attention_P = values[ATTENTION][:, 0, 1:].mean(axis=0)
        signs_CP = np.concatenate([patches_CP, -patches_CP]).clip(0)
        of_token_P = _shared(parts_I[: len(signs_CP)], signs_CP * attention_P)
        return of_token_P + self._of_means(patches_CP, weight_I[len(signs_CP) :])


def _gain_of(constants: dict[str, onnx_file.Tensor], pool: Layer, layers: Mapping[str, Layer]) -> float:
    """Return the factor from the mean of a layer's stored values to a stored feature."""
    if isinstance(pool, Transformer):
        return 0.5 / float(constants[f"{pool.name}.step"].array())
    shape = layers[pool.inputs[-1]].out_shape
    places = cells(shape)[:, 0].sum() if pool.kind is Kind.FEATURES else shape[1] * shape[2]
    return float(constants[f"{pool.name}.multiplier"].array().flat[0] * places)


def _by_place(planes_CHW: Values) -> Values:
    return planes_CHW.reshape(len(planes_CHW), -1)


def _centred(values_CP: Values) -> Values:
    return np.asarray(values_CP - values_CP.mean(axis=1, keepdims=True))


def _shared(parts_C: Values, activations_CP: Values) -> Values:
    """Share each channel's part of the score among the places, in proportion to their activations."""
    totals_C = activations_CP.sum(axis=1)
    return np.asarray(np.divide(parts_C, totals_C, out=np.zeros_like(parts_C), where=totals_C > 0) @ activations_CP)


def _regridded(cells_HW: Values, grid: Sequence[int]) -> Values:
    """Move values to another grid by the areas that overlap, which keeps their sum."""
    rows, columns = (_overlaps(old, new) for old, new in zip(cells_HW.shape, grid, strict=True))
    return rows.T @ cells_HW @ columns


def _overlaps(old: int, new: int) -> Values:
    """Return [old, new]: the share of each old span that lies in each new one."""
    return np.asarray(np.eye(old).repeat(new, axis=1).reshape(old, new, old).sum(axis=2) / new)


def read_for_drawing(read: Read, input_shape: Shape, pixels: int = DRAWN_PIXELS) -> Image.Image:
    """Read the part of a picture that the network sees, in grey and this many pixels wide."""
    colours, height, width = input_shape
    size = colours, round(pixels * height / width), pixels
    shape = InputShape(size, crop_of(input_shape), levels_of(input_shape))
    return Image.fromarray((read(shape).sum(axis=0, dtype=np.uint16) // colours).astype(np.uint8))


def draw(cells_HW: Values, grey: Image.Image) -> Image.Image:
    """Colour the places that add more to the score than the median one: red, and yellow for the most."""
    smooth = np.asarray(Image.fromarray(cells_HW.astype(np.float32)).resize(grey.size, Image.Resampling.BICUBIC))
    above = (smooth - np.median(smooth)).clip(0)
    heat = Image.fromarray((above / (above.max() or 1.0) * 255).astype(np.uint8))
    colour = ImageOps.colorize(heat.point(lambda value: value**2 / 255), WARM, HOT)
    opacity = heat.point(lambda value: MOST_OPACITY * value)
    dimmed = grey.point(lambda value: DIMMING * value).convert("RGB")
    return Image.composite(colour, dimmed, opacity)
