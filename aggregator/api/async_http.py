"""One HTTP request from the event loop, through urllib3. It uses no proxy, follows no redirect and is not retried."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from typing import Final, TypeVar

from urllib3 import BaseHTTPResponse
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.exceptions import HTTPError, LocationParseError
from urllib3.util import parse_url

ERRORS: Final = (OSError, HTTPException, HTTPError)
"""What a request raises if the server or the network fails."""
CONNECT_TIMEOUT_S: Final = 3.0
READ_TIMEOUT_S: Final = 60.0
"""This is long because commands wait in a queue and pages wait for events."""
CHUNK_BYTES: Final = 1 << 16

Body = bytes | AsyncIterator[bytes] | None
T = TypeVar("T")


class AsyncRequest:
    """A request with its own connection and thread, so that open streams cannot use up the threads of the routes.

    Attributes:
        target: the path and query string, exactly as they are sent.
    """

    def __init__(self, method: str, url: str, tls: ssl.SSLContext) -> None:
        parsed = parse_url(url)
        if not parsed.host:
            raise LocationParseError(url)
        self.target = parsed.request_uri
        self.method = method
        host = parsed.host.strip("[]")
        self._connection: HTTPConnection
        if parsed.scheme == "https":
            self._connection = HTTPSConnection(
                host,
                parsed.port,
                timeout=CONNECT_TIMEOUT_S,
                ssl_context=tls,
                assert_hostname=None if tls.check_hostname else False,
            )
        else:
            self._connection = HTTPConnection(host, parsed.port, timeout=CONNECT_TIMEOUT_S)
        self._thread = ThreadPoolExecutor(1, "http-request")
        self._socket: socket.socket | None = None
        self._response: BaseHTTPResponse | None = None

    async def fetch(self, headers: Mapping[str, str], body: Body = None) -> BaseHTTPResponse:
        """Send the request, and return the response with its content."""
        return await self._send(headers, body, preload=True)

    async def open(self, headers: Mapping[str, str], body: Body = None) -> BaseHTTPResponse:
        """Send the request, and return the response's status and headers. Read the rest with `chunks`."""
        return await self._send(headers, body, preload=False)

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the content as it arrives, without decoding it. Then close the request."""
        assert self._response is not None
        read = partial(self._response.read1, CHUNK_BYTES, decode_content=False)
        try:
            while chunk := await self._in_thread(read):
                yield chunk
        finally:
            self.close()

    def close(self) -> None:
        """Interrupt the thread if it is waiting for the server, and let it close the connection. Call this once."""
        if self._socket is not None:
            with suppress(OSError):
                # SSLSocket's own method would remove TLS from a socket that the thread may still write to.
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)
        self._thread.submit(self._disconnect)
        self._thread.shutdown(wait=False)

    async def _send(self, headers: Mapping[str, str], body: Body, *, preload: bool) -> BaseHTTPResponse:
        await self._in_thread(self._connection.connect)
        self._socket = self._connection.sock
        self._connection.timeout = READ_TIMEOUT_S
        content = _blocking(body, asyncio.get_running_loop()) if isinstance(body, AsyncIterator) else body

        def exchange() -> BaseHTTPResponse:
            # A server may respond, and close the connection, before it has read the body.
            with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                self._connection.request(self.method, self.target, content, headers, preload_content=preload)
            self._response = self._connection.getresponse()
            return self._response

        return await self._in_thread(exchange)

    def _disconnect(self) -> None:
        if self._response is not None:
            self._response.close()
        self._connection.close()

    async def _in_thread(self, call: Callable[[], T]) -> T:
        return await asyncio.wrap_future(self._thread.submit(call))


def _blocking(chunks: AsyncIterator[bytes], loop: asyncio.AbstractEventLoop) -> Iterator[bytes]:
    """Read an iterator of the event loop from another thread."""

    async def next_chunk() -> bytes | None:
        return await anext(chunks, None)

    while (chunk := asyncio.run_coroutine_threadsafe(next_chunk(), loop).result(READ_TIMEOUT_S)) is not None:
        yield chunk
