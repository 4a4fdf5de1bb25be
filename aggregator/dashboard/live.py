"""Reloads and redraws a page's content when its data changes, at most once a second."""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, tzinfo
from functools import partial
from typing import Any, Final, TypeVar
from urllib.parse import parse_qsl, urlencode

from nicegui import background_tasks, ui
from nicegui.client import Client
from nicegui.element import Element
from starlette.requests import Request

from bitfleet.aggregator import roles
from bitfleet.aggregator.api.auth import watching
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.time_zones import zone_of
from bitfleet.aggregator.dashboard import parts
from bitfleet.aggregator.dashboard.reverse_proxy import inside
from bitfleet.aggregator.dashboard.sessions import Sessions
from bitfleet.aggregator.dashboard.virtual_dom import Branch, Node, drawn
from bitfleet.aggregator.errors import storage_failure
from bitfleet.aggregator.roles import Actor
from bitfleet.aggregator.storage.feed import HELLO
from bitfleet.aggregator.storage.store import JobSession

T = TypeVar("T")

LOOKS_EVERY_S: Final = 30.0
"""Some things change without an event, such as a device timing out or a token expiring."""
CONNECTS_WITHIN_S: Final = 60.0

log = logging.getLogger("bitfleet.aggregator")


class Missing(Exception):
    """The requested object does not exist; the message names it."""


class RightsChanged(Exception):
    """The user's rights have changed since the page was drawn."""


@dataclass
class PageContext:
    """The state of an open page: its user, job, filters and selection.

    Attributes:
        actor: the user that the page was drawn for. This determines the buttons; each action is authorized again.
        query: the URL's query parameters: filters, sort order and list length.
        zone: the browser's time zone.
        asks: whether a dialog is open.
        selected: ids of the devices whose boxes are ticked.
    """

    api: ApiContext
    request: Request
    client: Client
    sessions: Sessions
    actor: Actor
    title: str = ""
    query: Mapping[str, str] = field(default_factory=dict)
    zone: tzinfo = UTC
    asks: bool = False
    selected: frozenset[str] = frozenset()
    refresh: Callable[[], object] = lambda: None
    _cached: tuple[object, float, Any] = (None, 0.0, None)

    def cached(self, key: object, read: Callable[[], T]) -> T:
        """The page's one expensive read, repeated only when `key` changes or the result is some seconds old."""
        if self._cached[0] != key or time.monotonic() >= self._cached[1]:
            self._cached = key, time.monotonic() + LOOKS_EVERY_S, read()
        result: T = self._cached[2]
        return result

    def may(self, route: str) -> bool:
        """Whether the page was drawn for a user who may use this route of the API."""
        return self.actor.may(roles.least(route))

    def acting(self, route: str) -> ApiContext:
        """The API context for a command of the user who is signed in now.

        Raises:
            CommandRefused: the user is signed out or lacks the route's role.
        """
        return self.api.serving(self.sessions.authorized(self.request, route))

    def is_current(self) -> bool:
        """Whether the user and their role are still those for whom the page was drawn."""
        return self.sessions.actor(self.request) == self.actor

    def reading(self, read: "Read") -> Any:
        """Call `read` in a database session.

        Raises:
            RightsChanged: the page must be reloaded.
        """
        if not self.is_current():
            raise RightsChanged
        with self.api.context.store.reading() as session:
            return read(session, self)

    @property
    def address(self) -> str:
        """The page's path and query, without any proxy prefix."""
        return inside(self.request) + (f"?{urlencode(self.query)}" if self.query else "")

    def shown(self, step: int) -> int:
        """Return how many rows to show: the number in the URL, or `step` by default."""
        asked = self.query.get("show", "")
        return min(int(asked), MOST_SHOWN) if asked.isdecimal() and len(asked) < 6 and int(asked) else step

    @property
    def now(self) -> float:
        return self.api.fleet.clock()


MOST_SHOWN: Final = 2000
"""The most rows that a browser can draw within a second."""

Read = Callable[[JobSession, PageContext], Any]
Show = Callable[[PageContext, Any], None]


class AutoRefresh:
    """Keeps `body` up to date.

    Args:
        context: the opened page.
        body: where to draw.
        read: loads the data.
        show: draws the data. Both run in a worker thread, so that a slow disk does not block the server.
        calm_s: how long to collect changes before redrawing.
    """

    def __init__(self, context: PageContext, body: Element, read: Read, show: Show, calm_s: float = 1.0) -> None:
        self._context = context
        self._body = body
        self._read = read
        self._show = show
        self._calm_s = calm_s
        self._branch = Branch(body)
        self._drawing = asyncio.Lock()
        self._choice = 0
        context.refresh = self.again

    def begin(self, client: Client) -> None:
        """Follow the changes once the browser is connected, until it leaves."""
        for work in (self._follow(client), self._refresh_periodically()):
            client.on_delete(background_tasks.create(work, name="page").cancel)

    def again(self) -> None:
        background_tasks.create(self.draw(), name="page again")

    def choose(self, number: int, search: str, zone: str) -> None:
        """Redraw for a new query string and the browser's time zone.

        The browser numbers these calls, and those that arrive out of order are ignored.
        """
        if number < self._choice:
            return
        self._choice = number
        self._context.query = dict(parse_qsl(search.removeprefix("?")[:2000]))
        self._context.zone = zone_of(zone) or UTC
        self.again()

    async def _follow(self, client: Client) -> None:
        try:
            await client.connected(timeout=CONNECTS_WITHIN_S)
        except TimeoutError:
            return  # the page was not fetched by a browser
        client.on_connect(self.again)  # redraw after each reconnect
        behind = True
        while behind:
            with self._context.api.feed.listening() as listener, watching(self._context.is_current, self.again):
                async for item in listener:
                    if item.change.kind != HELLO:
                        await asyncio.sleep(self._calm_s)
                        listener.forget()
                    await self._draw_if_connected()
                behind = listener.behind

    async def _refresh_periodically(self) -> None:
        while True:
            await asyncio.sleep(max(LOOKS_EVERY_S, self._calm_s))
            await self._draw_if_connected()

    async def _draw_if_connected(self) -> None:
        """Skip drawing while the browser is disconnected. The page is redrawn if it reconnects."""
        if self._context.client.has_socket_connection:
            await self.draw()

    async def draw(self) -> None:
        async with self._drawing:  # otherwise older data could be drawn over newer data
            reload, nodes = await asyncio.to_thread(self._drawn)
            if self._body.is_deleted:
                return
            self._branch.show(nodes)
            if reload:
                with self._context.client:
                    ui.navigate.reload()

    def _drawn(self) -> tuple[bool, list[Node]]:
        """Return whether the page must be reloaded, which may lead to the sign-in page, and the nodes to show."""
        try:
            found = self._context.reading(self._read)
            return False, drawn(lambda: self._show(self._context, found))
        except RightsChanged:
            words = "Your permissions have changed", "This page will reload. You may need to sign in again."
            return True, self._instead(partial(parts.empty, *words))
        except Missing as error:
            return False, self._instead(partial(parts.empty, "Not found", str(error)))
        except Exception as error:  # noqa: BLE001 (the page shows the error and a retry button)
            log.error("the page %s cannot be shown: %s", self._context.request.url.path, error)  # noqa: TRY400
            return False, self._instead(partial(parts.wrong, "Temporarily unavailable", _why(error), self.again))

    def _instead(self, draw: Callable[[], object]) -> list[Node]:
        return [*drawn(partial(parts.heading, self._context.title)), *drawn(draw)]


def _why(error: Exception) -> str:
    return (
        storage_failure(error) or f"The aggregator could not read its database ({type(error).__name__}). See its log."
    )
