"""The folded float network as ONNX operators. Pictures are uint8 here too and become (x − zero)/255 first."""

import numpy as np
from onnx import ModelProto, TensorProto

from bitfleet.export.graph import FoldedFloat, Graph
from bitfleet.export.passes.pieces import by_cell, flat, group_norm, grouped_window, prelu, window
from bitfleet.export.writer import PICTURES, Writer, valid_file, value_name
from bitfleet.protocol.model.architecture import INPUT, INPUT_STEP, Kind, Layer
from bitfleet.protocol.model.feature_layers import cell_weights


def float_arithmetic(graph: Graph[FoldedFloat]) -> ModelProto:
    """Write the network with float32 Conv, Relu, PRelu, MaxPool, Add, GlobalAveragePool and Gemm nodes."""
    writer = Writer()
    pixels = writer.node("Cast", [PICTURES], f"{INPUT}/float", to=TensorProto.FLOAT)
    if graph.architecture.zero:
        zero = writer.constant(f"{INPUT}.zero", np.float32(graph.architecture.zero))
        pixels = writer.node("Sub", [pixels, zero], f"{INPUT}/centred")
    step = writer.constant(f"{INPUT}.step", np.float32(INPUT_STEP))
    writer.node("Mul", [pixels, step], f"{INPUT}/scaled")
    for layer in graph.architecture.layers:
        _emit(writer, graph, layer)
    return writer.model(graph.architecture)


def float_model(graph: Graph[FoldedFloat]) -> bytes:
    """Build the file of an fp32 network, without metadata.

    Raises:
        ExportError: the resulting model is invalid.
    """
    return valid_file(float_arithmetic(graph))


def _emit(writer: Writer, graph: Graph[FoldedFloat], layer: Layer) -> None:
    inputs = [f"{INPUT}/scaled" if name == INPUT else name for name in layer.inputs]
    output = value_name(graph.architecture, layer.name)
    rectified = layer.relu and layer.kind in {Kind.CONV, Kind.ADD, Kind.LINEAR, Kind.FEATURES}
    target = f"{output}/sum" if rectified else output
    match layer.kind:
        case Kind.CONV:
            _conv(writer, layer, graph.nodes[layer.name], inputs[0], target)
        case Kind.PRELU:
            prelu(writer, layer, graph.prelus[layer.name], inputs[0], target)
        case Kind.MAXPOOL:
            writer.node("MaxPool", inputs, target, **window(layer))
        case Kind.ADD:
            writer.node("Add", inputs, target)
        case Kind.AVGPOOL:
            pooled = writer.node("GlobalAveragePool", inputs, f"{output}/pooled")
            writer.node("Flatten", [pooled], target)
        case Kind.LINEAR:
            node = graph.nodes[layer.name]
            weight = writer.constant(f"{layer.name}.weight", node.weight_OX)
            bias = writer.constant(f"{layer.name}.bias", node.bias_O)
            writer.node("Gemm", [flat(writer, layer, inputs[0]), weight, bias], target, transB=1)
        case Kind.FEATURES:
            _features(writer, layer, inputs, graph.architecture.by_name[layer.inputs[1]], target)
        case Kind.RECODE:
            raise AssertionError(f"{layer.name}: a float network has no row that narrows")
    if layer.relu6:
        low = writer.constant(f"{layer.name}.low", np.array(0, np.float32))
        high = writer.constant(f"{layer.name}.high", np.array(layer.ceiling, np.float32))
        writer.node("Clip", [target, low, high], output)
    elif rectified:
        writer.node("Relu", [target], output)


def _features(writer: Writer, layer: Layer, inputs: list[str], where: Layer, output: str) -> None:
    roots = writer.node(
        "Sqrt", [writer.node("GlobalAveragePool", inputs[:1], f"{layer.name}/means")], f"{layer.name}/roots"
    )
    means = by_cell(writer, layer, inputs[1], cell_weights(where.out_shape))
    writer.node("Concat", [writer.node("Flatten", [x], f"{x}/flat") for x in (roots, means)], output, axis=1)


def _conv(writer: Writer, layer: Layer, node: FoldedFloat, x: str, output: str) -> None:
    weight = writer.constant(f"{layer.name}.weight", node.weight_OX)
    if node.norm is None:
        bias = writer.constant(f"{layer.name}.bias", node.bias_O)
        writer.node("Conv", [x, weight, bias], output, **grouped_window(layer))
        return
    products = writer.node("Conv", [x, weight], f"{layer.name}/products", **grouped_window(layer))
    group_norm(writer, layer, node.norm, products, output, kind=TensorProto.FLOAT)
