"""`protocol.targets` on the exporter's files."""

import numpy as np
import onnx
import pytest
from onnx import numpy_helper

from bitfleet.edge.inference.session import session_of, verified_session
from bitfleet.export import ort
from bitfleet.export.targets import answers, exact_answers
from bitfleet.export.writer import check_valid, parse, read_metadata
from bitfleet.protocol import networks
from bitfleet.protocol.targets import Form, Inexpressible, rewritten

LAYOUT = "resnet18-layout:width=0.125,stem=7x7,input=3x96x80,classes=10,zero=114"
MOBILENET = "mobilenetv2-layout:width=0.25,input=3x64x80,classes=10,zero=114"
SMALL = "width=0.0625,input=3x32x32,classes=10"
NETWORKS = [
    *((LAYOUT, precision) for precision in ("W8A8", "W4A4", "W1A4", "W3A8")),
    *((MOBILENET, precision) for precision in ("W8A8", "W4A8")),
    ("resnet18:width=0.0625,stem=3x3,input=1x16x16,classes=10,codes=nested", "W4A8"),
    (f"binary18:{SMALL}", "W8A8"),
    (f"binary18:{SMALL}", "W2A2"),
    (f"mobile:{SMALL}", "W1A8"),
    (f"vgg-small:{SMALL}", "W4A4"),
    (f"fedzip-cnn:{SMALL}", "W8A8"),
]


@pytest.mark.scenario
@pytest.mark.parametrize(("spec", "precision"), NETWORKS)
def test_quantized_forms_give_the_same_features(exported, spec, precision):
    exact, pictures = exported(spec, precision)
    logits, features = exact_answers(exact, pictures)
    assert features.std() > 1
    for form, levels in {Form.QDQ: 0.05, Form.SYMMETRIC: 0.5}.items():  # ONNX Runtime rounds the shifted biases
        check_valid(model := rewritten(exact, form, as_exact=True))
        found_logits, found = ort.session(model).run(None, {"pictures": pictures})
        assert np.abs(found - features).mean() < levels
        assert np.abs(found_logits - logits).max() < 0.02 * np.abs(logits).max()


@pytest.mark.scenario
@pytest.mark.parametrize(("precision", "error"), [("fp32", 1e-5), ("W8A8", 0.1)])
@pytest.mark.parametrize("spec", dict(NETWORKS))
def test_floats_differ_only_by_rounding(exported, spec, precision, error):
    exact, pictures = exported(spec, precision)
    check_valid(model := rewritten(exact, Form.FLOAT))
    assert not any("Linear" in node.op_type for node in parse(model).graph.node)
    for found, wanted in zip(answers(model, "features", pictures), exact_answers(exact, pictures), strict=True):
        assert np.linalg.norm(found - wanted) < error * np.linalg.norm(wanted)


def test_symmetric_convolutions_read_int8_with_the_zero_point_0(exported):
    graph = onnx.load_from_string(rewritten(exported(LAYOUT, "W8A8")[0], Form.SYMMETRIC)).graph
    constants = {each.name: numpy_helper.to_array(each) for each in graph.initializer}
    zeros = {node.output[0]: constants[node.input[2]] for node in graph.node if node.op_type == "DequantizeLinear"}
    assert all(zero.dtype == np.int8 and not zero.any() for zero in zeros.values())
    assert [zeros.keys() >= set(node.input[:2]) for node in graph.node if node.op_type == "Conv"] == [True] * 19


@pytest.mark.parametrize("form", Form)
def test_the_agent_runs_it_in_place_of_the_exact_file(exported, form):
    exact, pictures = exported(LAYOUT, "W8A8")
    model = rewritten(exact, form, as_exact=True)
    assert verified_session(session_of(model), networks.parse(LAYOUT)).infer(pictures).shape == (4, 10)
    before, after = (set(read_metadata(parse(each)).items()) for each in (exact, model))
    assert before ^ after == {("bit_equal", "true"), ("pictures_checked", "4"), ("form", form)}


@pytest.mark.parametrize(
    ("spec", "precision", "form", "words"),
    [
        (f"binary18:{SMALL}", "W1A1", Form.SYMMETRIC, "W1A1 has 1-bit activations"),
        (f"cnn4:{SMALL},norm=group", "W8A8", Form.QDQ, "GroupNorm"),
        (f"cnn4:{SMALL}", "fp32", Form.QDQ, "no quantization steps"),
    ],
)
def test_what_a_form_cannot_express(exported, spec, precision, form, words):
    with pytest.raises(Inexpressible, match=words):
        rewritten(exported(spec, precision)[0], form)


def test_other_files_are_rejected(exported):
    exact, _ = exported(f"cnn4:{SMALL}", "W8A8")
    for data in (b"", b"\xff" * 9, b"a text", exact[:1000], exact.replace(b"conv2.weight", b"conv2.height")):
        with pytest.raises(Inexpressible, match="damaged"):
            rewritten(data, Form.QDQ)
    with pytest.raises(Inexpressible, match="already"):
        rewritten(rewritten(exact, Form.QDQ), Form.FLOAT)
