"""Every reader takes valid JPEG files that Pillow alone fails on, and rejects truncated ones."""

from collections.abc import Callable
from contextlib import suppress
from functools import cache
from io import BytesIO
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pytest
from picture_kinds import saved, scene
from PIL import ExifTags, Image, ImageFile, UnidentifiedImageError, features
from support.inputs.photographs import park

from bitfleet.datasets import DataError, jpeg
from bitfleet.datasets.fast_fit import fit_pixels_fast
from bitfleet.datasets.picture_file import read_image, read_picture
from bitfleet.edge.camera.frames import DamagedFrame, decode

SHAPE = (3, 8, 8)
END = b"\xff\xd9"
Reader = Callable[[Path], np.ndarray]


def read_opened(path: Path) -> np.ndarray:
    """Read twice, as for a heat map."""
    with Image.open(path) as image:
        first = read_image(image, SHAPE)
        assert np.array_equal(read_image(image, SHAPE), first)
    return first


FILE_READERS: dict[str, Reader] = {
    "exact": lambda path: read_picture(path, SHAPE),
    "fast": lambda path: read_picture(path, SHAPE, fast=True),
    "bytes": lambda path: read_picture(path.read_bytes(), SHAPE, fast=True),
    "image": read_opened,
}
READERS: dict[str, Reader] = FILE_READERS | {
    "camera": lambda path: np.asarray(decode(path.read_bytes())),
    "reduced camera": lambda path: np.asarray(decode(path.read_bytes(), (12, 12))),
}


def segment(marker: int, body: bytes) -> bytes:
    return bytes([0xFF, marker]) + (len(body) + 2).to_bytes(2) + body


def lossless(picture: Image.Image) -> bytes:
    """Write a grey picture as in T.81, annex H, with the left pixel as predictor and four bits for each category."""
    pixels = np.asarray(picture, int)
    differences = np.diff(pixels, prepend=np.append(128, pixels[:-1, 0])[:, None])
    bits = "".join(map(code_of, differences.ravel().tolist()))
    bits += "1" * (-len(bits) % 8)
    scan = int(bits, 2).to_bytes(len(bits) // 8).replace(b"\xff", b"\xff\0")
    frame = segment(0xC3, b"\x08" + picture.height.to_bytes(2) + picture.width.to_bytes(2) + b"\x01\x01\x11\0")
    table = segment(0xC4, bytes([0, 0, 0, 0, 9, *[0] * 12, *range(9)]))
    return b"\xff\xd8" + frame + table + segment(0xDA, b"\x01\x01\0\x01\0\0") + scan + END


@cache
def code_of(difference: int) -> str:
    category = difference.bit_length()
    value = difference if difference >= 0 else difference + (1 << category) - 1
    return f"{category << category | value:0{4 + category}b}"


def arithmetic(name: str) -> bytes:
    """Read a file from `jpegtran -arithmetic`, which was given `scene(scale=48)` as Pillow saves it."""
    return Path(__file__).with_name(f"{name}.jpg").read_bytes()


@cache
def photograph(size: tuple[int, int] = (72, 56)) -> Image.Image:
    return park().resize(size)


def with_restarts(**options: Any) -> bytes:
    data = saved(photograph(), "JPEG", restart_marker_blocks=3, **options)
    if b"\xff\xd0" not in data:
        pytest.skip("Pillow writes restart markers from 10.2")
    return data


HUFFMAN: dict[str, Callable[[], bytes]] = {
    "baseline": lambda: saved(photograph(), "JPEG"),
    "optimized grey": lambda: saved(photograph().convert("L"), "JPEG", optimize=True),
    "progressive": lambda: saved(photograph(), "JPEG", progressive=True),
    "restarts": with_restarts,
    "progressive restarts": lambda: with_restarts(progressive=True),
    "lossless": lambda: lossless(photograph((36, 28)).convert("L")),
}


def written(folder: Path, data: bytes) -> Path:
    path = folder / "picture.jpg"
    path.write_bytes(data)
    return path


@pytest.mark.parametrize("reader", READERS)
def test_a_lossless_jpeg_gives_the_pixels_of_a_png(tmp_path: Path, reader: str) -> None:
    grey = photograph((128, 96)).convert("L")
    expected = READERS[reader](written(tmp_path, saved(grey, "PNG")))
    assert np.array_equal(READERS[reader](written(tmp_path, lossless(grey))), expected)


def test_a_camera_reads_a_lossless_jpeg_that_is_large_enough_to_reduce() -> None:
    header = lossless(Image.new("L", (2, 1), 128))[:-3].replace(b"\x08\0\x01\0\x02", b"\x08\x07\x80\x07\x80")
    picture = decode(header + bytes(1920 * 1920 // 2) + END)
    assert picture.getcolors() == [(1920 * 1920, (128, 128, 128))]


@pytest.mark.parametrize(
    "before",
    [segment(0xE1, saved(scene(), "JPEG")), segment(0xDB, bytes([0, *[1] * 64])), segment(0xFE, b"") + b"junk\xff\xff"],
    ids=["thumbnail", "unused quantization table", "junk and fill bytes"],
)
def test_a_lossless_jpeg_is_recognized_whatever_precedes_its_frame(before: bytes) -> None:
    data = HUFFMAN["lossless"]()
    found = read_picture(data[:2] + before + data[2:], SHAPE, fast=True)
    assert np.array_equal(found, read_picture(data, SHAPE, fast=True))


def test_a_lossless_image_that_its_caller_has_reduced_is_read(tmp_path: Path) -> None:
    path = written(tmp_path, HUFFMAN["lossless"]())
    with Image.open(path) as image:
        image.draft(None, (8, 8))
        assert np.array_equal(read_image(image, SHAPE), read_opened(path))


@pytest.mark.parametrize("reader", READERS)
def test_a_missing_decoder_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reader: str) -> None:
    data = HUFFMAN["lossless"]()
    with pytest.raises((DataError, DamagedFrame), match="hierarchical"):
        READERS[reader](written(tmp_path, data.replace(b"\xff\xc3", b"\xff\xc7")))
    monkeypatch.setattr(features, "version", lambda _: "2.1.5")
    with pytest.raises((DataError, DamagedFrame), match="needs a Pillow with libjpeg-turbo 3") as raised:
        READERS[reader](written(tmp_path, data))
    assert "damaged" not in str(raised.value)


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("name", ["arithmetic", "arithmetic-progressive"])
def test_arithmetic_coding_is_read_across_pillows_blocks(tmp_path: Path, name: str, reader: str) -> None:
    data = arithmetic(name)
    comment = segment(0xFE, bytes(ImageFile.MAXBLOCK - data.index(b"\xff\xda") - 24))
    found = READERS[reader](written(tmp_path, data[:2] + comment + data[2:]))
    expected = READERS[reader](written(tmp_path, saved(scene(scale=48), "JPEG")))
    assert np.array_equal(found, expected)


@pytest.mark.parametrize("end", [b"", b"\xff", b"\r\n", b"trailer\xff\x02\xff\xd8"], ids=repr)
@pytest.mark.parametrize("kind", HUFFMAN)
def test_a_complete_picture_needs_no_end_marker(tmp_path: Path, kind: str, end: bytes) -> None:
    data = HUFFMAN[kind]()
    for name, read in READERS.items():
        expected = read(written(tmp_path, data))
        assert np.array_equal(read(written(tmp_path, data[:-2] + end)), expected), name


def test_a_picture_without_an_end_marker_is_turned_upright(tmp_path: Path) -> None:
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    data = saved(photograph(), "JPEG", progressive=True, exif=exif)
    for name, read in READERS.items():
        expected = read(written(tmp_path, data))
        assert np.array_equal(read(written(tmp_path, data[:-2])), expected), name


@pytest.mark.scenario
@pytest.mark.parametrize("kind", [*HUFFMAN, "arithmetic", "arithmetic-progressive"])
def test_every_truncation_is_rejected(kind: str) -> None:
    data = HUFFMAN[kind]() if kind in HUFFMAN else arithmetic(kind)
    accepted = []
    for length in range(len(data) - 2):
        with suppress(DataError):
            read_picture(data[:length], SHAPE, fast=True)
            accepted.append(length)
    assert accepted == []


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("kind", HUFFMAN)
def test_every_reader_rejects_a_truncated_picture(tmp_path: Path, kind: str, reader: str) -> None:
    data = HUFFMAN[kind]()
    for length in (data.rindex(b"\xff\xda"), len(data) // 2, len(data) - 20):
        with pytest.raises((DataError, DamagedFrame, UnidentifiedImageError)):
            READERS[reader](written(tmp_path, data[:length]))


def test_zeros_do_not_complete_a_progressive_picture() -> None:
    with pytest.raises(DataError, match="truncated"):
        read_picture(HUFFMAN["progressive"]()[:-50] + bytes(4096), SHAPE)


def test_a_large_picture_is_checked_at_a_reduced_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jpeg, "_PROBE_PIXELS", 2000)
    data = HUFFMAN["progressive"]()
    assert np.array_equal(read_picture(data[:-2], SHAPE, fast=True), read_picture(data, SHAPE, fast=True))
    with pytest.raises(DataError, match="truncated"):
        read_picture(data[:-4], SHAPE, fast=True)


@pytest.mark.scenario
@pytest.mark.parametrize("kind", HUFFMAN)
def test_changed_bytes_give_a_picture_or_an_error(kind: str) -> None:
    original = HUFFMAN[kind]()[:-2]
    markers = [offset for offset, byte in enumerate(original[:-16]) if byte == 0xFF]
    random = Random(kind)
    for _ in range(300):
        data = bytearray(original)
        for _ in range(random.randint(1, 3)):
            data[random.choice(markers) + random.randrange(16)] = random.choice([0, 1, 0xC3, 0xC9, 0xDA, 0xFF])
        # Callers catch every exception, which would hide the parser's.
        jpeg._find_last_scan(bytes(data))
        with suppress(DataError):
            assert read_picture(bytes(data), SHAPE, fast=True).shape == SHAPE


def test_a_marker_is_found_at_any_distance() -> None:
    data = arithmetic("arithmetic")
    assert all(jpeg.is_arithmetic(data[:2] + bytes(distance) + data[2:]) for distance in range(1100))


def test_an_ordinary_jpeg_is_decoded_once_and_reduced() -> None:
    with Image.open(BytesIO(HUFFMAN["baseline"]())) as image:
        assert jpeg.draft(image, (36, 28)) == (36, 28)
        assert jpeg.load_pixels(image) is image


@pytest.mark.parametrize("size", [(8, 8), (72, 56)])
def test_a_fourth_byte_that_is_always_zero_is_not_alpha(size: tuple[int, int]) -> None:
    pixels = np.asarray(photograph(size))
    padded = np.pad(pixels, ((0, 0), (0, 0), (0, 1)))
    assert np.array_equal(fit_pixels_fast(padded, SHAPE), fit_pixels_fast(pixels, SHAPE))
    padded[0, 0, 3] = 255
    assert np.array_equal(fit_pixels_fast(padded, SHAPE), read_image(Image.fromarray(padded), SHAPE))
