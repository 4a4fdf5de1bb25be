"""The HTTP application, and the server that runs it in its own thread.

FastAPI's interactive documentation is disabled because it loads scripts from a CDN. /openapi.json is available.
"""

import re
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Final

import uvicorn
from fastapi import FastAPI, HTTPException
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from bitfleet.aggregator import ports
from bitfleet.aggregator.api import problems
from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.routes import (
    devices,
    files,
    fleet,
    installations,
    leaves,
    members,
    models,
    open_to_all,
    pins,
)
from bitfleet.aggregator.api.routes.members import AGENTS
from bitfleet.aggregator.roles import ANONYMOUS
from bitfleet.aggregator.transport.certificates import SERVER, Keyring
from bitfleet.common.installation import installed_version

MAX_BODY_BYTES: Final = 64 * 1024
"""Only agent bundles are larger; updates arrive over MQTT."""
BUNDLE_FILES: Final = "/agents/files"
"""Where the web page sends bundles."""
MAX_BUNDLE_BYTES: Final = 256 * 1024 * 1024
"""Several times the size of an agent with all its libraries."""
OF_LEAF: Final = re.compile("^/leaves/[^/]+(?=/)")
"""The prefix of paths that are forwarded to a leaf aggregator."""
MAX_HEADERS_BYTES: Final = 64 * 1024
"""The limit per request. Browsers send a few kilobytes, including the cookies of other services on this host."""
ROUTERS: Final = (
    open_to_all,
    files.router,
    fleet.figures,
    fleet.reading,
    fleet.writing,
    devices.reading,
    devices.writing,
    devices.in_bulk,
    installations.reading,
    models.downloads,
    models.reading,
    models.writing,
    pins.of_devices,
    pins.of_jobs,
    members.reading,
    members.writing,
    members.downloads,
    members.agents,
    leaves.reading,
    leaves.writing,
    leaves.handed_on,
)
START_WITHIN_S: Final = 10.0
GOODBYE_WITHIN_S: Final = 3


def build_app(api: ApiContext) -> FastAPI:
    app = FastAPI(
        title="bitfleet aggregator",
        version=installed_version(),
        summary="Devices, rounds, updates and models of one fleet",
        docs_url=None,
        redoc_url=None,
    )
    app.state.api = api
    app.state.browser_user = lambda _: ANONYMOUS
    problems.install(app)
    for router in ROUTERS:
        app.include_router(router)
    app.add_middleware(AnswerHead)
    app.add_middleware(BodyLimit)
    leaves.install(app, api.fleet.peers)
    return app


class BodyLimit:
    """Rejects oversized request bodies before they are read into memory."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        path = OF_LEAF.sub("", scope.get("path", "").removeprefix(scope.get("root_path", "")))
        limit = MAX_BUNDLE_BYTES if path in {AGENTS, BUNDLE_FILES} else MAX_BODY_BYTES
        expected = f"expected at most {limit} bytes"
        announced = dict(scope.get("headers", [])).get(b"content-length", b"0")
        if not announced.isdigit() or int(announced) > limit:
            detail = f"body of {announced.decode('latin-1')[:20]} bytes: {expected}"
            await problems.problem(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, detail)(scope, receive, send)
            return
        seen_bytes = 0

        async def counted() -> Message:
            nonlocal seen_bytes
            message = await receive()
            seen_bytes += len(message.get("body", b""))
            if seen_bytes > limit:
                raise HTTPException(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"body without a length: {expected}")
            return message

        await self._app(scope, counted, send)


@contextmanager
def serve_http(
    app: FastAPI, host: str, port: int, keyring: Keyring | None = None, listener: socket.socket | None = None
) -> Iterator[str]:
    """Serve `app` in a thread for as long as the block runs, over TLS if there are certificates.

    Yields the local URL. `listener` is a socket that the caller has already bound to host and port.

    Raises:
        OSError: the address cannot be bound, or the server does not start.
    """
    with listener or ports.bound(host, port) as bound:
        config = uvicorn.Config(
            app,
            log_config=None,  # logging is configured by the process that runs the service
            log_level="warning",
            access_log=False,
            timeout_graceful_shutdown=GOODBYE_WITHIN_S,
            http="h11",  # httptools, where it is installed, has no limit and joins long headers in quadratic time
            h11_max_incomplete_event_size=MAX_HEADERS_BYTES,
            ws="none",  # nothing uses WebSockets
            loop="asyncio",  # uvloop, if installed, does not exit while a client keeps a TLS connection open
            ssl_certfile=keyring.certificate(SERVER) if keyring else None,
            ssl_keyfile=keyring.key(SERVER) if keyring else None,
        )
        config.load()
        if keyring and config.ssl:
            context = config.ssl
            files = (keyring.certificate(SERVER), keyring.key(SERVER))
            keyring.listen(lambda: context.load_cert_chain(*files))
        server = uvicorn.Server(config)
        thread = threading.Thread(target=server.run, args=([bound],), name="http", daemon=True)
        thread.start()
        try:
            _wait_until_started(server, thread)
            name = ports.reachable(host)
            scheme = "https" if keyring else "http"
            place = f"[{name}]" if ":" in name else name
            yield f"{scheme}://{place}:{bound.getsockname()[1]}"
        finally:
            app.state.api.feed.close()  # open event streams would keep the server waiting
            server.should_exit = True
            thread.join()


def _wait_until_started(server: uvicorn.Server, thread: threading.Thread) -> None:
    give_up_at = time.monotonic() + START_WITHIN_S
    while not server.started:
        if not thread.is_alive() or time.monotonic() > give_up_at:
            raise OSError("the HTTP server did not start; see the log above")
        time.sleep(0.01)


class AnswerHead:
    """Answers HEAD, which uptime monitors send, with the headers of GET. It ends there, so streams do not hang."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("method") != "HEAD" or f"{API}/blobs/" in scope["path"]:  # that route skips reading the file
            await self._app(scope, receive, send)
            return

        async def send_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                await send(message)
                await send({"type": "http.response.body"})

        await self._app({**scope, "method": "GET"}, receive, send_headers)
