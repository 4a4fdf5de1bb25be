"""Frames from RTSP and HTTP streams, read by PyAV (the extra `camera`)."""

import re
import select
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from errno import EPROTONOSUPPORT
from functools import partial
from importlib.util import find_spec
from typing import Any, Final
from urllib.parse import urlsplit

from bitfleet.common.urls import without_pin
from bitfleet.edge.camera import http_client
from bitfleet.edge.camera.connections import REJECTED, CameraError, context_for, error_for, reason_for
from bitfleet.edge.camera.frames import FIRST_FRAME_S, STALL_S, Frames
from bitfleet.edge.camera.http_client import (
    PIECE_BYTES,
    Challenge,
    Login,
    Response,
    algorithm_of,
    challenges_in,
    host_of,
)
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
            " a card or a Jetson installs it as soon as it has internet"
        )


def frames(url: str, *, decode_all: bool = False) -> Frames:
    """Read an RTSP stream over TCP, or else over UDP. That would bypass a relay, and with it TLS."""
    require_pyav(host_of(url))
    with _readable_url(url) as plain:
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


# --- The relay ---
# A relay on loopback for the RTSP cameras that FFmpeg cannot read by itself.
#
# FFmpeg logs in only with MD5, cuts off long passwords, and cannot trust a certificate by its fingerprint. The relay
# does TLS and the login, and otherwise only copies bytes. It accepts one connection.

RTSP_PORTS: Final = {"rtsp": 554, "rtsps": 322}
LONGEST_LOGIN: Final = 127
"""FFmpeg's limit for the escaped user name and password."""
_END: Final = b"\r\n\r\n"


@contextmanager
def _readable_url(url: str) -> Iterator[str]:
    """Yield a URL from which FFmpeg can read the camera. Raises CameraError."""
    url, fingerprint = without_pin(url)
    parts = urlsplit(url)
    with ExitStack() as stack:
        try:
            relay = stack.enter_context(_Relay(url, fingerprint)) if parts.scheme == "rtsps" or parts.username else None
        except (OSError, ValueError) as error:
            raise CameraError(f"{host_of(url)}: {reason_for(error, type(error).__name__)}") from None
        if relay is None or not relay.is_needed:
            stack.close()
            yield url
            return
        try:
            yield relay.start()
        except CameraError:
            if relay.is_rejected:
                raise error_for(f"{host_of(url)}: {REJECTED}") from None
            raise


class _Relay(ExitStack):
    """Connects to the camera, and asks which logins it accepts."""

    def __init__(self, url: str, fingerprint: str) -> None:
        super().__init__()
        self._parts = parts = urlsplit(url)
        self._url = parts._replace(netloc=host_of(url)).geturl()
        self._local = ""
        self._login: Login | None = None
        self.is_rejected = False
        with ExitStack() as opening:
            place = str(parts.hostname), parts.port or RTSP_PORTS[parts.scheme]
            self._camera = opening.enter_context(socket.create_connection(place, STALL_S))
            self._camera.settimeout(FIRST_FRAME_S)
            if parts.scheme == "rtsps":
                secured = context_for(fingerprint).wrap_socket(self._camera, server_hostname=parts.hostname)
                self._camera = opening.enter_context(secured)
            challenges = self._challenges() if parts.username else []
            self.push(opening.pop_all())
        self._login = Login(parts, challenges) if challenges else None
        is_long = len(parts.netloc.rpartition("@")[0]) > LONGEST_LOGIN
        self.is_needed = parts.scheme == "rtsps" or is_long or any(algorithm_of(each) != "MD5" for each in challenges)

    def start(self) -> str:
        """Return the relay's URL."""
        listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(STALL_S)
        local = self._parts._replace(scheme="rtsp", netloc=f"127.0.0.1:{listener.getsockname()[1]}")
        self._local = f"rtsp://{local.netloc}"
        thread = threading.Thread(target=self._run, args=(listener,), name="rtsp-relay", daemon=True)
        thread.start()
        self.callback(thread.join, STALL_S)
        return local.geturl()

    def _challenges(self) -> list[Challenge]:
        self._camera.sendall(f"DESCRIBE {self._url} RTSP/1.0\r\nCSeq: 1\r\nAccept: application/sdp".encode() + _END)
        data = b""
        while not _size_of_first(data) and len(data) < PIECE_BYTES:
            if not (piece := self._camera.recv(PIECE_BYTES)):
                raise ConnectionResetError("connection reset")
            data += piece
        return _challenges_of(data)

    def _run(self, listener: socket.socket) -> None:
        with suppress(OSError, ValueError), listener.accept()[0] as player:  # the player reports the failure
            listener.close()
            requests = b""
            while True:
                for line in select.select([player, self._camera], [], [])[0]:
                    if not (piece := line.recv(PIECE_BYTES)):  # larger than any record of TLS, so none stays buffered
                        return
                    if line is player:
                        requests = self._forward(requests + piece)
                        continue
                    if piece.startswith(b"RTSP/1.0 401"):
                        self.is_rejected = bool(self._login) and not re.search(rb'(?i)stale="?true', piece)
                        if self.is_rejected:
                            return  # or FFmpeg would ask again
                        self._login = Login(self._parts, _challenges_of(piece))
                    player.sendall(piece)

    def _forward(self, data: bytes) -> bytes:
        """Send the complete messages with the camera's address and the login, and return the rest."""
        while size := _size_of_first(data):
            message = data[:size]
            data = data[size:]
            if not message.startswith(b"$"):
                head, _, body = message.partition(_END)
                text = head.decode("latin-1").replace(self._local, f"{self._parts.scheme}://{host_of(self._url)}")
                text = re.sub(r"\r\nAuthorization:[^\r]*", "", text)
                if self._login is not None:
                    method, target = text.split()[:2]
                    text += f"\r\nAuthorization: {self._login.header(method, target, body)}"
                message = text.encode("latin-1") + _END + body
            self._camera.sendall(message)
        return data


def _challenges_of(response: bytes) -> list[Challenge]:
    return challenges_in(re.findall(r"(?im)^WWW-Authenticate:(.*)", response.decode("latin-1")))


def _size_of_first(data: bytes) -> int:
    """Return the size of the first message or interleaved packet, or 0 while it is incomplete."""
    if data.startswith(b"$"):
        size = 4 + int.from_bytes(data[2:4])
    elif end := re.search(rb"\r?\n\r?\n", data):
        length = re.search(rb"(?im)^Content-Length: *(\d+)", data[: end.end()])
        size = end.end() + (int(length[1]) if length else 0)
    else:
        return 0
    return size if size <= len(data) else 0
