"""Give a pretrained network its layout, so that its features suit a solved classifier, and its default ladder.

The new layer projects a late stage onto its principal axes. They come from synthetic pictures, so they are the same
whatever the fleet learns.

Shapes: S samples, C channels, A axes.
"""

import re
from collections.abc import Sequence
from functools import partial
from hashlib import sha256
from math import ceil
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.aggregator.jobs.pretrained import cache
from bitfleet.export.blas import one_thread
from bitfleet.export.calibration import synthetic
from bitfleet.export.read_back import EIGHT_BITS
from bitfleet.export.reference import FloatNetwork
from bitfleet.export.weights import Weights
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import Architecture, Role, Tensors
from bitfleet.protocol.model.feature_layers import cell_weights, roots_of
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.networks import pretrained_of
from bitfleet.protocol.networks.pretrained import PretrainedNetwork
from bitfleet.protocol.networks.spec import LAYOUT

PICTURES: Final = 16
REACH: Final = 3.0
"""The features' range covers this many standard deviations of the first axis, on either side of its mean."""
SHIPPED: Final = Path(__file__).with_name("layouts")
"""The projections of the pinned networks, which take seconds to compute, by the digests of their inputs."""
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
    shipped = _shipped_file(network, tensors)
    if shipped.is_file():
        stored = shipped.read_bytes()
    else:
        stored = cache.cached(cache.key_of("layout", shipped.stem), partial(_projection_bytes, network, tensors))
    values = np.frombuffer(stored, np.float32).copy()
    weight = tensors[_WEIGHT]
    return {_WEIGHT: values[: weight.size].reshape(weight.shape), _BIAS: values[weight.size :]}


def _shipped_file(network: Architecture, tensors: Tensors) -> Path:
    inputs = sha256(network.spec.encode())
    for each in tensors.values():
        inputs.update(np.ascontiguousarray(each).data)
    return SHIPPED / f"{inputs.hexdigest()}.f32"


def _projection_bytes(network: Architecture, tensors: Tensors) -> bytes:
    with one_thread():
        return b"".join(values.tobytes() for values in _projection(network, tensors).values())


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


# --- the rungs of a job that does not set `precisions`, and what a later release has added to them ---

PIXEL_STEP: Final = 8

Ladder = Sequence[tuple[str, int]]
"""Precisions with their input widths, the most accurate first."""


def default_rungs(network: Architecture | None) -> list[str]:
    """Return the default rungs, scaled to the network's input size."""
    if network is None or not has_layout(network) or (known := pretrained_of(network.spec)) is None:
        return ["W8A8", "W4A8"]
    return _scaled(known.ladder, known, network)


def rungs_below(ladder: Ladder, precision: str, width: int) -> list[str]:
    """Return the rungs of a job that starts from a lower rung's file, whose network is `width` pixels wide."""
    own = precision, width
    later = ladder[ladder.index(own) + 1 :] if own in ladder else ()
    below = [(name, pixels) for name, pixels in later if pixels <= width]
    return _rung_names([(str(EIGHT_BITS), width), own, *below], width)


def extend_stored(rungs: Sequence[str], network: Architecture) -> list[str]:
    """Return today's default rungs in place of an earlier release's. Other rungs are returned as they are."""
    return next((today for earlier, today in _ladder_changes(network) if earlier == list(rungs)), list(rungs))


def before_extension(rungs: Sequence[str], network: Architecture) -> list[str]:
    """Undo `extend_stored`."""
    return next((earlier for earlier, today in _ladder_changes(network) if today == list(rungs)), list(rungs))


def _ladder_changes(network: Architecture) -> list[tuple[list[str], list[str]]]:
    """Pair the earlier default rungs with today's, for each start that a job with this network can have."""
    known = pretrained_of(network.spec)
    if known is None or not known.earlier_ladder:
        return []
    width = network.input_shape[-1]
    changes = [(_scaled(known.earlier_ladder, known, network), _scaled(known.ladder, known, network))]
    for precision, pixels in known.earlier_ladder[1:]:
        if pixels == width:
            earlier = rungs_below(known.earlier_ladder, precision, width)
            changes.append((earlier, rungs_below(known.ladder, precision, width)))
    return changes


def _scaled(ladder: Ladder, known: PretrainedNetwork, network: Architecture) -> list[str]:
    width = network.input_shape[-1]
    step = network.layers[0].kernel if network.is_frozen else PIXEL_STEP  # a transformer takes whole patches
    return _rung_names([(name, step * ceil(usual * width / (known.pixels * step))) for name, usual in ladder], width)


def _rung_names(ladder: Ladder, width: int) -> list[str]:
    return list(dict.fromkeys(f"{name}@{pixels}" if pixels < width else name for name, pixels in ladder))
