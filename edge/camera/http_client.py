"""A client for URLs that the owner names. The login in a URL goes only to its host, and never through a proxy."""

import hashlib
import logging
import re
import secrets
import socket
from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from http.client import HTTPException
from typing import Final, Self
from urllib.parse import SplitResult, unquote_to_bytes, urljoin, urlsplit

from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.exceptions import HTTPError
from urllib3.util import parse_url

from bitfleet.common.urls import without_pin
from bitfleet.edge.camera.connections import CameraError, LoginRejected, context_for, reason_for

# --- Logins ---
# Basic and digest logins, for HTTP and RTSP: RFC 7617 and RFC 7616.
#
# The logins of HTTP libraries repeat a rejected password, or fail if a camera offers several algorithms, and none of
# them serves RTSP. All text here is Latin-1, which stands for the bytes of a header.

DIGEST_ALGORITHMS: Final = {"MD5": "md5", "SHA256": "sha256", "SHA512256": "sha512_256"}
_TOKEN: Final = re.compile(r'([\w-]+)(?:\s*(=)\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,]*)))?')

Challenge = dict[str, str]
"""The parameters of a challenge. The key "" holds its scheme, in lower case."""


def challenges_in(headers: Iterable[str]) -> list[Challenge]:
    """Read the values of `WWW-Authenticate`. Each may hold several challenges."""
    found = list[Challenge]()
    for name, equals, quoted, plain in _TOKEN.findall(", ".join(headers)):
        if not equals:
            found.append({"": name.lower()})
        elif found:
            found[-1][name.lower()] = plain or re.sub(r"\\(.)", r"\1", quoted)
    return found


def algorithm_of(challenge: Challenge) -> str:
    return re.sub("-|SESS$", "", challenge.get("algorithm", "MD5").upper())


class Login:
    """Answers the best of a server's challenges with the user name and password of a URL."""

    def __init__(self, url: SplitResult, challenges: list[Challenge]) -> None:
        self._user, self._password = (
            unquote_to_bytes(each or "").decode("latin-1") for each in (url.username, url.password)
        )
        digests = (each for each in challenges if each[""] == "digest" and algorithm_of(each) in DIGEST_ALGORITHMS)
        self._digest = next(digests, None)
        self._count = 0
        self.is_supported = bool(self._digest) or not challenges or any(each[""] == "basic" for each in challenges)

    def header(self, method: str, target: str, body: bytes = b"") -> str:
        """Return the value of `Authorization` for the next request."""
        if (asked := self._digest) is None:
            return f"Basic {b64encode(f'{self._user}:{self._password}'.encode('latin-1')).decode()}"

        def digest(*parts: str) -> str:
            return hashlib.new(DIGEST_ALGORITHMS[algorithm_of(asked)], ":".join(parts).encode("latin-1")).hexdigest()

        self._count += 1
        realm = asked.get("realm", "")
        nonce = asked.get("nonce", "")
        cnonce = secrets.token_hex(8)
        secret = digest(self._user, realm, self._password)
        if asked.get("algorithm", "").lower().endswith("-sess"):
            secret = digest(secret, nonce, cnonce)
        quoted = {"username": self._user, "realm": realm, "nonce": nonce, "uri": target}
        plain = {"algorithm": asked["algorithm"]} if "algorithm" in asked else {}
        if offered := re.findall(r"[\w-]+", asked.get("qop", "").lower()):
            qop = "auth" if "auth" in offered else "auth-int"
            count = f"{self._count:08x}"
            request = digest(method, target, *([] if qop == "auth" else [digest(body.decode("latin-1"))]))
            quoted |= {"response": digest(secret, nonce, count, cnonce, qop, request), "cnonce": cnonce}
            plain |= {"qop": qop, "nc": count}
        else:
            quoted["response"] = digest(secret, nonce, digest(method, target))
        if "opaque" in asked:
            quoted["opaque"] = asked["opaque"]
        plain = {name: '"' + re.sub(r'["\\]', r"\\\g<0>", value) + '"' for name, value in quoted.items()} | plain
        return "Digest " + ", ".join(f"{name}={value}" for name, value in plain.items())


# --- Requests ---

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
