"""A heat map divides a class's score among the places of a picture."""

import json
import pickle
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import bitfleet
from bitfleet.edge.commands.classify import infer
from bitfleet.edge.inference.heat_maps import HeatMapper
from bitfleet.edge.inference.models import from_bytes
from bitfleet.edge.inference.session import PersonalClassifier
from bitfleet.export.check import export_model
from bitfleet.protocol import networks
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32, Precision

pytestmark = pytest.mark.scenario
RESNET = "resnet18-layout:width=0.125,stem=7x7,input=3x64x96,classes=3"
NAMES = ("cat", "dog", "fox")


def exported(spec: str, name: str) -> bytes:
    network = networks.parse(spec)
    precision = Precision.parse(name)
    tensors = initial_tensors(network, precision, 0)
    tensors["classifier.bias"] = np.array([0.1, -0.2, 0.3], np.float32)
    pictures_NCHW = np.zeros((1, *network.input_shape), np.uint8)
    return export_model(network, precision, tensors, pictures_NCHW=pictures_NCHW, metadata={}, class_names=NAMES).model


def noise(*shape: int) -> np.ndarray:
    return np.random.default_rng(0).integers(0, 256, shape, np.uint8)


@pytest.mark.parametrize(
    ("spec", "precision", "grid"),
    [
        (RESNET, "W8A8", (4, 6)),
        (RESNET, "W1A4", (4, 6)),
        (RESNET, "fp32", (4, 6)),
        ("mobilenetv2-layout:width=0.25,input=3x96x96,classes=3", "W4A8", (6, 6)),
        ("dinov2:width=0.0625,input=3x42x56,classes=3", "W8A8", (3, 4)),
        ("resnet18:width=0.125,stem=3x3,input=1x32x32,classes=3", "W4A4", (4, 4)),
        ("binary18:width=0.25,stem=3x3s2,input=3x64x64,classes=3", "W1A1", (2, 2)),
    ],
)
def test_cells_and_bias_add_up_to_the_logit_that_the_model_gives(spec, precision, grid) -> None:
    file = exported(spec, precision)
    serving = from_bytes(file, batch=1, threads=1)
    picture_CHW = noise(*serving.slot.network.input_shape)
    mapper = HeatMapper(file, serving)
    for output, logit in enumerate(serving.session.infer(picture_CHW[None])[0]):
        found = mapper.divide(picture_CHW, output)
        assert found.cells_HW.shape == grid
        assert found.cells_HW.std() > 0
        assert found.score == pytest.approx(logit, abs=1e-4)
        assert found.cells_HW.sum() + found.bias == pytest.approx(logit, abs=1e-4)


def test_a_network_without_pooling_has_none() -> None:
    model = bitfleet.Model(exported("fedzip-cnn:width=0.25,input=1x28x28,classes=3", "W8A8"))
    with pytest.raises(bitfleet.Error, match="no heat maps for fedzip-cnn"):
        model.heat_map(noise(28, 28))


def test_a_personal_classifier_is_the_one_that_is_divided() -> None:
    file = exported(RESNET, "W8A8")
    serving = from_bytes(file, batch=1, threads=1)
    (inputs,) = serving.slot.network.layers[-1].in_shape
    layer_KJ = np.full((1, inputs + 1), 0.01, np.float32)
    session = replace(serving.session, personal=PersonalClassifier("pool", np.array([1]), layer_KJ))
    found = HeatMapper(file, replace(serving, session=session)).divide(noise(3, 64, 96), 1)
    assert found.bias == pytest.approx(0.01)
    assert found.cells_HW.sum() + found.bias == pytest.approx(found.score, abs=1e-3)


@pytest.mark.parametrize("features", [slice(0, 1), slice(32, 48)], ids=["roots", "layout"])
def test_a_model_that_counts_red_points_at_it(features) -> None:
    network = networks.parse("resnet18-layout:width=0.0625,stem=3x3,input=3x32x32,classes=3")
    tensors = initial_tensors(network, FP32, 0)
    for name, weight in tensors.items():
        if name.endswith(".weight"):
            weight[:] = 0
            if name.startswith(("stem", "layout")) or "shortcut" in name:
                weight[0, 0] = 1
    tensors["classifier.weight"][1, features] = 1
    pictures_NCHW = np.zeros((1, 3, 32, 32), np.uint8)
    export = export_model(network, FP32, tensors, pictures_NCHW=pictures_NCHW, metadata={}, class_names=NAMES)
    model = bitfleet.Model(export.model)
    for row, column in ((8, 24), (24, 8)):
        picture_HWC = np.zeros((32, 32, 3), np.uint8)
        picture_HWC[row - 2 : row + 2, column - 2 : column + 2, 0] = 255
        heat = model.heat_map(picture_HWC)
        assert heat.label == "dog"
        assert heat.cells[row // 4, column // 4] == heat.cells.max() > np.median(heat.cells)
        red, _, blue = heat.image.getpixel((12 * column + 24, 12 * row + 24))
        assert red > blue + 100
    assert not pickle.loads(pickle.dumps(model)).heat_map(picture_HWC, "cat").cells.any()
    with pytest.raises(bitfleet.Error, match="expected one of 'cat', 'dog', 'fox'"):
        model.heat_map(picture_HWC, "cow")


def test_classify_draws_a_file_for_each_picture(tmp_path: Path, capsys) -> None:
    (tmp_path / "m.onnx").write_bytes(exported(RESNET, "W8A8"))
    for folder in "ab":
        (tmp_path / "card" / folder).mkdir(parents=True)
        Image.fromarray(noise(50, 70, 3)).save(tmp_path / "card" / folder / "1.png")
    heat = tmp_path / "card/heat"
    for _ in range(2):
        infer([tmp_path / "card"], model=tmp_path / "m.onnx", state=tmp_path, heat_maps=heat, as_json=True)
        *answers, _ = map(json.loads, capsys.readouterr().out.splitlines())
        assert len(answers) == 2
        assert sorted(Path(each["heat_map"]) for each in answers) == sorted(heat.iterdir())
    with Image.open(answers[0]["heat_map"]) as drawn:
        assert drawn.size == (384, 256)
