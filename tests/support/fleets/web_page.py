"""Uses the web page without a browser or a server: reads its pages, and submits its forms as htmx does."""

import json
import re
from dataclasses import dataclass
from html.parser import HTMLParser
from typing import Any

from fastapi import FastAPI
from starlette.testclient import TestClient
from support.fleets.api_contexts import TOKEN, api_context_of
from support.fleets.fleet import Fleet

from bitfleet.aggregator.api import problems
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.dashboard.app import install

INLINE = {"a", "b", "code", "time"}


class Html(HTMLParser):
    """A page or a part of it. `text` is what it says, and `elements` are the tags with their attributes."""

    def __init__(self, source: str) -> None:
        super().__init__()
        self.elements: list[tuple[str, dict[str, Any]]] = []
        self._texts: list[str] = []
        self.feed(source)
        self.text = re.sub(r"[ \n]+", " ", "".join(self._texts)).strip()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, dict(attrs)))
        self.handle_endtag(tag)

    def handle_endtag(self, tag: str) -> None:
        self._texts.append("" if tag in INLINE else " ")

    def handle_data(self, data: str) -> None:
        self._texts.append(data)

    def attributes(self, name: str) -> list[str]:
        return [attributes[name] for _, attributes in self.elements if name in attributes]

    def chart(self, kind: str) -> dict[str, Any]:
        return next(each for each in map(json.loads, self.attributes("data-chart")) if each["kind"] == kind)

    @property
    def actions(self) -> set[str]:
        """The actions that its buttons offer."""
        return {found[1] for url in self.attributes("hx-post") if (found := re.search(r"/actions/(\w+)", url))}


class Refused(Exception):
    """The page has rejected a request, with the text that a browser shows."""


@dataclass
class Dialog:
    """An open form. `values` holds what its fields opened with."""

    user: "PageUser"
    html: Html

    @property
    def values(self) -> dict[str, str]:
        values, select = {}, ""
        for tag, attributes in self.html.elements:
            if tag in {"input", "textarea"} and attributes.get("type") != "file":
                values[attributes["name"]] = attributes.get("value", "")
            elif tag == "select":
                select = attributes["name"]
            elif tag == "option" and select and (select not in values or "selected" in attributes):
                values[select] = attributes["value"]
            elif tag == "datalist":
                select = ""
        return values

    def preview(self, **values: str) -> str:
        return self.user.post(self.html.attributes("hx-post")[1], data=self.values | values).text

    def submit(self, files: tuple[bytes, ...] = (), **values: str) -> Html:
        uploads = [("files", ("file", content)) for content in files]
        return self.user.post(self.html.attributes("hx-post")[0], data=self.values | values, files=uploads)


class PageUser:
    """Somebody who has signed in with a token."""

    def __init__(self, app: FastAPI, token: str = TOKEN) -> None:
        self.app = app
        self.http = TestClient(app, follow_redirects=False)
        if token:
            assert self.http.post("/login", data={"token": token}).status_code == 303

    def read(self, path: str) -> Html:
        answer = self.http.get(path)
        assert answer.status_code == 200, Html(answer.text).text
        return Html(answer.text)

    def open(self, action: str, *targets: str, job: str = "") -> Dialog:
        return Dialog(self, self.post(f"/actions/{action}?job={job}", data={"target": list(targets)}))

    def post(self, url: str, **content: Any) -> Html:
        answer = self.http.post(url, **content)
        if answer.status_code >= 400:
            raise Refused(answer.json()["detail"])
        return Html(answer.text)


def page_app(api: ApiContext) -> FastAPI:
    """The page without the API's routes, which take longer to build than most tests to run."""
    app = FastAPI()
    app.state.api = api
    problems.install(app)
    install(app, api)
    return app


def administrator(fleet: Fleet) -> PageUser:
    return PageUser(page_app(api_context_of(fleet)))


def drawn(fleet: Fleet, path: str) -> Html:
    return administrator(fleet).read(path)
