"""A camera with few labels uses the model's own test for `unknown`."""

from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from camera_support import caught_up, fill, model_bytes, picture

from bitfleet.datasets.fit import fit_picture
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.library import Library
from bitfleet.edge.camera.model import Model
from bitfleet.edge.camera.page import views
from bitfleet.edge.camera.watching import Watcher
from bitfleet.edge.settings.camera import WHOLE
from bitfleet.export.writer import attach_metadata
from bitfleet.protocol.classifier import confidence
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums
from bitfleet.protocol.classifier.linear import UNKNOWN_ANSWER


def write_model_of_red_pictures(file: Path) -> None:
    file.write_bytes(model_bytes("a", "b", "c", "d"))
    model = Model(file)

    def codes(colour: str, count: int) -> np.ndarray:
        pictures = (fit_picture(picture(colour, number), model.input_shape) for number in range(count))
        return np.concatenate([model.extractor.stored(each[None]) for each in pictures])

    sums = FeatureSums.of(codes("red", 24), np.arange(24) // 12, np.arange(24) % FOLDS)
    facts = confidence.decode(
        confidence.encode(sums, model.roots, noise_NI=np.vstack([codes("green", 1), codes("blue", 1)]))
    )
    file.write_bytes(attach_metadata(file.read_bytes(), facts))


@pytest.mark.scenario
def test_a_strange_view_is_unknown_until_it_has_a_label(tmp_path: Path) -> None:
    (tmp_path / "camera").mkdir()
    write_model_of_red_pictures(tmp_path / "model.onnx")
    learner = Learner(Library(tmp_path / "pictures", 10**9), tmp_path, tmp_path / "model.onnx")

    def are_unknown() -> list[bool]:
        model = caught_up(learner).model
        outputs = [model.run(fit_picture(picture(each, 25), model.input_shape)) for each in ("red", "blue", "green")]
        return [learner.of().predict(each, model).answers_N[0] == UNKNOWN_ANSWER for each in outputs]

    assert are_unknown() == [False, True, True]
    fill(learner.library, labelled=True, red=3, blue=3)
    assert are_unknown() == [False, False, True]
    watcher = Watcher(learner, WHOLE, is_continuous=False)
    for now_s, (colour, expected) in enumerate({"blue": "blue", "green": "unknown"}.items()):
        watcher.see(picture(colour, 25), now_s)
        assert watcher.answers[""].seen == expected
    page = views.accuracy(None, None, Counter(), str, learner.recent_answers(""))
    assert "Of the last 2 frames, 0% were unsure and 50% unknown" in page
    assert [learner.take_answer_counts()[:2] for _ in range(2)] == [(2, 1), (0, 0)]
