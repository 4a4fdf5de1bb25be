"""The frame of every page: navigation, choice of job, sign-in."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC
from functools import partial
from html import escape
from typing import Final
from urllib.parse import quote

from fastapi.responses import RedirectResponse
from nicegui import background_tasks, ui
from nicegui.client import Client
from nicegui.element import Element
from starlette.requests import Request

from bitfleet.aggregator.api.auth import sent_by_root
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.time_zones import zone_of
from bitfleet.aggregator.dashboard.ingress import visit_of
from bitfleet.aggregator.dashboard.live import AutoRefresh, PageContext, Read, Show
from bitfleet.aggregator.dashboard.parts import box, link, say
from bitfleet.aggregator.dashboard.reverse_proxy import outside
from bitfleet.aggregator.dashboard.sessions import Sessions
from bitfleet.aggregator.dashboard.virtual_dom import Branch, drawn
from bitfleet.aggregator.roles import Role
from bitfleet.common.installation import installed_version

NOTICES: Final = {"primary": "#0a6e6e", "positive": "#0a6e6e", "negative": "#b3261e"}
"""Notification colours. Their text is white in both themes."""
ZONE_COOKIE: Final = "bitfleet-zone"
NAVIGATION: Final[Mapping[str, str]] = {
    "Overview": "/",
    "Devices": "/devices",
    "Rounds": "/rounds",
    "Models": "/models",
    "Energy": "/energy",
    "Agents": "/agents",
    "Users": "/users",
    "Log": "/log",
}
ROOT_PAGE: Final = "/../../"
"""The root's page, relative to `/leaves/NAME`, where the root serves a leaf's page."""
DRAWN_WITHIN_S: Final = 2.0
"""A page that takes longer is sent empty, and filled when it is drawn."""

RESPONDS_WITHIN_S: Final = 60.0
"""A machine may be busy; NiceGUI would show an error after 3 s."""


@dataclass(frozen=True)
class Page:
    """One page.

    Attributes:
        path: in FastAPI's syntax.
        title: the window title, and the heading of error pages.
        read: loads the page's data.
        show: draws the data.
        calm_s: how long to collect changes before redrawing.
    """

    path: str
    title: str
    read: Read
    show: Show
    calm_s: float = 1.0


def install(page: Page, api: ApiContext, sessions: Sessions) -> None:
    async def serve(request: Request, client: Client) -> RedirectResponse | None:
        actor = await asyncio.to_thread(sessions.actor, request)
        title = f"{page.title} {next(iter(request.path_params.values()), '')}".strip()
        query = dict(request.query_params)
        zone = request.cookies.get(ZONE_COOKIE, "")
        times = zone_of(zone) or UTC
        context = PageContext(_of_job(api, request), request, client, sessions, actor, title, query, times)
        if not actor.may(Role.VIEWER):
            return RedirectResponse(f"/login?next={quote(context.address)}")
        client.title = f"{title} · {api.fleet.topics.fleet}"
        ui.colors(**NOTICES)
        ui.add_head_html(
            f'<link rel="stylesheet" href="{outside(request, "/style.css")}">'
            f'<script src="{outside(request, "/page.js")}" data-clock="{context.now}" data-zone="{escape(zone)}">'
            "</script>"
        )
        _top(context, page)
        body = Element("div").classes("main").props("id=main")
        refresh = AutoRefresh(context, body, page.read, page.show, page.calm_s)
        body.on("choice", lambda event: refresh.choose(*event.args), js_handler="(event) => emit(...event.detail)")
        await asyncio.wait([background_tasks.create(refresh.draw(), name="page")], timeout=DRAWN_WITHIN_S)
        refresh.begin(client)
        return None

    ui.page(page.path, language="en-US", response_timeout=RESPONDS_WITHIN_S)(serve)


def _of_job(api: ApiContext, request: Request) -> ApiContext:
    """Return the context of the job in the URL, or of the main job."""
    name = request.query_params.get("job", "")
    return api.of(name) if name in api.fleet.jobs else api


def _top(context: PageContext, page: Page) -> None:
    """Add the top bar and the footer, outside the main landmark."""
    with context.client.layout:
        top = Element("header").classes("top")
        Branch(Element("footer").classes("version")).show(
            drawn(lambda: say(f"bitfleet {installed_version()}", "soft small"))
        )
    top.move(target_index=0)
    Branch(top).show(drawn(partial(_draw_top, context, page)))


def _draw_top(context: PageContext, page: Page) -> None:
    link("Skip to content", "#main", "skip")
    with box("top-in"):
        with link("", "/", "brand"):
            with box("mark", "span"):
                for _ in range(4):
                    box(tag="i")
            say(context.api.fleet.topics.fleet)
            if own_title := context.api.fleet.peers.title:
                say(own_title, "soft small")
        with box("nav", "nav") as navigation:
            navigation.props["aria-label"] = "Pages"
            for title, target in NAVIGATION.items():
                element = link(title, target)
                if page.path == target or (target != "/" and page.path.startswith(f"{target}/")):
                    element.props["aria-current"] = "page"
        _jobs(context)
        say(f"{context.actor.name}, {context.actor.role}", "soft small user")
        if sent_by_root(context.request):
            link("All leaves", ROOT_PAGE, "small")
        elif not visit_of(context.request):
            with box(tag="form") as form:
                form.props |= {"method": "post", "action": "/logout"}
                say("Sign out", "button bare", "button").props["type"] = "submit"


def _jobs(context: PageContext) -> None:
    """Show a job selector if there are several jobs. The selection is stored in the URL."""
    job_context = context.api.context
    if len(job_context.fleet.jobs) < 2:
        return
    section = "/" + context.address.split("?")[0].split("/")[1]
    with box("field jobs", "label"):
        say("Job", "skip")
        with box(tag="select") as choice:
            for name in job_context.fleet.jobs:
                say(name, tag="option").props |= {"value": name, "selected": name == job_context.name}
        choice.on(
            "change",
            lambda name: ui.navigate.to(f"/job/{quote(str(name))}?next={quote(section)}"),
            "(event) => emit(event.target.value)",
        )
