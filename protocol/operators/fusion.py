"""At load time, fuse each quantized convolution and its neighbouring operators into one `QuantizedConv`.

    DequantizeLinear → QuantizeLinear → Clip → QLinearConv      inputs that are requantized to fewer bits
    QLinearConv → Clip                                          outputs of fewer than 8 bits, or ReLU6
    QLinearConv → MaxPool                                       the stem
    QLinearConv → DequantizeLinear ↘
                  DequantizeLinear → Add → QuantizeLinear       a residual add of one scale

If such an add follows a `BinaryConv`, both become a `BinarySum`. A depthwise convolution and those before and after it
become a `QuantizedChain`, and the operators that pool the classifier's inputs become `Features`.

`native/quantized/convolution.h` defines the operator, which is bit-identical. Weights stay packed as in the file.
Pictures are [N, C, H, W] in the file and [N, H, W, C] for `QuantizedConv`; such a value's name ends with `PIXELS`.
It also reads three colours in the file's order.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import pairwise
from typing import Final

from bitfleet.protocol.operators.onnx_file import INT4, INT8, INT64, UINT8, Model, Node, Tensor, attribute, with_suffix

DOMAIN: Final = "bitfleet.fused"
QUANTIZED_CONV: Final = "QuantizedConv"
QUANTIZED_CHAIN: Final = "QuantizedChain"
FEATURES: Final = "Features"
BINARY_SUM: Final = "BinarySum"
PIXELS: Final = "/pixels"

_HALVES: Final = "bitfleet/halves"
_TO_PIXELS = (0, 2, 3, 1)
_TO_PLANES = (0, 3, 1, 2)
_GRID: Final = ("QuantizeLinear", "Flatten", "Mul", "MatMul", "Reshape", "DequantizeLinear")
_SAME_RANGE: Final = frozenset({"MaxPool", "Transpose"})


def fused(data: bytes, replaced: Callable[[int], bool] = lambda _: True) -> bytes:
    """Fuse the ungrouped and the depthwise convolutions of a model that `export` wrote.

    `replaced` takes a convolution's number of output channels and returns whether to fuse it.
    """
    model = Model(data)
    fusion = _Fusion(model, replaced)
    for node in model.nodes:
        fusion.add(node)
    fusion.ensure_planes(model.outputs)
    model.nodes = _chained(fusion.used_nodes())
    read = {name for node in model.nodes for name in node.inputs}
    model.constants = {name: each for name, each in model.constants.items() if name in read}
    return model.serialized(DOMAIN, sorted(name for name in read if name.endswith(PIXELS)))


class _Fusion:
    """Collects the nodes of the new graph in order."""

    def __init__(self, model: Model, replaced: Callable[[int], bool]) -> None:
        self.model = model
        self._is_replaced = replaced
        self.nodes: list[Node] = []
        self.made = {*model.inputs, *model.constants}
        self._replaced: set[str] = set()
        self._producer = {name: node for node in model.nodes for name in node.outputs}
        self._reads = Counter([*model.outputs, *(name for node in model.nodes for name in node.inputs)])
        self._reader = {name: node for node in model.nodes for name in node.inputs}

    def add(self, node: Node) -> None:
        """Append the next node of the old graph, or its replacement."""
        if node.outputs[0] in self._replaced:
            return
        if node.operator == "QLinearConv" and self._is_supported(node) and self._is_replaced(self._outputs(node)):
            self._convolution(node)
            return
        if node.operator == "Concat" and (inputs := self._pooled(node)):
            node = Node(FEATURES, inputs, node.outputs, DOMAIN)
        if node.operator == "BinaryConv" and (added := self._added(node.outputs[0], node.inputs[8])):
            y, shortcut = added
            node = Node(BINARY_SUM, [*node.inputs, *shortcut], [y], node.domain, node.attributes)
        self.ensure_planes(node.inputs)
        self._append(node)

    def ensure_planes(self, names: Iterable[str]) -> None:
        """Transpose these values back to NCHW if they only exist as NHWC."""
        for name in names:
            if name not in self.made and name + PIXELS in self.made:
                self._append(Node("Transpose", [name + PIXELS], [name], attributes=[attribute("perm", _TO_PLANES)]))

    def used_nodes(self) -> list[Node]:
        """Return the nodes whose results are used."""
        used = set(self.model.outputs)
        found = list[Node]()
        for node in reversed(self.nodes):
            if used.intersection(node.outputs):
                found.append(node)
                used.update(node.inputs)
        return found[::-1]

    def _append(self, node: Node) -> None:
        self.nodes.append(node)
        self.made.update(node.outputs)

    def _convolution(self, node: Node) -> None:
        x, x_scale, x_zero, weight, weight_scale, _, y_scale, y_zero, bias = node.inputs
        high = self._highest(x)
        stored = ["", "", ""]
        is_depthwise = node.has("group")
        recoded = None if is_depthwise else self._recoded(x)
        if recoded:
            x, stored = recoded
        (y,) = node.outputs
        limits = ["", ""]
        shortcut = ["", "", ""]
        has_pool = False
        if clip := self._only_reader(y, "Clip"):
            limits = clip.inputs[1:]
            y = self._replace(clip)
        elif not is_depthwise and (added := self._added(y, y_scale)):
            y, (other, *zeros) = added
            shortcut = [self._as_pixels(other), *zeros]
        elif not is_depthwise and (pool := self._only_reader(y, "MaxPool")) and _is_stem_pool(pool):
            y = self._replace(pool)
            has_pool = True
        known = self.model.constants.get(weight)
        in_colours = x in self.model.inputs and not recoded and known is not None and known.shape[1] == 3
        inputs = [x if in_colours else self._as_pixels(x), x_scale, x_zero, weight_scale, y_scale, y_zero, bias]
        inputs += [*self._stored_weight(weight), high, *limits, *stored, *shortcut]
        inputs += [
            y_zero if is_set else "" for is_set in (in_colours, has_pool, is_depthwise)
        ]  # any constant sets a flag
        self._append(Node(QUANTIZED_CONV, inputs, [y + PIXELS], DOMAIN, node.attributes))

    def _is_supported(self, convolution: Node) -> bool:
        if not convolution.has("group"):
            return True
        found = set(map(bytes, convolution.attributes))
        depthwise = {attribute("group", self._outputs(convolution)), attribute("kernel_shape", (3, 3))}
        return depthwise <= found and any(attribute("strides", (each, each)) in found for each in (1, 2))

    def _outputs(self, convolution: Node) -> int:
        """Count the output channels, using the length of the bias."""
        return self.model.constants[convolution.inputs[8]].shape[0]

    def _replace(self, node: Node) -> str:
        """Mark a node as fused into a convolution, and return the name of its output."""
        self._replaced.update(node.outputs)
        return node.outputs[0]

    def _as_pixels(self, name: str) -> str:
        if name + PIXELS not in self.made:
            self._append(Node("Transpose", [name], [name + PIXELS], attributes=[attribute("perm", _TO_PIXELS)]))
        return name + PIXELS

    def _only_reader(self, name: str, operator: str) -> Node | None:
        reader = self._reader.get(name)
        return reader if reader and self._reads[name] == 1 and reader.operator == operator else None

    def _made_by(self, name: str, operator: str) -> Node | None:
        node = self._producer.get(name)
        return node if node and node.operator == operator else None

    def _sources(self, name: str, *operators: str) -> list[Node]:
        """Follow first inputs back through these operators. Return their nodes, or none if the graph differs."""
        found = []
        for operator in operators:
            node = self._made_by(name, operator)
            if node is None:
                return []
            found.append(node)
            name = node.inputs[0]
        return found

    def _pooled(self, concat: Node) -> list[str]:
        """If a node joins roots and a layout that come from our kernels, return the inputs of `Features`."""
        roots = self._made_by(concat.inputs[0], "Gather")
        summed = roots and self._sources(roots.inputs[1], "Cast", "ReduceSum", "Cast")
        grid = self._sources(concat.inputs[-1], *_GRID)
        if not roots or not summed or not grid:
            return []
        stored, _, means, cells, _, centred = grid
        what = summed[-1].inputs[0] + PIXELS
        where = centred.inputs[0] + PIXELS
        if not {what, where} <= self.made:
            return []
        return [what, roots.inputs[0], where, centred.inputs[2], cells.inputs[1], means.inputs[1], stored.inputs[2]]

    def _highest(self, x: str) -> str:
        """Return the name of the constant that caps these activations, or an empty string."""
        while (node := self._producer.get(x)) and node.operator in _SAME_RANGE:
            x = node.inputs[0]
        return node.inputs[2] if node and node.operator == "Clip" else ""

    def _recoded(self, x: str) -> tuple[str, list[str]] | None:
        """If x is requantized, return its source and [source scale, source zero point, new lower bound]."""
        clip = self._made_by(x, "Clip")
        stored = clip and self._made_by(clip.inputs[0], "QuantizeLinear")
        values = stored and self._made_by(stored.inputs[0], "DequantizeLinear")
        return (values.inputs[0], [*values.inputs[1:], clip.inputs[1]]) if clip and values else None

    def _added(self, y: str, scale: str) -> tuple[str, list[str]] | None:
        """Fuse the addition of y and a shortcut computed earlier. Return the sum and [shortcut, both zero points]."""
        values = self._only_reader(y, "DequantizeLinear")
        total = values and self._only_reader(values.outputs[0], "Add")
        stored = total and self._only_reader(total.outputs[0], "QuantizeLinear")
        if values is None or total is None or stored is None:
            return None
        others = [self._made_by(name, "DequantizeLinear") for name in total.inputs if name != values.outputs[0]]
        other = others[0] if others else None
        if other is None or {other.inputs[1], stored.inputs[1]} != {scale}:
            return None
        shortcut = other.inputs[0]
        if shortcut not in self.made and shortcut + PIXELS not in self.made:
            return None
        for node in (values, total):
            self._replace(node)
        return self._replace(stored), [shortcut, other.inputs[2], stored.inputs[2]]

    def _stored_weight(self, name: str) -> list[str]:
        """Return four weight inputs: either the int8 weight, or its packed bytes, lookup table and shape."""
        if cast := self._made_by(name, "Cast"):
            packed = self.model.constants.get(cast.inputs[0])
            if packed and packed.kind == INT4 and packed.raw:
                return ["", *self._halves(packed)]
        reshape = node = self._made_by(name, "Reshape")
        while node and node.operator in {"Reshape", "Slice"}:
            node = self._producer.get(node.inputs[0])
        index = node and node.operator == "Gather" and self._made_by(node.inputs[1], "Cast")
        return (
            ["", index.inputs[0], node.inputs[0], reshape.inputs[1]]
            if reshape and node and index
            else [name, "", "", ""]
        )

    def _halves(self, packed: Tensor) -> list[str]:
        """Return the packed bytes, lookup table and shape of an INT4 weight."""
        codes = [(half ^ 8) - 8 & 255 for half in range(16)]
        pairs = bytes(code for byte in range(256) for code in (codes[byte & 15], codes[byte >> 4]))
        stored = f"{packed.name}/bytes"
        shape = f"{packed.name}/shape"
        sizes = b"".join(size.to_bytes(8, "little") for size in packed.shape)
        for constant in (
            Tensor(_HALVES, INT8, [256, 2], pairs),
            Tensor(stored, UINT8, [len(packed.raw)], packed.raw),
            Tensor(shape, INT64, [len(packed.shape)], sizes),
        ):
            self.model.constants[constant.name] = constant
        return [stored, _HALVES, shape]


def _chained(nodes: list[Node]) -> list[Node]:
    reads = Counter(name for node in nodes for name in node.inputs)
    found: list[Node] = []
    for node in nodes:
        found.append(node)
        three = found[-3:]
        if [each.operator for each in three] != [QUANTIZED_CONV] * 3 or not three[1].has("group"):
            continue
        has_shortcut = any(name.endswith(PIXELS) for name in three[0].inputs[1:])
        is_row = all(x.outputs[0] == y.inputs[0] and reads[y.inputs[0]] == 1 for x, y in pairwise(three))
        if is_row and not has_shortcut:
            found[-3:] = [_chain(*three)]
    return found


def _chain(first: Node, *others: Node) -> Node:
    chain = Node(QUANTIZED_CHAIN, [*first.inputs], others[-1].outputs, DOMAIN, [*first.attributes])
    for number, node in enumerate(others, start=1):
        chain.inputs += ["", *node.inputs[1:]]
        chain.attributes += [with_suffix(each, str(number)) for each in node.attributes]
    return chain


def _is_stem_pool(pool: Node) -> bool:
    """Whether a pooling has the only window that the kernels support."""
    window = {"kernel_shape": (3, 3), "strides": (2, 2), "pads": (1, 1, 1, 1)}
    return set(map(bytes, pool.attributes)) == {attribute(*each) for each in window.items()}
