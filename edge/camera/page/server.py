"""Serves the page with the standard library, which takes 8 MB instead of FastAPI's 33 MB.

The script sends the key in a header. A cookie would also reach other ports of the same host, such as an aggregator's.
Browsers cannot add headers when they load pictures, so each picture's URL is signed for the key that requested it.
"""

import hmac
import json
import logging
import select
import socket
import ssl
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any, Final
from urllib.parse import parse_qsl

from bitfleet.datasets import DataError
from bitfleet.edge.camera.camera import Camera
from bitfleet.edge.camera.editing import Unconfirmed
from bitfleet.edge.camera.library import NoSpace
from bitfleet.edge.camera.page.access import CERTIFICATE_FILE, Keys, address_of, digest_of, host_name, is_own
from bitfleet.edge.camera.page.request import LiveFrames, Request, is_picture, jpeg_at
from bitfleet.edge.camera.page.routes import ROUTES
from bitfleet.protocol.wire.spending import Use

log = logging.getLogger(__name__)

SCRIPTS: Final = ("page", "shared", "live", "setup", "rows", "classes", "history")
FILES: Final = {
    "": ("page.html", "text/html"),
    **{f"{name}.js": (f"{name}.js", "text/javascript") for name in SCRIPTS},
    "style.css": ("style.css", "text/css"),
}
"""These are the same on every device, and need no key."""
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'self'; img-src 'self' data:; frame-ancestors 'none'; form-action 'none'",
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
MAX_BODY_BYTES: Final = 1 << 18
"""A row of 200 pictures takes 20 kB."""
MAX_CONNECTIONS: Final = 48
"""A browser opens six."""
WRONG_KEY_S: Final = 0.25


class _Rejected(Exception):
    def __init__(self, status: HTTPStatus, message: str, **details: str) -> None:
        super().__init__(message)
        self.answer = {"message": message, **details}
        self.status = status


class _Server(ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    timeout = 0
    request_queue_size = MAX_CONNECTIONS

    def __init__(self, camera: Camera, keys: Keys, tls: ssl.SSLContext | None) -> None:
        config = camera.choices.config
        self.address_family = socket.AF_INET6 if ":" in config.page_host else socket.AF_INET
        self.camera = camera
        self.keys = keys
        self.frames = LiveFrames()
        self._tls = tls
        self._secret = keys.signing_secret()
        self._free = threading.BoundedSemaphore(MAX_CONNECTIONS)
        self.working = threading.Lock()
        """Requests are handled one at a time, which bounds memory."""
        super().__init__((config.page_host, config.page_port), _Handler)

    def serve_until(self, closed: socket.socket) -> None:
        """Unlike `serve_forever`, this does not wake twice a second."""
        while closed not in select.select([self.socket, closed], [], [])[0]:
            self.handle_request()

    def signature(self, digest: str, path: str) -> str:
        return hmac.new(self._secret, f"{digest} {path}".encode(), "sha256").hexdigest()[:32]

    def signed(self, digest: str, path: str) -> str:
        return f"{path}?signature={self.signature(digest, path)}"

    def verify_request(self, *_: Any) -> bool:
        return self._free.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Runs in the connection's own thread, so that a slow TLS handshake blocks nobody else."""
        try:
            request.settimeout(_Handler.timeout)
            with suppress(OSError), self._tls.wrap_socket(request, server_side=True) if self._tls else request as each:
                super().finish_request(each, client_address)
        finally:
            self._free.release()

    def handle_error(self, *_: Any) -> None:
        log.error("unexpected error on the page", exc_info=sys.exception())


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    timeout = 15
    disable_nagle_algorithm = True
    server: _Server

    def version_string(self) -> str:
        return "bitfleet"

    def log_message(self, *_: Any) -> None:
        """Log nothing, because URLs contain signatures."""

    def handle_one_request(self) -> None:
        camera = self.server.camera
        self.path = ""
        began_s = time.thread_time()
        super().handle_one_request()
        cpu_s = time.thread_time() - began_s
        camera.page_timesheet.add(Use.ANSWERS, cpu_s)
        if self.path.partition("?")[0] == "/now":
            camera.pace.refresh_cpu_s = cpu_s

    def do_GET(self) -> None:
        path, _, query = self.path.removeprefix("/").partition("?")
        try:
            body = self._body()
            self._check_origin()
            if path in FILES and self.command != "POST":
                name, kind = FILES[path]
                self._send(HTTPStatus.OK, Path(__file__).with_name(name).read_bytes(), f"{kind}; charset=utf-8")
            elif is_picture(path):
                self._send(HTTPStatus.OK, self._picture(path, query), "image/jpeg")
            else:
                self._send(HTTPStatus.OK, json.dumps(self._route(path, query, body)).encode())
        except _Rejected as error:
            self._send(error.status, json.dumps(error.answer).encode())

    do_HEAD = do_POST = do_GET

    def _body(self) -> bytes:
        length = self.headers.get("Content-Length", "0")
        if not (length.isascii() and length.isdigit() and len(length) < 10) or int(length) > MAX_BODY_BYTES:
            self.close_connection = True
            raise _Rejected(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"Expected at most {MAX_BODY_BYTES} bytes.")
        return self.rfile.read(int(length))

    def _check_origin(self) -> None:
        host = self.headers.get("Host", "")
        if not is_own(host, self.server.camera.choices.config):
            raise _Rejected(HTTPStatus.FORBIDDEN, "This is not a name of this device. Add it to camera.page_names.")
        if self.headers.get("Origin") not in {None, f"http://{host}", f"https://{host}"}:
            raise _Rejected(HTTPStatus.FORBIDDEN, "Other sites may not use this page.")

    def _authorized(self, given: str, expected: dict[str, str]) -> str:
        """Return the digest of the key whose expected value was given."""
        for digest, value in expected.items():
            if hmac.compare_digest(given.encode(errors="replace"), value.encode(errors="replace")):
                return digest
        time.sleep(WRONG_KEY_S)
        raise _Rejected(HTTPStatus.UNAUTHORIZED, "The key is missing or was revoked.")

    def _picture(self, path: str, query: str) -> bytes:
        signatures = {digest: self.server.signature(digest, path) for digest in self.server.keys.digests()}
        values = dict(parse_qsl(query))
        self._authorized(values.get("signature", ""), signatures)
        with suppress(OSError, DataError), self.server.working:
            if jpeg := jpeg_at(self.server.camera, self.server.frames, path, values.get("frame", "")):
                return jpeg
        raise _Rejected(HTTPStatus.NOT_FOUND, "This picture is gone.")

    def _route(self, path: str, query: str, body: bytes) -> dict[str, Any]:
        key = self.headers.get("Authorization", "").removeprefix("Bearer ")
        digest = self._authorized(digest_of(key), {each: each for each in self.server.keys.digests()})
        self.server.camera.on_visit()
        if (route := ROUTES.get((self.command.replace("HEAD", "GET"), path))) is None:
            raise _Rejected(HTTPStatus.NOT_FOUND, "There is no such request.")
        try:
            values = json.loads(body) if body else dict(parse_qsl(query, keep_blank_values=True))
            if not isinstance(values, dict):
                raise _Rejected(HTTPStatus.BAD_REQUEST, "Expected a JSON object.")
            with self.server.working:
                signed = partial(self.server.signed, digest)
                return route(Request(self.server.camera, self.server.frames, values, signed))
        except Unconfirmed as error:
            raise _Rejected(HTTPStatus.CONFLICT, str(error), confirm=error.subject) from error
        except (ValueError, RecursionError) as error:
            raise _Rejected(HTTPStatus.BAD_REQUEST, str(error)) from error
        except (OSError, NoSpace) as error:
            reason = getattr(error, "strerror", None) or str(error) or "the camera is busy"
            raise _Rejected(HTTPStatus.INSUFFICIENT_STORAGE, f"Not saved: {reason}.") from error
        finally:
            if self.command == "POST":
                self.server.camera.on_edit()

    def _send(self, status: HTTPStatus, body: bytes, kind: str = "application/json") -> None:
        self.send_response(status)
        for name, value in (HEADERS | {"Content-Type": kind, "Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


@contextmanager
def serving(camera: Camera, keys: Keys, folder: Path) -> Iterator[str]:
    """Serve the page in the background, and yield its address. Raises OSError."""
    config = camera.choices.config
    tls = None
    if config.has_tls:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        try:
            tls.load_cert_chain(folder / CERTIFICATE_FILE)
        except ssl.SSLError:
            raise OSError(f"{folder / CERTIFICATE_FILE}: expected a key and a certificate; delete it") from None
    try:
        server = _Server(camera, keys, tls)
    except OSError as error:
        where = f"{config.page_host}, port {config.page_port}"
        raise OSError(f"cannot serve the page at {where}: {error.strerror}; change --host or --port") from error
    closing, closed = socket.socketpair()
    with server, closed:
        thread = threading.Thread(target=server.serve_until, args=(closed,), name="page", daemon=True)
        thread.start()
        try:
            yield address_of(config, host_name(), server.server_address[1])
        finally:
            closing.close()
            thread.join()
