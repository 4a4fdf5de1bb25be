"""Import DINOv2, as Hugging Face's transformers names its layers. Constant factors are folded into the weights."""

from dataclasses import dataclass
from math import sqrt
from typing import Final

import numpy as np

from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.cut import _tensor
from bitfleet.export.foreign.found import Arrays
from bitfleet.export.foreign.preprocess import Preprocessing
from bitfleet.export.weights import Weights
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.architecture import INPUT_STEP, Role, Shape, Tensors
from bitfleet.protocol.model.feature_layers import POSITIONS, TRANSFORMER_BLOCKS, Transformer
from bitfleet.protocol.model.initial import INITIAL_REACH
from bitfleet.protocol.model.precision import FP32, Float32
from bitfleet.protocol.networks.dinov2 import CHANNELS, DINOV2

FIRST_TENSOR: Final = "embeddings.cls_token"
DEVIATIONS: Final = 4.0
"""The features' range covers this many times the typical gain of the last normalisation."""


def adopt_dinov2(arrays: Arrays, preprocessing: Preprocessing, input_shape: Shape, classes: int) -> Weights:
    """Import the network, with a classifier of zeros. Raises ExportError if the arrays are another network's."""
    width = arrays[FIRST_TENSOR].size / CHANNELS if FIRST_TENSOR in arrays else 1.0
    try:
        table = DINOV2.family(width=width, input_shape=input_shape, classes=classes)
    except RemoteProtocolError as error:
        raise ExportError(str(error)) from error
    if f"encoder.layer.{TRANSFORMER_BLOCKS}.norm1.weight" in arrays or "embeddings.register_tokens" in arrays:
        raise ExportError(f"expected a DINOv2 with {TRANSFORMER_BLOCKS} blocks and no registers")
    row = table.layers[0]
    assert isinstance(row, Transformer)
    tensors = {spec.name: np.zeros(spec.shape, np.float32) for spec in table.tensors(FP32)}
    importer = _Importer(arrays, row, row.split_weight(tensors[f"{row.name}.{Role.WEIGHT}"]))
    importer.copy_embeddings(preprocessing)
    for block in range(TRANSFORMER_BLOCKS):
        importer.copy_block(block)
    importer.copy_last_norm()
    return Weights(table, (FP32,), tensors)


@dataclass(frozen=True)
class _Importer:
    """Fills in `parameters`."""

    arrays: Arrays
    row: Transformer
    parameters: Tensors

    def copy_embeddings(self, preprocessing: Preprocessing) -> None:
        channels = self.row.channels
        (positions_TC,) = self._read("embeddings.position_embeddings", (1, 1 + POSITIONS**2, channels))
        self.parameters["class_token"][:] = self._read(FIRST_TENSOR, (1, 1, channels))[0] + positions_TC[0]
        self.parameters["positions"][:] = positions_TC[1:].reshape(POSITIONS, POSITIONS, channels)
        weight_OIKK, bias_O = self._copy("patches", "embeddings.patch_embeddings.projection")
        weight_OIKK /= np.reshape(preprocessing.deviation, (-1, 1, 1))
        bias_O -= (weight_OIKK * np.reshape(preprocessing.mean, (-1, 1, 1))).sum(axis=(1, 2, 3))
        weight_OIKK *= INPUT_STEP

    def copy_block(self, block: int) -> None:
        channels = self.row.channels
        prefix = f"encoder.layer.{block}"
        for ours, theirs in {"norm1": "norm1", "norm2": "norm2", "expansion": "mlp.fc1"}.items():
            self._copy(f"{block}.{ours}", f"{prefix}.{theirs}")
        parts = (f"{prefix}.attention.attention.{part}" for part in ("query", "key", "value"))
        for values in self._copy(f"{block}.qkv", *parts):
            values[:channels] /= sqrt(channels / self.row.heads)
        branch_ends = {"projection": "attention.output.dense", "reduction": "mlp.fc2"}
        for number, (ours, theirs) in enumerate(branch_ends.items(), 1):
            weight_OI, bias_O = self._copy(f"{block}.{ours}", f"{prefix}.{theirs}")
            gain_O = self._read(f"{prefix}.layer_scale{number}.lambda1", (channels,))
            weight_OI *= gain_O[:, None]
            bias_O *= gain_O

    def copy_last_norm(self) -> None:
        """Scale the features to the range of an initial step, so that no pictures are needed to calibrate it."""
        gain_C, bias_C = self._copy("norm", "layernorm")
        factor = INITIAL_REACH / (DEVIATIONS * (float(np.median(np.abs(gain_C))) or 1.0))
        gain_C *= factor
        bias_C *= factor

    def _copy(self, ours: str, *theirs: str) -> list[Float32]:
        """Join their layers into one of ours, and return its weight and bias."""
        copies = {kind: self.parameters[f"{ours}.{kind}"] for kind in ("weight", "bias")}
        for kind, values in copies.items():
            for name, part in zip(theirs, np.split(values, len(theirs)), strict=True):
                part[:] = self._read(f"{name}.{kind}", part.shape)
        return list(copies.values())

    def _read(self, name: str, shape: Shape) -> Float32:
        return _tensor(DINOV2, self.arrays, name, shape)
