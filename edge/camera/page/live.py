"""The live pictures. They are remembered for a while, so that a tap labels the frame that was on the screen."""

import time
from collections import defaultdict
from math import ceil
from typing import Final, NamedTuple
from urllib.parse import quote

from bitfleet.edge.camera.full_size import at_full_size
from bitfleet.edge.camera.sampling import QUALITY, jpeg_of
from bitfleet.edge.camera.view import View
from bitfleet.edge.camera.watching import cut
from bitfleet.edge.camera.zoom import within
from bitfleet.edge.settings.camera import ALL, Region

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
