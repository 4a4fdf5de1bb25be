"""Reduces and decodes JPEG pictures (ITU-T T.81), including the valid ones that Pillow fails on.

- Reducing a lossless JPEG corrupts the heap in Pillow 10.1 to 12.3, and fails in 13.0.
- The arithmetic decoder cannot pause, so it needs the whole file in one piece.
- Without an end marker, Pillow cannot tell a complete picture from a truncated one.

Pillow's own settings for these apply to the whole process, which may be a user's program.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from io import SEEK_CUR, BytesIO
from itertools import product
from os import fsdecode
from pathlib import Path
from random import Random
from typing import IO, Final
from zlib import crc32

from PIL import Image, features
from PIL.JpegImagePlugin import JpegImageFile

from bitfleet.datasets.fit import Size

_START_OF_IMAGE: Final = 0xD8
_END_OF_IMAGE: Final = 0xD9
_START_OF_SCAN: Final = 0xDA
_FIRST_RESTART: Final = 0xD0
_END: Final = b"\xff\xd9"

# The markers that start a frame, and name its coding (table B.1).
_FRAMES: Final = frozenset(range(0xC0, 0xD0)) - {0xC4, 0xC8, 0xCC}
_PROGRESSIVE: Final = 0xC2
_LOSSLESS: Final = 0xC3
_ARITHMETIC: Final = frozenset({0xC9, 0xCA})
_REDUCIBLE: Final = frozenset({0xC0, 0xC1, _PROGRESSIVE, *_ARITHMETIC})
_UNSUPPORTED: Final = _FRAMES - _REDUCIBLE - {_LOSSLESS}

_MARKER: Final = re.compile(rb"\xff[^\x00\x01\xd0-\xd7\xff]")
"""Any marker that ends a scan. Like libjpeg, we skip all other bytes between segments."""
_RESTART: Final = re.compile(rb"\xff[\xd0-\xd7]")
_CHUNK_BYTES: Final = 512
"""In a header, the next marker is usually in the first two bytes."""
_COEFFICIENTS: Final = range(64)

_FILLER_STARTS: Final = (0x00, 0xFE, 0x55, 0xAA)
"""These begin with every pair of bits. Two are too few, because an invalid code ends a block as the right one does."""
_FILLER_BYTES: Final = 256
"""Enough for several blocks, in case the first ones are outside the picture or too bright to show a change."""
_UNWRITTEN: Final = bytes(64)
"""A power cut can leave zeros in place of a file's end. Only a sequential scan has that many of its own."""
_PROBE_PIXELS: Final = 4_000_000
"""16 MB when decoded. Larger pictures are checked at a reduced size."""


class UnsupportedJpeg(OSError):
    """The file may be valid, but Pillow has no decoder for it."""


@dataclass(slots=True)
class _Segment:
    """A marker and its position. Only frame and scan headers have their `body`."""

    marker: int
    offset: int
    body: bytes


def draft(picture: Image.Image, least_size: Size) -> tuple[float, float]:
    """Make a JPEG decode at the smallest scale that gives this size, if its coding allows that.

    Returns the picture's exact width and height at that scale, which `picture.size` rounds up.
    """
    if isinstance(picture, JpegImageFile):
        is_large = picture.width >= 2 * least_size[0] and picture.height >= 2 * least_size[1]
        if not is_large or _coding_of(picture) not in _REDUCIBLE:
            return picture.size
    drafted = picture.draft(None, least_size)
    return drafted[1][2:] if drafted else picture.size


def load_pixels(picture: Image.Image, original: bytes | None = None) -> Image.Image:
    """Decode a picture of any format, and return it. A JPEG that Pillow fails on is returned as a new image.

    `original` is the file's contents, if the picture was opened from a padded copy.

    Raises:
        OSError: it is damaged or truncated. Pillow raises other kinds too.
    """
    if not isinstance(picture, JpegImageFile) or not picture.tile or picture.fp is None:
        picture.load()
        return picture
    stream = picture.fp
    start = picture.tile[0][2]
    scale = picture.decoderconfig[0] if picture.decoderconfig else 1
    coding = _coding_of(picture)
    _require_decoder(coding)
    # A caller may have reduced a lossless picture.
    if coding in _ARITHMETIC or (coding == _LOSSLESS and scale > 1):
        return _decode(_read_again(picture, stream, start), scale)
    try:
        picture.load()
    except OSError:
        data = _complete_picture(original or _read_again(picture, stream, start), scale)
        if data is None:
            raise
        complete = _decode(data + _END, scale)
        if not picture.tile:  # Pillow has given up, and would show black from now on
            picture.paste(complete)
        return complete
    return picture


def is_arithmetic(data: bytes) -> bool:
    """Whether a JPEG has arithmetic coding. Such data may stop anywhere, so only the end marker shows it complete."""
    return _read_coding(BytesIO(data)) in _ARITHMETIC


def _require_decoder(coding: int | None) -> None:
    if coding in _UNSUPPORTED:
        raise UnsupportedJpeg("a hierarchical or lossless arithmetic JPEG, which Pillow cannot read")
    if coding == _LOSSLESS:
        version = features.version("libjpeg_turbo") or "0"
        if int(version.split(".")[0]) < 3:
            raise UnsupportedJpeg("a lossless JPEG, which needs a Pillow with libjpeg-turbo 3, such as pip installs")


def _read_again(picture: JpegImageFile, stream: IO[bytes], start: int) -> bytes:
    if stream.closed:  # Pillow closes its own file after decoding
        return Path(fsdecode(picture.filename)).read_bytes()[start:]
    stream.seek(start)
    return stream.read()


def _decode(data: bytes, scale: int) -> Image.Image:
    picture = JpegImageFile(BytesIO(data))
    draft(picture, (max(1, picture.width // scale), max(1, picture.height // scale)))
    picture.decodermaxblock = len(data)
    picture.load()
    return picture


def _complete_picture(data: bytes, scale: int) -> bytes | None:
    """Return a Huffman-coded JPEG up to the end of its last scan, or None if some of the picture is missing.

    libjpeg silently invents what is missing before an end marker. So we continue the scan with different fillers:
    a complete one never reads them, and gives the same pixels each time.
    """
    if data.endswith(_UNWRITTEN) and _read_coding(BytesIO(data)) == _PROGRESSIVE:
        data = data.rstrip(b"\0")
    if (scan := _find_last_scan(data)) is None:
        return None
    data = data[: scan.stop].rstrip(b"\xff")  # half of a marker
    restarts = len(_RESTART.findall(data, scan.start))
    next_restart = bytes([0xFF, _FIRST_RESTART + restarts % 8])
    probe_scale = min(scale, _probe_scale(data))
    checksums = set()
    for first in _FILLER_STARTS:
        filler = bytes([first]) + Random(first).randbytes(_FILLER_BYTES).replace(b"\xff", b"\xff\0")
        checksums.add(_checksum(_decode(data + filler + next_restart + filler + _END, probe_scale)))
        if len(checksums) > 1:
            return None
    return data


def _probe_scale(data: bytes) -> int:
    width, height = JpegImageFile(BytesIO(data)).size
    return next((scale for scale in (1, 2, 4) if width * height <= _PROBE_PIXELS * scale**2), 8)


def _checksum(picture: Image.Image) -> int:
    """Go row by row, because a copy of all pixels would double the memory."""
    checksum = 0
    for top in range(picture.height):
        checksum = crc32(picture.crop((0, top, picture.width, top + 1)).tobytes(), checksum)
    return checksum


def _find_last_scan(data: bytes) -> range | None:
    """Return where the scan is that gives every coefficient of every component its last bit."""
    segments = _segments(BytesIO(data))
    frame = next((segment for segment in segments if segment.marker in _FRAMES), None)
    if frame is None:
        return None
    missing = set(product(frame.body[6::3], _COEFFICIENTS))
    for segment in segments:
        if segment.marker in {_START_OF_IMAGE, _END_OF_IMAGE}:
            break
        if segment.marker == _START_OF_SCAN:
            missing -= _finished_coefficients(segment.body, is_progressive=frame.marker == _PROGRESSIVE)
            if not missing:
                following = next(segments, None)
                return range(segment.offset, following.offset if following else len(data))
    return None


def _finished_coefficients(header: bytes, *, is_progressive: bool) -> set[tuple[int, int]]:
    """Return the components and coefficients that a scan finishes (B.2.3)."""
    if not header or len(header) != 4 + 2 * header[0]:
        return set()
    components = header[1:-3:2]
    if not is_progressive:
        return set(product(components, _COEFFICIENTS))
    first, last, approximation = header[-3:]
    bits_left = approximation & 0x0F
    return set() if bits_left else set(product(components, range(first, last + 1)))


def _coding_of(picture: JpegImageFile) -> int | None:
    """Return the frame marker, which Pillow does not keep. None if the picture is already decoded, or closed."""
    if not picture.tile or picture.fp is None:
        return None
    picture.fp.seek(picture.tile[0][2])
    return _read_coding(picture.fp)


def _read_coding(stream: IO[bytes]) -> int | None:
    for segment in _segments(stream):
        if segment.marker in _FRAMES:
            return segment.marker
    return None


def _segments(stream: IO[bytes]) -> Iterator[_Segment]:
    while len(chunk := stream.read(_CHUNK_BYTES)) > 1:
        found = _MARKER.search(chunk)
        if found is None:
            stream.seek(-1, SEEK_CUR)  # the last byte may start a marker
            continue
        marker = found[0][1]
        stream.seek(found.end() - len(chunk), SEEK_CUR)
        segment = _Segment(marker, stream.tell() - 2, b"")
        if marker not in {_START_OF_IMAGE, _END_OF_IMAGE}:
            body_bytes = max(0, int.from_bytes(stream.read(2)) - 2)
            if marker in _FRAMES or marker == _START_OF_SCAN:
                segment.body = stream.read(body_bytes)
            else:
                stream.seek(body_bytes, SEEK_CUR)
        yield segment
