"""A meter behind a socket: the agent may not access hardware, so another process reads it (`sampler`).

The protocol is line-based, and responses are JSON. The client's first line is a meter setting, and the response is the
meter's description. Each empty line after that returns the millijoules used so far. A response with `error` ends the
connection. The sampler keeps no state, so a lost connection is a hole.
"""

import json
import socket
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Self

from bitfleet.edge.measure.meters.base import Absent, Accuracy, Coverage, Description, MeterError, Passive, Reading
from bitfleet.edge.storage.permissions import how_to_get_access

ANSWER_S: Final = 5.0
"""Longer than any sensor takes for a reading."""
START_S: Final = 30.0
"""The first request starts the sampler, which takes a small board ten seconds while it boots."""


def _description_in(answer: dict[str, Any]) -> Description:
    """The description in the first answer. Raises KeyError or ValueError if it has none."""
    return Description(
        name=str(answer["name"]),
        accuracy=Accuracy(answer["accuracy"]),
        error_percent=float(answer["error_percent"]),
        rate_hz=float(answer["rate_hz"]),
        includes=str(answer["includes"]),
        coverage=Coverage(answer.get("coverage", Coverage.PART)),  # an older sampler says none of these
        averaging_s=float(answer.get("averaging_s", 0.0)),
        covers_gpu=bool(answer.get("covers_gpu")),
    )


class ServedMeter(Passive):
    """Reads the meter `spec` through the sampler at `path`. Raises MeterError, or Absent if there is no such meter."""

    def __init__(self, spec: str, path: Path) -> None:
        self._spec = spec
        self._path = path
        self._lock = threading.Lock()
        self._line: _Line | None = None
        self._before_mj = self._last_mj = 0.0
        self._holes = 0
        line = _Line(self._spec, self._path)
        self.description = line.description
        line.close()

    def __enter__(self) -> Self:
        """Start to count. Raises MeterError if the sampler does not respond."""
        self.read()
        return self

    def __exit__(self, *_: object) -> None:
        if self._line is not None:
            self._line.close()

    def read(self) -> Reading:
        with self._lock:
            if self._line is None:
                self._line = _Line(self._spec, self._path)
            try:
                self._last_mj = self._line.total_mj()
            except MeterError:
                self._line.close()
                self._line = None
                self._before_mj = self._before_mj + self._last_mj
                self._last_mj = 0.0
                self._holes = self._holes + 1
                raise
            return Reading(self._before_mj + self._last_mj, self._holes)


class _Line:
    def __init__(self, spec: str, path: Path) -> None:
        self._name = f"meter {spec} at {path}"
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(START_S)
        self._file = self._socket.makefile("rw", encoding="utf-8")
        try:
            self._socket.connect(str(path))
            self.description = self._ask(spec, _description_in)
            self._socket.settimeout(ANSWER_S)
        except OSError as error:
            self.close()
            remedy = f"; {how_to_get_access(path)}" if isinstance(error, PermissionError) else ""
            raise MeterError(f"{self._name}: {error.strerror or error}{remedy}") from error
        except MeterError:
            self.close()
            raise

    def total_mj(self) -> float:
        return self._ask("", lambda answer: float(answer["total_mj"]))

    def close(self) -> None:
        with suppress(OSError):  # closing flushes what could not be sent
            self._file.close()
        self._socket.close()

    def _ask(self, question: str, understood: Any) -> Any:
        try:
            self._file.write(f"{question}\n")
            self._file.flush()
            answer = json.loads(self._file.readline() or "{}")
            if "error" in answer:
                raise (Absent if answer.get("absent") else MeterError)(str(answer["error"]))
            return understood(answer)
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise MeterError(f"{self._name}: no response ({error!r})") from error
