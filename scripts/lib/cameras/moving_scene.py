"""A 720p scene that never rests, as snapshots and as H.264. Both are encoded beforehand, so serving them is cheap."""

import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from PIL import Image

from cameras.films import encoded
from cameras.network_camera import NetworkCamera
from cameras.scenes import jpeg

WIDTH: Final = 1280
HEIGHT: Final = 720
RATE: Final = 15
"""Frames a second, as `rtsp_server.py` sends them."""
SHOT_FRAMES: Final = 2 * RATE
"""Each picture is shown this long, and begins with a key frame."""
PAN_PIXELS: Final = 8


def _shot(file: Path) -> Iterator[Image.Image]:
    """Pan across a picture."""
    with Image.open(file) as picture:
        wide = picture.convert("RGB").resize((WIDTH + SHOT_FRAMES * PAN_PIXELS, HEIGHT))
    for left in range(0, SHOT_FRAMES * PAN_PIXELS, PAN_PIXELS):
        yield wide.crop((left, 0, left + WIDTH, HEIGHT))


def write_film(folder: Path, pictures: Sequence[Path]) -> Path:
    """Write a film for `rtsp_camera`."""
    for shot, file in enumerate(pictures):
        place = folder / f"{shot:03}"
        place.mkdir(parents=True)
        for number, packet in enumerate(encoded(_shot(file), "h264", RATE, SHOT_FRAMES)):
            (place / f"{number:03}.h264").write_bytes(packet)
    return folder


class MovingCamera(NetworkCamera):
    """Serves the scene as snapshots."""

    def __init__(self, pictures: Sequence[Path]) -> None:
        super().__init__(Image.new("RGB", (WIDTH, HEIGHT)))
        self._film = [jpeg(frame) for file in pictures for frame in _shot(file)]

    @property
    def data(self) -> bytes:
        return self._film[int(time.monotonic() * RATE) % len(self._film)]
