"""A request from the page, and the pictures that it can name by their URLs."""

import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from math import ceil
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from PIL import Image

from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.camera.camera import Camera
from bitfleet.edge.camera.changes import within
from bitfleet.edge.camera.editing import Confirmation
from bitfleet.edge.camera.frames import at_full_size, jpeg_of
from bitfleet.edge.camera.library import Picture
from bitfleet.edge.camera.view import View
from bitfleet.edge.camera.watching import QUALITY, SIDE, cut
from bitfleet.edge.settings.camera import ALL, Region

# --- The live pictures ---
# They are remembered for a while, so that a tap labels the frame that was on the screen.

LIVE: Final = "live"
LIVE_SIDE: Final = 800
REMEMBERED_BYTES: Final = 3_000_000
"""For each camera. A region takes about 20 kB, so this lasts over a minute for two browsers and one region."""
MAX_FRAMES: Final = 150
"""Blank frames take no bytes."""
MAX_ID: Final = 40


class Shown(NamedTuple):
    """A frame that a browser has loaded: when, and each region as the library would store it."""

    at: float
    jpegs: dict[Region, bytes]


def live_path(camera: str) -> str:
    return f"{LIVE}/{quote(camera, safe='')}.jpg" if camera else LIVE


class LiveFrames:
    """A browser makes up an ID for each frame that it loads, and names the frame by that ID later."""

    def __init__(self) -> None:
        self._shown = defaultdict[str, dict[str, Shown]](dict)

    def show(self, view: View, frame_id: str) -> bytes | None:
        """Return the newest frame as a JPEG, if there is one."""
        seen = view.watcher.last_seen
        if seen is None:
            return None
        frame = at_full_size(seen.frame)
        if 0 < len(frame_id) <= MAX_ID:
            regions = [] if seen.is_blank else [each.region for each in view.watcher.regions.values()]
            boxes = {region: within(region.box, seen.focus.get(region, ALL)) for region in regions}
            jpegs = {region: jpeg_of(cut(frame, box), QUALITY) for region, box in boxes.items()}
            self._remember(view.name, frame_id, Shown(time.time(), jpegs))
        return jpeg_of(frame.reduce(ceil(max(frame.size) / LIVE_SIDE)))

    def get(self, camera: str, frame_id: str) -> Shown | None:
        return self._shown[camera].get(frame_id)

    def _remember(self, camera: str, frame_id: str, shown: Shown) -> None:
        frames = self._shown[camera]
        frames[frame_id] = shown
        while len(frames) > MAX_FRAMES or _size_bytes(frames) > REMEMBERED_BYTES:
            del frames[next(iter(frames))]


def _size_bytes(frames: dict[str, Shown]) -> int:
    return sum(len(jpeg) for shown in frames.values() for jpeg in shown.jpegs.values())


# --- Requests ---

Json = dict[str, Any]

PICTURES: Final = "pictures/"
VISITS: Final = "visits/"


@dataclass(frozen=True)
class Request:
    """An authorized request. `signed` turns a path into a URL that works for as long as the request's key does."""

    camera: Camera
    frames: LiveFrames
    body: Json
    signed: Callable[[str], str]

    def url_of(self, picture: Picture) -> str:
        return self.signed(path_of(picture.name))

    def text(self, key: str, default: str | None = None) -> str:
        if not isinstance(value := self.body.get(key, default), str):
            raise ValueError(f"{key}: expected text")  # noqa: TRY004 (like any other invalid value)
        return value

    def number(self, key: str, default: str | None = None) -> int:
        if not (text := self.text(key, default)).isdecimal() or len(text) > 18:
            raise ValueError(f"{key}: expected a number, as text")
        return int(text)

    @property
    def question(self) -> str:
        """The question that the page shows, or else that of the first region."""
        (first, _), *_ = self.camera.choices.regions.values()
        return self.text("question", first.question)

    @property
    def confirmation(self) -> Confirmation:
        return Confirmation(self.text("confirmed", ""))

    def pictures(self) -> list[str]:
        """Return the names of the pictures that the body lists by their URLs."""
        urls = self.body.get("pictures")
        if not isinstance(urls, list) or not urls or not all(isinstance(url, str) for url in urls):
            raise ValueError("pictures: expected a list of URLs")
        return list(map(name_in, urls))


def path_of(name: str) -> str:
    return PICTURES + quote(name, errors="surrogateescape")


def name_in(url: str) -> str:
    return unquote(url.partition("?")[0].removeprefix(PICTURES), errors="surrogateescape")


def is_picture(path: str) -> bool:
    return path == LIVE or path.startswith((f"{LIVE}/", PICTURES, VISITS))


def jpeg_at(camera: Camera, frames: LiveFrames, path: str, frame_id: str) -> bytes | None:
    """Return the picture at a path that was signed; None if it is gone. Raises OSError or DataError."""
    if path.startswith(LIVE):
        view = next((view for name, view in camera.views.items() if live_path(name) == path), None)
        return frames.show(view, frame_id) if view else None
    if path.startswith(VISITS):
        visit = camera.visits.get(int(path.removeprefix(VISITS)))
        return camera.visits.picture(visit) if visit else None
    library = camera.learner.library
    if (picture := next(iter(library.follow([name_in(path)])), None)) is None:
        return None
    if picture.number:
        return (library.folder / picture.name).read_bytes()
    return jpeg_of(Image.fromarray(read_picture(library.folder / picture.name, (3, SIDE, SIDE)).transpose(1, 2, 0)))
