"""The command line's HTTP client of a running aggregator."""

import json
import socket
from collections.abc import Iterator, Mapping
from copy import copy
from hashlib import sha256
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar
from urllib.parse import urlencode, urljoin, urlsplit

import urllib3
from urllib3.exceptions import ProtocolError, ReadTimeoutError

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.storage import state_dir
from bitfleet.aggregator.storage.state_dir import running
from bitfleet.common.spelling import spell
from bitfleet.common.text_files import NotText, text_of
from bitfleet.protocol.wire.membership import is_join_token, may_be_plain_join_token

if TYPE_CHECKING:
    from pydantic import BaseModel  # `bitfleet flash` runs without pydantic

V = TypeVar("V", bound="BaseModel")
API: Final = "/api/v1"
"""The prefix of the HTTP API's routes; defined here, since commands do not load the server."""
SIGN_IN_CODES: Final = "/sign-in-codes"
"""A route of the web page, and so not in the API's schema."""
DEFAULT_URL: Final = "http://127.0.0.1:8700"
TIMEOUT_S: Final = 40.0
"""A little more than the aggregator itself waits for a command (`coordinator.PATIENCE_S`)."""


class ClientError(AggregatorError):
    """The aggregator is unreachable or rejected the request. The message says what to do."""


class Client:
    """A client of one aggregator. All calls raise `ClientError` if it is unreachable or rejects the request.

    Args:
        url: the address of its HTTP API and web page.
        token: an administrator's or a user's token, or empty.
        authority: the certificate to trust over https; None trusts the system's.
        if_absent: advice for when nothing answers, as the end of a sentence.
        if_unknown: advice for when the token is missing; if empty, the aggregator's message is used.
    """

    def __init__(
        self,
        url: str,
        token: str = "",
        authority: Path | None = None,
        *,
        if_absent: str = f"start one with '{spell('serve')}', or give --url",
        if_unknown: str = "",
    ) -> None:
        self.url = url.rstrip("/")
        self._if_absent = if_absent
        self._if_unknown = if_unknown
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._pool = urllib3.PoolManager(timeout=TIMEOUT_S, retries=False, ca_certs=authority and str(authority))

    def with_timeout(self, seconds: float) -> "Client":
        """Return a client of the same aggregator that waits this long for an answer."""
        other = copy(self)
        options = self._pool.connection_pool_kw.copy()
        options["timeout"] = urllib3.Timeout(connect=TIMEOUT_S, read=seconds)
        other._pool = urllib3.PoolManager(**options)  # noqa: SLF001
        return other

    def get(self, path: str) -> Any:
        return self._call("GET", path, None)

    def read(self, model: type[V], path: str) -> V:
        return parse(model, self.get(path))

    def read_all(self, model: type[V], path: str) -> list[V]:
        """Fetch all pages of a list."""
        return [parse(model, row) for row in self.rows(path)]

    def every(self, path: str, rows: str = "") -> Any:
        """Fetch all pages of a list. If the response is an object, `rows` is the key of the list in it."""
        whole: Any = None
        for page in self._pages(path):
            if whole is None:
                whole = page
            else:
                (whole[rows] if rows else whole).extend(page[rows] if rows else page)
        return whole

    def rows(self, path: str) -> Iterator[Any]:
        """The rows of a list; pages are fetched as they are needed."""
        return (row for page in self._pages(path) for row in page)

    def _pages(self, path: str) -> Iterator[Any]:
        while path:
            answer = self._request("GET", path, None)
            yield self._json(answer)
            path = following(path, answer.headers.get("Link", ""))

    def post(self, path: str, body: Mapping[str, Any] | None = None) -> Any:
        return self._call("POST", path, body)

    def upload(self, path: str, data: bytes) -> Any:
        return self._call("POST", path, data)

    def put(self, path: str, body: Mapping[str, Any]) -> Any:
        return self._call("PUT", path, body)

    def delete(self, path: str) -> Any:
        return self._call("DELETE", path, None)

    def join_token(self, *, uses: int = 1, ttl_s: float = 3600.0, group: str = "", note: str = "") -> str:
        return str(self.post("/tokens", {"uses": uses, "ttl_s": ttl_s, "group": group, "note": note})["token"])

    def sign_in_link(self, url: str = "") -> str:
        """Return a link that signs this client's user in to the web page, once. `url` is another address of it."""
        return f"{url or self.url}/login?code={self.post(SIGN_IN_CODES)['code']}"

    def download(self, path: str) -> bytes:
        return self._request("GET", path, None).data

    def blob(self, digest: str) -> bytes:
        """A blob, checked against its digest."""
        data = self.download(f"/blobs/{digest}")
        if sha256(data).hexdigest() != digest:
            raise ClientError(f"blob {digest}: the download has the wrong SHA-256; try again")
        return data

    def _call(self, method: str, path: str, body: Mapping[str, Any] | bytes | None) -> Any:
        return self._json(self._request(method, path, body))

    def _json(self, answer: urllib3.BaseHTTPResponse) -> Any:
        try:
            return json.loads(answer.data) if answer.data else None
        except ValueError as error:
            raise ClientError(f"{self.url} did not respond with JSON: is this an aggregator?") from error

    def _request(self, method: str, path: str, body: Mapping[str, Any] | bytes | None) -> urllib3.BaseHTTPResponse:
        headers = dict(self._headers)
        data = None
        if isinstance(body, bytes):
            headers["Content-Type"], data = "application/octet-stream", body
        elif body is not None:
            headers["Content-Type"], data = "application/json", json.dumps(body).encode()
        try:
            # Following a redirect would send token and content to an address that the user did not give.
            answer = self._pool.request(method, f"{self.url}{API}{path}", body=data, headers=headers, redirect=False)
        except urllib3.exceptions.HTTPError as error:
            if method != "GET" and isinstance(error, ProtocolError | ReadTimeoutError):
                raise ClientError(f"{self.url} did not answer the command: check whether it took effect") from error
            raise ClientError(f"no aggregator responds at {self.url}: {self._if_absent}") from error
        if moved := answer.get_redirect_location():
            raise ClientError(f"{self.url} redirects to {moved}: if that is the aggregator, give its address as --url")
        if answer.status == HTTPStatus.UNAUTHORIZED and self._if_unknown:
            raise ClientError(f"the aggregator at {self.url} requires a token: {self._if_unknown}")
        if answer.status >= 400:
            raise ClientError(_error_detail(answer))
        return answer


def parse(model: type[V], answer: object) -> V:
    """Turn an answer's JSON into its model. Raises ClientError if it does not fit."""
    try:
        return model.model_validate(answer)
    except ValueError as error:
        raise ClientError(
            f"the aggregator accepted the request, but its answer is not the expected {model.__name__}:"
            " use the same version of bitfleet as the aggregator"
        ) from error


def query(path: str, **parameters: object) -> str:
    """Append the parameters that are not None to a path of the API."""
    return f"{path}?{urlencode({name: value for name, value in parameters.items() if value is not None})}"


def following(path: str, link: str) -> str:
    """Return the path of the next page from a Link header (RFC 8288), or "" after the last page."""
    reference, _, relation = link.partition(">")
    return urljoin(path, reference.removeprefix("<")) if 'rel="next"' in relation else ""


def _error_detail(answer: urllib3.BaseHTTPResponse) -> str:
    try:
        return str(json.loads(answer.data)["detail"])
    except (ValueError, KeyError, TypeError):
        return f"the aggregator responded with status {answer.status}"


def find(url: str | None, state: Path, environment: Mapping[str, str]) -> Client:
    """Find the aggregator by option, environment and state folder, in this order.

    Args:
        url: the option, or None.
        state: the state folder, which holds the URL and token of a local aggregator.
        environment: `BITFLEET_URL`, `BITFLEET_TOKEN` and `BITFLEET_CA` (a file) are read.

    Raises:
        ClientError: another aggregator has the directory's address, or the token has invalid characters.
    """
    endpoint = state_dir.read_endpoint(state)
    authority = _authority(state, environment)
    token = environment.get("BITFLEET_TOKEN", "")
    given = url or environment.get("BITFLEET_URL")
    if not (token.isascii() and token.isprintable()):
        raise ClientError(
            "BITFLEET_TOKEN: expected a token exactly as it was issued, on one line and without other characters"
        )
    if is_join_token(token):  # meant for the agent, which reads the same variable
        token = ""
    prefers_local = not token or may_be_plain_join_token(token)
    if not given:
        found = endpoint.http if endpoint else DEFAULT_URL
        advice = _advice(state, found)
        if endpoint and prefers_local:
            token = _local_token(state) or token
        return Client(found, token, authority, if_absent=advice)
    if prefers_local and (own_state := _state_serving(given, state)):
        return Client(given, _local_token(own_state) or token, _authority(own_state, environment))
    if token:
        return Client(given, token, authority)
    return Client(
        given, "", authority, if_unknown=f"set BITFLEET_TOKEN; the token in {state} is for another aggregator"
    )


def _advice(state: Path, url: str) -> str:
    """Advice for when nothing answers at the address in a state folder.

    Raises:
        ClientError: another aggregator has that address.
    """
    here = state.resolve()
    others = running()
    if here in others:
        return f"the aggregator in {state} is starting or stopping; try again"
    for other in others:
        endpoint = state_dir.read_endpoint(other)
        if endpoint and _is_same(url, endpoint.http):
            raise ClientError(f"no aggregator runs on {state}; {url} belongs to another one: give --state {other}")
    if others:
        return f"none runs on {state}; choose a running one: {', '.join(f'--state {other}' for other in others)}"
    return f"start the one in {state} with '{spell('serve')}', or give --state or --url"


def _state_serving(url: str, state: Path) -> Path | None:
    """Find the state folder of the local aggregator at `url`: one that this user runs, or else `state`."""
    for folder in (*running(), state):
        endpoint = state_dir.read_endpoint(folder)
        if endpoint and _is_same(url, endpoint.http):
            return folder
    return None


def _is_same(url: str, own: str) -> bool:
    """Whether `url` points to the local aggregator whose recorded URL is `own`."""
    one = urlsplit(url)
    other = urlsplit(own)
    same_port = (one.scheme, one.port) == (other.scheme, other.port)
    return same_port and (one.hostname == other.hostname or _is_here(one.hostname or ""))


def _is_here(host: str) -> bool:
    """Whether a host is this machine. Only local addresses can be bound."""
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except OSError:
        return False
    return True


def _authority(state: Path, environment: Mapping[str, str]) -> Path | None:
    if environment.get("BITFLEET_CA"):
        return Path(environment["BITFLEET_CA"])
    path = state / state_dir.CERTIFICATES / state_dir.AUTHORITY
    return path if path.exists() else None


def _local_token(state: Path) -> str:
    path = state / state_dir.ADMIN_TOKEN
    try:
        return text_of(path.read_bytes()).strip()
    except (OSError, NotText):
        return ""  # the aggregator's response says what is missing
