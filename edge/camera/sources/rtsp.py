"""A relay on loopback for the RTSP cameras that FFmpeg cannot read by itself.

FFmpeg logs in only with MD5, cuts off long passwords, and cannot trust a certificate by its fingerprint. The relay does
TLS and the login, and otherwise only copies bytes. It accepts one connection.
"""

import re
import select
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final
from urllib.parse import urlsplit

from bitfleet.common.urls import without_pin
from bitfleet.edge.camera.http_client import PIECE_BYTES, host_of
from bitfleet.edge.camera.login import Challenge, Login, algorithm_of, challenges_in
from bitfleet.edge.camera.reasons import REJECTED, CameraError, error_for, reason_for
from bitfleet.edge.camera.sources.frames import FIRST_FRAME_S, STALL_S
from bitfleet.edge.camera.tls import context_for

PORTS: Final = {"rtsp": 554, "rtsps": 322}
LONGEST_LOGIN: Final = 127
"""FFmpeg's limit for the escaped user name and password."""
_END: Final = b"\r\n\r\n"


@contextmanager
def readable(url: str) -> Iterator[str]:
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
            place = str(parts.hostname), parts.port or PORTS[parts.scheme]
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
