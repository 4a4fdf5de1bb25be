"""A file may have spare outputs without a class, which its users never see."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
from PIL import Image

from bitfleet.aggregator.server.hold_out import load_hold_out
from bitfleet.edge.inference.answers import Answer, Classifier
from bitfleet.edge.inference.runtime import ModelSlot, Serving
from bitfleet.edge.inference.session import session_of, verified_session
from bitfleet.edge.inference.sources import stored
from bitfleet.export import ort
from bitfleet.export.card import card
from bitfleet.export.check import export_model
from bitfleet.export.compare import compare
from bitfleet.export.errors import CheckFailed, ExportError
from bitfleet.export.writer import parse
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.networks import resnet18

W8A8 = Precision(8, 8)
NETWORK = resnet18(width=0.0625, input_shape=(1, 32, 32), classes=12)
NAMES = ("cat", "", "dog", "fox")
"""Those of outputs 0 to 3; the others have none."""

MakeTensors = Callable[[Architecture, Precision], Tensors]
Digits = tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]]


@pytest.fixture
def make(make_tensors: MakeTensors, digits: Digits) -> Callable[..., bytes]:
    """The file of a network that tells three classes apart."""

    def make(precision: Precision = W8A8, names: tuple[str, ...] = NAMES, bias: float = -100.0) -> bytes:
        tensors = make_tensors(NETWORK, precision)
        unused = [index for index in range(12) if not (index < len(NAMES) and NAMES[index])]
        tensors["classifier.weight"][unused], tensors["classifier.bias"][unused] = 0, bias
        shown = {"pictures_NCHW": digits[0][:20], "labels_N": np.array([0, 2, 3, 0] * 5)}
        return export_model(NETWORK, precision, tensors, **shown, metadata={}, class_names=names).model

    return make


def test_no_text_counts_them(make: Callable[..., bytes]) -> None:
    model = make()
    text = card(model)
    assert "It distinguishes 3 classes: 0 cat, 2 dog, 3 fox." in text
    assert [line.split("|")[1].strip() for line in text.splitlines() if line.endswith("% |")] == ["cat", "dog", "fox"]
    assert "float32[N, 12], 3 of them for classes." in text
    assert "Classes: 0 cat, 2 dog, 3 fox." in parse(model).doc_string


def test_a_float_model_without_any_class_passes_its_check(make_tensors: MakeTensors, digits: Digits) -> None:
    """A pretrained fleet begins with such a model."""
    tensors = make_tensors(NETWORK, FP32)
    tensors["classifier.weight"][:] = 0
    tensors["classifier.bias"][:] = -100
    assert export_model(NETWORK, FP32, tensors, pictures_NCHW=digits[0][:2], metadata={}).model


def test_no_answer_names_them(make: Callable[..., bytes], tmp_path: Path, digits: Digits) -> None:
    """BF-134."""
    np.savez(tmp_path / "some.npz", pictures=digits[0][:8])
    slot = ModelSlot("00" * 32, 1, NETWORK.spec, "W8A8")
    serving = Serving(slot, verified_session(session_of(make()), NETWORK))
    classifier = Classifier(lambda: serving, lambda _: None, batch=8, top=99)
    (answers,) = classifier.answers(stored([tmp_path / "some.npz"]).items)
    for one in answers:
        assert isinstance(one, Answer)
        assert {guess.label for guess in one.guesses} == {"cat", "dog", "fox"}
        assert sum(guess.confidence for guess in one.guesses) == pytest.approx(1)


@pytest.mark.parametrize(
    ("names", "bias"), [(("cat", "", "dog"), -100.0), (("cat", "", "dog", "dog"), -100.0), (NAMES, 5.0), ((), -100.0)]
)
def test_outputs_that_may_be_the_answer_need_a_name(
    make: Callable[..., bytes], names: tuple[str, ...], bias: float
) -> None:
    with pytest.raises(ExportError, match="expected one for each of 12 classes"):
        make(names=names, bias=bias)


def test_their_bias_does_not_set_the_tolerance_for_other_logits(
    make: Callable[..., bytes], monkeypatch: pytest.MonkeyPatch, digits: Digits
) -> None:
    one, other = make(FP32), make(FP32, bias=-1e6)
    assert compare(one, other, digits[0][:20]).largest_difference < 1e-3
    run = ort.run
    monkeypatch.setattr(ort, "run", lambda *given: [values + 0.01 for values in run(*given)])
    with pytest.raises(CheckFailed, match="logits differ"):
        make(FP32, bias=-1e6)


def test_held_out_pictures_need_no_folder_for_them(tmp_path: Path) -> None:
    for number, name in enumerate(("Dog", "cat")):
        (tmp_path / name).mkdir()
        Image.new("L", (32, 32), 100 * number).save(tmp_path / name / "1.png")
    held_out = load_hold_out(tmp_path, NETWORK, by_name=True)
    labels_N = held_out.in_fleet(NAMES).labels_N
    assert labels_N is not None
    assert labels_N.tolist() == [2, 0]
