"""Generates picture files in all common formats, with the colours that each must decode to."""

import struct
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from io import BytesIO
from typing import Any, Final

import numpy as np
from PIL import Image, ImageCms, features

SIDE: Final = 32
COLOURS: Final = np.array([[[220, 40, 30], [30, 180, 60]], [[40, 70, 200], [240, 235, 225]]], np.uint8)
"""The colours of the four quarters, uint8[2, 2, 3]: red, green, blue and nearly white."""
GREYS: Final = np.array([[20, 90], [150, 220]], np.uint8)
ORIENTATION: Final = 0x0112


@dataclass(frozen=True)
class Kind:
    """A file, the colours of its quarters as uint8[2, 2] or uint8[2, 2, 3], and how far a lossy format may be off."""

    file: str
    data: bytes
    quarters: np.ndarray
    tolerance: int = 0


def scene(quarters: np.ndarray = COLOURS, scale: int = SIDE // 2) -> np.ndarray:
    """A picture with these quarters."""
    return quarters.repeat(scale, axis=0).repeat(scale, axis=1)


def saved(picture: Image.Image | np.ndarray, form: str, **options: Any) -> bytes:
    stream = BytesIO()
    (picture if isinstance(picture, Image.Image) else Image.fromarray(picture)).save(stream, form, **options)
    return stream.getvalue()


def png_of_16_bits(values_HWC: np.ndarray) -> bytes:
    """Pillow cannot write 16-bit colour."""
    height, width, channels = values_HWC.shape
    rows = b"".join(b"\0" + row.astype(">u2").tobytes() for row in values_HWC)
    header = struct.pack(">IIBBBBB", width, height, 16, {3: 2, 4: 6}[channels], 0, 0, 0)
    chunks = [(b"IHDR", header), (b"IDAT", zlib.compress(rows)), (b"IEND", b"")]
    packed = (
        struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data)) for kind, data in chunks
    )
    return b"\x89PNG\r\n\x1a\n" + b"".join(packed)


def turned(number: int) -> Image.Exif:
    exif = Image.Exif()
    exif[ORIENTATION] = number
    return exif


def odd_exif(tag: int) -> bytes:
    """A rotated photograph with text in a numeric EXIF tag."""
    entries = [(tag, 2, 3, b"72\0\0"), (ORIENTATION, 3, 1, struct.pack("<HH", 6, 0))]
    block = b"Exif\0\0II*\0" + struct.pack("<IH", 8, len(entries))
    return block + b"".join(struct.pack("<HHI", *entry[:3]) + entry[3] for entry in entries) + bytes(4)


TURNS: Final[dict[int, Callable[[np.ndarray], np.ndarray]]] = {
    1: lambda picture: picture,
    2: lambda picture: picture[:, ::-1],
    3: lambda picture: picture[::-1, ::-1],
    4: lambda picture: picture[::-1],
    5: lambda picture: picture.swapaxes(0, 1),
    6: lambda picture: np.rot90(picture, -1),
    7: lambda picture: picture[::-1, ::-1].swapaxes(0, 1),
    8: np.rot90,
}
"""The transform from stored to upright pixels, by EXIF orientation."""


def kinds() -> Iterator[Kind]:
    yield from _plain()
    yield from _deep()
    yield from _transparent()
    yield from _turned()
    yield from _several_pictures()


def _plain() -> Iterator[Kind]:
    colour, grey = Image.fromarray(scene()), Image.fromarray(scene(GREYS))
    yield Kind("colour.png", saved(colour, "PNG"), COLOURS)
    yield Kind("grey.png", saved(grey, "PNG"), GREYS)
    yield Kind("palette.png", saved(colour.quantize(), "PNG"), COLOURS)
    yield Kind("two-levels.png", saved(Image.fromarray(scene(GREYS) > 100), "PNG"), np.where(GREYS > 100, 255, 0))
    yield Kind("photo.jpg", saved(colour, "JPEG"), COLOURS, 6)
    yield Kind("grey.jpg", saved(grey, "JPEG"), GREYS, 2)
    yield Kind("progressive.jpg", saved(colour, "JPEG", progressive=True), COLOURS, 6)
    yield Kind("print.jpg", saved(colour.convert("CMYK"), "JPEG", quality=95), COLOURS, 6)
    yield Kind("large.jpg", saved(scene(scale=800), "JPEG"), COLOURS, 6)
    yield Kind("PHOTO.JPEG", saved(colour, "JPEG"), COLOURS, 6)
    yield Kind("without-suffix", saved(colour, "PNG"), COLOURS)
    yield Kind("photo-called.png", saved(colour, "JPEG"), COLOURS, 6)
    yield Kind("colour.bmp", saved(colour, "BMP"), COLOURS)
    yield Kind("palette.bmp", saved(colour.quantize(), "BMP"), COLOURS)
    yield Kind("colour.gif", saved(colour, "GIF"), COLOURS)
    yield Kind("lossy.webp", saved(colour, "WEBP", quality=95), COLOURS, 8)
    yield Kind("lossless.webp", saved(colour, "WEBP", lossless=True), COLOURS)
    yield Kind("colour.tif", saved(colour, "TIFF"), COLOURS)
    yield Kind("packed.tif", saved(colour, "TIFF", compression="tiff_lzw"), COLOURS)
    yield Kind("print.tif", saved(colour.convert("CMYK"), "TIFF"), COLOURS)
    yield Kind("photoshop.tif", saved(_lab(colour), "TIFF"), COLOURS, 8)
    yield Kind("colour.ppm", saved(colour, "PPM"), COLOURS)
    yield Kind("grey.pgm", saved(grey, "PPM"), GREYS)
    yield Kind("colour.tga", saved(colour, "TGA"), COLOURS)
    yield Kind("colour.pcx", saved(colour, "PCX"), COLOURS)
    yield Kind("colour.ico", saved(colour, "ICO", sizes=[(SIDE, SIDE)]), COLOURS)
    if features.check("jpg_2000"):
        yield Kind("colour.jp2", saved(colour, "JPEG2000"), COLOURS)
    if features.check("avif"):
        yield Kind("colour.avif", saved(colour, "AVIF", quality=95), COLOURS, 8)


def _lab(picture: Image.Image) -> Image.Image:
    made = ImageCms.profileToProfile(
        picture, ImageCms.createProfile("sRGB"), ImageCms.createProfile("LAB"), outputMode="LAB"
    )
    assert made is not None
    return made


def _deep() -> Iterator[Kind]:
    grey, colour = scene(GREYS).astype(np.uint16), scene().astype(np.uint16)
    for bits in (10, 12, 14):
        yield Kind(f"{bits}-bits.png", saved((grey << bits - 8) + 1, "PNG"), GREYS)
        yield Kind(f"{bits}-bits-colour.png", png_of_16_bits((colour << bits - 8) + 1), COLOURS)
    yield Kind("16-bits.png", saved(grey * 257, "PNG"), GREYS)
    yield Kind("16-bits-unused.png", saved(grey, "PNG"), GREYS)
    yield Kind("16-bits.tif", saved(grey * 257, "TIFF"), GREYS)
    yield Kind("16-bits.pgm", saved(grey * 257, "PPM"), GREYS)
    yield Kind("16-bits-colour.png", png_of_16_bits(colour * 257), COLOURS)
    yield Kind("16-bits-colour-unused.png", png_of_16_bits(colour), COLOURS)
    yield Kind("32-bits.tif", saved(grey.astype(np.int32), "TIFF"), GREYS)
    yield Kind("float-to-1.tif", saved(grey.astype(np.float32) / 255, "TIFF"), GREYS)
    yield Kind("float-to-255.tif", saved(grey.astype(np.float32), "TIFF"), GREYS)
    holes = np.where(np.eye(SIDE, dtype=bool), np.nan, grey.astype(np.float32))
    yield Kind("float-with-holes.tif", saved(holes, "TIFF"), GREYS, 25)
    below = scene(np.array([[-100, 0], [0, 155]], np.float32))
    yield Kind("temperatures.tif", saved(below, "TIFF"), np.array([[0, 100], [100, 255]]))


def _transparent() -> Iterator[Kind]:
    """Only one quarter is visible, and the hidden ones have the same colour."""
    shown = np.array([[0, 255], [0, 0]], np.uint8)
    alpha = Image.fromarray(scene(shown))
    for name, subject, ground in (("dark", 10, 255), ("light", 230, 0)):
        plane = Image.new("L", (SIDE, SIDE), subject)
        drawn, expected = Image.merge("LA", (plane, alpha)), np.where(shown, subject, ground)
        yield Kind(f"{name}.png", saved(drawn, "PNG"), expected)
        yield Kind(f"{name}-rgba.png", saved(drawn.convert("RGBA"), "PNG"), expected)
        yield Kind(f"{name}-palette.png", saved(drawn.convert("RGBA").quantize(), "PNG"), expected)
        yield Kind(f"{name}.webp", saved(drawn.convert("RGBA"), "WEBP", lossless=True, exact=True), expected)
    key = scene(np.array([[10, 77], [77, 77]], np.uint8))
    yield Kind("one-transparent-grey.png", saved(key, "PNG", transparency=77), np.array([[10, 255], [255, 255]]))
    yield Kind("opaque.png", saved(Image.fromarray(scene()).convert("RGBA"), "PNG"), COLOURS)


def _turned() -> Iterator[Kind]:
    for number, turn in TURNS.items():
        yield Kind(f"turned-{number}.png", saved(scene(), "PNG", exif=turned(number)), turn(COLOURS))
    yield Kind("turned.jpg", saved(scene(), "JPEG", exif=turned(6)), TURNS[6](COLOURS), 6)
    yield Kind("turned.webp", saved(scene(), "WEBP", lossless=True, exif=turned(6)), TURNS[6](COLOURS))
    yield Kind("turned.tif", saved(scene(), "TIFF", tiffinfo={ORIENTATION: 6}), TURNS[6](COLOURS))
    yield Kind("turned-packed.tif", saved(scene(), "TIFF", exif=turned(8), compression="tiff_lzw"), TURNS[8](COLOURS))
    for name, tag in (("width", 0x0100), ("resolution", 0x011A)):
        yield Kind(f"odd-{name}.jpg", saved(scene(), "JPEG", exif=odd_exif(tag)), TURNS[6](COLOURS), 6)
    yield Kind("damaged-exif.png", saved(scene(), "PNG", exif=b"Exif\0\0no such thing"), COLOURS)


def _several_pictures() -> Iterator[Kind]:
    """Only the first picture is used."""
    first, more = Image.fromarray(scene()), [Image.new("RGB", (SIDE, SIDE), "black")]
    for form, suffix in (("GIF", "gif"), ("PNG", "png"), ("TIFF", "tif")):
        yield Kind(f"several.{suffix}", saved(first, form, save_all=True, append_images=more), COLOURS)
    moving = saved(first, "WEBP", save_all=True, append_images=more, lossless=True)
    yield Kind("several.webp", moving, COLOURS)
    yield Kind("several.mpo", saved(first, "MPO", save_all=True, append_images=more), COLOURS, 6)


def unreadable() -> dict[str, tuple[bytes, str]]:
    """Files that are not readable pictures, and the message for each."""
    png, jpeg, tiff = (saved(scene(), form) for form in ("PNG", "JPEG", "TIFF"))
    middle = len(png) // 2
    blp = saved(Image.fromarray(scene(GREYS)).convert("P"), "BLP")
    return {
        "cut.png": (png[: len(png) // 2], "damaged picture: "),
        "cut.jpg": (jpeg[: len(jpeg) // 2], "damaged picture: "),
        "cut.tif": (tiff[: len(tiff) // 2], "picture"),
        "overwritten.png": (png[:middle] + b"????" + png[middle + 4 :], "damaged picture: "),
        "unknown.blp": (blp[:4] + bytes(4) + blp[8:], "damaged picture: Unknown BLP compression 0"),
        "empty.png": (b"", "not a picture in a format that Pillow reads"),
        "notes.dat": (b"no picture", "not a picture in a format that Pillow reads"),
        "phone.heic": (b"\0\0\0\x18ftypheic\0\0\0\0mif1heic", "HEIC|damaged picture"),
        "scan.png": (_header(10_000, 9_000), "10000×9000 pixels, expected at most 64000000"),
        "map.png": (_header(20_000, 20_000), "more than 178 million pixels, expected at most 64000000"),
    }


def _header(width: int, height: int) -> bytes:
    """Build the header of a picture of any size."""
    whole = png_of_16_bits(np.zeros((1, 1, 3), np.uint16))
    header = b"IHDR" + struct.pack(">II", width, height) + whole[24:29]
    return whole[:12] + header + struct.pack(">I", zlib.crc32(header)) + whole[33:]


def idx_files(pictures_NHW: np.ndarray, labels_N: np.ndarray) -> dict[str, bytes]:
    """Write pictures and labels in MNIST's format."""
    header = struct.pack(">4I", 0x803, *pictures_NHW.shape)
    return {
        "train-images-idx3-ubyte": header + pictures_NHW.tobytes(),
        "train-labels-idx1-ubyte": struct.pack(">2I", 0x801, len(labels_N)) + labels_N.astype(np.uint8).tobytes(),
    }
