"""The manual's NumPy lines for `unknown` agree with bitfleet, on a file that `learn` wrote."""

from base64 import b64encode
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support.commands.documents import blocks
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs

import bitfleet
from bitfleet.datasets.fit import fit_picture
from bitfleet.export.calibration import synthetic
from bitfleet.simulation.local.photo_fleet import link


def program(page: str, file: str) -> str:
    (block,) = (each for each in blocks(page, "python") if each.file == file)
    return block.text


def regions_of(classifier: Path) -> list[dict]:
    """Encode a target's arrays as a model's metadata has them."""
    with np.load(classifier) as arrays:
        return [
            {
                "centre": b64encode(arrays["region_centres"][row].astype(np.uint8)),
                "weights": b64encode(arrays["region_weights"][row].astype(np.uint8)),
                "directions": b64encode(arrays["region_directions"][row].astype(np.int8)),
                "factors": arrays["region_factors"][row],
                "limit": limit,
            }
            for row, limit in enumerate(arrays["region_limits"])
        ]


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
    regions = regions_of(Path("models/model-tensorrt.classifier.npz"))
    for pixels_CHW, answer in ((known[0], "flower"), (blue, "unknown")):
        Image.fromarray(pixels_CHW.transpose(1, 2, 0)).save("photo.jpg", "PNG")
        exec(program("docs/reference/runtimes.md", "predict.py"), target := {})
        (closest,) = capsys.readouterr().out.split()
        is_unknown = all(names["is_outside"](target["features"], region) for region in regions)
        assert ("unknown" if is_unknown else closest) == answer
