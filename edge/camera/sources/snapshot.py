"""Pictures from an HTTP address: snapshots, Motion JPEG or video. The first bytes tell which."""

import re
import time
from functools import partial
from typing import Final

from bitfleet.common.number_formats import span
from bitfleet.edge.camera import http_client
from bitfleet.edge.camera.connections import CameraError
from bitfleet.edge.camera.frames import (
    FIRST_FRAME_S,
    JPEG_START,
    MAX_BYTES,
    STALL_S,
    Frames,
    JpegSplitter,
    Patience,
    decode,
)
from bitfleet.edge.camera.http_client import Response
from bitfleet.edge.camera.sources import stream

HEAD_BYTES: Final = 1024
"""The headers of a part of Motion JPEG end within this many bytes."""
_TEXT: Final = re.compile(rb"[\s -~]*")
_OTHER_PICTURES: Final = (b"\x89PNG", b"GIF8", b"BM")
_VIDEO_TYPES: Final = ("video/", "mpegurl")
_PAUSE_S: Final = 1.0


def frames(url: str, every_s: float, *, decode_all: bool = False) -> Frames:
    """Request a picture every `every_s`. If the URL turns out to be a stream, read that instead."""
    patience = Patience()
    stall_s = max(STALL_S, every_s)
    while True:
        due_s = time.monotonic() + every_s
        patience.start()
        with http_client.get(url, patience.timeout_s(stall_s)) as response:
            head = _head(response)
            kind = _kind(head, response)
            if kind == "video":
                yield from stream.of_response(response, head, url, decode_all=decode_all)
            splitter = JpegSplitter()
            piece = head
            count = 0
            while piece:
                if kind == "picture":
                    splitter.pending += piece
                for data in splitter.add(piece) if kind == "jpegs" else ():
                    patience.stop()
                    count += 1
                    yield partial(decode, data)
                if len(splitter.pending) > MAX_BYTES or patience.waited_s > FIRST_FRAME_S:
                    limits = f"{span(FIRST_FRAME_S)} and {MAX_BYTES >> 20} MB"
                    raise CameraError(f"{response.host} did not finish a picture in {limits}")
                piece = response.read(timeout_s=patience.timeout_s(stall_s))
        if not count:
            patience.stop()
            yield partial(decode, bytes(splitter.pending))
        while (left_s := due_s - time.monotonic()) > 0:
            time.sleep(min(left_s, _PAUSE_S))
            yield None


def _head(response: Response) -> bytes:
    """Read until the content can be recognized."""
    head = b""
    while len(head) < HEAD_BYTES and len(_after_text(head)) < len(_OTHER_PICTURES[0]) and (piece := response.read()):
        head += piece
    return head


def _after_text(head: bytes) -> bytes:
    return _TEXT.sub(b"", head, count=1)


def _kind(head: bytes, response: Response) -> str:
    """Return `picture` for one file, `jpegs` for any number of JPEGs, or `video`."""
    declared = response.headers.get("Content-Type", "").lower()
    length = response.headers.get("Content-Length", "")
    is_file = length.isdecimal() and int(length) <= MAX_BYTES
    if head.startswith(_OTHER_PICTURES) or (is_file and head.startswith(JPEG_START)):
        return "picture"
    if "multipart" in declared or _after_text(head).startswith(JPEG_START):
        return "jpegs"
    if head.startswith(b"#EXTM3U") or any(part in declared for part in _VIDEO_TYPES):
        return "video"
    if "text/html" in declared:
        raise CameraError(f"{response.host} sends a web page: use the URL of the camera's snapshot or stream")
    return "picture" if is_file or not head or "image/" in declared else "video"
