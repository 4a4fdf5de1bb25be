"""Downloads a new model in the background, then tests, installs and measures it between tasks.

On most links the model download is the slowest part of a round. Only rounds that train just the classifier wait for it.
"""

import logging
import re
import time
from concurrent.futures import Future
from pathlib import Path
from typing import Final

from edge.camera import status
from edge.daemon.context import AgentContext, Models
from edge.inference.runtime import ModelSlot
from edge.inference.session import ModelRefused
from edge.measure.quick import measure_cost
from edge.meters.base import Meter
from edge.storage.journal import Evaluation
from edge.storage.lifecycle import Lifecycle
from protocol.wire.messages import Cost, ModelOffer

log = logging.getLogger(__name__)

REMEASURE_S: Final = 3600.0
"""How long a measurement is reused. New versions only change the weights, and measuring is slow on small boards."""


class ModelUpdate:
    """Downloads and installs offered models, one at a time."""

    def __init__(self, context: AgentContext, models: Models, meter: Meter) -> None:
        self._context, self._models, self._meter = context, models, meter
        self._offer: ModelOffer | None = None
        self._downloaded: tuple[ModelOffer, Path] | None = None
        self._measured: dict[tuple[str, str], tuple[float, Cost]] = {}

    def on_offer(self, offer: ModelOffer) -> None:
        self._offer = offer
        if status.write_pace(self._context.device.config.state_dir, offer.most_per_day):
            self._context.announce()

    def download(self) -> None:
        """Start downloading the offered model, unless another is being downloaded or waiting to be installed."""
        if self._offer is None or self._downloaded is not None or self._context.background.busy:
            return
        offer, self._offer = self._offer, None
        if offer.digest != self._models.runtime.digest:
            self._context.background.run(lambda: self.fetch(offer), lambda future: self._on_fetched(offer, future))

    @property
    def ready(self) -> bool:
        return self._downloaded is not None

    def start(self) -> None:
        """Install the downloaded model. The agent must be idle and the worker free."""
        assert self._downloaded is not None
        offer, file = self._downloaded
        self._context.move(Lifecycle.DOWNLOADING)
        self._context.worker.run(lambda: self.install(offer, file), lambda future: self._on_installed(offer, future))

    def fetch(self, offer: ModelOffer) -> Path:
        """Download the file of an offered model; earlier downloads are removed. Raises DownloadError."""
        self._models.downloads.forget_all_but({offer.digest})
        return self._models.downloads.fetch(offer.digest, offer.model_bytes)

    def install(self, offer: ModelOffer, file: Path) -> Cost:
        """Install the downloaded model and return the cost of one inference on this device.

        Raises ModelRefused or RemoteProtocolError if the model does not run or fails its self-test. The previous model
        then stays in use.
        """
        slot = ModelSlot(offer.digest.hex(), offer.version, offer.architecture, offer.precision)
        try:
            self._models.runtime.install(file.read_bytes(), slot)
        except MemoryError as error:
            raise ModelRefused(f"model version {slot.version}: not enough memory for its file") from error
        file.unlink()  # the runtime has its own copy
        network, now_s = (re.sub(r"classes=\d+", "", slot.architecture), slot.precision), time.monotonic()
        measured = self._measured.get(network)
        if measured is None or now_s - measured[0] >= REMEASURE_S:
            measured = self._measured[network] = now_s, measure_cost(self._models.runtime, self._meter)
        return measured[1]

    def _on_fetched(self, offer: ModelOffer, future: Future[Path]) -> None:
        try:
            self._downloaded = offer, future.result()
        except Exception as error:  # noqa: BLE001 (library errors too; the previous model stays in use)
            self._report_failure(offer, error)

    def _on_installed(self, offer: ModelOffer, future: Future[Cost]) -> None:
        self._downloaded = None  # not earlier, because the same model may be offered during installation
        try:
            cost = future.result()
        except Exception as error:  # noqa: BLE001 (as above)
            self._report_failure(offer, error)
            self._context.move(Lifecycle.IDLE)
            return
        device = self._context.device.name
        log.info("device %s: runs model version %d at %s: %s", device, offer.version, offer.precision, offer.reason)
        others = (known for known in self._context.journal.record.costs if known.precision != cost.precision)
        held_out = offer.held_out.hex()
        judgement = Evaluation(offer.digest.hex(), held_out, offer.held_out_bytes) if held_out else None
        self._context.move(Lifecycle.IDLE, costs=(*others, cost), judgement=judgement)
        self._context.announce()

    def _report_failure(self, offer: ModelOffer, error: Exception) -> None:
        log.error("device %s: model version %d not installed: %s", self._context.device.name, offer.version, error)
        self._context.reporter.note = str(error)
