"""Frames from RTSP and HTTP streams, read by PyAV (the extra `camera`)."""

import time
from errno import EPROTONOSUPPORT
from functools import partial
from importlib.util import find_spec
from typing import Any, Final

from bitfleet.common.urls import without_pin
from bitfleet.edge.camera import http_client
from bitfleet.edge.camera.http_client import Response, host_of
from bitfleet.edge.camera.reasons import CameraError, error_for, reason_for
from bitfleet.edge.camera.sources import rtsp
from bitfleet.edge.camera.sources.frames import FIRST_FRAME_S, STALL_S, Frames
from bitfleet.edge.system.waiting import request_pyav

OPTIONS: Final = {"analyzeduration": "1000000"}
RTSP_OPTIONS: Final = {
    "rtsp_transport": "tcp",  # UDP loses packets
    "allowed_media_types": "video",
    "protocol_whitelist": "tcp,rtp,udp",
}
PLAYLIST_OPTIONS: Final = {"http_persistent": "0", "http_multiple": "0", "live_start_index": "-1"}


class _NotSetUp(CameraError):
    """A stream could not be opened, in a way that another transport may avoid."""


def require_pyav(name: str) -> None:
    """Raise CameraError if PyAV, which the camera `name` needs, is not installed."""
    if find_spec("av") is None:
        request_pyav()
        raise CameraError(
            f"{name} needs PyAV: run pip install '.[camera]' in a clone of bitfleet, or apt install python3-av;"
            " a card installs it as soon as it has internet"
        )


def frames(url: str, *, decode_all: bool = False) -> Frames:
    """Read an RTSP stream over TCP, or else over UDP. That would bypass a relay, and with it TLS."""
    require_pyav(host_of(url))
    with rtsp.readable(url) as plain:
        read = partial(_frames, plain, host_of(url), decode_all=decode_all, timeout=(FIRST_FRAME_S, STALL_S))
        try:
            yield from read(RTSP_OPTIONS)
        except _NotSetUp as error:
            if plain != without_pin(url)[0]:
                raise CameraError(
                    f"{error}; if it has only UDP, that needs rtsp:// and an MD5 login, or none"
                ) from None
            yield from read(RTSP_OPTIONS | {"rtsp_transport": "udp"})


def of_response(response: Response, head: bytes, url: str, *, decode_all: bool) -> Frames:
    """Read a stream that began with `head`. FFmpeg makes no requests, so our logins and certificates apply."""
    require_pyav(response.host)
    failures = list[CameraError]()

    def fetch(listed: str, *_: object) -> _Body:
        try:
            return _Body(http_client.get(listed, FIRST_FRAME_S, named=url), b"", failures)
        except CameraError as error:
            failures.append(error)
            return _Body(None, b"", failures)

    is_playlist = head.startswith(b"#EXTM3U")
    body = _Body(response, head, failures)
    options = PLAYLIST_OPTIONS if is_playlist else {}
    try:
        yield from _frames(
            body, response.host, options, decode_all=decode_all, io_open=fetch, format="hls" if is_playlist else None
        )
    except CameraError as error:
        raise (failures or [error])[0] from None


class _Body:
    """A response as a file. PyAV prints the exceptions of files, so errors are collected and end the file."""

    def __init__(self, response: Response | None, head: bytes, failures: list[CameraError]) -> None:
        self._response = response
        self._head = head
        self._failures = failures
        self.name = response.url if response else ""

    def read(self, size: int) -> bytes:
        piece = self._head[:size]
        self._head = self._head[size:]
        if piece or self._failures or self._response is None:
            return piece
        try:
            return self._response.read(size, STALL_S)
        except CameraError as error:
            self._failures.append(error)
            return b""

    def close(self) -> None:
        if self._response is not None:
            self._response.close()


def _frames(file: Any, name: str, options: dict[str, str], *, decode_all: bool, **more: Any) -> Frames:
    import av  # noqa: PLC0415 (optional, and takes 15 MB)

    from bitfleet.edge.camera.sources.video import Video  # noqa: PLC0415 (the same)

    opened = None
    try:
        with av.open(file, "r", container_options=OPTIONS | options, **more) as opened:
            if not opened.streams.video:
                raise CameraError(f"{name} sends no video")
            video = Video(opened.streams.video[0], decode_all=decode_all)
            for packet in opened.demux(video=0):
                if packet.size:
                    yield from video.frames(packet, time.monotonic())
    except av.ExitError:
        raise CameraError(f"{name} stopped sending frames") from None
    except av.FFmpegError as error:  # its text contains the URL, and with it the password
        message = f"{name}: {reason_for(error.strerror, type(error).__name__)}"
        is_rejected = error.errno == EPROTONOSUPPORT or isinstance(error, av.InvalidDataError)
        raise (_NotSetUp(message) if is_rejected and opened is None else error_for(message)) from None
    raise CameraError(f"{name} ended the stream")
