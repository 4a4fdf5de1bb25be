"""The networks that people would pick instead of ours, as float ONNX files with timm's weights.

All are stacks of inverted residual blocks, whose shapes follow from the weights. timm itself would need torchvision.
"""

from dataclasses import dataclass
from functools import cache
from itertools import count, takewhile
from typing import Any, Final

import numpy as np
from onnx import NodeProto, TensorProto, helper, numpy_helper

from bitfleet.aggregator.jobs.pretrained.network import DEFAULT_CONFIG, WEIGHTS, Repository
from bitfleet.export.foreign.checkpoint import read_checkpoint
from bitfleet.export.foreign.found import Arrays
from bitfleet.export.writer import PICTURES

_NORM: Final = ("weight", "bias", "running_mean", "running_var")
_CUT_STRIDE: Final = 32


@dataclass(frozen=True)
class Peer:
    """A network of timm.

    Attributes:
        strides: of each stage's first block.
        relu_stages: how many stages have a ReLU, where all other layers have a hard swish. With 0, all have a ReLU6.
        is_cut: whether it ends where ours do. It then gives its means, and the output of the block before.
    """

    title: str
    repository: str
    strides: tuple[int, ...] = (1, 2, 2, 2, 1, 2, 1)
    relu_stages: int = 0
    is_cut: bool = False


PEERS: Final = (
    Peer("whole MobileNetV2", "timm/mobilenetv2_100.ra_in1k"),
    Peer("whole MobileNetV3-Large", "timm/mobilenetv3_large_100.ra_in1k", relu_stages=3),
    Peer("whole MobileNetV3-Small", "timm/mobilenetv3_small_100.lamb_in1k", (2, 2, 2, 1, 2, 1), relu_stages=2),
    Peer("whole EfficientNet-Lite0", "timm/efficientnet_lite0.ra_in1k"),
    Peer("cut MobileNetV3-Large", "timm/mobilenetv3_large_100.ra_in1k", relu_stages=3, is_cut=True),
)


def onnx_of(peer: Peer, pixels: int) -> bytes:
    """Build the file for one uint8 picture. It has no classifier."""
    builder = _Builder(peer)
    outputs = [helper.make_tensor_value_info(name, TensorProto.FLOAT, None) for name in builder.outputs()]
    picture = helper.make_tensor_value_info(PICTURES, TensorProto.UINT8, (1, 3, pixels, pixels))
    graph = helper.make_graph(builder.nodes, peer.title, [picture], outputs, builder.constants)
    return bytes(
        helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 17)]).SerializeToString()
    )


@cache
def _arrays(repository: str) -> Arrays:
    return read_checkpoint(Repository(repository).fetch(WEIGHTS)).arrays


class _Builder:
    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._arrays = _arrays(peer.repository)
        self._channels: dict[str, int] = {}
        self.nodes: list[NodeProto] = []
        self.constants: list[TensorProto] = []

    def outputs(self) -> list[str]:
        x = self._node("Cast", PICTURES, to=TensorProto.FLOAT)
        x = self._node("Sub", x, 255 * np.reshape(DEFAULT_CONFIG["mean"], (3, 1, 1)))
        x = self._node("Div", x, 255 * np.reshape(DEFAULT_CONFIG["std"], (3, 1, 1)))
        x = self._activated(self._conv(x, "conv_stem", "bn1", 2))
        shrunk = 2
        for stage, first_stride in enumerate(self._peer.strides):
            is_relu = stage < self._peer.relu_stages
            for number, block in enumerate(self._blocks(stage)):
                stride = 1 if number else first_stride
                shrunk *= stride
                wide = self._widened(x, block, stride, is_relu=is_relu)
                if self._peer.is_cut and shrunk == _CUT_STRIDE:
                    return [self._node("GlobalAveragePool", wide), x]
                y = self._narrowed(wide, block)
                x = self._node("Add", y, x) if stride == 1 and self._channels[x] == self._channels[y] else y
        return [self._head(x)]

    def _blocks(self, stage: int) -> list[str]:
        names = (f"blocks.{stage}.{number}" for number in count())
        return list(takewhile(lambda name: self._has(f"{name}.conv_dw"), names))

    def _widened(self, x: str, block: str, stride: int, *, is_relu: bool) -> str:
        expands = self._has(f"{block}.conv_pwl")
        if expands:
            x = self._activated(self._conv(x, f"{block}.conv_pw", f"{block}.bn1"), is_relu=is_relu)
        x = self._activated(self._conv(x, f"{block}.conv_dw", f"{block}.bn{1 + expands}", stride), is_relu=is_relu)
        if not self._has(f"{block}.se.conv_reduce"):
            return x
        gate = self._conv(self._node("GlobalAveragePool", x), f"{block}.se.conv_reduce")
        gate = self._conv(self._node("Relu", gate), f"{block}.se.conv_expand")
        return self._node("Mul", x, self._node("HardSigmoid", gate, alpha=1 / 6))

    def _narrowed(self, x: str, block: str) -> str:
        if self._has(f"{block}.conv_pwl"):
            return self._conv(x, f"{block}.conv_pwl", f"{block}.bn3")
        return self._conv(x, f"{block}.conv_pw", f"{block}.bn2")

    def _head(self, x: str) -> str:
        """The layers up to the input of the network's own classifier."""
        if self._has("bn2"):
            return self._node("GlobalAveragePool", self._activated(self._conv(x, "conv_head", "bn2")))
        last = f"blocks.{len(self._peer.strides) - 1}.0"
        x = self._node("GlobalAveragePool", self._activated(self._conv(x, f"{last}.conv", f"{last}.bn1")))
        return self._activated(self._conv(x, "conv_head"))

    def _conv(self, x: str, name: str, norm: str = "", stride: int = 1) -> str:
        """A convolution with a bias, or with a normalisation, which ONNX Runtime folds into it."""
        weight = self._arrays[f"{name}.weight"]
        channels, inputs, kernel, _ = weight.shape
        bias = [] if norm else [self._arrays[f"{name}.bias"]]
        groups = channels if inputs == 1 else 1
        y = self._node("Conv", x, weight, *bias, group=groups, strides=[stride] * 2, pads=[kernel // 2] * 4)
        self._channels[y] = channels
        return self._node("BatchNormalization", y, *(self._arrays[f"{norm}.{each}"] for each in _NORM)) if norm else y

    def _activated(self, x: str, *, is_relu: bool = False) -> str:
        if not self._peer.relu_stages:
            return self._node("Clip", x, 0, 6)
        return self._node("Relu" if is_relu else "HardSwish", x)

    def _has(self, layer: str) -> bool:
        return f"{layer}.weight" in self._arrays

    def _node(self, operator: str, x: str, *others: Any, **attributes: Any) -> str:
        inputs = [each if isinstance(each, str) else self._constant(each) for each in others]
        name = f"value{len(self.nodes)}"
        self.nodes.append(helper.make_node(operator, [x, *inputs], [name], **attributes))
        self._channels[name] = self._channels.get(x, 0)
        return name

    def _constant(self, values: Any) -> str:
        name = f"constant{len(self.constants)}"
        self.constants.append(numpy_helper.from_array(np.asarray(values, np.float32), name))
        return name
