"""Pictures with more than eight bits have the scale of brightness of their source (BF-295)."""

from pathlib import Path

import numpy as np
import pytest
from picture_kinds import png_of_16_bits
from PIL import Image

from bitfleet.datasets import source_levels
from bitfleet.datasets.load import open_source
from bitfleet.datasets.picture_file import read_image, read_levels, read_picture
from bitfleet.datasets.source_levels import LevelsFinder, files_of
from bitfleet.edge.training import remembered_pictures
from bitfleet.protocol import networks
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.architecture import InputShape, Levels

SPEC = "cnn4:width=0.25,input=1x8x8,classes=2"
TWELVE_BITS = Levels(0, 4096)


def write(file: Path, value: float, dtype: type = np.uint16) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    if file.stem == "colour":
        file.write_bytes(png_of_16_bits(np.full((8, 8, 3), value, np.uint16)))
    else:
        Image.fromarray(np.full((8, 8), value, dtype)).save(file)
    return file


def levels_in(folder: Path, finder: LevelsFinder | None = None) -> Levels | None:
    return (finder or LevelsFinder()).find(files_of(open_source(folder)))


@pytest.mark.parametrize("fast", [False, True])
@pytest.mark.parametrize(
    ("name", "value", "dtype", "with_levels", "alone"),
    [
        ("dark.png", 800, np.uint16, 50, 200),
        ("bright.png", 3200, np.uint16, 200, 200),
        ("too-bright.png", 5000, np.uint16, 255, 78),
        ("colour.png", 800, np.uint16, 50, 200),
        ("colour.png", 40_000, np.uint16, 255, 156),
        ("eight-bits.png", 50, np.uint8, 50, 50),
        ("widened.png", 50 * 257, np.uint16, 50, 50),
        ("colour.png", 200 * 257, np.uint16, 200, 200),
        ("float.tif", 800.5, np.float32, 50, 200),
        ("below-black.tif", -5, np.int32, 0, 0),
    ],
)
def test_a_picture_is_read_by_the_models_levels_or_else_by_its_own(
    tmp_path: Path, name: str, value: float, dtype: type, with_levels: int, alone: int, fast: bool
) -> None:
    file = write(tmp_path / name, value, dtype)
    for spec, expected in ((f"{SPEC},levels=0..4096", with_levels), (SPEC, alone)):
        assert (read_picture(file, networks.parse(spec).input_shape, fast=fast) == expected).all()


def test_a_callers_image_is_read_by_the_levels() -> None:
    image = Image.fromarray(np.full((50, 50), 800, np.uint16))
    assert (read_image(image, InputShape((3, 8, 8), levels=TWELVE_BITS)) == 50).all()


@pytest.mark.parametrize(
    ("name", "value", "dtype", "levels"),
    [
        ("a.png", 200, np.uint8, None),
        ("a.png", 200 * 257, np.uint16, None),
        ("a.png", 0, np.uint16, None),
        ("a.png", 200, np.uint16, "0..256"),
        ("a.png", 1024, np.uint16, "0..4096"),
        ("colour.png", 4095, np.uint16, "0..4096"),
        ("a.tif", 40_000, np.uint16, "0..65536"),
        ("a.tif", 3_000_000, np.int32, "0..4.1943e+06"),
        ("a.tif", 0.3, np.float32, "0..1"),
        ("a.tif", 1.02, np.float32, "0..2"),
        ("a.tif", -0.01, np.float32, "-0.015625..0"),
    ],
)
def test_the_levels_that_one_picture_needs(tmp_path: Path, name: str, value: float, dtype: type, levels) -> None:
    found = read_levels(write(tmp_path / name, value, dtype))
    assert (found and str(found)) == levels
    assert str(networks.parse(networks.with_levels(SPEC, found)).levels) == str(levels)


def test_a_source_follows_its_brightest_picture_and_decodes_each_once(tmp_path: Path) -> None:
    finder = LevelsFinder()
    write(tmp_path / "on/eight-bits.png", 250, np.uint8)
    write(tmp_path / "on/photo.jpg", 250, np.uint8)
    (tmp_path / "on/damaged.png").write_bytes(b"no picture")
    assert levels_in(tmp_path, finder) is None
    write(tmp_path / "off/dark.png", 800)
    assert levels_in(tmp_path, finder) == Levels(0, 1024)
    bright = write(tmp_path / "on/bright.png", 3200)
    assert levels_in(tmp_path, finder) == TWELVE_BITS
    bright.unlink()
    assert levels_in(tmp_path, finder) == Levels(0, 1024)
    assert finder.measured == 4


def test_a_small_class_counts_in_a_large_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source_levels, "MOST_MEASURED", 4)
    for number in range(30):
        write(tmp_path / f"off/{number}.png", 800)
    write(tmp_path / "on/only.png", 3200)
    finder = LevelsFinder()
    assert levels_in(tmp_path, finder) == TWELVE_BITS
    assert finder.measured == 3


def test_decoded_pictures_are_not_remembered_for_other_levels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remembered_pictures, "WORTH_S", -1.0)
    write(tmp_path / "data/off/dark.png", 800)
    source = remembered_pictures.remembering(open_source(tmp_path / "data"), tmp_path / "pictures.npz")
    for levels, expected in ((Levels(0, 1024), 200), (TWELVE_BITS, 50)):
        assert (source.read(InputShape((1, 8, 8), levels=levels), 1).pictures_NCHW == expected).all()


@pytest.mark.parametrize("text", ["4096", "5..5", "9..1", "0..4096.0", "00..1", "0..inf", "0.1234567..0.12345671"])
def test_malformed_levels_are_rejected(text: str) -> None:
    with pytest.raises(Malformed):
        networks.parse(f"{SPEC},levels={text}")
