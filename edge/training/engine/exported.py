"""A forward pass with the integer arithmetic of the exported model, which `export.arithmetic` specifies."""

from dataclasses import replace

import numpy as np

from bitfleet.edge.training.engine.activations import Quantizer
from bitfleet.edge.training.engine.model import Profile
from bitfleet.edge.training.engine.network import Pass
from bitfleet.edge.training.engine.weights import Weight
from bitfleet.edge.training.engine.workspace import Float64, Values, Workspace
from bitfleet.protocol.costs.training_memory import Buffer, layout
from bitfleet.protocol.model.architecture import NORM_EPSILON, Kind, Layer, Norm, Role
from bitfleet.protocol.model.feature_layers import cells
from bitfleet.protocol.model.precision import MAX_BIAS, Float32


class ExportedPass(Pass):
    """Gives the bits of the exported model. Layers with GroupNorm or float activations agree only up to rounding."""

    def __init__(self, profile: Profile, space: Workspace) -> None:
        super().__init__(profile, space, layout(profile.architecture, profile.precision), stored=True)

    def _forward(self, layer: Layer, x: Values, other: Values | None = None) -> Values:
        is_integer = max(self._profile.precision.weight_bits, self._profile.precision.activation_bits) <= 8
        is_folded = layer.weight_shape is not None and not (layer.norm and self._rows.norm is Norm.GROUP)
        if is_integer and layer.kind is Kind.FEATURES:
            assert other is not None
            return self._pooled(layer, x, other)
        if not is_integer or not (is_folded or layer.kind is Kind.AVGPOOL):
            return super()._forward(layer, x, other)
        quantizer = Quantizer.of(self._profile, layer)
        out = self._own(layer, Buffer.OUT)
        sums, gain_O, offset_O = (self._convolved if is_folded else _averaged)(layer, x, quantizer.step)
        self._quantize(layer, replace(quantizer, step=1), Values(sums), None, gain_O, offset_O)
        return quantizer.values(out)

    def _pooled(self, layer: Layer, what: Values, where: Values) -> Values:
        """Compute a `FEATURES` layer from sums of codes."""
        quantizer = Quantizer.of(self._profile, layer)
        means_NC = what.array.sum(1, np.int64) * (what.step / what.array.shape[1])
        roots_NC = np.rint(np.sqrt(means_NC) / quantizer.step)
        cells_PG = cells(self._rows.by_name[layer.inputs[1]].out_shape)
        multiplier_G = (where.step / (cells_PG.sum(0, np.float64) * quantizer.step)).astype(np.float32)
        grid_NCG = (where._replace(step=1).real().swapaxes(1, 2) @ cells_PG) * multiplier_G
        levels_NI = np.concatenate([roots_NC, grid_NCG.reshape(len(grid_NCG), -1)], axis=1, dtype=np.float32)
        self._quantize(layer, replace(quantizer, step=1), Values(levels_NI), None, None, None)
        return quantizer.values(self._own(layer, Buffer.OUT))

    @np.errstate(all="ignore")
    def _convolved(self, layer: Layer, x: Values, out_step: float) -> tuple[Float32, Float32, Float32]:
        """Return the sums with their bias, and the gain and offset that turn them into multiples of `out_step`."""
        weight = Weight(self._profile, layer, self._space)
        sums = self._sums(layer)
        assert weight.unit_O is not None
        weight.sum_codes(self._window(layer), x._replace(step=1), np.ones_like(weight.unit_O), sums)
        gain_O, constant_O = self._folded(layer)
        scale_O = (weight.unit_O * gain_O).astype(np.float32)
        step = np.float32(x.step)
        bias_O = np.rint(constant_O / (step * scale_O.astype(np.float64)))
        is_constant_O = ~(np.abs(bias_O) <= MAX_BIAS)  # the exporter treats such a channel as a constant
        np.add(sums, np.where(is_constant_O, 0, bias_O), out=sums, casting="same_kind")
        multiplier_O = np.where(is_constant_O, 0 * scale_O, step * scale_O / np.float32(out_step))
        return sums, multiplier_O, np.where(is_constant_O, constant_O / out_step, 0).astype(np.float32)

    def _folded(self, layer: Layer) -> tuple[Float64, Float64]:
        """Return the gain and the constant that follow a layer's sums of products."""

        def value(role: Role) -> Float64:
            return self._profile.value(layer.name, role).astype(np.float64)

        if not layer.norm:
            return np.ones(layer.out_shape[0]), value(Role.BIAS)
        gain_O = value(Role.GAMMA) / np.sqrt(value(Role.VARIANCE) + NORM_EPSILON)
        return gain_O, value(Role.BETA) - value(Role.MEAN) * gain_O


def _averaged(layer: Layer, x: Values, out_step: float) -> tuple[Float32, Float32, Float32]:
    pixels = x.array.shape[1]
    channels = layer.out_shape[0]
    sums = (x.array.sum(1, np.int64, keepdims=True) - x.zero * pixels).astype(np.float32)
    return sums, np.full(channels, x.step / (pixels * out_step), np.float32), np.zeros(channels, np.float32)
