"""Adapts the installed model to the device's pictures and evaluates it on them, in the background (BF-133, BF-280).

Each picture is classified by a classifier solved without its label (`protocol.classifier.held_out`). Features are
cached: a device that runs the precision of the feature sums already has them, and other devices compute them once. Any
other work takes priority and stops the trainer. Evaluation resumes later from the cached features.
"""

import logging
import threading
import time
from collections.abc import Callable, Collection
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from bitfleet.common.number_formats import plural
from bitfleet.datasets.site_pictures import Sample
from bitfleet.edge.agent.context import AgentContext, Models, Work
from bitfleet.edge.agent.local_update import compute
from bitfleet.edge.agent.memory_plan import transient_folder
from bitfleet.edge.connection.downloads import DownloadError
from bitfleet.edge.inference.runtime import carry_over, keep_unchanged, model_path
from bitfleet.edge.inference.session import PersonalClassifier, metadata
from bitfleet.edge.storage.files import HELD_OUT_FILE, has_digest
from bitfleet.edge.storage.held_out_files import fetch_classifiers, install_classifiers, read_if_intact
from bitfleet.edge.storage.journal import Evaluation
from bitfleet.edge.training.process import FeaturesRequest
from bitfleet.edge.training.task import Progress, TrainingResult
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import site
from bitfleet.protocol.classifier.gain import Gain, stages_in
from bitfleet.protocol.classifier.metadata import facts_in
from bitfleet.protocol.wire.messages import ModelOffer

log = logging.getLogger(__name__)

RETRY_S: Final = 600.0
"""The delay before retrying a failed download, and between two checks of the downloaded file."""
TIMEOUT_S: Final = 1800.0
"""The time limit per model version. The next version continues from the cached features."""
_ADAPT_FIRST_S: Final = 120.0
"""How long a new backbone may wait for the device's own classifier. Tasks wait meanwhile."""
_LOOK_EVERY_S: Final = 60.0
"""How often a device with few labels looks for new unlabelled pictures."""
_LOOKING_SHARE: Final = 0.002
"""The largest share of its time that this may take."""
_LONGEST_PAUSE_S: Final = 3600.0


class ModelDamaged(Exception):
    """The installed model's file no longer matches its digest."""


class Evaluator:
    """Evaluates each model once, even across restarts."""

    def __init__(self, context: AgentContext, work: Work, models: Models, on_damage: Callable[[], None]) -> None:
        self._context = context
        self._device = context.device
        self._work = work
        self._models = models
        self._on_damage = on_damage
        self._file = self._work.folder / HELD_OUT_FILE
        self._fetched = ""
        self._tried = ""
        self._due_s = time.monotonic()
        self._interrupted = False
        self._look_due_s = time.monotonic()
        self._looked_for = ""
        self._is_looking = False
        self._has_new_pictures = False
        self._test_source = ""
        self.running = False
        self.progress = 0.0

    @property
    def _installed(self) -> Evaluation | None:
        judgement = self._context.journal.record.judgement
        return judgement if judgement and judgement.model == self._models.runtime.digest.hex() else None

    @property
    def is_pending(self) -> bool:
        """Whether the model awaits its evaluation. That needs labelled pictures, and the fleet's classes."""
        record = self._context.journal.record
        judgement = self._installed
        if judgement is None or not (record.samples and record.classes):
            return False
        return judgement.answers is None or judgement.personal != self._device.config.personal

    @property
    def _wanted(self) -> Evaluation | None:
        judgement = self._installed
        if self._models.runtime.is_pinned:
            return judgement if self.is_pending else None
        is_provisional = judgement and judgement.answers is None and self._own and self._own.is_provisional
        return judgement if self.is_pending or self._has_new_pictures or is_provisional else None

    @property
    def is_done(self) -> bool:
        """Whether the installed model has its final classifier for now."""
        return self._installed is not None and self._wanted is None and not self.running

    @property
    def _own(self) -> PersonalClassifier | None:
        runtime = self._models.runtime
        config = self._device.config
        return runtime.serving.session.personal if runtime.current and config.personal and config.data else None

    def adapt_offered(self, offer: ModelOffer, file: Path | bytes, *, lacks_energy: bool) -> PersonalClassifier | None:
        """Return the classifier to install with a file, so that answers do not change twice. Runs on the worker."""
        own = self._own
        if offer.is_pinned:
            return self._for_pin(offer, file, lacks_energy=lacks_energy)
        if own is None or not (own.changes_answers and offer.held_out):
            return None
        try:
            data = file if isinstance(file, bytes) else file.read_bytes()
            installed = model_path(self._models.folder, self._models.runtime.digest.hex())
            carry = carry_over if lacks_energy or own.is_provisional else keep_unchanged
            carried = carry(own, installed.read_bytes(), data)
            return carried if carried or lacks_energy else self._adapt_first(offer, data)
        except Exception as error:  # noqa: BLE001 (library errors too; the evaluation adapts it later)
            log.warning("device %s: cannot adapt version %d yet: %s", self._device.name, offer.version, error)
            return None

    def _for_pin(self, offer: ModelOffer, file: Path | bytes, *, lacks_energy: bool) -> PersonalClassifier | None:
        """Return the classifier that the device had with this file before. A newer file is adapted once, beforehand.

        Any other runs as it is: an owner who goes back wants to be rid of what was learned since.
        """
        runtime = self._models.runtime
        if runtime.kept.has(offer.digest.hex()):
            return runtime.kept.read(offer.digest.hex())
        own = self._own
        record = self._device.journal.record
        config = self._device.config
        can_learn = own is not None or (config.personal and config.data and record.samples and record.classes)
        if not (can_learn and offer.held_out and runtime.current and runtime.current.version < offer.version):
            return None
        data = file if isinstance(file, bytes) else file.read_bytes()
        try:
            if not lacks_energy:
                return self._adapt_first(offer, data)
        except Exception as error:  # noqa: BLE001 (library errors too; the pin must not wait for that)
            log.warning("device %s: cannot adapt the pinned version %d: %s", self._device.name, offer.version, error)
        return own and carry_over(own, model_path(self._models.folder, runtime.current.digest).read_bytes(), data)

    def _adapt_first(self, offer: ModelOffer, data: bytes) -> PersonalClassifier | None:
        held_out = self._fetch_classifiers(facts_in(data), offer.held_out.hex(), offer.held_out_bytes)
        with transient_folder(self._work.folder, len(data)) as folder:
            file = folder / "offered.onnx"
            try:
                file.write_bytes(data)
                request = self._request(file, offer.architecture, held_out, offer.pictures)
                return self._learn(replace(request, labels_held_back=offer.labels_held_back), _ADAPT_FIRST_S)[1]
            finally:
                file.unlink(missing_ok=True)

    def look_for_unlabelled(self, *, lacks_energy: bool) -> None:
        """Start to check whether the unlabelled pictures are still those that the device's classifier knows."""
        record = self._context.journal.record
        config = self._device.config
        judgement = self._installed
        if judgement is None or self._context.worker.busy or self._is_looking or self._models.runtime.is_pinned:
            return
        personal = self._models.runtime.serving.session.personal
        if not config.personal or config.data is None:
            if personal is not None:
                with suppress(OSError):  # the classifier's file is gone even if the disk is full
                    self._models.runtime.personalize(None)
                self._context.announce()
        elif lacks_energy or record.samples > site.MOST_LABELS or (record.samples and not record.classes):
            self._has_new_pictures = False
        elif self._wanted is None and (time.monotonic() >= self._look_due_s or self._looked_for != judgement.model):
            self._looked_for = judgement.model
            self._look_due_s = time.monotonic() + _LOOK_EVERY_S
            self._is_looking = True
            sample = partial(Sample.of, config.data, record.classes, has_labels=record.samples > 0)
            look = partial(self._look, sample, personal.unlabelled if personal else ())
            threading.Thread(target=look, name="unlabelled", daemon=True).start()

    def _look(self, sample: Callable[[], Sample], known: Collection[int]) -> None:
        """Runs on its own thread, because a network share may never respond."""
        began_s = time.monotonic()
        differs = False
        with suppress(OSError):  # the scan of the labelled pictures reports it
            differs = sample().differs_from(known)
        self._context.post(partial(self._on_looked, time.monotonic() - began_s, differs=differs))

    def _on_looked(self, took_s: float, *, differs: bool) -> None:
        self._is_looking = False
        self._has_new_pictures = differs
        self._look_due_s += min(took_s / _LOOKING_SHARE, _LONGEST_PAUSE_S)

    def download(self) -> None:
        """Start downloading the held-out classifiers if they are missing or damaged. A camera needs them too."""
        record = self._context.journal.record
        is_needed = record.samples or self._wanted
        wanted = record.judgement if is_needed and not self.running else None
        if wanted is None or self._context.fetcher.busy:
            return
        if wanted.held_out == self._tried and time.monotonic() < self._due_s:
            return
        self._tried, self._due_s = wanted.held_out, time.monotonic() + RETRY_S
        self._context.fetcher.run(lambda: self._fetch(wanted), lambda future: self._on_fetched(wanted, future))

    def _fetch(self, wanted: Evaluation) -> None:
        if read_if_intact(self._file, wanted.held_out):
            return
        runtime = self._models.runtime
        facts = metadata(runtime.serving.session.native) if runtime.current else {}
        install_classifiers(self._fetch_classifiers(facts, wanted.held_out, wanted.held_out_bytes))

    def _fetch_classifiers(self, facts: dict[str, str], digest: str, size_bytes: int) -> Path:
        download = partial(self._models.downloads.fetch_classifiers, bytes.fromhex(digest), size_bytes)
        return fetch_classifiers(self._work.folder, facts.get("backbone", ""), digest, download)

    def _on_fetched(self, wanted: Evaluation, future: Future[None]) -> None:
        try:
            future.result()
        except (DownloadError, OSError) as error:
            log.warning("device %s: cannot evaluate the model yet: %s", self._device.name, error)
        else:
            self._fetched = wanted.held_out

    @property
    def ready(self) -> bool:
        wanted = self._wanted
        return wanted is not None and self._fetched == wanted.held_out

    def start(self, *, lacks_energy: bool = False) -> None:
        """Evaluate the model. The agent must be idle and the worker free."""
        wanted = self._wanted
        self._interrupted = False
        self.running = True
        assert wanted is not None
        self.progress = 0.0
        self._test_source = self._context.journal.record.test_source
        evaluate = partial(self._evaluate, wanted, lacks_energy=lacks_energy)
        self._context.worker.run(evaluate, lambda future: self._on_evaluated(wanted, future))

    def interrupt(self) -> None:
        """Stop the evaluation in favour of other work, or for lack of energy. It resumes afterwards."""
        self._interrupted = True
        self._work.trainer.stop()

    def _evaluate(self, wanted: Evaluation, *, lacks_energy: bool) -> TrainingResult:
        """Compute the installed model's confusion counts. Runs on the worker thread.

        With `personal`, these are of the device's own classifier, which is used from now on unless the model is pinned.
        Raises TrainerError, or ModelRefused if the model does not run with it.
        """
        slot = self._models.runtime.require_current()
        file = model_path(self._models.folder, wanted.model)
        if not has_digest(file, wanted.model):
            raise ModelDamaged
        record = self._device.journal.record
        request = self._request(file, slot.architecture, self._file, record.fleet_pictures)
        request = replace(request, lacks_energy=lacks_energy, labels_held_back=record.labels_held_back)
        request = replace(request, test_source=self._test_source)
        if slot.is_pinned:
            return self._learn(request, TIMEOUT_S, adapts=self._own is not None)[0]
        result, own = self._learn(request, TIMEOUT_S)
        self._models.runtime.personalize(own)
        if own is not None and own.has_guesses:
            log.info("device %s: has adapted the model to its unlabelled pictures", self._device.name)
        return result

    def _request(self, file: Path, architecture: str, held_out: Path, fleet_pictures: int) -> FeaturesRequest:
        config = self._device.config
        assert config.data is not None
        classes = config.classes or networks.parse(architecture).classes
        result = self._work.folder / "answers.msgpack"
        names = self._device.journal.record.classes
        return FeaturesRequest(
            file, config.data, result, classes, names, held_out=held_out, fleet_pictures=fleet_pictures
        )

    def _learn(
        self, request: FeaturesRequest, timeout_s: float, *, adapts: bool = True
    ) -> tuple[TrainingResult, PersonalClassifier | None]:
        personal = self._work.folder / "personal"
        personal.unlink(missing_ok=True)
        request = replace(request, personal=personal if adapts and self._device.config.personal else None)
        result = compute(self._work, request, timeout_s, self._on_progress).result
        own = PersonalClassifier.read(personal)
        if own is not None:
            owner = site.owner_facts(self._device.name, result.tensors["answers"].tolist())
            own = replace(own, facts={**own.facts, **owner})
        return result, own

    def _on_progress(self, progress: Progress) -> None:
        self.progress = progress.fraction

    def _on_evaluated(self, wanted: Evaluation, future: Future[TrainingResult]) -> None:
        self.running = False
        self._has_new_pictures = False
        try:
            answers = [(label, answer, count) for label, answer, count in future.result().tensors["answers"].tolist()]
        except ModelDamaged:
            self._on_damage()
            return
        except Exception as error:  # noqa: BLE001 (library errors too; the next version is evaluated anyway)
            if self._interrupted:
                return
            log.warning("device %s: cannot evaluate the model: %s", self._device.name, error)
            answers = []
            if self._own is not None and self._own.is_provisional:  # its pictures may be gone
                with suppress(OSError):
                    self._models.runtime.personalize(None)
            self._look_due_s = time.monotonic() + RETRY_S
            self._context.journal.note(stages=())
        else:
            report = future.result().report
            if not report.samples:  # the evaluation waits for labels
                self._context.announce()
                return
            tensors = future.result().tensors
            stages = stages_in(tensors)
            self._context.journal.note(held_back=report.held_back, groups=report.groups, stages=stages)
            self._context.journal.note(
                score=tensors["score"].tobytes().hex(),
                validation_accuracy=report.held_out_accuracy,
                scored_source=report.source,
                common_test=tensors["common_test"].tobytes().hex() if "common_test" in tensors else "",
                scored_tests=self._test_source,
            )
            right = sum(count for label, answer, count in answers if label == answer)
            total = plural(sum(count for _, _, count in answers), "validation picture")
            log.info("device %s: the model is correct for %d of its %s", self._device.name, right, total)
            if accuracies := str(Gain.of(stages, report.held_back)):
                log.info("device %s: validation accuracy %s", self._device.name, accuracies)
        personal = self._device.config.personal
        self._context.journal.change(judgement=replace(wanted, answers=tuple(answers), personal=personal))
        self._context.announce()
