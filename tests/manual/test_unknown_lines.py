"""The manual's NumPy lines for `unknown` agree with bitfleet, on a file that `learn` wrote."""

from pathlib import Path

import bitfleet
import numpy as np
import pytest
from bitfleet.local.photo_fleet import link
from PIL import Image
from support.commands.documents import blocks
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs

from edge.data.fit import fit_picture
from export.calibration import synthetic


def program(page: str, file: str) -> str:
    (block,) = (each for each in blocks(page, "python") if each.file == file)
    return block.text


@pytest.mark.scenario
def test_plain_onnx_runtime_finds_the_same_pictures_unknown(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(synthetic, "ENOUGH", 2)
    link(Path("set"), {name: photographs(name)[:20] for name in ("flower", "pagoda")})
    model = bitfleet.learn("set", start=write_network(Path("small")), rung="W8A8", flips="none")
    model.export("model.onnx")
    shape = (3, model.pixels, model.pixels)
    known = [fit_picture(Image.open(file).convert("RGB"), shape) for file in photographs("flower")[:20]]
    blue = np.zeros(shape, np.uint8)
    blue[2] = 255
    fading = [np.uint8(share * blue + (1 - share) * known[0]) for share in np.linspace(0, 1, 20)]
    pictures = [*known, *fading]
    expected = [answer.is_unknown for answer in model.classify([each.transpose(1, 2, 0) for each in pictures])]
    assert (any(expected[: len(known)]), expected[-1]) == (False, True)

    names = {}
    exec(program("docs/reference/model-files.md", "unknown.py"), names)
    assert list(map(names["is_unknown"], pictures)) == expected

    Path("models").mkdir()
    model.export("models/model-tensorrt.onnx", target="tensorrt", pictures="set")
    for pixels_CHW, answer in ((known[0], "flower"), (blue, "unknown")):
        Image.fromarray(pixels_CHW.transpose(1, 2, 0)).save("photo.jpg", "PNG")
        exec(program("docs/reference/targets.md", "predict.py"), {})
        assert capsys.readouterr().out.split() == [answer]
