"""Request headers of ordinary length are served, and endless ones close the connection immediately."""

import socket
from collections.abc import Iterator
from urllib.parse import urlsplit

import httpx
import pytest
from support.fleets.api_contexts import api_context_of, served
from support.fleets.fleet import Fleet

from bitfleet.aggregator.api.app import MAX_HEADERS_BYTES


@pytest.fixture
def url(fleet: Fleet) -> Iterator[str]:
    with served(api_context_of(fleet)) as url:
        yield url


def test_long_cookies_are_accepted(url: str) -> None:
    headers = {"Cookie": "x" * (MAX_HEADERS_BYTES // 2)}
    assert httpx.get(f"{url}/healthz", headers=headers, trust_env=False).status_code == 200


def test_endless_headers_end_the_connection_before_they_are_read(url: str) -> None:
    place = urlsplit(url)
    with socket.create_connection((str(place.hostname), place.port or 0), 10.0) as client:
        client.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\nX-Long: ")
        with pytest.raises(OSError, match=r"reset|Broken pipe"):
            client.sendall(b"x" * (1000 * MAX_HEADERS_BYTES))
    assert httpx.get(f"{url}/healthz", trust_env=False).status_code == 200
