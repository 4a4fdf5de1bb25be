"""Keeps an error in one message, job or chore from ending the coordinator's thread."""

import logging
import threading
from collections.abc import Callable

from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.storage.databases.base import DatabaseTaken, is_disk_full
from bitfleet.aggregator.transport.mqtt.presence import FleetNameTaken

log = logging.getLogger("bitfleet.aggregator")


class ErrorGuard:
    """Logs errors. Only another aggregator with the same database or fleet name stops this one.

    Attributes:
        stopping: set when the thread should end.
        fatal: the error that has set it, if any.
    """

    def __init__(self, fleet: FleetContext, stopping: threading.Event) -> None:
        self._fleet = fleet
        self.stopping = stopping
        self.fatal: DatabaseTaken | FleetNameTaken | None = None

    def run(self, what: str, act: Callable[[], object]) -> None:
        try:
            act()
        except Exception as error:  # noqa: BLE001 (one bad message must not stop the fleet)
            self.report(what, error)

    def report(self, what: str, error: Exception) -> None:
        if isinstance(error, DatabaseTaken | FleetNameTaken):
            self.fatal = error  # this process's cached state may be outdated
            self.stopping.set()
        elif is_disk_full(error):
            where = self._fleet.blobs.folder if isinstance(error, OSError) else self._fleet.store.database
            log.error("%s: the disk of %s is full; free up space, accepted updates are safe", what, where)
        else:
            log.error("%s: %s", what, error, exc_info=error)
