"""A request from the page, and the URLs of pictures."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import quote, unquote

from PIL import Image

from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.camera.camera import Camera
from bitfleet.edge.camera.confirmation import Confirmation
from bitfleet.edge.camera.library import Picture
from bitfleet.edge.camera.page.live import LIVE, LiveFrames, live_path
from bitfleet.edge.camera.sampling import jpeg_of
from bitfleet.edge.camera.watching import SIDE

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
