"""A model card reports what is in the file, and an untrusted file cannot inject anything into it."""

import json
import re
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.inputs.strategies import SMALL, random_tensors

from bitfleet.export.card import card, class_accuracy, licence
from bitfleet.export.check import export_model
from bitfleet.export.errors import ExportError
from bitfleet.export.passes import to_onnx
from bitfleet.export.writer import attach_metadata
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import binary18, parse
from bitfleet.protocol.text import printable

MakeTensors = Callable[[Architecture, Precision], Tensors]
Digits = tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]]
W4A8 = Precision(4, 8)
CREDIT = ("pretrained", "pretrained_licence")
TOLD = {"architecture": SMALL.spec, "precision": "W4A8"}


@pytest.fixture(scope="module")
def bare() -> bytes:
    return to_onnx(SMALL, W4A8, random_tensors(SMALL, W4A8))


@pytest.mark.parametrize(("family", "bits"), [("mobilenetv2-layout", 8), ("cnn4", 4)])
def test_a_card_states_the_bits_that_the_layers_read(family: str, bits: int) -> None:
    network = parse(f"{family}:width=0.25,input=3x32x32,classes=3")
    precision = Precision(4, 4)
    onnx = to_onnx(network, precision, random_tensors(network, precision))
    text = card(attach_metadata(onnx, {"architecture": network.spec, "precision": "W4A4"}))
    assert f"W4A4: 4-bit weights, {bits}-bit activations" in text


def test_a_card_describes_the_model(small: Architecture, make_tensors: MakeTensors, digits: Digits) -> None:
    made = export_model(
        small,
        W4A8,
        make_tensors(small, W4A8),
        pictures_NCHW=digits[0][:20],
        labels_N=digits[1][:20],
        metadata={"round": "7", "fleet": "greenhouse", "moments": "pooled at W4A8", "checked_on": "real"},
    )
    text = card(made.model)
    for expected in (
        "# An image classifier at W4A8\n",
        f"| architecture | `{small.spec}` |",
        "| precision | W4A8: 4-bit weights, 8-bit activations |",
        f"| file | {len(made.model):,} bytes, SHA-256 `{sha256(made.model).hexdigest()}` |",
        "| round | 7 of fleet greenhouse |",
        "| calibration | moments of the devices, pooled at W4A8 |",
        "On 20 real pictures its logits were equal in every bit to those of the reference implementation.",
        "It distinguishes 10 classes.",
        f"{made.accuracy:.2%} of the test pictures are classified correctly.",
        "Standard ONNX: ",
        "uint8[N, 1, 32, 32]",
        f"bitfleet, which wrote this file, is under {licence()}.",
    ):
        assert expected in text
    rows = re.findall(r"^\| (\d+) \| (\d+) \| (\d+) \| .* \|$", text, re.MULTILINE)
    assert [(int(right), int(shown)) for _, right, shown in rows] == class_accuracy(made.metadata)
    assert "defined in the file" not in text


def test_our_own_operators_are_listed(make_tensors: MakeTensors, digits: Digits) -> None:
    network, precision = binary18(width=0.125, input_shape=(1, 32, 32)), Precision(1, 1)
    tensors = make_tensors(network, precision)
    text = card(export_model(network, precision, tensors, pictures_NCHW=digits[0][:2], metadata={}).model)
    assert "bitfleet.BinaryConv" in text
    assert "defined in the file as functions of standard operators" in text
    assert "Not evaluated: the pictures had no labels." in text
    assert "unknown: exported manually" in text


@pytest.mark.parametrize(
    ("moments", "told"),
    [
        ("calibrated", "after training: steps and moments set from pictures"),
        ("W4A8", "steps and moments come from the weights file, which was trained or calibrated at this precision"),
        ("synthetic", "on synthetic pictures"),
        ("W8A8", "none: steps and moments are borrowed from W8A8"),
    ],
)
def test_calibration_is_mentioned(bare: bytes, moments: str, told: str) -> None:
    text = card(attach_metadata(bare, TOLD | {"moments": moments}))
    assert f"| calibration | {told} |" in text


@pytest.mark.scenario
@given(
    facts=st.dictionaries(
        st.sampled_from(["round", "fleet", "moments", "checked_on", "pictures_checked", "version", *CREDIT]),
        st.text(max_size=300),
    ),
    names=st.lists(st.text(max_size=300), max_size=3),
)
def test_untrusted_text_stays_in_its_place(bare: bytes, facts: dict[str, str], names: list[str]) -> None:
    ratings = {"accuracy": "0.5", "class_accuracy": " ".join(["1/2"] * SMALL.classes)}
    try:
        model = attach_metadata(bare, TOLD | facts | ratings | {"class_names": json.dumps(names)})
    except UnicodeEncodeError:  # files cannot contain lone surrogates
        return
    usual = card(attach_metadata(bare, TOLD | {"pictures_checked": "1"} | ratings)).splitlines()
    lines = card(model).split("\n")
    assert len(lines) == len(usual) + 1
    assert [line for line in lines if line.startswith("#")] == [line for line in usual if line.startswith("#")]
    assert all(printable(line) == line for line in lines)
    cells, usually = ([len(re.findall(r"(?<!\\)\|", line)) for line in each] for each in (lines[:-1], usual))
    assert cells == usually


@pytest.mark.parametrize("text", ["see www.example.org", "<b>x</b>", "[a](b)", "http://a"])
def test_a_fleets_file_has_synthetic_calibration_and_its_text_stays_text(bare: bytes, text: str) -> None:
    facts = {"backbone": "ab", "moments": "pooled at W4A8", "class_names": '["0", "7"]'}
    found = card(attach_metadata(bare, TOLD | facts), {"fleet_accuracy": "0.5", "fleet_validation": text})
    assert f"50.0%. `{text}`" in found
    assert "| calibration | on synthetic pictures |" in found
    assert "2 classes: 0 “0”, 1 “7”." in found


def test_addresses_mentions_and_markup_do_not_become_links(bare: bytes) -> None:
    text = card(attach_metadata(bare, TOLD | {"round": "#12 @ada", "fleet": "www.example.org", "version": "<b>1</b>"}))
    assert "| round | `#12 @ada` of fleet `www.example.org` |" in text
    assert "| exported by | bitfleet `<b>1</b>` |" in text


@given(text=st.text(alphabet="0123456789/ x²\n", max_size=60))
def test_any_text_is_counts_or_rejected(text: str) -> None:
    try:
        counts = class_accuracy({"class_accuracy": text})
    except ExportError:
        return
    assert " ".join(f"{right}/{shown}" for right, shown in counts).split() == [
        "/".join(str(int(part)) for part in each.split("/")) for each in text.split()
    ]
    assert all(0 <= right <= shown for right, shown in counts)


@pytest.mark.parametrize(
    ("facts", "told"),
    [
        ({"accuracy": "good"}, "metadata accuracy = 'good': expected a number from 0 to 1"),
        ({"accuracy": "nan"}, "metadata accuracy = 'nan': expected a number from 0 to 1"),
        ({"class_accuracy": "3/2"}, "a class has more correct predictions than pictures"),
        ({"class_accuracy": "3"}, "expected correct/total for every class"),
        ({"class_names": "cat, dog"}, "metadata class_names = 'cat, dog': expected a JSON list of names"),
        ({"class_names": "[1]"}, "expected a JSON list of names"),
        ({"architecture": "toaster"}, "the model's metadata"),
    ],
)
def test_invalid_figures_are_rejected(bare: bytes, facts: dict[str, str], told: str) -> None:
    with pytest.raises(ExportError, match=told):
        card(attach_metadata(bare, TOLD | facts))


def test_a_card_is_printed_or_written(run: Callable[..., tuple[int, str, str]], bare: bytes, tmp_path: Path) -> None:
    model, out = tmp_path / "w4.onnx", tmp_path / "cards" / "w4.md"
    model.write_bytes(attach_metadata(bare, TOLD))
    code, text, _ = run("card", model)
    assert (code, text) == (0, card(model.read_bytes()))
    assert run("card", model, "--out", out)[:2] == (0, "")
    assert out.read_text() == text
    model.write_bytes(b"onnx")
    code, _, err = run("card", model)
    assert (code, err.count("\n")) == (1, 1)
    assert "w4.onnx: 4 bytes are not an ONNX file" in err
