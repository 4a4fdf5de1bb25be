"""Our convolution kernels run the same files and give the same bits."""

from collections import Counter
from collections.abc import Callable, Iterator

import numpy as np
import onnx
import onnxruntime
import pytest

from bitfleet.export import ort
from bitfleet.export.check import check
from bitfleet.export.passes import to_onnx
from bitfleet.export.reference import IntegerNetwork
from bitfleet.export.writer import LOGITS, attach_metadata
from bitfleet.protocol import operators
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import cnn4, mobile, parse, resnet18
from bitfleet.protocol.operators.fusion import fused
from bitfleet.protocol.operators.library import is_faster
from bitfleet.protocol.operators.onnx_file import UINT8, metadata, with_output

_quantized = pytest.importorskip(
    "bitfleet.protocol.operators._quantized", reason="no C compiler was there at installation"
)
if not _quantized.paths():
    pytest.skip("we have no kernels for this processor", allow_module_level=True)

MakeTensors = Callable[[Architecture, Precision], Tensors]

SHAPE = (3, 20, 17)
NETWORKS = {
    "resnet18": resnet18(width=0.125, input_shape=SHAPE),
    "resnet18-nested": resnet18(width=0.125, input_shape=SHAPE, nested=True),
    "cnn4": cnn4(width=0.25, input_shape=SHAPE),
    "mobile": mobile(width=0.125, input_shape=SHAPE),
}
QUARTER = "resnet18:width=0.25,stem=3x3,input=3x32x32,classes=10"
"""Its convolutions have 16, 32, 64 and 128 outputs."""
SPECS = [
    ("resnet18:width=1,stem=3x3,input=3x32x32,classes=10", True),
    (QUARTER, True),
    ("cnn4:width=1,input=3x32x32,classes=10", False),
    ("mobile:width=1,input=3x32x32,classes=10", True),
    ("mobile:width=0.5,input=3x96x96,classes=10", False),
    ("resnet99", False),
]
PRECISIONS = ("W8A8", "W6A8", "W3A8", "W4A8", "W2A8", "W1A8", "W4A4", "W2A4", "W1A4", "W2A2", "W1A2", "W1A1")


@pytest.fixture(params=_quantized.paths())
def path(request: pytest.FixtureRequest) -> Iterator[str]:
    usual = _quantized.chosen()
    _quantized.choose(request.param)
    yield request.param
    _quantized.choose(usual)


def are_ours(model: bytes) -> bool:
    """Whether a session of this model gets our convolutions."""
    return operators.register(onnxruntime.SessionOptions(), model, onnxruntime.__version__) != model


@pytest.mark.scenario
@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("name", NETWORKS)
def test_kernels_and_reference_agree(name: str, precision: str, path: str, make_tensors: MakeTensors) -> None:
    network, wanted = NETWORKS[name], Precision.parse(precision)
    tensors = make_tensors(network, wanted)
    shown = np.random.default_rng(1).integers(0, 256, (5, *SHAPE), dtype=np.uint8)
    model = to_onnx(network, wanted, tensors)
    assert are_ours(model)
    assert check(model, network, wanted, tensors, shown).bit_equal, path


def test_neighbouring_operators_are_fused_into_a_convolution(make_tensors: MakeTensors) -> None:
    """This works even with a file from an earlier version."""
    network, wanted = NETWORKS["resnet18"], Precision(2, 4)
    model = onnx.load_from_string(fused(to_onnx(network, wanted, make_tensors(network, wanted))))
    found = Counter(node.op_type for node in model.graph.node)
    assert found["QuantizedConv"] == 20
    assert found["Transpose"] == 1, "for the pooling"
    assert not found.keys() & {"QLinearConv", "Clip", "DequantizeLinear", "Gather"}


@pytest.mark.scenario
@pytest.mark.parametrize("precision", ["W8A8", "W4A4"])
def test_the_default_network_gives_the_same_features(precision: str, path: str, make_tensors: MakeTensors) -> None:
    """It is wide enough for tiles and lists, and its stem includes the pooling."""
    network, wanted = parse("resnet18-layout:width=1,stem=7x7,input=3x97x138,classes=10"), Precision.parse(precision)
    model = with_output(to_onnx(network, wanted, make_tensors(network, wanted)), "pool", UINT8)
    assert b"MaxPool" not in fused(model)
    shown = np.random.default_rng(5).integers(0, 256, (3, *network.input_shape), dtype=np.uint8)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 4
    ours = onnxruntime.InferenceSession(operators.register(options, model, onnxruntime.__version__), options)
    (expected,) = ort.run(ort.session(model, standard=True), shown, ["pool"])
    assert len(np.unique(expected)) > 10
    assert np.array_equal(ort.run(ours, shown, ["pool"])[0], expected), path


@pytest.mark.parametrize("precision", ["W8A8", "W4A8"])
def test_mobilenet_runs_wholly_in_our_kernels(precision: str, path: str, make_tensors: MakeTensors) -> None:
    network = parse("mobilenetv2-layout:width=1,input=3x67x90,classes=10")
    wanted = Precision.parse(precision)
    tensors = make_tensors(network, wanted)
    model = attach_metadata(to_onnx(network, wanted, tensors), {"architecture": network.spec, "precision": precision})
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 3
    loaded = operators.register(options, model, onnxruntime.__version__)
    found = Counter(node.op_type for node in onnx.load_from_string(loaded).graph.node)
    assert (found["QuantizedChain"], found["Features"]) == (13, 1)
    assert not found.keys() & {"QLinearConv", "Clip", "Transpose"}
    shown = np.random.default_rng(6).integers(0, 256, (3, *network.input_shape), dtype=np.uint8)
    expected = IntegerNetwork.of(network, wanted, tensors).logits(shown)
    assert len(np.unique(expected, axis=0)) == len(shown)
    assert np.array_equal(ort.run(onnxruntime.InferenceSession(loaded, options), shown, [LOGITS])[0], expected), path


@pytest.mark.parametrize("name", ["resnet18", "mobile"])
def test_intermediate_results_can_be_requested(name: str, make_tensors: MakeTensors) -> None:
    """`check` does this to find the layer that differs."""
    network, wanted = NETWORKS[name], Precision(4, 4)
    file = onnx.load_from_string(to_onnx(network, wanted, make_tensors(network, wanted)))
    names = [node.output[0] for node in file.graph.node if node.op_type == "QLinearConv"]
    file.graph.output.extend(onnx.ValueInfoProto(name=name) for name in names)
    shown = np.random.default_rng(3).integers(0, 256, (2, *SHAPE), dtype=np.uint8)
    ours, standard = (
        ort.run(ort.session(file.SerializeToString(), standard=each), shown, names) for each in (False, True)
    )
    assert all(np.array_equal(one, other) for one, other in zip(ours, standard, strict=True))


def test_an_output_that_follows_the_file_stays(make_tensors: MakeTensors) -> None:
    """`edge.inference.classifier` adds an output this way, in a second graph message."""
    network, wanted = NETWORKS["resnet18"], Precision(4, 4)
    file = with_output(to_onnx(network, wanted, make_tensors(network, wanted)), "pool", UINT8)
    for model in map(onnx.load_from_string, (file, fused(file))):
        assert [each.name for each in model.graph.output] == [LOGITS, "pool"]
        assert model.graph.output[1].type.tensor_type.elem_type == onnx.TensorProto.UINT8


def test_metadata_is_read_as_onnx_reads_it(make_tensors: MakeTensors) -> None:
    network, wanted = NETWORKS["cnn4"], Precision(1, 8)
    model = attach_metadata(to_onnx(network, wanted, make_tensors(network, wanted)), {"one": "", "two": "größer" * 50})
    expected = {each.key: each.value for each in onnx.load_from_string(model).metadata_props}
    assert metadata(model) == expected
    assert expected["bitfleet.two"] == "größer" * 50


def test_a_binary_convolution_adds_what_is_added_to_it(make_tensors: MakeTensors) -> None:
    network, wanted = NETWORKS["resnet18"], Precision(1, 1)
    model = onnx.load_from_string(fused(to_onnx(network, wanted, make_tensors(network, wanted))))
    found = Counter(node.op_type for node in model.graph.node)
    assert (found["BinarySum"], found["BinaryConv"], found["QuantizedConv"]) == (8, 11, 1)
    assert not found.keys() & {"QLinearConv", "DequantizeLinear"}


def test_threads_batches_and_darker_pictures_change_no_bit(path: str, make_tensors: MakeTensors) -> None:
    """The first picture decides which algorithm is used."""
    network, wanted = NETWORKS["resnet18"], Precision(2, 4)
    model = to_onnx(network, wanted, make_tensors(network, wanted))
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 3
    several = onnxruntime.InferenceSession(operators.register(options, model, onnxruntime.__version__), options)
    standard = ort.session(model, standard=True)
    random = np.random.default_rng(2)
    for most, pictures in ((1, 1), (256, 4), (16, 2), (256, 1)):
        shown = random.integers(0, most, (pictures, *SHAPE), dtype=np.uint8)
        expected = ort.run(standard, shown, [LOGITS])[0]
        assert np.array_equal(ort.run(several, shown, [LOGITS])[0], expected), path


def test_float_files_are_left_to_onnx_runtime(make_tensors: MakeTensors) -> None:
    network = NETWORKS["resnet18"]
    wanted = Precision.parse("fp32")
    assert not are_ours(to_onnx(network, wanted, make_tensors(network, wanted)))


@pytest.mark.parametrize(("spec", "expected"), SPECS)
def test_a_network_that_would_gain_nothing_is_left_to_onnx_runtime(
    spec: str, expected: bool, make_tensors: MakeTensors
) -> None:
    network, wanted = NETWORKS["cnn4"], Precision(1, 8)
    model = to_onnx(network, wanted, make_tensors(network, wanted))
    assert are_ours(attach_metadata(model, {"architecture": spec, "precision": "W1A8"})) is expected


@pytest.mark.scenario
@pytest.mark.parametrize("precision", ["W8A8", "W4A8", "W2A8", "W1A8", "W4A4", "W1A4", "W1A1"])
def test_narrow_convolutions_are_left_to_onnx_runtime_and_change_no_bit(
    precision: str, make_tensors: MakeTensors
) -> None:
    network, wanted = parse(QUARTER), Precision.parse(precision)
    bare = to_onnx(network, wanted, make_tensors(network, wanted))
    model = attach_metadata(bare, {"architecture": QUARTER, "precision": precision})
    loaded = operators.register(onnxruntime.SessionOptions(), model, onnxruntime.__version__)
    found = Counter(node.op_type for node in onnx.load_from_string(loaded).graph.node)
    of_16 = 1 if precision == "W1A1" else 5
    assert found["QLinearConv"] == of_16
    assert found["QuantizedConv"] + found["BinaryConv"] + found["BinarySum"] == 20 - of_16
    shown = np.random.default_rng(4).integers(0, 256, (3, *network.input_shape), dtype=np.uint8)
    ours, standard = (ort.run(ort.session(model, standard=each), shown, [LOGITS])[0] for each in (False, True))
    assert np.array_equal(ours, standard)


@pytest.mark.parametrize(
    ("precision", "faster"),
    [("W8A8", [32, 56, 64, 128]), ("W5A8", [32, 56, 64, 128]), ("W4A8", [20, 32, 36, 56, 64, 128]), ("fp32", [])],
)
def test_with_few_bits_our_kernels_pay_off_for_fewer_outputs(precision: str, faster: list[int]) -> None:
    outputs = (16, 20, 32, 36, 56, 64, 128)
    assert [each for each in outputs if is_faster("avx2", Precision.parse(precision), each)] == faster


@pytest.mark.parametrize(
    ("path", "faster"),
    [
        ("avx2", {"W8A8", "W4A8", "W1A8", "W4A4", "W2A4", "W1A4", "W1A1"}),
        ("neon-dot", {"W8A8", "W4A8", "W1A8", "W4A4", "W2A4", "W1A4", "W1A1"}),
        ("", set()),
    ],
)
def test_every_processor_with_kernels_gets_our_convolutions(path: str, faster: set[str]) -> None:
    network = resnet18(width=0.5, input_shape=SHAPE)
    precisions = ("fp32", "W8A8", "W4A8", "W1A8", "W4A4", "W2A4", "W1A4", "W1A1")
    assert {each for each in precisions if operators.speeds_up(path, network, Precision.parse(each))} == faster


def test_a_damaged_file_is_left_to_onnx_runtime(make_tensors: MakeTensors) -> None:
    network, wanted = NETWORKS["cnn4"], Precision(1, 8)
    model = to_onnx(network, wanted, make_tensors(network, wanted))
    assert not any(are_ours(model[:end]) for end in range(len(model) - 1, 0, -997))


def test_plain_kernels_can_be_requested(monkeypatch: pytest.MonkeyPatch, make_tensors: MakeTensors) -> None:
    monkeypatch.setenv("BITFLEET_KERNEL", "plain")
    network, wanted = NETWORKS["cnn4"], Precision(1, 8)
    assert not are_ours(to_onnx(network, wanted, make_tensors(network, wanted)))


def test_an_unknown_path_is_reported() -> None:
    with pytest.raises(ValueError, match="path 'abacus': expected one of paths"):
        _quantized.choose("abacus")
