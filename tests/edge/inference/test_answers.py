"""Every picture is answered once and in order, by the model of its batch, whatever that model's input size."""

import numpy as np
import onnx
from PIL import Image
from support.commands.edge_support import PICTURES, SPEC, export, slot_of

from bitfleet.datasets import DataError
from bitfleet.datasets.fit import fit_picture
from bitfleet.edge.inference.answers import Answer, Classifier, Skipped, Tally
from bitfleet.edge.inference.classifier.feature_model import Extractor
from bitfleet.edge.inference.runtime import ModelSlot, Runtime, Serving
from bitfleet.edge.inference.session import session_of, verified_session
from bitfleet.edge.inference.sources import Item
from bitfleet.export.check import export_model
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.confidence import Centres
from bitfleet.protocol.classifier.linear import softmax
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision

COLOUR = networks.parse("resnet18:width=0.0625,stem=3x3,input=3x48x48,classes=10")


def grey_and_colour() -> list[Serving]:
    precision = Precision.parse("W8A8")
    noise = np.random.default_rng(0).integers(0, 256, (4, *COLOUR.input_shape), dtype=np.uint8)
    tensors = initial_tensors(COLOUR, precision, 0)
    colour = export_model(COLOUR, precision, tensors, pictures_NCHW=noise, metadata={}).model
    made = []
    for version, (data, spec) in enumerate(((export(), SPEC), (colour, COLOUR.spec)), 1):
        slot = ModelSlot("00" * 32, version, spec, "W8A8")
        made.append(Serving(slot, verified_session(session_of(data), slot.network)))
    return made


def items(count: int) -> list[Item]:
    def item(number: int) -> Item:
        picture = Image.fromarray(PICTURES[number % 4, 0])
        return Item(f"frame {number}", lambda shape: fit_picture(picture, shape))

    return [item(number) for number in range(count)]


def test_a_swap_to_a_model_of_another_input_loses_no_picture() -> None:
    grey, colour = grey_and_colour()
    turns = iter([grey, colour, colour, grey, grey])
    classifier = Classifier(lambda: next(turns), lambda _: None, batch=3, top=2)
    batches = list(classifier.answers(iter(items(10))))
    answers = [one for batch in batches for one in batch if isinstance(one, Answer)]
    assert [one.picture for one in answers] == [f"frame {number}" for number in range(10)]
    assert [one.slot.version for one in answers] == [1] * 3 + [2] * 6 + [1]
    for number, one in enumerate(answers):
        serving = grey if one.slot.version == 1 else colour
        picture = fit_picture(Image.fromarray(PICTURES[number % 4, 0]), serving.slot.network.input_shape)
        expected = softmax(serving.session.infer(picture[None]))[0]
        assert [guess.label for guess in one.guesses] == np.argsort(-expected)[:2].tolist()
        assert np.allclose([guess.confidence for guess in one.guesses], np.sort(expected)[::-1][:2])


def test_unreadable_pictures_keep_their_position_and_the_tally_counts_inferences() -> None:
    def damaged(_: object) -> np.ndarray:
        raise DataError("b: damaged")

    grey, _ = grey_and_colour()
    mixed = [items(1)[0], Item("b", damaged), *items(2), Item("b", damaged)]
    tally = Tally()
    for batch in Classifier(lambda: grey, lambda _: None, batch=2, top=99).answers(iter(mixed)):
        tally.add(batch)
        assert all(one == Skipped("b", "b: damaged") or len(one.guesses) == 10 for one in batch)
    summary = tally.summary()
    assert (summary.pictures, summary.skipped, summary.models[0].pictures) == (3, 2, 3)


def test_softmax_by_hand_and_without_overflow() -> None:
    logits_NC = np.array([[0, np.log(3)], [1000, 1000]], np.float32)
    assert np.allclose(softmax(logits_NC), [[0.25, 0.75], [0.5, 0.5]])


def test_a_picture_far_from_the_centres_in_the_file_is_unknown(tmp_path) -> None:
    """BF-161."""
    precision, network = Precision.parse("W8A8"), networks.parse(SPEC)
    tensors = initial_tensors(network, precision, 0)
    codes_NI = Extractor(export(), network, precision).stored(PICTURES)
    facts = Centres(codes_NI[:2], 1).facts()
    model = export_model(network, precision, tensors, pictures_NCHW=PICTURES, metadata=facts).model
    assert "Predict unknown if" in onnx.load_from_string(model).doc_string
    runtime = Runtime(tmp_path)
    runtime.install(model, slot_of(model))
    (batch,) = Classifier(lambda: runtime.serving, lambda _: None, batch=4, top=1).answers(iter(items(4)))
    assert [one.best.label == "unknown" for one in batch] == [False, False, True, True]
