"""Downloads a new model in the background, then tests, installs and measures it between tasks.

Only a patch is fetched if the device has a similar model. Only rounds that train just the classifier wait for a model.
"""

import logging
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from bitfleet.edge.agent import policy
from bitfleet.edge.agent.backends import Backends
from bitfleet.edge.agent.context import AgentContext, Models
from bitfleet.edge.agent.policy import Energy, Installed, Payment
from bitfleet.edge.camera import status
from bitfleet.edge.inference.runtime import ModelSlot, model_path
from bitfleet.edge.inference.session import PERSONAL_SUFFIX, ModelRefused, PersonalClassifier
from bitfleet.edge.storage.journal import Evaluation, Lifecycle
from bitfleet.edge.system.credit import has_surplus
from bitfleet.protocol import networks
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.model.rungs import with_pixels
from bitfleet.protocol.wire.messages import Cost, ModelOffer

log = logging.getLogger(__name__)

RETRY_S: Final = 30.0
REMEASURE_S: Final = 3600.0
"""The pause after a failed download doubles from the first to the second."""
VERIFY_S: Final = 60.0
"""How often the installed file is hashed. Tasks check it too, before they read it."""

Adapt = Callable[[ModelOffer, Path | bytes], PersonalClassifier | None]
"""Returns the device's own classifier for an offered file."""


class ModelUpdate:
    """Downloads and installs offered models, one at a time."""

    def __init__(self, context: AgentContext, models: Models, backends: Backends) -> None:
        self._context = context
        self._models = models
        self._backends = backends
        self._newest: ModelOffer | None = None
        self._offer: ModelOffer | None = None
        self._downloaded: tuple[ModelOffer, Path | bytes] | None = None
        self.is_measuring = False
        """Whether a model is being installed or timed, which other work would disturb."""
        self.payment = Payment.LEARNING
        """That of the newest download, which also pays for the model's installation and evaluation."""
        self.is_fetching = False
        self._due_s = 0.0
        self._pause_s = RETRY_S
        self._verify_at_s = time.monotonic()

    def on_offer(self, offer: ModelOffer) -> None:
        self._newest = offer
        self._offer = offer
        self._due_s = 0.0
        self._pause_s = RETRY_S
        self._context.journal.note(backend=offer.backend)
        if status.write_pace(self._context.device.config.state_dir, offer.most_per_day):
            self._context.announce()

    def download(self, energy: Energy) -> None:
        """Start downloading the offered model, unless another is being downloaded or waiting to be installed."""
        if self._offer is None or self._downloaded is not None or self._context.fetcher.busy:
            return
        if time.monotonic() < self._due_s:
            return
        offer = self._offer
        if offer.digest == self._models.runtime.digest:
            self._offer = None
            return
        record = self._context.journal.record
        slot = self._models.runtime.current
        installed = Installed(slot.version, slot.precision) if slot else None
        paid_from = policy.payment_for_model(offer, installed, self._known_costs(offer), record.labelled_in)
        if policy.can_pay(paid_from, energy):
            self._offer = None
            self.payment = paid_from
            self.is_fetching = True
            self._context.fetcher.run(lambda: self.fetch(offer), lambda future: self._on_fetched(offer, future))

    def follow_pin(self) -> None:
        """Pin or release the running model, or drop a download that a pin has overtaken. The worker must be free."""
        offer = self._newest
        if offer is None:
            return
        if self._downloaded is not None and self._downloaded[0].digest == offer.digest:
            self._downloaded = offer, self._downloaded[1]
        elif offer.is_pinned:
            self._downloaded = None
        runtime = self._models.runtime
        if offer.digest != runtime.digest or offer.is_pinned == runtime.is_pinned:
            return
        if not offer.is_pinned:  # first, so that a kill cannot leave it released, but never adapted
            self._evaluate_again()
        runtime.set_pinned(is_pinned=offer.is_pinned)
        state = "is pinned to" if offer.is_pinned else "is no longer pinned to"
        log.info("device %s: %s model version %d", self._context.device.name, state, offer.version)
        self._context.announce()

    def _evaluate_again(self) -> None:
        if judgement := self._context.journal.record.judgement:
            self._context.journal.change(judgement=replace(judgement, answers=None))

    def verify_if_due(self) -> None:
        if time.monotonic() >= self._verify_at_s:
            self.verify()

    def verify(self) -> None:
        """Check the installed files. If the model is damaged, the new birth makes the aggregator offer it again."""
        self._verify_at_s = time.monotonic() + VERIFY_S
        if note := self._models.runtime.drop_damaged():
            log.warning("device %s: %s", self._context.device.name, note)
            self._context.announce()
        elif self._models.runtime.is_pinned:
            self._models.runtime.repair_pinned_classifier()
        else:
            self._verify_own_classifier()

    def _verify_own_classifier(self) -> None:
        """Replace a damaged one by the common classifier, until the next evaluation has learned it again."""
        runtime = self._models.runtime
        path = model_path(self._models.folder, runtime.digest.hex()).with_suffix(PERSONAL_SUFFIX)
        if not path.exists() or PersonalClassifier.read(path) is not None:
            return
        note = f"classifier {path}: damaged; learning it again"
        log.warning("device %s: %s", self._context.device.name, note)
        self._context.reporter.note = note
        if judgement := self._context.journal.record.judgement:
            self._context.journal.note(judgement=replace(judgement, answers=None))
        with suppress(OSError):  # the classifier's file is gone even if the disk is full
            runtime.personalize(None)
        self._context.announce()

    @property
    def ready(self) -> bool:
        return self._downloaded is not None

    def start(self, energy: Energy, adapt: Adapt) -> None:
        """Install the downloaded model. The agent must be idle and the worker free."""
        assert self._downloaded is not None
        offer, file = self._downloaded
        self._context.move(Lifecycle.DOWNLOADING)
        self.is_measuring = True
        costs = {cost.precision: cost for cost in self._known_costs(offer)}
        is_due = has_surplus(energy.credit) or not self._backends.are_of_this_machine
        known = None if is_due else costs.get(offer.precision)
        install = partial(self._install_and_time, offer, file, known, adapt)
        self._context.worker.run(install, partial(self._on_installed, offer))

    def _changes_network(self, offer: ModelOffer) -> bool:
        slot = self._models.runtime.current
        return slot is not None and slot.architecture.partition(":")[0] != offer.architecture.partition(":")[0]

    def _known_costs(self, offer: ModelOffer) -> tuple[Cost, ...]:
        """The rungs of another network may have the same names, but their costs do not apply."""
        return () if self._changes_network(offer) else self._context.journal.record.costs

    def _install_and_time(self, offer: ModelOffer, file: Path | bytes, known: Cost | None, adapt: Adapt) -> None:
        if self._changes_network(offer):  # first, so that a kill cannot leave the old costs with the new model
            self._backends.forget()
        self.install(offer, file, known, adapt(offer, file))

    @property
    def is_comparison_due(self) -> bool:
        return self._backends.is_due

    def compare(self) -> None:
        """Repeat the timings that are due. The worker must be free."""
        self.is_measuring = True
        self._context.worker.run(partial(self._backends.measure, self._models.downloads.stop), self._on_compared)

    def _on_compared(self, future: Future[None]) -> None:
        self.is_measuring = False
        future.result()
        self._backends.apply()
        self._context.announce()

    def follow_backend(self) -> None:
        """Act on the aggregator's choice, or on a provider's failure. The worker must be free."""
        if self._backends.apply():
            self._context.announce()

    def fetch(self, offer: ModelOffer) -> Path | bytes:
        """Patch the current model or another file or, failing that, download the whole file. Raises DownloadError."""
        downloads = self._models.downloads
        current = self._models.runtime.current
        downloads.forget_all_but({offer.digest})
        if current is not None and current.precision == offer.precision and not self._changes_network(offer):
            base = model_path(self._models.folder, current.digest)
            if (data := downloads.patched(offer.digest, offer.model_bytes, base)) is not None:
                return data
        if offer.held_out:  # only a solved classifier has a backbone that other files share
            return downloads.fetch_weights(offer.digest, offer.model_bytes)
        return downloads.fetch(offer.digest, offer.model_bytes)

    def install(
        self, offer: ModelOffer, file: Path | bytes, known: Cost | None = None, own: PersonalClassifier | None = None
    ) -> Cost | None:
        """Install the downloaded model and return the cost of one inference, which is measured unless it is `known`.

        Raises ModelRefused or RemoteProtocolError if the model does not run or fails its self-test. The previous model
        then stays in use.
        """
        slot = ModelSlot(offer.digest.hex(), offer.version, offer.architecture, offer.precision, offer.is_pinned)
        if known is None:
            self._backends.time_before_leaving_for(slot, self._models.downloads.stop)
        try:
            self._models.runtime.install(file if isinstance(file, bytes) else file.read_bytes(), slot, own)
        except MemoryError as error:
            raise ModelRefused(f"model version {slot.version}: not enough memory for its file") from error
        if isinstance(file, Path) and offer.held_out:
            self._models.runtime.keep_spare(file)
        elif isinstance(file, Path):  # the next version of a trained model shares nothing with it
            file.unlink()
        if known is None or self._backends.choice.provider != CPU:  # an accelerator needs an engine for new layers
            self._backends.measure(self._models.downloads.stop)
        return known or self._backends.cost_at(slot.precision)

    def _on_fetched(self, offer: ModelOffer, future: Future[Path | bytes]) -> None:
        self.is_fetching = False
        try:
            self._downloaded = offer, future.result()
        except Exception as error:  # noqa: BLE001 (library errors too; the previous model stays in use)
            self._report_failure(offer, error)
            self._retry(offer)

    def _retry(self, offer: ModelOffer) -> None:
        if self._offer is None and offer == self._newest:
            self._offer = offer
            self._due_s = time.monotonic() + self._pause_s
            self._pause_s = min(2 * self._pause_s, REMEASURE_S)

    def _on_installed(self, offer: ModelOffer, future: Future[None]) -> None:
        self.is_measuring = False
        self._downloaded = None  # not earlier, because the same model may be offered during installation
        try:
            future.result()
        except Exception as error:  # noqa: BLE001 (as above)
            self._report_failure(offer, error)
            if isinstance(error, OSError):
                self._retry(offer)
            self._context.move(Lifecycle.IDLE)
            return
        device = self._context.device.name
        rung = with_pixels(offer.precision, networks.parse(offer.architecture))
        log.info("device %s: runs model version %d at %s: %s", device, offer.version, rung, offer.reason)
        held_out = offer.held_out.hex()
        judgement = Evaluation(offer.digest.hex(), held_out, offer.held_out_bytes) if held_out else None
        self._context.move(
            Lifecycle.IDLE,
            judgement=judgement,
            fleet_pictures=offer.pictures,
            labels_held_back=offer.labels_held_back,
        )
        self._backends.apply()
        self._context.announce()

    def _report_failure(self, offer: ModelOffer, error: Exception) -> None:
        log.error("device %s: model version %d not installed: %s", self._context.device.name, offer.version, error)
        self._context.reporter.note = str(error)
