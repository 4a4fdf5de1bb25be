"""The file alone is enough to use the model in another runtime."""

import re
from collections.abc import Callable
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
from PIL import Image
from support.commands.documents import blocks

from bitfleet.datasets.fit import MAX_PADDING
from bitfleet.datasets.picture_file import read_picture
from bitfleet.export.card import card
from bitfleet.export.check import export_model
from bitfleet.export.reference import reference_of
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.networks import resnet18

MakeTensors = Callable[[Architecture, Precision], Tensors]

NAMES = ("größe", "cat", "dog", "fox", "goat")


@pytest.mark.smoke
@pytest.mark.parametrize(("channels", "crop"), [(1, 0), (3, 0), (3, 80)])
def test_the_documented_program_names_the_class(
    channels: int,
    crop: int,
    make_tensors: MakeTensors,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    (program,) = (each for each in blocks("docs/guides/export.md", "python") if each.file == "classify.py")
    assert set(re.findall(r"^(?:import|from) (\w+)", program.text, re.MULTILINE)) == {
        "json",
        "numpy",
        "onnxruntime",
        "PIL",
    }
    network = resnet18(width=0.0625, input_shape=(channels, 32, 32), classes=5, crop=crop)
    precision = Precision(4, 8)
    tensors, rng = make_tensors(network, precision), np.random.default_rng(0)
    path = tmp_path / "test" / "cat" / "0001.png"
    path.parent.mkdir(parents=True)
    shades = [[shade, 255 - shade, 128] for shade in range(0, 256, 51)]
    photos = [np.clip(rng.normal(shade, 60, (48, 80, 3)), 0, 255).astype(np.uint8) for shade in shades]

    def saved(pixels_HWC: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint8]:
        Image.fromarray(pixels_HWC).save(path)
        return read_picture(path, network.input_shape)

    pictures = np.stack([saved(photo) for photo in photos])
    # Without training, all pictures would look alike to the classifier.
    tensors["classifier.bias"] -= reference_of(network, precision, tensors).logits(pictures).mean(axis=0)
    made = export_model(network, precision, tensors, pictures_NCHW=pictures, metadata={}, class_names=NAMES)
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "model-9-W8A8.onnx").write_bytes(made.model)
    monkeypatch.chdir(tmp_path)
    for photo in photos:
        saved(photo)
        exec(compile(program.text, program.file, "exec"), {})
    expected = [NAMES[index] for index in made.report.predictions_N]
    assert capsys.readouterr().out.split() == expected
    assert len(set(expected)) > 1
    assert "not in OpenVINO" in card(made.model)
    assert f"at most {MAX_PADDING} pixels are missing" in card(made.model)
    floats = export_model(network, FP32, make_tensors(network, FP32), pictures_NCHW=pictures, metadata={})
    assert "and OpenVINO" in card(floats.model)
