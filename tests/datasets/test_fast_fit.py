"""Inferences read pictures a faster way, which shows the network nearly what the exact way does."""

from collections.abc import Callable
from io import BytesIO
from typing import Any

import numpy as np
import pytest
from PIL import ExifTags, Image
from support.inputs.photographs import park

from bitfleet.datasets import DataError
from bitfleet.datasets.fast_fit import fit_fast, fit_pixels_fast, least_size_for
from bitfleet.datasets.fit import fit_picture
from bitfleet.datasets.picture_file import read_image, read_picture
from bitfleet.edge.inference.sources import FrameFormat
from bitfleet.protocol.model.architecture import InputShape

SQUARE = InputShape((3, 48, 48))
WIDE_CROP = InputShape((3, 32, 48), 88)
SHAPES = pytest.mark.parametrize("shape", [SQUARE, WIDE_CROP], ids=["square", "wide crop"])
PARK = park()
NEAR = 2
"""The mean difference in levels. Taking a reduced JPEG's rounded size for its exact one gives over 3."""


def jpeg(picture: Image.Image, **options: Any) -> bytes:
    picture.save(data := BytesIO(), "JPEG", quality=95, **options)
    return data.getvalue()


def apart(one: np.ndarray, other: np.ndarray) -> float:
    assert (one.shape, one.dtype) == (other.shape, other.dtype)
    return float(np.abs(one.astype(int) - other).mean())


def assert_read_alike(data: bytes, shape: InputShape) -> None:
    assert 0 < apart(read_picture(data, shape, fast=True), read_picture(data, shape)) < NEAR


@SHAPES
@pytest.mark.parametrize("size", [(640, 424), (633, 417), (353, 609)], ids=str)
def test_sides_need_not_be_multiples_of_eight(size: tuple[int, int], shape: InputShape) -> None:
    assert_read_alike(jpeg(PARK.resize(size)), shape)


@pytest.mark.parametrize("orientation", range(1, 9))
def test_a_picture_is_turned_after_it_is_shrunk(orientation: int) -> None:
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    data = jpeg(PARK.resize((633, 417)), exif=exif)
    assert_read_alike(data, WIDE_CROP)
    with Image.open(BytesIO(data)) as image:
        assert apart(read_image(image, WIDE_CROP), read_picture(data, WIDE_CROP)) < NEAR
        assert (image.size, image.getexif()[ExifTags.Base.Orientation]) == ((633, 417), orientation)


@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize(("mode", "progressive"), [("RGB", True), ("L", False), ("CMYK", False)])
def test_progressive_grey_and_cmyk_files(mode: str, progressive: bool, channels: int) -> None:
    assert_read_alike(jpeg(PARK.convert(mode), progressive=progressive), InputShape((channels, 48, 48)))


@SHAPES
@pytest.mark.parametrize("size", [(1, 1), (20, 13), (46, 30), (48, 32), (48, 48), (30, 90), (90, 70)], ids=str)
def test_a_small_picture_has_the_exact_pixels(size: tuple[int, int], shape: InputShape) -> None:
    data = jpeg(PARK.resize(size))
    exact = read_picture(data, shape)
    with Image.open(BytesIO(data)) as image:
        assert np.array_equal(read_picture(data, shape, fast=True), exact)
        assert np.array_equal(read_image(image, shape), exact)
        assert np.array_equal(fit_pixels_fast(np.asarray(image), shape), exact)


@pytest.mark.parametrize("period", [2, 2.3, 2.7, 3, 3.5, 4, 5, 6, 7, 8])
@pytest.mark.parametrize("axes", [(0, 1), (1, 0)], ids=["horizontal", "vertical"])
def test_fine_stripes_become_nearly_grey(period: float, axes: tuple[int, int]) -> None:
    """Picking pixels, or interpolating between neighbours, would keep all their contrast as coarse stripes."""
    wave = 128 + 100 * np.cos(2 * np.pi * np.arange(400) / period)
    stripes = np.tile(wave.astype(np.uint8)[:, None], 400).transpose(axes)
    from_file = read_picture(jpeg(Image.fromarray(stripes)), SQUARE, fast=True)
    for fitted in (from_file, fit_pixels_fast(stripes, SQUARE)):
        assert fitted.std() < stripes.std() / 4


VIEWS: dict[str, Callable[[np.ndarray], np.ndarray]] = {
    "BGR": lambda pixels: pixels[:, :, ::-1],
    "mirrored": lambda pixels: pixels[::-1, ::-1],
    "region": lambda pixels: pixels[5:402, 33:500],
    "every other pixel": lambda pixels: pixels[::2, ::2],
    "planes": lambda pixels: pixels.transpose(2, 0, 1).copy().transpose(1, 2, 0),
    "columns first": np.asfortranarray,
    "one channel": lambda pixels: pixels[:, ::-1, 1],
    "alpha": lambda pixels: np.dstack([pixels[:, :, 0], pixels])[:, :, ::-1],
}


@SHAPES
@pytest.mark.parametrize("view", VIEWS)
def test_an_array_need_not_be_contiguous(view: str, shape: InputShape) -> None:
    pixels = VIEWS[view](np.asarray(PARK))
    fitted = fit_pixels_fast(pixels, shape)
    assert not pixels.flags.c_contiguous
    assert np.array_equal(fitted, fit_pixels_fast(pixels.copy(), shape))
    assert apart(fitted, fit_picture(Image.fromarray(pixels.copy()), shape)) < NEAR


def test_the_sums_of_a_very_tall_array_do_not_overflow() -> None:
    assert fit_pixels_fast(np.full((30_001, 2), 255, np.uint8), SQUARE).min() == 255


@pytest.mark.parametrize("pixels", ["rgb24", "gray", "yuv420p"])
def test_a_raw_frame_is_reduced_before_it_is_converted(pixels: str) -> None:
    picture = PARK.resize((640, 424))
    y, u, v = picture.convert("YCbCr").split()
    planes = {"rgb24": [picture], "gray": [y], "yuv420p": [y, u.reduce(2), v.reduce(2)]}[pixels]
    frame = b"".join(plane.tobytes() for plane in planes)
    frame_format = FrameFormat(640, 424, pixels)
    reduced = frame_format.picture(frame, least_size_for(SQUARE))
    assert reduced.size == (160, 106)
    assert apart(np.asarray(reduced), np.asarray(frame_format.picture(frame).reduce(4))) < 1


def test_damaged_bytes_are_described_by_their_length() -> None:
    with pytest.raises(DataError, match=r"^5 bytes: not a picture"):
        read_picture(b"hello", SQUARE, fast=True)
    with pytest.raises(DataError, match=r"^2,000 bytes: damaged picture"):
        read_picture(jpeg(PARK)[:2000], SQUARE, fast=True)


@pytest.mark.parametrize("crop", [0, 95])
@pytest.mark.parametrize("shape", [(101, 300), (203, 150, 3), (359, 333, 3), (1001, 64, 3), (203, 150, 4)])
def test_an_array_gets_exactly_the_pixels_of_its_image(shape, crop):
    pixels = np.random.default_rng(0).integers(0, 256, shape, np.uint8)
    input_shape = InputShape((3, 32, 32), crop)
    for view in (pixels, pixels[..., ::-1]):
        image = Image.fromarray(np.ascontiguousarray(view))
        assert np.array_equal(fit_pixels_fast(view, input_shape), fit_fast(image, input_shape))
