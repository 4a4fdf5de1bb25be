"""Decodes as little of a video as it takes to notice a change, and passes on no damaged frame.

While nothing changes, only key frames are decoded. The packets since the last one are kept, so the decoder can catch up
at any moment: when a key frame differs, when a packet is unusually large, or when no key frame comes.
"""

import threading
from collections.abc import Iterator
from functools import partial
from typing import Any, Final, TypeAlias
from zlib import crc32

import av
import numpy as np
from av.video.codeccontext import VideoCodecContext
from av.video.reformatter import VideoReformatter
from av.video.stream import VideoStream
from PIL import Image

from bitfleet.datasets.fit import Size
from bitfleet.edge.camera.changes import SIDE, Changes
from bitfleet.edge.camera.frames import KEY_FRAMES, Frame, decode

AWAKE_S: Final = 8.0
"""After a change, all frames are decoded for this long."""
WARY_S: Final = 600.0
"""The same after a key frame that cannot be decoded by itself. Some encoders spread each over many frames."""
KEY_GAP_S: Final = 5.0
"""If key frames are further apart, all frames are decoded."""
MAX_HELD: Final = 400
"""A stream may arrive in bursts, so the kept packets are also limited by number."""
JUMP: Final = 2.0
"""A packet this many times larger than the largest of a still scene probably shows movement."""
MAX_WIDTH: Final = 1280
"""Frames are reduced by a whole factor until they are at most this wide."""
TILES: Final = 2
"""Each quarter of a frame is compared by itself, because a region may be much smaller than the frame."""
NOISE: Final = 5
"""If no level of a reduced frame differs by more than this, the slower comparison is skipped."""

_STRICT: Final = {"err_detect": "crccheck+bitstream+buffer+explode"}
_NOTES: Final = {38, 39, 40}
"""H.265's units of filler and of SEI messages, which cameras often get wrong."""
_PADDING: Final = b"\x5a\xa5\xc3\x3c" * 4
_START_CODE: Final = b"\0\0\1"

Packet: TypeAlias = "av.Packet[Any]"


class Damaged(Exception):
    """A packet cannot be decoded."""


class Video:
    """Turns the packets of one stream into frames."""

    def __init__(self, stream: VideoStream, *, decode_all: bool = False) -> None:
        self._decoder = Decoder(stream)
        self._decodes_all = decode_all
        self._changes = [Changes() for _ in range(TILES**2)]
        self._compared_HWC = np.full(1, np.inf)
        self._for_changes, self._for_pictures = _Scaler(), _Scaler()  # other threads ask for the pictures
        self._scaling_picture = threading.Lock()
        self._held: list[Packet] = []
        """The packets since the last key frame, if they have not been decoded."""
        self._key_frames = self._largest_bytes = self._still_bytes = 0
        self._key_at_s = self._awake_until_s = float("-inf")

    def frames(self, packet: Packet, now_s: float) -> Iterator[Frame | None]:
        """Yield the frames that a packet completes, or None if there is none to use."""
        if self._decoder.name == "mjpeg":
            yield None if packet.is_corrupt else partial(decode, bytes(packet))
            return
        found = self._at_key_frame(packet, now_s) if packet.is_keyframe else self._between(packet, now_s)
        for frame in found:
            yield partial(self._picture, frame, self._key_frames)
        if not found:
            yield None

    def _at_key_frame(self, packet: Packet, now_s: float) -> list[av.VideoFrame]:
        is_frequent = now_s - self._key_at_s <= KEY_GAP_S
        self._key_frames += 1
        self._key_at_s = now_s
        self._still_bytes = self._largest_bytes
        self._largest_bytes = 0
        if self._held:
            alone = self._decoder.alone(packet)
            if alone and not self._has_changed(alone, now_s):
                self._held = [packet]
                return [alone]
            self._held = []
            self._awake_until_s = now_s + (AWAKE_S if alone else WARY_S)
        found = self._decoder.frames(packet)
        if self._decodes_all:
            return found
        if not found or self._has_changed(found[-1], now_s):
            self._awake_until_s = max(self._awake_until_s, now_s + AWAKE_S)
        elif is_frequent and now_s >= self._awake_until_s:
            self._held = [packet]
        return found

    def _between(self, packet: Packet, now_s: float) -> list[av.VideoFrame]:
        self._largest_bytes = max(self._largest_bytes, packet.size)
        if not self._held:
            return self._decoder.frames(packet)
        self._held.append(packet)
        is_overdue = now_s - self._key_at_s > KEY_GAP_S or len(self._held) > MAX_HELD
        if not is_overdue and packet.size <= JUMP * self._still_bytes:
            return []
        held = self._held
        self._held = []
        newest = list[av.VideoFrame]()
        self._decoder.restart()
        for each in held:
            found = self._decoder.frames(each)
            newest = found[-1:] if each is packet else []
        if newest and self._has_changed(newest[0], now_s):
            self._awake_until_s = now_s + AWAKE_S
        return newest

    def _picture(self, frame: av.VideoFrame, key_frames: int, least_size: Size | None = None) -> Image.Image:
        factor = 1 if self._decodes_all else -(-frame.width // MAX_WIDTH)
        if least_size:
            factor = max(factor, min(frame.width // least_size[0], frame.height // least_size[1]))
        with self._scaling_picture:
            picture = self._for_pictures.image(frame, frame.width // factor, frame.height // factor)
        picture.info[KEY_FRAMES] = key_frames
        return picture

    def _has_changed(self, frame: av.VideoFrame, now_s: float) -> bool:
        small = self._for_changes.image(frame, TILES * SIDE, TILES * SIDE)
        small_HWC = np.asarray(small, np.float32)
        if np.abs(small_HWC - self._compared_HWC).max() <= NOISE:
            return False
        self._compared_HWC = small_HWC
        corners = [(SIDE * (number % TILES), SIDE * (number // TILES)) for number in range(TILES**2)]
        tiles = [small.crop((left, top, left + SIDE, top + SIDE)) for left, top in corners]
        return sum(each.has_changed(tile, now_s) for each, tile in zip(self._changes, tiles, strict=True)) > 0


class Decoder:
    """Gives no frames from any damage until the next key frame, because later frames build on the damaged one.

    FFmpeg flags damaged frames of H.264, so sloppy metadata can be let through. It does not notice when a frame of
    H.265 is cut off. A second decoder therefore gets each packet with other bytes after its end. Those are read only if
    the packet is incomplete, and then the two frames differ.
    """

    def __init__(self, stream: VideoStream) -> None:
        self.name = stream.codec_context.name
        self._extradata = stream.codec_context.extradata
        self._first = stream.codec_context
        self._second: VideoCodecContext | None = None
        if self.name == "hevc":
            self._second = av.CodecContext.create("hevc", "r")
            self._second.extradata = self._extradata
        for context in filter(None, (self._first, self._second)):
            context.thread_count = 1  # more threads need more memory, and hide damage
            context.options = {} if self.name == "h264" else dict(_STRICT)
        self._is_damaged = self.name != "h264"  # its decoder finds a place to start even without key frames

    def frames(self, packet: Packet) -> list[av.VideoFrame]:
        self._is_damaged &= not packet.is_keyframe
        try:
            return [] if self._is_damaged else self._checked(packet)
        except (av.FFmpegError, Damaged):
            self.restart()
            self._is_damaged = self.name != "h264"
            return []

    def alone(self, packet: Packet) -> av.VideoFrame | None:
        """Decode a key frame by itself, only to compare it with an intact one."""
        self.restart()
        try:
            found = self._first.decode(self._prepared(packet)) + self._first.decode(None)
        except av.FFmpegError:
            found = []
        self.restart()
        return found[0] if found and not found[0].is_corrupt and not packet.is_corrupt else None

    def restart(self) -> None:
        for context in filter(None, (self._first, self._second)):
            context.flush_buffers()

    def _checked(self, packet: Packet) -> list[av.VideoFrame]:
        found = self._first.decode(self._prepared(packet))
        if packet.is_corrupt or any(frame.is_corrupt for frame in found):
            raise Damaged
        if self._second is not None:
            again = self._second.decode(self._prepared(packet, _PADDING))
            if list(map(_luma, found)) != list(map(_luma, again)):
                raise Damaged
        return found

    def _prepared(self, packet: Packet, padding: bytes = b"") -> Packet:
        """Drop the notes from a packet of H.265, and pad its slices."""
        if self.name != "hevc":
            return packet
        extra = self._extradata or b""
        length_bytes = (
            (extra[21] & 3) + 1 if len(extra) > 22 and not extra.startswith((_START_CODE, b"\0\0\0\1")) else 0
        )
        kinds = ((unit[0] >> 1 & 63, unit) for unit in _units(bytes(packet), length_bytes) if unit)
        kept = [unit + padding * (kind < 32) for kind, unit in kinds if kind not in _NOTES]
        data = b"".join((len(unit).to_bytes(length_bytes) if length_bytes else _START_CODE) + unit for unit in kept)
        if not data:
            return packet
        prepared = av.Packet(len(data))  # unlike a packet made from bytes, it has the zeros that decoders read ahead
        prepared.update(data)
        prepared.pts = packet.pts
        return prepared


def _units(data: bytes, length_bytes: int) -> Iterator[bytes]:
    """Split a packet into its units, which follow either start codes or their lengths."""
    if not length_bytes:
        yield from (unit.rstrip(b"\0") for unit in data.split(_START_CODE))
    at = 0
    while length_bytes and at < len(data):
        start = at + length_bytes
        at = start + int.from_bytes(data[at:start])
        yield data[start:at]


def _luma(frame: av.VideoFrame) -> int:
    plane = frame.planes[0]
    rows = np.frombuffer(plane, np.uint8).reshape(-1, plane.line_size)  # type: ignore[call-overload]
    return crc32(rows[::4, : frame.width * -(-frame.format.components[0].bits // 8)].tobytes())


class _Scaler:
    """Scales before it converts to RGB, which takes half the time of doing both at once. Not thread-safe."""

    def __init__(self) -> None:
        self._scaling = VideoReformatter()
        self._converting = VideoReformatter()

    def image(self, frame: av.VideoFrame, width: int, height: int) -> Image.Image:
        scaled = self._scaling.reformat(frame, width, height, interpolation="AREA")
        plane = self._converting.reformat(scaled, format="rgb24").planes[0]
        return Image.frombytes("RGB", (width, height), memoryview(plane), "raw", "RGB", plane.line_size)
