"""Replaces the agent with a newer one, between tasks or in safe mode.

The lifecycle moves from IDLE to UPDATING. The process then stops normally, and the launcher starts the new agent.
"""

import logging
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

from bitfleet.edge.agent.context import AgentContext
from bitfleet.edge.agent.updating.slots import BundleRejected
from bitfleet.edge.agent.updating.updater import Updater
from bitfleet.edge.connection.downloads import DownloadError
from bitfleet.edge.storage.lifecycle import Lifecycle
from bitfleet.protocol.wire.messages import AgentOffer

log = logging.getLogger(__name__)

RETRY_S: Final = 600.0
"""The delay before retrying a failed download."""


class AgentUpdate:
    """Handles offers of newer agents.

    Once `armed` is set, `stop` ends this agent and the launcher starts the new one.
    """

    def __init__(
        self, context: AgentContext, updater: Updater, stop: Callable[[], None], monotonic: Callable[[], float]
    ) -> None:
        self._context = context
        self._stop = stop
        self._monotonic = monotonic
        self._device = context.device.name
        self._updater = updater
        self._wanted: AgentOffer | None = None
        self._due_s = monotonic()
        self.armed = False

    def on_offer(self, offer: AgentOffer) -> None:
        """Remember the newest offer, unless that agent is already running or has failed on this device."""
        if self._updater.wants(offer):
            self._wanted, self._due_s = offer, self._monotonic()

    def on_contact(self) -> None:
        """End the trial of a new agent. It has reached the aggregator, so it can be replaced again."""
        slots = self._updater.slots
        if slots is not None and slots.on_trial:
            slots.prove()
            log.info("device %s: the new agent passed its trial and is kept", self._device)

    @property
    def ready(self) -> bool:
        """Whether an agent can be installed now. There is no free slot during a trial."""
        slots = self._updater.slots
        return (
            self._wanted is not None and self._monotonic() >= self._due_s and slots is not None and not slots.on_trial
        )

    def start(self) -> None:
        """Download and test the offered agent. The worker must be free, and the agent idle or in safe mode."""
        assert self._wanted is not None
        offer = self._wanted
        self._wanted = None
        log.info("device %s: downloading agent %s", self._device, offer.version)
        self._context.move(Lifecycle.UPDATING)
        self._context.worker.run(lambda: self._updater.install(offer), lambda future: self._on_installed(offer, future))

    def _on_installed(self, offer: AgentOffer, future: Future[None]) -> None:
        self._context.move(Lifecycle.IDLE)
        try:
            future.result()
        except DownloadError as error:
            self._wanted, self._due_s = self._wanted or offer, self._monotonic() + RETRY_S
            self._report_failure(error)
        except (BundleRejected, OSError) as error:
            self._report_failure(error)
            self._context.announce()
        else:
            log.info("device %s: switching to agent %s", self._device, offer.version)
            self.armed = True
            self._stop()

    def _report_failure(self, error: Exception) -> None:
        log.error("device %s: %s", self._device, error)
        self._context.reporter.note = str(error)
