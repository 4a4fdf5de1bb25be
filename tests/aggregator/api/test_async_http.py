"""Requests from the event loop stream in both directions, and a silent server holds up nothing else."""

import asyncio
import gzip
import ssl
import threading
from collections.abc import AsyncIterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler

import pytest
from support.commands.edge_support import reply, serving
from support.servers.mqtt_client import eventually

from bitfleet.aggregator.api.async_http import AsyncRequest

TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
HANG_S = 30.0


async def parts(*contents: bytes) -> AsyncIterator[bytes]:
    for content in contents:
        yield content


def test_the_target_is_sent_as_stated_and_no_redirect_or_proxy_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    async def get(url: str) -> None:
        with closing(AsyncRequest("GET", f"{url}/a b/%c3%a4?q=[1]", TLS)) as request:
            response = await request.fetch({})
        assert (response.status, response.data.decode()) == (307, request.target)

    with (
        serving(lambda asked: reply(asked, 307, asked.path.encode(), Location="/other")) as url,
        serving(lambda asked: reply(asked, 502, b"")) as proxy,
    ):
        monkeypatch.setenv("http_proxy", proxy)
        monkeypatch.setenv("no_proxy", "")
        asyncio.run(get(url))


def test_a_body_is_streamed_and_the_response_is_not_decoded() -> None:
    def compress(asked: BaseHTTPRequestHandler) -> None:
        content = asked.rfile.read(int(asked.headers["Content-Length"]))
        reply(asked, 200, gzip.compress(content), Content_Encoding="gzip")

    async def post(url: str) -> bytes:
        request = AsyncRequest("POST", url, TLS)
        await request.open({"content-length": "6"}, parts(b"abc", b"", b"def"))
        return b"".join([chunk async for chunk in request.chunks()])

    with serving(compress) as url:
        assert gzip.decompress(asyncio.run(post(url))) == b"abcdef"


def test_a_rejection_arrives_although_the_server_has_not_read_the_body() -> None:
    async def post(url: str) -> int:
        with closing(AsyncRequest("POST", url, TLS)) as request:
            response = await request.fetch({}, parts(*[bytes(1 << 20)] * 64))
        return response.status

    with serving(lambda asked: reply(asked, 413, b"")) as url:
        assert asyncio.run(post(url)) == 413


def test_an_event_arrives_immediately_and_cancelling_ends_the_silent_stream() -> None:
    disconnected = threading.Event()

    def send_one_event(asked: BaseHTTPRequestHandler) -> None:
        reply(asked, 200, b"event", Content_Length="1000")
        asked.connection.settimeout(HANG_S)
        asked.rfile.read()
        disconnected.set()

    async def listen(url: str) -> None:
        request = AsyncRequest("GET", url, TLS)
        await request.open({})
        chunks = request.chunks()
        assert await anext(chunks) == b"event"
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(chunks), 0.05)

    with serving(send_one_event) as url:
        asyncio.run(listen(url))
        assert disconnected.wait(HANG_S)
    eventually(lambda: not any(each.name.startswith("http-request") for each in threading.enumerate()), "it ends")
