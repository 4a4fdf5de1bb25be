"""One pass of some pictures through the layer table, and of their gradient back. It mirrors `reference.network`."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import reduce
from math import inf
from typing import Any

import numpy as np
import numpy.typing as npt

from bitfleet.datasets import Pictures
from bitfleet.edge.training.engine import _kernels
from bitfleet.edge.training.engine.activations import Features, Quantizer, Signs, prelu, prelu_back
from bitfleet.edge.training.engine.model import Profile, filter_shape
from bitfleet.edge.training.engine.weights import Gradients, Scaling, Weight, over_batch, over_groups, sums_of
from bitfleet.edge.training.engine.workspace import Buffers, Epilogue, Float64, Outputs, Values, Window, Workspace
from bitfleet.edge.training.task import TrainerError
from bitfleet.protocol.costs.training_memory import Buffer, Layout, layout, takes_signs
from bitfleet.protocol.model.architecture import INPUT, INPUT_STEP, NORM_EPSILON, Kind, Layer, Norm, Role
from bitfleet.protocol.model.feature_layers import cells
from bitfleet.protocol.model.precision import MAX_BIAS, Float32, step_of

Watch = Callable[[Layer, Float32], None]
"""Is shown a layer's activations float32[pictures, pixels, channels] before they are quantized, and may set steps."""


class Pass:
    """A pass at one precision. It uses the workspace's buffers, so only the newest pass is valid.

    Args:
        profile: the tensors.
        space: the memory.
        layout: the places of the buffers, which also says which layers have a backward pass.
        stored: whether BatchNorm uses the stored moments, as inference does, instead of the batch's.
        watch: see `Watch`.

    Attributes:
        means: for each layer that was normalised by the batch, the means of x and x², float64[2, C].
    """

    def __init__(
        self, profile: Profile, space: Workspace, layout: Layout, *, stored: bool, watch: Watch | None = None
    ) -> None:
        self._profile = profile
        self._space = space
        self._layout = layout
        self._stored = stored
        self._watch = watch
        self._rows = profile.architecture.at(profile.precision)
        self._buffers: Buffers = {}
        self._outputs: Outputs = {}
        self._weights: dict[str, Weight] = {}
        self._scalings: dict[str, Scaling] = {}
        self._quantizers: dict[str, Quantizer] = {}
        self._signs: dict[str, Signs] = {}
        self._features: dict[str, Features] = {}
        self._count = 0
        self._has_nan = False
        self.means: dict[str, Float64] = {}

    def forward(self, pictures_NCHW: Pictures) -> Float32:
        """Return the logits float32[N, classes]. They are NaN if any activation was, which a code cannot show."""
        return self.forward_from(self._input(pictures_NCHW), 0)

    def forward_until(self, pictures_NCHW: Pictures, end: int) -> Outputs:
        """Run the layers before number `end`, and return what the others read."""
        self._run(self._input(pictures_NCHW), self._rows.layers[:end])
        read = {name for layer in self._rows.layers[end:] for name in layer.inputs}
        outputs = {name: values for name, values in self._outputs.items() if name in read}
        return {name: values._replace(step=np.nan) for name, values in outputs.items()} if self._has_nan else outputs

    def forward_from(self, outputs: Outputs, first: int) -> Float32:
        """Continue with layer number `first`, given the result of `forward_until`."""
        self._run(outputs, self._rows.layers[first:])
        logits_NK = self._outputs[self._rows.layers[-1].name].array[:, 0]
        return np.full_like(logits_NK, np.nan) if self._has_nan else logits_NK.copy()

    def backward(self, gradient_NK: Float32) -> Gradients:
        """Yield the gradients of the trained tensors. A tensor that several layers use gets one from each.

        A weight's gradient is in scratch memory, and the weight is not read again once it has been yielded.
        """
        arriving: dict[str, list[Float32]] = defaultdict(list)
        arriving[self._rows.layers[-1].name].append(gradient_NK)
        for layer in reversed(self._rows.layers):
            if layer.name in self._layout.backward:
                first, *others = arriving.pop(layer.name)
                backward = self._fused_backward if layer.name in self._layout.fused else self._backward
                found = backward(layer, first, reduce(np.add, others) if others else None)
                yield from ((name, gradient) for name, gradient in found if name in self._profile.model.trained)
                for name, gradient in zip(layer.inputs, self._input_gradients(layer), strict=True):
                    arriving[name].append(gradient)

    def _input_gradients(self, layer: Layer) -> Sequence[Float32]:
        passed = self._own(layer, Buffer.PASSED)
        back = self._own(layer, Buffer.BACK)
        if layer.kind is Kind.FEATURES:
            return self._features[layer.name].pass_back(passed)
        return [passed if back is None else back] * len(layer.inputs)

    def _input(self, pictures_NCHW: Pictures) -> Outputs:
        count = len(pictures_NCHW)
        zero = self._rows.zero
        pixels = self._space.buffers(self._layout, self._rows, count)[INPUT, Buffer.OUT]
        for channel in range(pixels.shape[2]):
            pixels[:, :, channel] = pictures_NCHW[:, channel].reshape(count, -1)
        return {INPUT: Values(pixels, INPUT_STEP, zero, zero)}

    def _run(self, given: Outputs, layers: Sequence[Layer]) -> None:
        self._outputs = dict(given)
        self._count = len(next(iter(given.values())).array)
        self._buffers = self._space.buffers(self._layout, self._rows, self._count)
        for layer in layers:
            self._outputs[layer.name] = self._forward(layer, *(self._outputs[name] for name in layer.inputs))

    def _forward(self, layer: Layer, x: Values, other: Values | None = None) -> Values:
        out = self._own(layer, Buffer.OUT)
        scaling = None
        match layer.kind:
            case Kind.CONV | Kind.LINEAR:
                sums = self._sums(layer)
                weight = self._weights[layer.name] = Weight(self._profile, layer, self._space)
                if layer.name in self._layout.fused and self._watch is None:
                    return self._fused_forward(layer, x, weight, sums)
                weight.convolve(self._window(layer), x, sums)
                x = Values(sums)
                scaling = self._scalings[layer.name] = self._scaling(layer, sums)
            case Kind.MAXPOOL:
                _kernels.pool(self._space.room, self._window(layer), x, out, self._own(layer, Buffer.TRACE))
                return x._replace(array=out)
            case Kind.AVGPOOL:
                x = Values(x.real().mean(1, keepdims=True))
            case Kind.FEATURES:
                assert other is not None
                features = self._features[layer.name] = Features(self._rows, layer, x, other)
                x = Values(features.joined)
                other = None
            case Kind.PRELU:
                x = Values(prelu(self._profile, layer, x))
        return self._activate(layer, x, other, scaling, out)

    def _activate(self, layer: Layer, x: Values, other: Values | None, scaling: Scaling | None, out: Any) -> Values:
        gain, offset = (None, None) if scaling is None else scaling.gain_and_offset()
        if self._watch is not None and layer.scale:
            shown = np.empty(out.shape, np.float32)
            unused = np.empty(self._count, np.uint8)
            _kernels.activate(self._space.room, out.shape, x, other, gain, offset, (1, -inf, inf), shown, None, unused)
            self._watch(layer, shown)
        if takes_signs(layer, self._profile.precision):
            signs = self._signs[layer.name] = Signs(self._profile, layer)
            return signs.take(x, out)
        quantizer = self._quantizers[layer.name] = Quantizer.of(self._profile, layer)
        self._quantize(layer, quantizer, x, other, gain, offset)
        return quantizer.values(out)

    def _quantize(
        self,
        layer: Layer,
        quantizer: Quantizer,
        x: Values,
        other: Values | None,
        gain: Float32 | None,
        offset: Float32 | None,
    ) -> None:
        """Write x·gain + offset + other as the layer's output."""
        epilogue = self._epilogue(layer, quantizer, gain, offset)
        _kernels.activate(self._space.room, epilogue.out.shape, x, other, *epilogue)
        self._has_nan |= any(epilogue.has_nan_N.tobytes())

    def _epilogue(self, layer: Layer, quantizer: Quantizer, gain: Float32 | None, offset: Float32 | None) -> Epilogue:
        limits = quantizer.step, quantizer.low, quantizer.high
        out = self._own(layer, Buffer.OUT)
        return Epilogue(gain, offset, limits, out, self._own(layer, Buffer.TRACE), np.zeros(self._count, np.uint8))

    def _fused_forward(self, layer: Layer, x: Values, weight: Weight, sums: Float32) -> Values:
        scaling = self._scalings[layer.name] = self._scaling(layer, sums)
        quantizer = self._quantizers[layer.name] = Quantizer.of(self._profile, layer)
        epilogue = self._epilogue(layer, quantizer, *scaling.gain_and_offset())
        weight.convolve(self._window(layer), x, sums, epilogue)
        self._has_nan |= any(epilogue.has_nan_N.tobytes())
        return quantizer.values(epilogue.out)

    def _scaling(self, layer: Layer, sums: Float32) -> Scaling:
        def value(role: Role) -> Float32:
            return self._profile.value(layer.name, role)

        if not layer.norm:
            bias_O = value(Role.BIAS)
            ones_O = np.ones(layer.out_shape[0])
            return Scaling(0 * ones_O, ones_O, 1.0, bias_O + self._rounding(layer, bias_O.astype(np.float64), ones_O))
        gamma_C = value(Role.GAMMA)
        beta_C = value(Role.BETA)
        by_group = self._rows.norm is Norm.GROUP
        if self._stored and not by_group:
            mean_C = value(Role.MEAN)
            inverse_C = 1 / np.sqrt(value(Role.VARIANCE).astype(np.float64) + NORM_EPSILON)
            gain_C = gamma_C * inverse_C
            beta_C = beta_C + self._rounding(layer, beta_C - mean_C * gain_C, gain_C)
            return Scaling(mean_C.astype(np.float64), inverse_C, gamma_C, beta_C)
        means_N2C = sums_of(self._space, sums) / sums.shape[1]
        if by_group:
            average = over_groups(self._rows.norm_groups(len(gamma_C)))
            return Scaling.measured(means_N2C, average, NORM_EPSILON, gamma_C, beta_C)
        if self._count * sums.shape[1] == 1 and layer.name in self._layout.backward:
            raise TrainerError(f"a batch of 1 in {layer.name}: expected more than 1 value per channel to normalise")
        means_12C = over_batch(means_N2C)
        self.means[layer.name] = means_12C[0]
        return Scaling.measured(means_12C, over_batch, NORM_EPSILON, gamma_C, beta_C)

    def _rounding(self, layer: Layer, constant_O: Float64, gain_O: Float64) -> Float32 | float:
        """Return the error that the exporter adds by rounding a layer's bias to accumulator units."""
        weight = self._weights[layer.name]
        source = self._rows.scale_of(layer.inputs[0])
        if weight.unit_O is None or max(weight.bits, self._profile.precision.activation_bits) > 8:
            return 0.0
        step = INPUT_STEP if source == INPUT else step_of(self._profile.value(source, Role.ACTIVATION_LOG_STEP))[0]
        unit_O = (weight.unit_O * np.abs(gain_O)).astype(np.float32).astype(np.float64) * np.float32(step)
        error_O = np.rint(constant_O / unit_O) * unit_O - constant_O
        return np.where(np.isfinite(error_O), error_O, 0).astype(np.float32)  # a unit of 0 keeps the constant

    def _backward(self, layer: Layer, gradient: Float32, other: Float32 | None) -> Gradients:
        room = self._space.room
        x = self._outputs[layer.inputs[0]]
        passed = self._own(layer, Buffer.PASSED)
        quantizer = self._quantizers.get(layer.name)
        scaling = self._scalings.get(layer.name)
        trace = self._own(layer, Buffer.TRACE)
        sums = self._own(layer, Buffer.SUMS)
        sums_N2C = np.empty((self._count, 2, layer.out_shape[0]))
        totals_N3 = np.empty((self._count, 3))
        centre = scaling.centre.astype(np.float32) if scaling else None
        marks = trace if quantizer else None
        _kernels.pass_back(room, passed.shape, gradient, other, marks, sums, centre, passed, sums_N2C, totals_N3)
        if quantizer is not None:
            yield from quantizer.gradients(layer, totals_N3)
        back = self._own(layer, Buffer.BACK)
        if scaling is not None:
            along_gamma_C, along_beta_C = scaling.parameter_gradients(sums_N2C)
            yield self._profile.name(layer.name, Role.GAMMA), along_gamma_C
            yield self._profile.name(layer.name, Role.BETA if layer.norm else Role.BIAS), along_beta_C
            if layer.norm:
                scaling.pass_back(self._space, passed, sums, sums_N2C)
            yield from self._convolution_back(layer, x, passed, back)
        elif layer.name in self._signs:
            yield from self._signs[layer.name].pass_back(x, passed)
        elif layer.kind is Kind.PRELU:
            yield from prelu_back(self._profile, layer, x, passed)
        elif layer.kind is Kind.MAXPOOL and back is not None:
            _kernels.unpool(room, self._window(layer), passed, trace, back)
        elif layer.kind is Kind.AVGPOOL and back is not None:
            back[:] = passed / np.float32(back.shape[1])

    def _fused_backward(self, layer: Layer, gradient: Float32, other: Float32 | None) -> Gradients:
        weight = self._weights[layer.name]
        scaling = self._scalings[layer.name]
        sums_12C = np.empty((1, 2, layer.out_shape[0]))
        totals_13 = np.empty((1, 3))
        _kernels.fused_back(
            self._space.room,
            self._window(layer),
            gradient,
            other,
            self._own(layer, Buffer.TRACE),
            scaling.centre.astype(np.float32),
            (scaling.gamma * scaling.inverse).astype(np.float32),
            self._outputs[layer.inputs[0]],
            weight.levels(),
            self._own(layer, Buffer.BACK),
            weight.scratch(),
            sums_12C,
            totals_13,
        )
        yield from self._quantizers[layer.name].gradients(layer, totals_13)
        yield self._profile.name(layer.name, Role.GAMMA), sums_12C[0, 1] * scaling.inverse
        yield self._profile.name(layer.name, Role.BETA), sums_12C[0, 0]
        yield from weight.pass_back(weight.scratch())

    def _convolution_back(self, layer: Layer, x: Values, gradient: Float32, back: Float32 | None) -> Gradients:
        room = self._space.room
        window = self._window(layer)
        weight = self._weights[layer.name]
        if back is not None:
            _kernels.input_gradient(room, window, gradient, weight.levels(), back)
            if layer.padding and (signs := self._signs.get(layer.inputs[0])):
                # The padding is −step. The sums are linear in inputs and padding, so the padding has the rest.
                yield signs.step_name, np.array([_dot(gradient, self._own(layer, Buffer.SUMS)) - _dot(back, x.real())])
        if weight.name in self._profile.model.trained:
            trained_window = self._window(layer, self._profile.model.trained_layers[layer.name])
            _kernels.weight_gradient(room, trained_window, x, gradient, weight.gradient_memory())
            yield from weight.pass_back(weight.gradient_memory())

    def _window(self, layer: Layer, filters: Layer | None = None) -> Window:
        """`filters` is the same layer with other filters, perhaps for another input size."""
        if filters is not None and filters.kernel != layer.kernel:
            layer = replace(layer, kernel=filters.kernel, padding=filters.padding)
        (channels, height, width), (_, rows, columns) = (*layer.in_shape, 1, 1)[:3], filter_shape(layer)
        outputs = layer.out_shape[0]
        by_channel = layer.groups > 1 or layer.kind is Kind.MAXPOOL
        return self._count, height, width, channels, outputs, rows, columns, layer.stride, layer.padding, by_channel

    def _sums(self, layer: Layer) -> Any:
        """Return the buffer for a layer's sums of products. A frozen float layer uses its output's."""
        return self._buffers.get((layer.name, Buffer.SUMS), self._own(layer, Buffer.OUT))

    def _own(self, layer: Layer, kind: Buffer) -> Any:
        """Return a layer's buffer, or None if it needs none of this kind."""
        return self._buffers.get((layer.name, kind))


def _dot(left: npt.NDArray[Any], right: npt.NDArray[Any]) -> float:
    return float(np.einsum("i,i", left.ravel(), right.ravel(), dtype=np.float64))


# --- The integer arithmetic of the exported model, which `export.arithmetic` specifies ---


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
