"""A client for URLs that the owner names. The login in a URL goes only to its host, and never through a proxy."""

import logging
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.client import HTTPException
from typing import Final, Self
from urllib.parse import SplitResult, urljoin, urlsplit

from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.exceptions import HTTPError
from urllib3.util import parse_url

from bitfleet.common.urls import without_pin
from bitfleet.edge.camera.login import Login, challenges_in
from bitfleet.edge.camera.reasons import CameraError, LoginRejected, reason_for
from bitfleet.edge.camera.tls import context_for

MAX_REDIRECTS: Final = 5
HEADERS: Final = {"Cache-Control": "no-cache", "Connection": "close"}
PIECE_BYTES: Final = 1 << 16

logging.getLogger("urllib3").setLevel(logging.CRITICAL)  # it warns of sloppy headers, and quotes the URL


def host_of(url: str) -> str:
    """Return the only part of a URL that is safe to show."""
    return urlsplit(url).netloc.rpartition("@")[2]


class Response:
    """One request on its own connection. All methods raise CameraError, with a message that starts with the host.

    Attributes:
        url: where the response came from, without a login.
    """

    def __init__(
        self, url: str, fingerprint: str, timeout_s: float, headers: Mapping[str, str], body: bytes | None
    ) -> None:
        self.url = urlsplit(url)._replace(netloc=host_of(url)).geturl()
        self.host = host_of(url)
        with self._errors():
            place = parse_url(self.url)
            if place.scheme not in {"http", "https"} or not place.host:
                raise CameraError("the camera refers to an address that is not HTTP")
            self.target = place.request_uri
            host = place.host.strip("[]")
            self._connection = (
                HTTPSConnection(host, place.port, timeout=timeout_s, ssl_context=context_for(fingerprint))
                if place.scheme == "https"
                else HTTPConnection(host, place.port, timeout=timeout_s)
            )
            try:
                self._connection.connect()
                self._socket: socket.socket = self._connection.sock
                self._connection.request(_method(body), self.target, body, headers, preload_content=False)
                self._response = self._connection.getresponse()
            except BaseException:
                self._connection.close()
                raise
        self.status = self._response.status
        self.headers = self._response.headers

    def read(self, size: int = PIECE_BYTES, timeout_s: float | None = None) -> bytes:
        """Return the next bytes as soon as they arrive, or nothing at the end. A new timeout stays in effect."""
        with self._errors():
            if timeout_s is not None and not self._response.closed:
                self._socket.settimeout(timeout_s)
            return self._response.read1(size, decode_content=True)

    def close(self) -> None:
        self._response.close()
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, HTTPError, HTTPException, ValueError) as error:
            raise CameraError(f"{self.host}: {reason_for(error, type(error).__name__)}") from None


def get(url: str, timeout_s: float, *, named: str = "") -> Response:
    """Follow redirects to a successful response. Raises CameraError or LoginRejected.

    `named` is the URL that the owner gave, if `url` comes from the camera.
    """
    named = named or url
    for _ in range(MAX_REDIRECTS + 1):
        response = _logged_in(url, named, timeout_s, HEADERS, None)
        if response.status // 100 != 3 or "Location" not in response.headers:
            break
        response.close()
        url = urljoin(response.url, response.headers["Location"])
    return _successful(response)


def post(url: str, body: bytes, content_type: str, timeout_s: float) -> None:
    """Send `body`. A redirect counts as a failure, because it would lose the body.

    Raises:
        CameraError: its message starts with the host, and has no other part of the URL.
        LoginRejected: a CameraError after which the caller should wait for minutes.
    """
    _successful(_logged_in(url, url, timeout_s, {"Content-Type": content_type}, body)).close()


def _logged_in(url: str, named: str, timeout_s: float, headers: Mapping[str, str], body: bytes | None) -> Response:
    """Send a request, and once more with the login if that is asked for."""
    owners = urlsplit(named)
    fingerprint = without_pin(named)[1]
    if urlsplit(url).hostname != owners.hostname:
        fingerprint = ""
    response = Response(url, fingerprint, timeout_s, headers, body)
    may_log_in = owners.username is not None and _is_same_server(owners, urlsplit(url))
    for is_first in (True, False) if may_log_in else ():
        challenges = challenges_in(response.headers.getlist("WWW-Authenticate"))
        is_stale = any(each.get("stale", "").lower() == "true" for each in challenges)  # the password was right
        if response.status != 401 or not (is_first or is_stale):
            break
        response.close()
        if not (login := Login(owners, challenges)).is_supported:
            raise CameraError(f"{response.host} asks for a kind of login other than basic or digest")
        header = login.header(_method(body), response.target, body or b"")
        response = Response(url, fingerprint, timeout_s, {**headers, "Authorization": header}, body)
    return response


def _is_same_server(named: SplitResult, other: SplitResult) -> bool:
    """Many cameras redirect from HTTP to HTTPS."""
    is_upgrade = (named.scheme, other.scheme) == ("http", "https")
    return named.hostname == other.hostname and (is_upgrade or (named.scheme, named.port) == (other.scheme, other.port))


def _successful(response: Response) -> Response:
    if response.status // 100 == 2:
        return response
    response.close()
    message = f"{response.host} responds with status {response.status}"
    if response.status in {401, 403}:
        raise LoginRejected(f"{message}: check the user name and password")
    raise CameraError(message)


def _method(body: bytes | None) -> str:
    return "GET" if body is None else "POST"
