"""A picture whose shape would take many times the memory of its pixels is rejected before it is decoded."""

from pathlib import Path

import pytest
from PIL import Image

from bitfleet.datasets import DataError, picture_file
from bitfleet.datasets.picture_file import read_image, read_levels, read_picture

SHAPE = (3, 32, 32)


@pytest.mark.parametrize("fast", [False, True])
@pytest.mark.parametrize("size", [(16_385, 1), (1, 16_385), (20_001, 20), (20, 20_001)])
def test_a_long_thin_picture_is_rejected_by_its_header(tmp_path: Path, size: tuple[int, int], fast: bool) -> None:
    file = tmp_path / "thin.png"
    image = Image.new("I;16", size, 1000)
    image.save(file)
    assert read_levels(file) is None
    file.write_bytes(file.read_bytes()[:60])
    message = f"{size[0]}×{size[1]} pixels, expected .* at most 1,000 times the other"
    with pytest.raises(DataError, match=message):
        read_picture(file, SHAPE, fast=fast)
    with pytest.raises(DataError, match=message):
        read_image(image, SHAPE)


@pytest.mark.parametrize("size", [(16_384, 1), (1, 16_384), (30_000, 30), (30, 30_000)])
def test_single_lines_and_long_strips_are_read(tmp_path: Path, size: tuple[int, int]) -> None:
    Image.new("L", size, 77).save(tmp_path / "strip.png")
    assert (read_picture(tmp_path / "strip.png", SHAPE) == 77).all()


def test_a_narrow_picture_counts_with_the_width_that_it_is_resized_to(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Image.new("L", (30, 30_000)).save(tmp_path / "strip.png")
    monkeypatch.setattr(picture_file, "memory_limit_bytes", lambda: 64 << 20)
    assert read_picture(tmp_path / "strip.png", SHAPE).shape == SHAPE
    with pytest.raises(DataError, match="more than half of the memory"):
        read_picture(tmp_path / "strip.png", (3, 224, 224))
