"""Tiny generated pictures, and the folders in which devices keep them."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from io import BytesIO
from os import utime
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image

KINDS = ("ant", "bee", "cat", "dog", "elk", "gnu", "left", "right")
"""What pictures can show. These are also the names of the devices' class folders."""
PIXELS = 16
DAYS = 8
"""The days on which pictures were taken. The agent holds back whole days."""
BLURRED_EVERY = 7
"""Some pictures show nothing, since a fleet that is always right does not train."""
TAKEN_AT = 1.7e9


class Picture(NamedTuple):
    device: str
    kind: str
    number: int
    shows: str = ""
    """The kind that it really shows, if it has a wrong label."""

    @property
    def is_clear(self) -> bool:
        return not self.shows and self.number % BLURRED_EVERY != BLURRED_EVERY - 1

    @property
    def path(self) -> Path:
        return Path(self.kind, f"2024-03-{1 + self.number % DAYS:02}_12-00-00_{self.number}.png")


@cache
def pixels_of(picture: Picture) -> np.ndarray:
    """Return uint8[H, W]: the coarse pattern of the picture's kind, with noise of its own."""
    pattern_HW = np.kron(_pattern_of(picture.shows or picture.kind), np.ones((PIXELS // 4, PIXELS // 4)))
    noise_HW = np.random.default_rng(list(repr(picture[:3]).encode())).normal(0, 25, pattern_HW.shape)
    is_visible = picture.is_clear or bool(picture.shows)
    return np.clip(128 + is_visible * pattern_HW + noise_HW, 0, 255).astype(np.uint8)


def _pattern_of(kind: str) -> np.ndarray:
    """The mirror keeps `gnu` and `left` apart, but turns `left` into `right`."""
    if kind == "gnu":
        return np.outer([70, -70, 70, -70], np.ones(4))
    if kind in {"left", "right"}:
        left = np.array([[-70, -70, -70, -70], [-70, -70, -70, -70], [70, 70, 70, 0], [70, 70, 70, 0]])
        return left if kind == "left" else left[:, ::-1]
    return np.random.default_rng(KINDS.index(kind)).choice([-70, 70], (4, 4))


def batch_of(pictures: Iterable[Picture], pixels: int) -> np.ndarray:
    """Return uint8[N, 1, H, W] for a model whose input has this width."""
    return np.stack([_resized(picture, pixels) for picture in pictures])[:, None]


@cache
def _resized(picture: Picture, pixels: int) -> np.ndarray:
    return np.asarray(Image.fromarray(pixels_of(picture)).resize((pixels, pixels), Image.Resampling.BILINEAR))


class Folder:
    """A device's picture folder. It is only brought up to date when the agent's code is about to read it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.path.mkdir(parents=True)
        self._pictures = frozenset[Picture]()

    def show(self, pictures: frozenset[Picture]) -> Path:
        for picture in self._pictures - pictures:
            self._remove(self.path / picture.path)
        for picture in pictures - self._pictures:
            file = self.path / picture.path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(_encoded(picture))
            utime(file, (TAKEN_AT, TAKEN_AT))
        self._pictures = pictures
        return self.path

    @contextmanager
    def with_leftover(self, leftover: str) -> Iterator[None]:
        name, content = LEFTOVER_FILES[leftover]
        file = self.path / name
        file.parent.mkdir()
        file.write_bytes(content)
        yield
        self._remove(file)

    @contextmanager
    def unmounted(self) -> Iterator[None]:
        share = self.path.rename(self.path.with_name("share"))
        self.path.mkdir()
        yield
        share.replace(self.path)

    def _remove(self, file: Path) -> None:
        file.unlink()
        if not any(file.parent.iterdir()):
            file.parent.rmdir()


@cache
def _encoded(picture: Picture) -> bytes:
    file = BytesIO()
    Image.fromarray(pixels_of(picture)).save(file, "PNG")
    return file.getvalue()


LEFTOVER_FILES = {
    "but-unlabelled": ("unlabelled/1.png", _encoded(Picture("", KINDS[0], 0))),
    "but-damaged": (f"{KINDS[0]}/1.png", b"no picture"),
}
"""What may stay in a folder when its labelled pictures are deleted."""
