"""The agent times our kernels against ONNX Runtime's once, and every program on the device follows its choice."""

import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from bitfleet.edge.inference import kernel_choice
from bitfleet.edge.inference.backend import InUse
from bitfleet.edge.inference.kernel_choice import CHOICES_FILE, chosen_session, timed_session
from bitfleet.edge.inference.session import INPUT_NAME, ModelRefused, runtime
from bitfleet.export.passes import to_onnx
from bitfleet.export.writer import attach_metadata
from bitfleet.protocol import operators
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import resnet18

if not operators.kernels(runtime().__version__):
    pytest.skip("we have no kernels for this processor", allow_module_level=True)

SHAPE = (3, 16, 16)
SetTimes = Callable[[list[float], list[float]], None]


def model_of(precision: str = "W8A8", classes: int = 10) -> bytes:
    network, wanted = resnet18(width=0.25, input_shape=SHAPE, classes=classes), Precision.parse(precision)
    model = to_onnx(network, wanted, initial_tensors(network, wanted, 0))
    return attach_metadata(model, {"architecture": network.spec, "precision": precision})


def is_ours(session: Any) -> bool:
    return b"QuantizedConv" in session._model_bytes


@pytest.fixture(scope="module")
def model() -> bytes:
    return model_of()


@pytest.fixture
def set_times(monkeypatch: pytest.MonkeyPatch) -> SetTimes:
    """Dictates the milliseconds of each turn. A turn beyond them fails the test."""

    def dictate(ours_ms: list[float], standard_ms: list[float]) -> None:
        monkeypatch.setattr(kernel_choice, "_cpu_ms", lambda *_, fuse: (ours_ms if fuse else standard_ms).pop(0))

    return dictate


@pytest.mark.scenario
def test_each_network_and_precision_is_timed_once(model: bytes, tmp_path: Path, caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.INFO):
        for each in (model, model, model_of(classes=3), model_of("W4A4"), model_of("fp32")):
            timed_session(tmp_path, each)
    assert [message.split()[1] for message in caplog.messages] == ["W8A8", "W4A4"]
    assert len(json.loads((tmp_path / CHOICES_FILE).read_bytes())["choices"]) == 2


@pytest.mark.parametrize(
    ("ours_ms", "standard_ms", "expected"),
    [
        pytest.param([10], [20], True, id="a clear lead takes one turn"),
        pytest.param([40, 10], [20, 20], True, id="a noisy moment"),
        pytest.param([10, 10, 10], [9.8, 9.8, 9.8], True, id="equals"),
        pytest.param([10, 10, 10], [11, 8, 11], False, id="ONNX Runtime is faster"),
    ],
)
def test_the_faster_kernels_are_chosen(
    model: bytes, tmp_path: Path, set_times: SetTimes, ours_ms: list[float], standard_ms: list[float], expected: bool
):
    set_times(ours_ms, standard_ms)
    assert is_ours(timed_session(tmp_path, model)) is expected


def test_other_programs_follow_the_choice_and_get_the_same_bits(model: bytes, tmp_path: Path, set_times: SetTimes):
    before = chosen_session(tmp_path, model)
    assert not list(tmp_path.iterdir())
    set_times([2] * 3, [1] * 3)
    timed_session(tmp_path, model)
    after = InUse.read(tmp_path).open(tmp_path, pytest.fail, model, 1)
    assert (is_ours(before), is_ours(after)) == (True, False)
    assert is_ours(chosen_session(tmp_path, model_of("W4A4")))
    feed = {INPUT_NAME: np.random.default_rng(0).integers(0, 256, (2, *SHAPE), np.uint8)}
    assert np.array_equal(before.run(None, feed)[0], after.run(None, feed)[0])


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda data: data[:-9], id="cut short"),
        pytest.param(lambda _: b"\xff" * 50, id="not text"),
        pytest.param(lambda _: b"[]", id="a list"),
        pytest.param(lambda data: json.dumps(json.loads(data) | {"choices": 7}).encode(), id="no choices"),
        pytest.param(lambda data: data.replace(b"Runtime 1.", b"Runtime 0."), id="before an upgrade"),
    ],
)
def test_a_damaged_or_outdated_choice_is_made_again(
    model: bytes, tmp_path: Path, set_times: SetTimes, damage: Callable[[bytes], bytes]
):
    set_times([2] * 6, [1] * 6)
    timed_session(tmp_path, model)
    path = tmp_path / CHOICES_FILE
    path.write_bytes(damage(path.read_bytes()))
    assert is_ours(chosen_session(tmp_path, model))
    assert not is_ours(timed_session(tmp_path, model))


def test_nothing_is_timed_if_the_choice_cannot_be_stored(model: bytes, tmp_path: Path, set_times: SetTimes):
    (tmp_path / CHOICES_FILE).parent.touch()
    set_times([], [])
    assert is_ours(timed_session(tmp_path, model))


def test_a_timing_that_was_cut_short_is_not_repeated(model: bytes, tmp_path: Path, set_times: SetTimes):
    set_times([2], [])
    with pytest.raises(IndexError):
        timed_session(tmp_path, model)
    assert is_ours(timed_session(tmp_path, model))


def test_a_damaged_model_is_still_rejected(model: bytes, tmp_path: Path):
    for damaged in (b"no model", model.replace(b"QLinearConv", b"QLinearNone")):
        with pytest.raises(ModelRefused):
            timed_session(tmp_path, damaged)
