"""A device extracts exactly the exported model from a nested file, and reports what the file lacks."""

from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from foreign_models import constant_model
from support.commands.edge_support import PICTURES

from bitfleet.edge.inference.models import from_file
from bitfleet.edge.inference.session import UNTESTED, InferenceFailed, ModelRefused, session_of, verified_session
from bitfleet.edge.measure.subject import MeasureError, models_in
from bitfleet.export.check import export_model
from bitfleet.export.nested import write_nested
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision, parse_several
from bitfleet.protocol.networks import cnn4

NETWORK = cnn4(width=0.25, input_shape=PICTURES.shape[1:], nested=True)


def tensors_of(precision: Precision) -> Tensors:
    return initial_tensors(NETWORK, precision, 0)


@pytest.fixture(scope="module")
def models() -> dict[str, bytes]:
    return {
        str(p): export_model(NETWORK, p, tensors_of(p), pictures_NCHW=PICTURES, metadata={"round": "7"}).model
        for p in parse_several("W8A8+W4A8+W1A1")
    }


@pytest.fixture
def nested(tmp_path: Path, models: dict[str, bytes]) -> Path:
    path = tmp_path / "model.bfn"
    path.write_bytes(write_nested(NETWORK, tensors_of, {Precision.parse(name): data for name, data in models.items()}))
    return path


@pytest.mark.parametrize(("asked", "given"), [(None, "W8A8"), ("W4A8", "W4A8"), ("W1A1", "W1A1")])
def test_inference_runs_the_exported_model(
    nested: Path, models: dict[str, bytes], asked: str | None, given: str
) -> None:
    serving = from_file(nested, asked, batch=2, threads=1)
    assert serving.slot.digest == sha256(models[given]).hexdigest()
    assert (serving.slot.version, serving.slot.precision) == (7, given)


def test_each_precision_can_be_measured_against_the_others(nested: Path, models: dict[str, bytes]) -> None:
    assert models_in(nested) == [(f"model.bfn {name}", data) for name, data in models.items()]
    assert [name for name, _ in models_in(nested, ("W1A1", "W8A8"))] == ["model.bfn W8A8", "model.bfn W1A1"]


def test_a_precision_missing_from_a_file_is_reported(nested: Path, models: dict[str, bytes], tmp_path: Path) -> None:
    with pytest.raises(ModelRefused, match=r"model .*model\.bfn: has no W2A8 model"):
        from_file(nested, "W2A8", batch=1, threads=1)
    (tmp_path / "w4.onnx").write_bytes(models["W4A8"])
    with pytest.raises(ModelRefused, match=r"w4\.onnx: has precision W4A8: expected W8A8"):
        from_file(tmp_path / "w4.onnx", "W8A8", batch=1, threads=1)


def test_a_damaged_file_is_rejected_by_name(nested: Path) -> None:
    nested.write_bytes(nested.read_bytes()[:-5])
    with pytest.raises(ModelRefused, match=r"model .*model\.bfn: files without weights"):
        from_file(nested, batch=1, threads=1)
    with pytest.raises(MeasureError, match=r"model .*model\.bfn: files without weights"):
        models_in(nested)


def test_without_a_self_test_the_first_answer_exposes_a_broken_model() -> None:
    native = session_of(constant_model([np.nan] * 10, ["N", *NETWORK.input_shape]))
    with pytest.raises(InferenceFailed, match="finite: False"):
        verified_session(native, NETWORK, UNTESTED).answer(PICTURES[:2])
