"""One file for all widths: an extracted model equals the direct export, and damaged files are rejected."""

import struct
import zlib
from collections.abc import Callable
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.contracts.hostile import MULTIPLE, SLACK_BYTES, peak_bytes
from support.inputs.strategies import TRAINABLE_FAMILIES, usual_stem

from bitfleet.export.errors import ExportError
from bitfleet.export.nested import write_nested
from bitfleet.export.passes import to_onnx
from bitfleet.protocol.errors import ProtocolError, RemoteProtocolError
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.nested import Nested
from bitfleet.protocol.model.precision import Precision, parse_several
from bitfleet.protocol.networks import cnn4, parse, resnet18

MakeTensors = Callable[[Architecture, Precision], Tensors]
Write = Callable[[Architecture, str], bytes]

WIDTHS = "W8A8+W6A8+W4A8+W3A8+W2A8+W1A8"
MIXED = "W8A8+W5A4+W4A3+W2A2+W1A1"
SMALL = cnn4(width=0.0625, input_shape=(1, 8, 8), classes=2, nested=True)


def exported(make_tensors: MakeTensors, network: Architecture, names: str) -> dict[Precision, bytes]:
    return {p: to_onnx(network, p, make_tensors(network, p)) for p in parse_several(names)}


def written(make_tensors: MakeTensors, network: Architecture, names: str) -> bytes:
    return write_nested(network, lambda p: make_tensors(network, p), exported(make_tensors, network, names))


@pytest.fixture
def write(make_tensors: MakeTensors) -> Write:
    return lambda network, names: written(make_tensors, network, names)


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("family", "variant", "names"),
    [  # every network, with both normalisations and both lists of precisions
        (name, norm if family.normalised else "", names)
        for number, (name, family) in enumerate(TRAINABLE_FAMILIES.items())
        for norm, names in zip(("", ",norm=group"), (WIDTHS, MIXED) if number % 2 else (MIXED, WIDTHS), strict=True)
    ],
)
def test_an_extracted_model_equals_the_export(family: str, variant: str, names: str, make_tensors: MakeTensors) -> None:
    network = parse(f"{family}:width=0.0625{usual_stem(family)},input=1x16x16,classes=10{variant},codes=nested")
    models = exported(make_tensors, network, names)
    nested = Nested.parse(write_nested(network, lambda p: make_tensors(network, p), models))
    assert nested.architecture == network
    assert {precision: nested.cut(precision) for precision in parse_several(names)} == models


@pytest.mark.scenario
@pytest.mark.parametrize(
    "network",
    [cnn4(nested=True), resnet18(width=0.25, nested=True)],
    ids=lambda network: network.spec,
)
def test_it_is_at_most_a_tenth_larger_than_the_8_bit_model(network: Architecture, make_tensors: MakeTensors) -> None:
    models = exported(make_tensors, network, WIDTHS)
    nested = write_nested(network, lambda p: make_tensors(network, p), models)
    assert len(nested) <= 1.1 * len(models[Precision(8, 8)])


def test_a_width_it_does_not_hold_is_rejected_by_name(write: Write) -> None:
    nested = Nested.parse(write(SMALL, "W8A8+W2A8"))
    with pytest.raises(ProtocolError, match=r"precision W4A8: the nested file holds W8A8\+W2A8"):
        nested.cut(Precision(4, 8))


@pytest.mark.parametrize(
    ("network", "names", "message"),
    [
        (cnn4(), "W8A8", "expected one with codes=nested"),
        (SMALL, "W8A8+W7A8", "nested codes of 7 bits"),
        (SMALL, "W8A8+fp32", "precision fp32: a nested file holds integer precisions"),
        (SMALL, "W16A8", "precision W16A8: a nested file holds integer precisions"),
    ],
)
def test_models_that_cannot_be_nested_are_rejected(
    network: Architecture, names: str, message: str, make_tensors: MakeTensors
) -> None:
    with pytest.raises(ProtocolError, match=message):
        write_nested(network, lambda p: make_tensors(network, p), dict.fromkeys(parse_several(names), b""))


def test_precisions_of_two_models_are_rejected(make_tensors: MakeTensors) -> None:
    def tensors_of(precision: Precision) -> Tensors:
        tensors = make_tensors(SMALL, precision)
        tensors["conv2.weight"][0] *= precision.weight_bits - 5
        return tensors

    models = {p: to_onnx(SMALL, p, tensors_of(p)) for p in parse_several("W8A8+W2A8")}
    with pytest.raises(ExportError, match=r"layer conv2 at W2A8: its weights are not those of the first precision"):
        write_nested(SMALL, tensors_of, models)


@pytest.fixture(scope="module")
def data(make_tensors: MakeTensors) -> bytes:
    return written(make_tensors, parse("binary18:width=0.0625,input=1x8x8,classes=2,codes=nested"), "W8A8+W2A2+W1A1")


@pytest.fixture(scope="module")
def tiny(make_tensors: MakeTensors) -> bytes:
    return written(make_tensors, SMALL, "W8A8+W1A1")


def test_strict_prefixes_are_rejected(tiny: bytes) -> None:
    for length in [*range(200), *range(200, len(tiny), 13)]:
        with pytest.raises(RemoteProtocolError):
            Nested.parse(tiny[:length])


def test_anything_after_the_end_is_rejected(tiny: bytes) -> None:
    with pytest.raises(RemoteProtocolError, match="1 bytes left over"):
        Nested.parse(tiny + b"\0")


def opened(data: bytes) -> tuple[bytes, bytearray, bytearray]:
    """Head, codes, and the files without them."""
    start = 4
    for _ in range(2):
        start += 2 + struct.unpack_from("<H", data, start)[0]
    streams, at = [], start
    for _ in range(2):
        (length,) = struct.unpack_from("<I", data, at)
        streams.append(bytearray(zlib.decompress(data[at + 4 : at + 4 + length])))
        at += 4 + length
    return data[:start], streams[0], streams[1]


def closed(head: bytes, *streams: bytes) -> bytes:
    packed = [zlib.compress(stream) for stream in streams]
    return head + b"".join(struct.pack("<I", len(each)) + each for each in packed)


def test_streams_cut_short_or_too_long_are_rejected(tiny: bytes) -> None:
    head, codes, rests = opened(tiny)
    assert Nested.parse(closed(head, codes, rests)).architecture == SMALL
    for cut in (*range(0, len(codes), 97), len(codes) - 1):
        with pytest.raises(RemoteProtocolError):
            Nested.parse(closed(head, codes[:cut], rests))
    for cut in (*range(0, len(rests), 97), len(rests) - 1):
        with pytest.raises(RemoteProtocolError):
            Nested.parse(closed(head, codes, rests[:cut]))
    for longer in ((codes + b"\0", rests), (codes, rests + b"\0")):
        with pytest.raises(RemoteProtocolError, match=r"1 bytes left over|one whole zlib stream"):
            Nested.parse(closed(head, *longer))


def test_weights_are_stored_once(tiny: bytes) -> None:
    """Otherwise a small file could demand a lot of memory. Here the first run of the first file is listed twice."""
    nested = Nested.parse(tiny)
    rest = nested.rests[Precision(8, 8)]
    number = rest.pieces[0][1]
    again = type(rest)(rest.effects, [(b"", number), *rest.pieces])
    damaged = Nested(nested.architecture, nested.codes, {**nested.rests, Precision(8, 8): again}).to_bytes()
    with pytest.raises(RemoteProtocolError, match="runs of weights at most once"):
        Nested.parse(damaged)


def test_streams_that_expand_use_memory_only_for_their_table(tiny: bytes) -> None:
    head, codes, _ = opened(tiny)
    for bomb in (closed(head, bytes(20_000_000), b""), closed(head, codes, bytes(20_000_000))):

        def read(bomb: bytes = bomb) -> None:
            with pytest.raises(RemoteProtocolError, match=r"expected one whole zlib stream of at most \d+ bytes"):
                Nested.parse(bomb)

        assert peak_bytes(read) < MULTIPLE * 4 * SMALL.parameters + SLACK_BYTES + 1_000_000


@pytest.mark.scenario
@settings(max_examples=60)
@given(edits=st.lists(st.tuples(st.floats(0, 1, exclude_max=True), st.integers(0, 255)), min_size=1, max_size=4))
def test_streams_with_changed_bytes_pass_or_are_rejected(edits: list[tuple[float, int]], data: bytes) -> None:
    head, codes, rests = opened(data)
    for number, (place, value) in enumerate(edits):
        stream = (codes, rests)[number % 2]
        stream[int(place * len(stream))] = value
    with suppress(RemoteProtocolError):
        Nested.parse(closed(head, codes, rests)).cut(Precision(1, 1))


@settings(max_examples=200)
@given(edits=st.lists(st.tuples(st.integers(0, 120), st.integers(0, 255)), min_size=1, max_size=3))
def test_a_changed_head_passes_or_is_rejected(edits: list[tuple[int, int]], tiny: bytes) -> None:
    damaged = bytearray(tiny)
    for place, value in edits:
        damaged[place] = value
    with suppress(RemoteProtocolError):
        Nested.parse(bytes(damaged))


@given(noise=st.binary(max_size=200))
def test_noise_is_rejected(noise: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        Nested.parse(b"BFN\2" + noise)
