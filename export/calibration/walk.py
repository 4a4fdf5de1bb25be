"""Run a network over all calibration pictures, one layer at a time, in float32.

`export.reference` runs a few pictures through all layers. Here each layer processes all pictures before the next
starts, because the next layer's parameters depend on the results.

Shapes: N pictures, C channels, H rows, W columns, O output channels, X the remaining axes of a weight.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np

from bitfleet.common.progress import Progress, ignore
from bitfleet.export import blas
from bitfleet.export.arithmetic import UInt8
from bitfleet.export.graph import GroupNorm, Prelu
from bitfleet.export.reference import (
    Values,
    columns,
    features,
    maxpool,
    normalise_groups,
    patch_elements,
    patches,
    per_channel,
    planes,
    prelu,
)
from bitfleet.protocol.model.architecture import INPUT, INPUT_STEP, Architecture, Kind, Layer, Norm, Role, Tensors
from bitfleet.protocol.model.precision import Float32

PATCH_ELEMENTS: Final = 1 << 22
"""Values of one layer's patches held at once: 16 MB in float32."""

Normalise = Callable[[Layer, Values], Values]
"""Normalises a convolution's sums, float32[N, O, H, W]. It may overwrite them."""
Store = Callable[[Layer, Values], Values]
"""Converts a layer's values, before any ReLU, to its stored output."""
Enter = Callable[..., None]
"""Called with a layer and its inputs, float32[N, …], before the layer runs."""


@dataclass(frozen=True)
class Walk:
    """A forward pass with hooks.

    Attributes:
        rows: the network at the precision being calibrated.
        tensors: the network's tensors by plain name.
        weights: the weights to use, float32[O, …] by layer name.
        normalise: called for convolutions with batch normalisation.
        store: called for every layer but the last.
        enter: called before each layer, and may set its entry in `weights`.
    """

    rows: Architecture
    tensors: Tensors
    weights: Mapping[str, Float32]
    normalise: Normalise
    store: Store
    enter: Enter = lambda _layer, *_inputs: None

    def run(self, pictures_NCHW: UInt8, progress: Progress = ignore) -> Values:
        """Compute the logits, float32[N, classes], on one BLAS thread. Report progress after each layer."""
        centred = pictures_NCHW.astype(np.float32) - np.float32(self.rows.zero)
        values: dict[str, Values] = {INPUT: centred * np.float32(INPUT_STEP)}
        last_reader = {name: layer.name for layer in self.rows.layers for name in layer.inputs}
        with blas.one_thread():
            for number, layer in enumerate(self.rows.layers, 1):
                y = self._computed(layer, *(values[name] for name in layer.inputs))
                values[layer.name] = self.store(layer, y) if layer.scale else y
                del y
                for name in dict.fromkeys(layer.inputs):
                    if last_reader[name] == layer.name:
                        del values[name]
                progress(number, len(self.rows.layers))
        return values[self.rows.layers[-1].name]

    def _computed(self, layer: Layer, x: Values, *others: Values) -> Values:
        self.enter(layer, x, *others)
        match layer.kind:
            case Kind.CONV:
                y = self._normalised(layer, self._sums(layer, x))
            case Kind.PRELU:
                learned = Prelu(*(self._tensor(layer, role) for role in (Role.SLOPE, Role.SHIFT_IN, Role.SHIFT_OUT)))
                y = prelu(learned, x)
            case Kind.MAXPOOL:
                y = np.concatenate([maxpool(layer, part) for part in parts(layer, x)])
            case Kind.ADD:
                y = x + others[0]
            case Kind.AVGPOOL:
                y = x.mean(axis=(2, 3), dtype=np.float32)
            case Kind.LINEAR:
                y = x.reshape(len(x), -1) @ self.weights[layer.name].T + self._tensor(layer, Role.BIAS)
            case Kind.FEATURES:
                y = features(x, others[0])
            case Kind.RECODE:
                y = x
        return y

    def _sums(self, layer: Layer, x: Values) -> Values:
        weight = columns(layer, self.weights[layer.name])
        sums = np.empty((len(x), *layer.out_shape), np.float32)
        for part, out in zip(parts(layer, x), parts(layer, sums), strict=True):
            out[:] = planes(layer, patches(layer, part) @ weight)
        return sums

    def _normalised(self, layer: Layer, sums: Values) -> Values:
        if not layer.norm:
            return sums + per_channel(self._tensor(layer, Role.BIAS))
        if self.rows.norm is Norm.BATCH:
            return self.normalise(layer, sums)
        groups = self.rows.norm_groups(layer.out_shape[0])
        norm = GroupNorm(self._tensor(layer, Role.GAMMA), self._tensor(layer, Role.BETA), groups)
        return normalise_groups(norm, sums).astype(np.float32)

    def _tensor(self, layer: Layer, role: Role) -> Float32:
        return self.tensors[f"{layer.name}.{role}"]


def parts(layer: Layer, x: Values) -> list[Values]:
    """Split pictures into batches whose patches fit in `PATCH_ELEMENTS`."""
    size = max(1, PATCH_ELEMENTS // patch_elements(layer))
    return [x[start : start + size] for start in range(0, len(x), size)]
