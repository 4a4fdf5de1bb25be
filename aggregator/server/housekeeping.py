"""The coordinator's periodic chores, which belong to no job."""

import time
from collections.abc import Callable
from functools import partial
from typing import Final

from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.devices import telemetry_interval_s
from bitfleet.aggregator.members import rollout
from bitfleet.aggregator.server.error_guard import ErrorGuard
from bitfleet.aggregator.storage import audit, history
from bitfleet.aggregator.transport.mqtt.connection import Link
from bitfleet.common.memory import release_memory

INTERVAL_S: Final = 10.0
"""How often they run. Advancing a rollout of agents reads every device."""


class Housekeeping:
    """`resume` does a turn of a command that was interrupted, and returns whether there was one."""

    def __init__(self, fleet: FleetContext, link: Link, guard: ErrorGuard, resume: Callable[[], bool]) -> None:
        self._fleet = fleet
        self._link = link
        self._guard = guard
        self._resume = resume
        self._due_s = 0.0
        self._resume_at_s = 0.0
        self._thinned_on = -1.0
        """The day on which old history was last thinned."""

    def run_due_chores(self) -> bool:
        """Return whether an interrupted command may have more to do."""
        fleet = self._fleet
        if time.monotonic() >= self._resume_at_s:
            self._guard.run("an interrupted command", self._resume_command)
        if time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + INTERVAL_S
            self._guard.run("agent rollout", partial(rollout.advance, fleet))
            self._guard.run("the audit log", partial(audit.collect, fleet.blobs.folder.parent, fleet.store))
            self._guard.run("old history", self._thin_history)
            self._guard.run("the telemetry interval", self._set_telemetry_interval)
            release_memory()
        return not self._resume_at_s

    def _resume_command(self) -> None:
        self._resume_at_s = time.monotonic() + INTERVAL_S
        if self._resume():
            self._resume_at_s = 0.0

    def _thin_history(self) -> None:
        """Thin old history at startup and once a day."""
        day = self._fleet.clock() // history.DAY_S
        if day != self._thinned_on:
            with self._fleet.store.transaction() as session:
                history.thin(session, self._fleet.clock())
            self._thinned_on = day

    def _set_telemetry_interval(self) -> None:
        with self._fleet.store.reading() as session:
            self._fleet.presence.interval_s = telemetry_interval_s(session)
        self._link.set_telemetry_interval(self._fleet.presence.interval_s)
