"""The part `video` of scripts/bench/camera: what a still 1080p stream costs, compared with decoding all its frames.

Two processes read the same live stream at the same time. One is a camera's feed, from the connection to one picture a
second. The other only decodes. Each runs as `python -m bench.video KIND URL`, and prints its processor time.
"""

import json
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle, pairwise
from statistics import median
from typing import Final

import av
import numpy as np
from cameras.films import encoded
from evidence import Figure, at_most, measured
from PIL import Image

from bitfleet.edge.camera.sources.choose import source_of
from bitfleet.edge.camera.sources.feed import Feed
from bitfleet.edge.camera.sources.video import AWAKE_S
from bitfleet.edge.settings.camera import CameraConfig

SIZE = (1920, 1080)
RATE = 25
KEY_EVERY = 50
NOISE = 3.0
KILOBITS: Final = {"h264": 4096, "hevc": 2048}
"""With a key frame every two seconds, these are common settings of network cameras."""
WINDOWS = 5
WINDOW_S = 4.0


def figures(scene: Image.Image) -> Iterator[Figure]:
    still_HWC = np.asarray(scene.resize(SIZE, Image.Resampling.BICUBIC), np.float32)
    rng = np.random.default_rng(0)
    for codec, kilobits in KILOBITS.items():
        noisy = (still_HWC + NOISE * rng.standard_normal((*SIZE[::-1], 1), np.float32) for _ in range(2 * KEY_EVERY))
        pictures = (Image.fromarray(each.clip(0, 255).astype(np.uint8)) for each in noisy)
        ours_s, all_s = _race(encoded(pictures, codec, RATE, KEY_EVERY, f"bframes=0:bitrate={kilobits}"))
        ratios = [ours / every for ours, every in zip(ours_s, all_s, strict=True)]
        note = f"{median(ours_s) / WINDOW_S:.1%} of a core, against {median(all_s) / WINDOW_S:.1%}"
        yield measured(f"video.{codec}", median(ratios), "of decoding all", at_most(0.15), note, values=ratios)


@contextmanager
def streaming(packets: list[bytes]) -> Iterator[str]:
    """Serve a film in an endless loop, and yield its URL."""

    class Camera(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            began_s = time.monotonic()
            with suppress(OSError):
                self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: video/raw\r\n\r\n")
                for number, packet in enumerate(cycle(packets)):
                    time.sleep(max(0.0, began_s + number / RATE - time.monotonic()))
                    self.wfile.write(packet)

    with ThreadingHTTPServer(("127.0.0.1", 0), Camera) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def _race(packets: list[bytes]) -> list[list[float]]:
    with streaming(packets) as url:
        commands = ([sys.executable, "-P", "-m", __name__, kind, url] for kind in ("feed", "all"))
        readers = [subprocess.Popen(command, stdout=subprocess.PIPE) for command in commands]
        return [json.loads(reader.communicate()[0]) for reader in readers]


def _watch(url: str) -> None:
    with Feed(source_of(CameraConfig(url)), 1.0).running() as feed:
        while feed.next_picture(30) is not None:
            time.sleep(1.0)


def _decode_all(url: str) -> None:
    with av.open(url, container_options={"http_proxy": "none", "analyzeduration": "1000000"}) as opened:
        opened.streams.video[0].codec_context.thread_count = 1
        for _ in opened.decode(video=0):
            pass


def _read(kind: str, url: str) -> None:
    reader = threading.Thread(target=_watch if kind == "feed" else _decode_all, args=(url,), daemon=True)
    reader.start()
    time.sleep(2 * AWAKE_S)
    times_s = [time.process_time()]
    for _ in range(WINDOWS):
        time.sleep(WINDOW_S)
        times_s.append(time.process_time())
    if not reader.is_alive():
        sys.exit(f"the reader '{kind}' has stopped")
    print(json.dumps([after - before for before, after in pairwise(times_s)]))


if __name__ == "__main__":
    _read(*sys.argv[1:])
