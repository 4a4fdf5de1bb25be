"""Give a pretrained network its layout, so that its features suit a solved classifier.

The new layer projects a late stage onto its principal axes. They come from synthetic pictures, so they are the same
whatever the fleet learns.

Shapes: S samples, C channels, A axes.
"""

import re
from typing import Final

import numpy as np

from bitfleet.aggregator.jobs.pretrained import cache
from bitfleet.export.blas import one_thread
from bitfleet.export.calibration import synthetic
from bitfleet.export.reference import FloatNetwork
from bitfleet.export.weights import Weights
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import Architecture, Role, Tensors
from bitfleet.protocol.model.feature_layers import cell_weights, roots_of
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.networks.spec import LAYOUT

PICTURES: Final = 16
REACH: Final = 3.0
"""The features' range covers this many standard deviations of the first axis, on either side of its mean."""
_WEIGHT: Final = f"{LAYOUT}.{Role.WEIGHT}"
_BIAS: Final = f"{LAYOUT}.{Role.BIAS}"


def has_layout(network: Architecture) -> bool:
    return bool(roots_of(network))


def layout_spec(spec: str) -> str:
    """Return the spec of a converted network, which sees the whole picture. Other families are unchanged."""
    known = networks.pretrained_of(spec)
    family, _, options = spec.partition(":")
    if known is None or family == known.family.name:
        return spec
    return re.sub(r",crop=\d+", "", f"{known.family.name}:{options}")


def converts(source: str, target: str) -> bool:
    """Whether `with_layout` turns the first network into the second, whatever their levels."""
    source = networks.with_levels(source, None)
    return source != networks.with_levels(target, None) == layout_spec(source)


def with_layout(weights: Weights) -> Weights:
    """Convert a network at full precision. The new classifier is all 0."""
    network = networks.parse(layout_spec(weights.architecture.spec))
    old = weights.at(FP32)
    new = {LAYOUT, network.layers[-1].name}
    tensors = {
        spec.name: np.zeros(spec.shape, np.float32) if spec.owner in new else old[spec.name]
        for spec in network.tensors(FP32)
    }
    return Weights(network, (FP32,), tensors | _cached_projection(network, tensors))


def _cached_projection(network: Architecture, tensors: Tensors) -> Tensors:
    def compute() -> bytes:
        with one_thread():
            return b"".join(values.tobytes() for values in _projection(network, tensors).values())

    key = cache.key_of("layout", network.spec, *(np.ascontiguousarray(values).data for values in tensors.values()))
    values = np.frombuffer(cache.cached(key, compute), np.float32).copy()
    weight = tensors[_WEIGHT]
    return {_WEIGHT: values[: weight.size].reshape(weight.shape), _BIAS: values[weight.size :]}


def _projection(network: Architecture, tensors: Tensors) -> Tensors:
    """Return the layout's weight and bias. Its means fill the same range as the roots, because they share a step."""
    reference = FloatNetwork.of(network, tensors)
    pool = network.layers[-2]
    (source,) = network.by_name[LAYOUT].inputs
    shape = network.by_name[source].out_shape
    pixels = []
    largest_root = 0.0
    for picture_CHW in synthetic.pictures(PICTURES, network.input_shape):
        found = reference.activations(picture_CHW[None])
        pixels.append(found[source].reshape(shape[0], -1))
        largest_root = max(largest_root, float(found[pool.name].max()))
    cells_SC = np.concatenate([(pixels_CP @ cell_weights(shape)).T for pixels_CP in pixels])
    variances_C, axes_CC = np.linalg.eigh(np.cov(cells_SC.T))
    gain = largest_root / (2 * REACH * np.sqrt(max(variances_C[-1], 1e-12)))
    weight_AC = gain * axes_CC[:, ::-1].T[: network.by_name[LAYOUT].out_shape[0]]
    return {
        _WEIGHT: weight_AC[:, :, None, None].astype(np.float32),
        _BIAS: (largest_root / 2 - weight_AC @ cells_SC.mean(axis=0)).astype(np.float32),
    }
