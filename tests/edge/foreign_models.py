"""Foreign and broken model files."""

import numpy as np
import onnx
from onnx import TensorProto, helper
from support.commands.edge_support import SPEC


def constant_model(logits: list[float], shape: list[int | str], pictures: int = 2) -> bytes:
    """A model that returns the same logits for any input, always for this number of `pictures`."""
    values = helper.make_tensor("c", TensorProto.FLOAT, [pictures, len(logits)], logits * pictures)
    graph = helper.make_graph(
        [helper.make_node("Constant", [], ["logits"], value=values)],
        "constant",
        [helper.make_tensor_value_info("pictures", TensorProto.UINT8, shape)],
        [helper.make_tensor_value_info("logits", TensorProto.FLOAT, [pictures, len(logits)])],
    )
    data = _serialized(graph)
    onnx.checker.check_model(data)
    return data


def linear_model(
    hidden: int = 16,
    *,
    takes: str = "pictures",
    gives: str = "logits",
    opset: int = 21,
    input_type: int = TensorProto.UINT8,
    weight: str = "MatMul",
    domain: str = "",
) -> bytes:
    """A model of two zero matrices, with 4 kB per hidden unit. The arguments can make any part of it invalid.

    Its values have names like ours, so that only its producer shows that it is not.
    """
    matrices = [np.zeros((1024, hidden), np.float32), np.zeros((hidden, 10), np.float32)]
    graph = helper.make_graph(
        [
            helper.make_node("Cast", [takes], ["logits_values"], to=TensorProto.FLOAT),
            helper.make_node("Flatten", ["logits_values"], ["logits_flat"]),
            helper.make_node(weight, ["logits_flat", "first"], ["logits_between"], domain=domain),
            helper.make_node("MatMul", ["logits_between", "second"], [gives]),
        ],
        "linear",
        [helper.make_tensor_value_info(takes, input_type, ["N", 1, 32, 32])],
        [helper.make_tensor_value_info(gives, TensorProto.FLOAT, ["N", 10])],
        [
            helper.make_tensor(name, TensorProto.FLOAT, matrix.shape, matrix.tobytes(), raw=True)
            for name, matrix in zip(("first", "second"), matrices, strict=True)
        ],
    )
    return _serialized(graph, opset, domain)


def half_precision_model() -> bytes:
    """A valid ONNX model with a type for which ONNX Runtime has no CPU kernel."""
    weight_OIHW = np.zeros((10, 1, 32, 32), np.float16)
    graph = helper.make_graph(
        [
            helper.make_node("Cast", ["pictures"], ["values"], to=TensorProto.BFLOAT16),
            helper.make_node("Cast", ["weight"], ["narrow"], to=TensorProto.BFLOAT16),
            helper.make_node("Conv", ["values", "narrow"], ["sums"]),
            helper.make_node("Flatten", ["sums"], ["flat"]),
            helper.make_node("Cast", ["flat"], ["logits"], to=TensorProto.FLOAT),
        ],
        "half",
        [helper.make_tensor_value_info("pictures", TensorProto.UINT8, ["N", 1, 32, 32])],
        [helper.make_tensor_value_info("logits", TensorProto.FLOAT, ["N", 10])],
        [helper.make_tensor("weight", TensorProto.FLOAT16, weight_OIHW.shape, weight_OIHW.tobytes(), raw=True)],
    )
    return _serialized(graph, 22)


def _serialized(graph: onnx.GraphProto, opset: int = 21, domain: str = "") -> bytes:
    opsets = [helper.make_opsetid("", opset), *([helper.make_opsetid(domain, 1)] if domain else [])]
    model = helper.make_model(graph, opset_imports=opsets, ir_version=10)
    helper.set_model_props(model, {"bitfleet.architecture": SPEC, "bitfleet.precision": "fp32"})
    data: bytes = model.SerializeToString()
    return data
