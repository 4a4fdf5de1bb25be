"""What the page can ask for. Each route takes the request's JSON, and returns JSON or raises ValueError."""

import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from io import BytesIO
from math import ceil
from typing import Any, Final
from urllib.parse import quote, unquote

from PIL import Image

from edge.camera.camera import Camera
from edge.camera.library import Picture
from edge.camera.page import views
from edge.camera.page.rows import Row, rows_of
from edge.camera.watching import SIDE
from edge.data.picture_file import read_picture
from protocol.cli.text import plural, printable
from protocol.cli.urls import without_login

Json = dict[str, Any]

LIVE: Final = "live"
PICTURES: Final = "pictures/"
LIVE_SIDE: Final = 800
MAX_CLASSES_SHOWN: Final = 40
"""The fleet may know hundreds of classes. The others can be typed."""


@dataclass(frozen=True)
class Request:
    """An authorized request. `signed` turns a path into a URL that works for as long as the request's key does."""

    camera: Camera
    body: Json
    signed: Callable[[str], str]

    def url_of(self, picture: Picture) -> str:
        return self.signed(PICTURES + quote(picture.name, errors="surrogateescape"))

    def text(self, key: str) -> str:
        if not isinstance(value := self.body.get(key), str):
            raise ValueError(f"{key}: expected text")  # noqa: TRY004 (like any other invalid value)
        return value

    def pictures(self) -> list[str]:
        """Return the names of the pictures that the body lists by their URLs."""
        urls = self.body.get("pictures")
        if not isinstance(urls, list) or not all(isinstance(url, str) for url in urls):
            raise ValueError("pictures: expected a list of URLs")
        return [name_in(url.partition("?")[0]) for url in urls]


def name_in(path: str) -> str:
    return unquote(path.removeprefix(PICTURES), errors="surrogateescape")


def now(request: Request) -> Json:
    camera, config = request.camera, request.camera.choices.config
    states, learner, home_assistant = camera.states, camera.learner, camera.home_assistant
    classes = list(dict.fromkeys([*(name for name, _ in _labels(camera).most_common()), *learner.classes]))
    return {
        "device": camera.device,
        "live": request.signed(LIVE) if camera.frame is not None else "",
        "regions": [
            {"region": name, "box": box} | (states[name].as_json() if name in states else {})
            for name, box in config.region.items()
        ],
        "problems": camera.problems,
        "waiting": len(learner.library.waiting()),
        "classes": sorted(map(printable, classes[:MAX_CLASSES_SHOWN]), key=str.casefold),
        "review": learner.knowledge.number,
        "mqtt": without_login(config.mqtt),
        "connected": home_assistant is not None and home_assistant.is_connected,
    }


def _labels(camera: Camera) -> Counter[str]:
    titles, names = Counter[str](), camera.learner.names
    for label, count in Counter(each.label for each in camera.learner.library.labelled()).items():
        titles[names.title(label)] += count
    return titles


def rows(request: Request) -> Json:
    learner = request.camera.learner
    return {"html": views.waiting_rows(rows_of(learner, learner.library.waiting()), request.url_of)}


def accuracy(request: Request) -> Json:
    learner = request.camera.learner
    review, before = learner.knowledge.review, learner.history.last_week(time.time())
    return {"html": views.accuracy(review, before, _labels(request.camera), request.url_of)}


def label(request: Request) -> Json:
    """Label pictures, and return the requests that undo it."""
    library, names, name = request.camera.learner.library, request.pictures(), request.text("name")
    before = {each.name: each.label for each in filter(None, map(library.get, names))}
    moved = library.label(names, name)
    undo: dict[str, list[str]] = {}
    for old, new in moved.items():
        undo.setdefault(before.get(old, ""), []).append(PICTURES + quote(new, errors="surrogateescape"))
    done = f"Labelled {plural(len(moved), 'picture')} as {name.strip()}." if name else "Undone."
    message = done + _gone(len(names) - len(moved))
    return {"message": message, "undo": [{"name": old, "pictures": urls} for old, urls in undo.items()]}


def delete(request: Request) -> Json:
    names = request.pictures()
    deleted = request.camera.learner.library.delete(names)
    return {"message": f"Deleted {plural(deleted, 'picture')}.{_gone(len(names) - deleted)}"}


def _gone(count: int) -> str:
    return f" Skipped {plural(count, 'picture')} that had been labelled or deleted elsewhere." if count else ""


def keep(request: Request) -> Json:
    kept = request.camera.keep_now()
    if not kept:
        raise ValueError("There is no picture to keep yet.")
    return {"html": views.waiting_rows([Row([picture]) for picture in kept], request.url_of)}


def set_regions(request: Request) -> Json:
    request.camera.choices.choose("region", request.body.get("regions"))
    return {"message": "Regions saved."}


def set_broker(request: Request) -> Json:
    url = request.text("url").strip()
    request.camera.choices.choose("mqtt", url if "://" in url or not url else f"mqtt://{url}")
    return {"message": "Broker saved." if url else "Broker removed."}


ROUTES: Final[Mapping[tuple[str, str], Callable[[Request], Json]]] = {
    ("GET", "now"): now,
    ("GET", "rows"): rows,
    ("GET", "accuracy"): accuracy,
    ("POST", "label"): label,
    ("POST", "delete"): delete,
    ("POST", "keep"): keep,
    ("POST", "regions"): set_regions,
    ("POST", "broker"): set_broker,
}


def jpeg_at(camera: Camera, path: str) -> bytes | None:
    """Return the live picture or a stored one; None if there is none. Raises OSError or DataError."""
    if path == LIVE:
        frame = camera.frame
        return _jpeg(frame.reduce(ceil(max(frame.size) / LIVE_SIDE))) if frame else None
    library = camera.learner.library
    if (picture := library.get(name_in(path))) is None:
        return None
    if picture.number:
        return (library.folder / picture.name).read_bytes()
    return _jpeg(Image.fromarray(read_picture(library.folder / picture.name, (3, SIDE, SIDE)).transpose(1, 2, 0)))


def _jpeg(picture: Image.Image) -> bytes:
    data = BytesIO()
    picture.save(data, "JPEG")
    return data.getvalue()
