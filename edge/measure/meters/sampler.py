"""The only process that may access this board's energy meters, started by systemd; `served` describes the protocol.

    python3 -m bitfleet.edge.measure.meters.sampler      serves the socket that it was started with (sd_listen_fds(3))

It only accepts meters that are wired to the board, never a setting that names a file or a network address.
"""

import json
import socket
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from socketserver import StreamRequestHandler, ThreadingMixIn, UnixStreamServer
from typing import Any, Final

from bitfleet.edge.measure.meters.base import Absent, MeterError
from bitfleet.edge.measure.meters.choose import CHIPS, DIRECT, Find, Host, boards, parse_meter

FIRST_SOCKET: Final = 3
"""File descriptor of the first socket from systemd."""
MAX_SPEC: Final = 200


class Sampler(ThreadingMixIn, UnixStreamServer):
    """Serves each client with its own meter."""

    daemon_threads = True

    def __init__(self, listener: socket.socket, host: Host = DIRECT) -> None:
        super().__init__(listener.getsockname(), Questions, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        self.host = host


class Questions(StreamRequestHandler):
    """Handles one client's connection."""

    server: Sampler

    def handle(self) -> None:
        """Answer until the client has no more requests, or an error occurred."""
        with suppress(ConnectionError):  # the client may be gone
            spec = self.rfile.readline(MAX_SPEC).decode("utf-8", "replace").strip()
            for answer in answers(spec, self.server.host):
                self.wfile.write(json.dumps(answer).encode() + b"\n")
                if not self.rfile.readline(MAX_SPEC):
                    return


def answers(spec: str, host: Host) -> Iterator[dict[str, Any]]:
    """Yield the meter's description, then its total for each request. An error ends the sequence."""
    try:
        with _find(spec, host)() as meter:
            yield asdict(meter.description)
            first = meter.read()
            while (now := meter.read()).holes == first.holes:
                yield {"total_mj": now.total_mj - first.total_mj}
            yield {"error": f"meter {spec}: was interrupted"}
    except (MeterError, ValueError) as error:
        yield {"error": str(error), "absent": isinstance(error, Absent)}


def _find(spec: str, host: Host) -> Find:
    own = boards(host)
    if spec in own:
        return own[spec]
    if not spec.startswith(tuple(f"{chip}:" for chip in CHIPS)):
        raise MeterError(f"meter {spec!r}: expected one of {', '.join([*own, *CHIPS])}")
    return parse_meter(spec, host)[0]


def main() -> None:
    with Sampler(socket.socket(fileno=FIRST_SOCKET)) as sampler:
        sampler.serve_forever()


if __name__ == "__main__":
    main()
