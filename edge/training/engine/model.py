"""The trained tensors, with weights in the layout of the kernels."""

from collections.abc import Mapping
from math import ceil, prod
from typing import Final

import numpy as np

from bitfleet.edge.training.engine.workspace import pages
from bitfleet.edge.training.task import TrainerError, check_step, tensor_for
from bitfleet.protocol.model.architecture import LOG_STEPS, Architecture, Kind, Layer, Norm, Role, Tensors
from bitfleet.protocol.model.method import DEFAULT_METHOD, Method, centres_of, is_trained
from bitfleet.protocol.model.precision import Float32, Precision
from bitfleet.protocol.model.rungs import network_of, precision_of
from bitfleet.protocol.model.weights import require_nested

PANEL: Final = 16
_ALL_WEIGHTS: Final = Method(DEFAULT_METHOD)


class Model:
    """A model at one or several precisions.

    Attributes:
        specs: `architecture.tensors(*precisions)`.
        values: the tensors of `specs` by name. Weights are `packed`.
        trained: the names of the tensors that the optimizer changes.
        trained_layers: the layers by name, with the shapes of the weights that train.

    Raises:
        TrainerError: a tensor is missing or has the wrong shape.
        Unsupported: nested codes do not support a width.
    """

    def __init__(
        self,
        architecture: Architecture,
        precisions: tuple[Precision, ...],
        tensors: Mapping[str, Float32],
        owners: frozenset[str],
        method: Method = _ALL_WEIGHTS,
    ) -> None:
        if method.centres and architecture.norm is Norm.GROUP:
            raise TrainerError(f"method {method}: expected norm=batch, because standardizing changes all weights")
        for precision in precisions:
            if architecture.nested and precision.weight_bits < 32:
                require_nested(precision.weight_bits)
        self.architecture = architecture
        self.precisions = precisions
        self.specs = architecture.tensors(*precisions)
        self.values: Tensors = {}
        for spec in self.specs:
            given = tensor_for(spec, tensors)
            is_weight = spec.role is Role.WEIGHT
            self.values[spec.name] = (
                packed(given, architecture.by_name[spec.owner]) if is_weight else given.astype("f4")
            )
        self.trained = {spec.name for spec in self.specs if spec.owner in owners and is_trained(spec, method)}
        self.trained_layers = (centres_of(architecture.spec) if method.centres else architecture).by_name
        self._weight_layers = {spec.name: spec.owner for spec in self.specs if spec.role is Role.WEIGHT}

    def trained_part(self, name: str) -> Float32:
        """Return a tensor, or a view of its centres if only they train. That is a `packed` weight of 1×1 filters."""
        values = self.values[name]
        owner = self._weight_layers.get(name)
        if owner is None or self.trained_layers[owner] == self.architecture.by_name[owner]:
            return values
        inputs, rows, columns = filter_shape(self.architecture.by_name[owner])
        first = rows * columns // 2 * inputs
        return values[:, first : first + inputs]

    def check_steps(self) -> None:
        for spec in self.specs:
            if spec.role in LOG_STEPS:
                check_step(spec.plain_name, self.values[spec.name])

    def take_tensors(self) -> Tensors:
        """Return the tensors of the trained network. The model gives them up one by one, which saves a copy of it."""
        tensors: Tensors = {}
        for spec in self.specs:
            value = self.trained_part(spec.name)
            del self.values[spec.name]
            is_weight = spec.role is Role.WEIGHT
            tensors[spec.name] = unpacked(value, self.trained_layers[spec.owner]) if is_weight else value
        return tensors


class Profile:
    """The tensors that one precision uses: the shared ones, and its own moments and steps. It may be a rung."""

    def __init__(self, model: Model, precision: Precision) -> None:
        self.model = model
        self.precision = precision_of(precision)
        self.architecture = network_of(precision, model.architecture)
        mine = (spec for spec in model.specs if spec.profile in {"", str(self.precision)})
        self._names = {(spec.owner, spec.role): spec.name for spec in mine}

    def name(self, owner: str, role: Role) -> str:
        """The tensor's name in the model, or "" if there is no such tensor."""
        return self._names.get((owner, role), "")

    def value(self, owner: str, role: Role) -> Float32:
        return self.model.values[self._names[owner, role]]


def filter_shape(layer: Layer) -> tuple[int, int, int]:
    """Return the inputs, rows and columns of a filter. A linear layer is a convolution with one output pixel."""
    if layer.kind is Kind.LINEAR:
        channels, height, width = (*layer.in_shape, 1, 1)[:3]
        return channels, height, width
    return layer.in_shape[0] // layer.groups, layer.kernel, layer.kernel


def packed(weight_OX: Float32, layer: Layer) -> Float32:
    """Rearrange a weight as float32[panels, rows·columns·inputs, 16], with outputs of zeros to fill the last panel."""
    outputs = len(weight_OX)
    inputs = filter_shape(layer)[0]
    weight_OIK = weight_OX.reshape(outputs, inputs, -1)
    panels = ceil(outputs / PANEL)
    result_PKIL = pages(panels * PANEL * weight_OX[0].size).reshape(panels, -1, inputs, PANEL)
    for panel, first in enumerate(range(0, outputs, PANEL)):
        result_PKIL[panel, :, :, : outputs - first] = weight_OIK[first : first + PANEL].T
    return result_PKIL.reshape(panels, -1, PANEL)


def unpacked(weight_PXL: Float32, layer: Layer) -> Float32:
    """The inverse of `packed`."""
    assert layer.weight_shape is not None
    weight_PKIL = weight_PXL.reshape(len(weight_PXL), -1, filter_shape(layer)[0], PANEL)
    weight_PLIK = weight_PKIL.transpose(0, 3, 2, 1)
    result = pages(weight_PXL.size)
    result.reshape(weight_PLIK.shape)[:] = weight_PLIK
    return result[: prod(layer.weight_shape)].reshape(layer.weight_shape)


def padded(numbers_O: Float32) -> Float32:
    """Fill the last panel of a number per output with ones."""
    missing = -len(numbers_O) % PANEL
    return np.concatenate([numbers_O, np.ones(missing, np.float32)]) if missing else numbers_O
