"""Reads sources in tests, with short time limits."""

import time
from contextlib import suppress
from itertools import cycle

import numpy as np
import pytest
from camera_support import COLOURS
from PIL import Image
from support.servers.mqtt_client import eventually
from support.servers.programs import RTSP_SERVER, needs

from bitfleet.edge.camera.sources import choose, feed, folder, program, snapshot, stream
from bitfleet.edge.camera.sources.feed import Feed
from bitfleet.edge.settings.camera import CameraConfig


def be_impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (program, snapshot, stream):
        monkeypatch.setattr(module, "STALL_S", 1.5)
    monkeypatch.setattr(feed, "RETRY_S", (0.2,))
    monkeypatch.setattr(folder, "PAUSE_S", 0.05)


def reading(source: object = "auto", **settings: object):
    config = CameraConfig.parse({"source": str(source), "every_s": 0.05, "warm_up_s": 0.1, **settings})
    return Feed(choose.source_of(config), config.every_s).running()


def colour_of(frame: Image.Image | None) -> str:
    return list(COLOURS)[np.argmax(frame.getpixel((5, 5)))] if frame else ""


def sees(running: Feed, colour: str) -> None:
    eventually(lambda: colour_of(running.next_picture(0.1)) == colour and not running.problem, colour, 60)


def says(running: Feed, words: str) -> str:
    def problem() -> str:
        running.next_picture(0.05)
        return found if words in (found := running.problem) else ""

    return eventually(problem, words, 60)


def needs_rtsp() -> None:
    needs(RTSP_SERVER)


def endless(content_type: str, pieces: list[bytes], request) -> None:
    """Answer a request with these pieces, again and again."""
    with suppress(OSError):
        request.wfile.write(f"HTTP/1.0 200 OK\r\nContent-Type: {content_type}\r\n\r\n".encode())
        for piece in cycle(pieces):
            request.wfile.write(piece)
            time.sleep(0.02)
