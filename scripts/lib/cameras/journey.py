"""A fleet of homes with cameras, which records everything that its aggregator receives."""

import json
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Any, Final, Self
from urllib.parse import urlsplit

from bitfleet.simulation.local.photo_fleet import PhotoFleet
from cameras.home import Home
from cameras.network_camera import NetworkCamera
from cameras.scenes import NOBODY, Scenes

JPEG: Final = b"\xff\xd8\xff\xe0\x00\x10JFIF"
SAMPLE: Final = slice(-200, -168)
"""A part of a JPEG that no other file contains."""


class Tap(ThreadingTCPServer):
    """Forwards connections to a port on loopback, and records what clients send."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Forward)
        self.port = self.server_address[1]
        self.target = 0
        self.recorded = list[bytearray]()
        self.answered = list[int]()
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    @property
    def forwarded_bytes(self) -> int:
        """In both directions."""
        return sum(map(len, self.recorded)) + sum(self.answered)

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class _Forward(BaseRequestHandler):
    server: Tap

    def handle(self) -> None:
        self.server.recorded.append(recorded := bytearray())
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.server.target)) as target:
            back = threading.Thread(target=_copy, args=(target, self.request, self._count), daemon=True)
            back.start()
            _copy(self.request, target, recorded.extend)
            back.join()

    def _count(self, data: bytes) -> None:
        self.server.answered.append(len(data))


def _copy(source: socket.socket, target: socket.socket, record: Callable[[bytes], None]) -> None:
    with suppress(OSError):
        while data := source.recv(1 << 16):
            record(data)
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


class Journey(PhotoFleet):
    """Devices reach the aggregator and its broker through taps."""

    def __init__(self, folder: Path, job: Mapping[str, Any]) -> None:
        self._stack = ExitStack()
        self._homes = list[Home]()
        self._http, self._mqtt = self._stack.enter_context(Tap()), self._stack.enter_context(Tap())
        super().__init__(folder, lambda _: None, job, {"advertise_broker": f"mqtt://127.0.0.1:{self._mqtt.port}"})

    def __enter__(self) -> Self:
        super().__enter__()
        endpoint = json.loads((self.state / "endpoint.json").read_text())
        self._http.target, self._mqtt.target = (urlsplit(endpoint[name]).port or 0 for name in ("http", "broker"))
        return self

    def __exit__(self, *details: object) -> None:
        with self._stack:
            super().__exit__(*details)

    def move_in(self, name: str, scenes: Scenes, source: str, **settings: Any) -> tuple[Home, NetworkCamera]:
        """Start an agent and a camera with an empty folder. `source` is `stream` or `snapshot`."""
        camera = self._stack.enter_context(NetworkCamera(empty := scenes.one(NOBODY, night=0)))
        table = {"source": getattr(camera, source), "every_s": 0.1, **settings}
        home = self.home(name, table, aggregator=self.join_with(name))
        home.show(camera, (NOBODY, empty))
        self.wait(home.waiting, f"{name} has the network and keeps a picture")
        return home, camera

    def home(self, name: str, camera: Mapping[str, Any], **settings: str) -> Home:
        self._homes.append(Home(self.children, self.folder, name, camera, **settings))
        return self._homes[-1]

    def join_with(self, name: str) -> str:
        """Start a home's agent, and return the aggregator's address."""
        data = self.folder / "pictures" / name
        aggregator = f"http://127.0.0.1:{self._http.port}"
        self.start_agent(name, data=str(data), aggregator=aggregator, camera={})
        return aggregator

    def leaks(self) -> list[str]:
        """Return the connections and files of the aggregator that contain a JPEG header, or part of a kept picture."""
        files = [file for home in self._homes for file in (*home.waiting(), *home.labelled())]
        samples = [JPEG, *(file.read_bytes()[SAMPLE] for file in files)]
        assert all(sum(map(len, tap.recorded)) for tap in (self._http, self._mqtt)), "the taps were bypassed"
        places: dict[str, Any] = {
            f"connection {number}": partial(bytes, recorded)
            for number, recorded in enumerate([*self._http.recorded, *self._mqtt.recorded])
        }
        places |= {str(file): file.read_bytes for file in self.state.rglob("*") if file.is_file()}
        return [name for name, read in places.items() if _contains(read, samples)]


def _contains(read: Any, samples: list[bytes]) -> bool:
    try:
        data = read()
    except FileNotFoundError:
        return False
    return any(sample in data for sample in samples)
