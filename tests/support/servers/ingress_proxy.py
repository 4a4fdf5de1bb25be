"""A proxy that rewrites requests as Home Assistant and its supervisor do, using the same library.

It serves the app under a path, strips that path, and passes the path and the signed-in user in headers. The cookie
`user` sets the user. `/` is Home Assistant's own page, which shows the app in a frame.
"""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from aiohttp import ClientSession, DummyCookieJar, TCPConnector, web
from yarl import URL

PATH = "/api/hassio_ingress/kq3_Zx-9TtA"
NOT_PASSED_ON = ("content-length", "content-encoding", "transfer-encoding", "x-remote-user-")


def _passed_on(headers) -> dict[str, str]:
    return {name: value for name, value in headers.items() if not name.lower().startswith(NOT_PASSED_ON)}


def _application(session: ClientSession, app: str) -> web.Application:
    async def home(_: web.Request) -> web.Response:
        frame = f'<iframe src="{PATH}/" style="width: 100%; height: 95vh"></iframe>'
        return web.Response(text=f'<link rel="icon" href="data:,">{frame}', content_type="text/html")

    async def forward(request: web.Request) -> web.StreamResponse:
        if "user" not in request.cookies:
            raise web.HTTPUnauthorized
        headers = _passed_on(request.headers) | {
            "X-Ingress-Path": PATH,
            "X-Remote-User-Id": request.cookies["user"].encode().hex(),
            "X-Remote-User-Name": request.cookies["user"],
            "X-Forwarded-For": f"{request.remote}, 172.30.32.1",
            "X-Forwarded-Host": request.host,
            "X-Forwarded-Proto": "http",
        }
        url = URL(app + request.raw_path.removeprefix(PATH), encoded=True)
        body = await request.read()
        async with session.request(request.method, url, headers=headers, data=body, allow_redirects=False) as answer:
            return web.Response(status=answer.status, headers=_passed_on(answer.headers), body=await answer.read())

    application = web.Application()
    application.add_routes([web.get("/", home), web.route("*", PATH + "/{rest:.*}", forward)])
    return application


@contextmanager
def ingress(app: str, source_address: str) -> Iterator[str]:
    """Yield Home Assistant's URL. The app at the URL `app` sees requests coming from `source_address`."""

    async def start() -> tuple[ClientSession, web.AppRunner]:
        connector = TCPConnector(local_addr=(source_address, 0), force_close=True)
        session = ClientSession(connector=connector, cookie_jar=DummyCookieJar())
        runner = web.AppRunner(_application(session, app), shutdown_timeout=1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        return session, runner

    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    session, runner = asyncio.run_coroutine_threadsafe(start(), loop).result()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        for end in (runner.cleanup, session.close):
            asyncio.run_coroutine_threadsafe(end(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
