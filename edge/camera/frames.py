"""A camera's frames: what all sources have in common, and how their pictures are decoded."""

import logging
import re
import time
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Final, Protocol

from PIL import Image, ImageOps, UnidentifiedImageError
from PIL.JpegImagePlugin import JpegImageFile

from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets.brightness import is_deep, levels_for, to_eight_bits
from bitfleet.datasets.fast_fit import shrink
from bitfleet.datasets.fit import Size, pop_orientation, turned_size
from bitfleet.datasets.jpeg import draft, is_arithmetic, load_pixels
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.architecture import Levels, covering_levels

log = logging.getLogger(__name__)


CLOSING_S: Final = 5.0
"""How long a Jetson's camera may take to close."""
STALL_S: Final = 5.0
"""How long a fast source may be silent before it is closed and opened again."""
FIRST_FRAME_S: Final = 60.0
"""Some network cameras take 40 s to send their first frame."""
MAX_BYTES: Final = 32 << 20
"""The limit for one encoded picture. A JPEG of 50 megapixels takes about 20 MB."""
MAX_SIDE: Final = 960
"""A JPEG is decoded at a half, a quarter or an eighth of its size, as long as both sides stay this large."""
MAX_PIXELS: Final = 16_000_000
"""64 MB when decoded."""

IS_OLD: Final = "is_old"
"""In a picture's `info`: it was there before the source was opened, so it may give the answer but is not an event."""
KEY_FRAMES: Final = "key_frames"
"""In the `info` of a picture from a video: the number of key frames so far."""
FULL_SIZE: Final = "full_size"
"""In the `info` of a picture that may be reduced: a function that returns it at its full size, or None if it cannot."""


class Frame(Protocol):
    """A frame that is not decoded yet. Most frames of a stream are never needed."""

    def __call__(self, least_size: Size | None = None, /) -> Image.Image:
        """Decode it as `decode` does, reduced as far as it keeps `least_size`. Raises DamagedFrame."""
        ...


Frames = Generator[Frame | None, None, None]
"""None means that the source is working, but has no new frame."""


class DamagedFrame(Exception):
    """A frame cannot be decoded."""


@dataclass(frozen=True, slots=True)
class Source:
    """A source that can be opened again and again.

    Attributes:
        frames: opens the source. The iterator raises CameraError.
        is_continuous: False if pictures arrive only when something happens. Then each one counts by itself.
        turns: what makes its pictures upright.
        is_sensor: whether it is a camera on this board, which is closed during long pauses.
        stays_open: whether it would now open a camera that may fail if it is opened often. That is left open in pauses.
        is_polled: whether it searches for pictures, and loses none if it is held up.
        sensor_w: what it draws from this board while it is open.
        warm_up_s: how long it is open before its first usable frame.
    """

    frames: Callable[[], Frames]
    is_continuous: bool = True
    turns: tuple[Image.Transpose, ...] = ()
    is_sensor: bool = False
    stays_open: Callable[[], bool] = bool
    is_polled: bool = False
    sensor_w: float = 0.0
    warm_up_s: float = 0.0


class Patience:
    """Learns the longest wait for a source in the last minute or two, so that a slow one is not taken for dead."""

    def __init__(self) -> None:
        self._since_s = self._minute_s = time.monotonic()
        self._waits = 0
        self._longest_s = 0.0
        self._before_s = 0.0

    @property
    def waited_s(self) -> float:
        return time.monotonic() - self._since_s

    def start(self) -> None:
        self._since_s = time.monotonic()

    def stop(self) -> None:
        """End one wait, and start the next."""
        if self._since_s - self._minute_s > FIRST_FRAME_S:
            self._minute_s = self._since_s
            self._before_s = self._longest_s
            self._longest_s = 0.0
        self._waits, self._longest_s = self._waits + 1, max(self._longest_s, self.waited_s)
        self.start()

    def usual_s(self, least_s: float) -> float:
        """Return how long a wait can be without being unusual."""
        return min(FIRST_FRAME_S, max(least_s, 2 * self._longest_s, 2 * self._before_s))

    def timeout_s(self, least_s: float) -> float:
        """Return when to give up. The first wait tells little, because a slow stream may start immediately."""
        return self.usual_s(least_s * (3 if self._waits == 1 else 1)) if self._waits else FIRST_FRAME_S


# --- Pictures ---
# A frame is decoded at a reduced size, and again in full when people are to look at it.


def decode(data: bytes, least_size: Size | None = None, *, is_old: bool = False) -> Image.Image:
    """Decode a picture file to RGB. Grey values with more than eight bits are left to `Scale`. Raises DamagedFrame."""
    try:
        with Image.open(BytesIO(_open_ended(data))) as picture:
            if least_size and isinstance(picture, JpegImageFile):
                upright = _reduced_jpeg(picture, data, least_size)
            else:
                draft(picture, (MAX_SIDE, MAX_SIDE))
                _require_few_pixels(picture)
                upright = ImageOps.exif_transpose(load_pixels(picture, data))
            frame = upright if is_deep(upright) else upright.convert("RGB")
    except UnidentifiedImageError:
        raise DamagedFrame("not a picture") from None
    except Exception as error:  # decoders raise all kinds
        raise DamagedFrame(str(error)) from error
    frame.info = {IS_OLD: True} if is_old else {}
    return frame


def at_full_size(picture: Image.Image) -> Image.Image:
    """Return a feed's picture with all its detail, and any other picture as it is."""
    decode = picture.info.get(FULL_SIZE)
    full: Image.Image | None = decode() if decode else None
    return picture if full is None else full


def jpeg_of(picture: Image.Image, quality: int = 75) -> bytes:
    data = BytesIO()
    picture.save(data, "JPEG", quality=quality)
    return data.getvalue()


def _reduced_jpeg(picture: Image.Image, data: bytes, least_size: Size) -> Image.Image:
    turn = pop_orientation(picture)
    width, height = turned_size(least_size, turn)
    extent = draft(picture, (min(width, MAX_SIDE), min(height, MAX_SIDE)))
    _require_few_pixels(picture)
    picture = load_pixels(picture, data)
    if extent != picture.size:  # its last row or column is only partly inside, which would shift the regions
        picture = shrink(picture, picture.size, (0, 0, *extent))
    return picture if turn is None else picture.transpose(turn)


def _require_few_pixels(picture: Image.Image) -> None:
    if picture.width * picture.height > MAX_PIXELS:
        raise DamagedFrame(f"{picture.width}×{picture.height} pixels, expected at most {MAX_PIXELS:,}")


class Scale:
    """Gives all frames of a source one scale of brightness, if they have more than eight bits.

    Its levels hold all frames so far, and are remembered in the file `memory`.
    """

    def __init__(self, memory: Path | None = None) -> None:
        self._memory = memory
        self._levels: Levels | None = None
        if memory is not None:
            with suppress(OSError, UnicodeError, Malformed):
                self._levels = Levels.parse(memory.read_text(encoding="ascii"))

    def to_rgb(self, frame: Image.Image) -> Image.Image:
        if not is_deep(frame):
            return frame
        levels = covering_levels([self._levels, levels_for(frame)])
        if levels != self._levels:
            self._widen(levels)
        rgb = to_eight_bits(frame, levels).convert("RGB")
        rgb.info = frame.info
        return rgb

    def _widen(self, levels: Levels | None) -> None:
        if self._levels is not None:
            log.warning(
                "the camera's scale of brightness has grown from %s to %s, so earlier pictures look too bright",
                self._levels,
                levels,
            )
        self._levels = levels
        if self._memory is not None:
            with suppress(OSError):  # the camera goes on answering with a full disk
                write_atomic(self._memory, str(levels).encode())


# --- The markers of JPEG ---
# Finds JPEG pictures by their markers (ITU-T T.81, annex B), whatever surrounds them.
#
# Cameras get the boundaries, lengths and content types of Motion JPEG wrong in every way, so none of those is read.

JPEG_START: Final = b"\xff\xd8\xff"
_START_OF_IMAGE = 0xD8
_END_OF_IMAGE = 0xD9
_START_OF_SCAN = 0xDA
_MARKER: Final = re.compile(rb"\xff[\xc0-\xcf\xd8-\xfe]")
"""Any marker that cannot occur within a scan."""
_LOOK_AHEAD: Final = bytes(8)
"""libjpeg reads this far beyond the bits that it needs."""


class JpegSplitter:
    """Cuts a stream of bytes into pictures. A picture that lacks its end is complete when the next one starts.

    Attributes:
        pending: the bytes of the unfinished picture.
        scans: how many scans the last picture had.
    """

    def __init__(self) -> None:
        self.pending = bytearray()
        self.scans = 0
        self._at = 0

    def add(self, piece: bytes) -> list[bytes]:
        """Return the pictures that this piece completes."""
        self.pending += piece
        found = []
        while picture := self.next():
            found.append(picture)
        return found

    def next(self) -> bytes:
        """Take the first complete picture out of `pending`. Returns nothing if there is none."""
        data = self.pending
        if not self._at:
            start = data.find(JPEG_START)
            del data[: start if start >= 0 else -2]
            if start < 0:
                return b""
            self._at = 2
            self.scans = 0
        while marker := _MARKER.search(data, self._at):
            self._at = marker.start()
            kind = marker[0][1]
            if kind in {_START_OF_IMAGE, _END_OF_IMAGE}:
                end = self._at + 2 * (kind == _END_OF_IMAGE)
                self._at = 0
                picture = bytes(data[:end])
                del data[:end]
                return picture
            if len(data) < self._at + 4:
                return b""
            self._at += 2 + int.from_bytes(data[self._at + 2 : self._at + 4])  # a segment may hold a thumbnail
            self.scans += kind == _START_OF_SCAN
        self._at = max(self._at, len(data) - 1)
        return b""


def _open_ended(data: bytes) -> bytes:
    """Remove the end marker from a Huffman-coded JPEG with one scan, and return any other file as it is.

    At an early end marker, libjpeg silently fills the rest of the picture with grey. Without one, it fails.
    """
    if not data.startswith(JPEG_START) or is_arithmetic(data):
        return data
    splitter = JpegSplitter()
    splitter.pending += data
    picture = splitter.next() or data
    return picture.removesuffix(b"\xff\xd9") + _LOOK_AHEAD if splitter.scans == 1 else data
