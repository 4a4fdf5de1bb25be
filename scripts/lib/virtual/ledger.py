"""What virtual devices sent and received, as lines of JSON, to be compared with the aggregator's database."""

import io
import json
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

from bitfleet.protocol.wire.messages import Manifest, Offer, Receipt


class Ledger:
    """An event log with wall-clock times in seconds. Without a file, it stays in memory."""

    def __init__(self, file: TextIO | None = None) -> None:
        self._file = file or io.StringIO()

    def offered(self, device: str, offer: Offer) -> None:
        self._write("offer", device, offer.task, offer.round)

    def sent(self, device: str, manifest: Manifest) -> None:
        """Record that a device announced an upload, for the first time or again."""
        self._write("sent", device, manifest.task, manifest.round, manifest.digest.hex(), manifest.samples)

    def receipted(self, device: str, receipt: Receipt) -> None:
        outcome = (receipt.outcome.value, receipt.refusal, receipt.reason)
        self._write("receipt", device, receipt.task, receipt.round, receipt.digest.hex(), *outcome)

    def moved(self, device: str, how: str) -> None:
        """Record that a device vanished (`cut`, `silent`) or returned (`back`)."""
        self._write(how, device)

    def _write(self, *fields: Any) -> None:
        self._file.write(json.dumps([round(time.time(), 4), *fields]) + "\n")


@dataclass(frozen=True, slots=True)
class Event:
    """One line of a ledger. The methods of `Ledger` define the `fields`."""

    at_s: float
    kind: str
    device: str
    fields: tuple[Any, ...]


def read(paths: Iterable[Path]) -> list[Event]:
    """Read the events of several ledgers, sorted by time."""
    events = []
    for path in paths:
        for line in path.read_text(encoding="utf-8").splitlines():
            at_s, kind, device, *fields = json.loads(line)
            events.append(Event(at_s, kind, device, tuple(fields)))
    return sorted(events, key=lambda event: event.at_s)
