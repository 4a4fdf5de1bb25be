"""A request from the page, and the URLs of pictures."""

from collections.abc import Callable
from dataclasses import dataclass
from io import BytesIO
from math import ceil
from typing import Any, Final
from urllib.parse import quote, unquote

from PIL import Image

from edge.camera._full_size import at_full_size
from edge.camera.camera import Camera
from edge.camera.library import Picture
from edge.camera.watching import SIDE
from edge.data.picture_file import read_picture

Json = dict[str, Any]

LIVE: Final = "live"
PICTURES: Final = "pictures/"
VISITS: Final = "visits/"
LIVE_SIDE: Final = 800


@dataclass(frozen=True)
class Request:
    """An authorized request. `signed` turns a path into a URL that works for as long as the request's key does."""

    camera: Camera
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

    def pictures(self) -> list[str]:
        """Return the names of the pictures that the body lists by their URLs."""
        urls = self.body.get("pictures")
        if not isinstance(urls, list) or not all(isinstance(url, str) for url in urls):
            raise ValueError("pictures: expected a list of URLs")
        return [_name_in(url.partition("?")[0]) for url in urls]


def path_of(name: str) -> str:
    return PICTURES + quote(name, errors="surrogateescape")


def live_path(camera: str) -> str:
    return f"{LIVE}/{quote(camera, safe='')}.jpg" if camera else LIVE


def _name_in(path: str) -> str:
    return unquote(path.removeprefix(PICTURES), errors="surrogateescape")


def is_picture(path: str) -> bool:
    return path == LIVE or path.startswith((f"{LIVE}/", PICTURES, VISITS))


def jpeg_at(camera: Camera, path: str) -> bytes | None:
    """Return the picture at a path that was signed; None if it is gone. Raises OSError or DataError."""
    if path.startswith(LIVE):
        frame = next((view.frame for name, view in camera.views.items() if live_path(name) == path), None)
        if frame is None:
            return None
        frame = at_full_size(frame)
        return jpeg_of(frame.reduce(ceil(max(frame.size) / LIVE_SIDE)))
    if path.startswith(VISITS):
        visit = camera.visits.get(int(path.removeprefix(VISITS)))
        return camera.visits.picture(visit) if visit else None
    library = camera.learner.library
    if (picture := library.get(_name_in(path))) is None:
        return None
    if picture.number:
        return (library.folder / picture.name).read_bytes()
    return jpeg_of(Image.fromarray(read_picture(library.folder / picture.name, (3, SIDE, SIDE)).transpose(1, 2, 0)))


def jpeg_of(picture: Image.Image, quality: int = 75) -> bytes:
    data = BytesIO()
    picture.save(data, "JPEG", quality=quality)
    return data.getvalue()
