"""Evaluates the installed model on the device's pictures, in the background (BF-133).

Each picture is classified by a classifier solved without its label (`protocol.classifier.held_out`). Features are
cached: a device that runs the precision of the feature sums already has them, and other devices compute them once. Any
other work takes priority and stops the trainer. Evaluation resumes later from the cached features.
"""

import logging
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from typing import Final

from edge.connection.downloads import DownloadError
from edge.daemon.context import AgentContext, Models, Work
from edge.daemon.local_update import compute
from edge.inference.runtime import model_path
from edge.inference.session import PersonalClassifier
from edge.storage.journal import Evaluation
from edge.training.process import FeaturesRequest
from edge.training.task import TrainingResult
from protocol.cli.text import plural

log = logging.getLogger(__name__)

RETRY_S: Final = 600.0
"""The delay before retrying a failed download."""
TIMEOUT_S: Final = 1800.0
"""The time limit per model version. The next version continues from the cached features."""


class Evaluator:
    """Evaluates each model once, even across restarts."""

    def __init__(self, context: AgentContext, work: Work, models: Models, monotonic: Callable[[], float]) -> None:
        self._context, self._device, self._monotonic = context, context.device, monotonic
        self._work, self._models = work, models
        self._file, self._fetched = self._work.folder / "held_out", ""
        self._due_s = monotonic()
        self._interrupted = False
        self.running = False

    @property
    def _wanted(self) -> Evaluation | None:
        """The pending evaluation, once the device has pictures and knows the fleet's classes."""
        record = self._context.journal.record
        judgement = record.judgement
        if judgement is None or not (record.samples and record.classes):
            return None
        is_done = judgement.answers is not None and judgement.personal == self._device.config.personal
        return judgement if not is_done and judgement.model == self._models.runtime.digest.hex() else None

    def download(self) -> None:
        """Start downloading the held-out classifiers if they are missing."""
        wanted = self._wanted
        if wanted is None or self.ready or self._monotonic() < self._due_s or self._context.background.busy:
            return
        self._context.background.run(lambda: self._fetch(wanted), lambda future: self._on_fetched(wanted, future))

    def _fetch(self, wanted: Evaluation) -> None:
        digest = bytes.fromhex(wanted.held_out)
        self._models.downloads.fetch(digest, wanted.held_out_bytes).replace(self._file)

    def _on_fetched(self, wanted: Evaluation, future: Future[None]) -> None:
        try:
            future.result()
        except (DownloadError, OSError) as error:
            log.warning("device %s: cannot evaluate the model yet: %s", self._device.name, error)
            self._due_s = self._monotonic() + RETRY_S
        else:
            self._fetched = wanted.held_out

    @property
    def ready(self) -> bool:
        wanted = self._wanted
        return wanted is not None and self._fetched == wanted.held_out

    def start(self) -> None:
        """Evaluate the model. The agent must be idle and the worker free."""
        wanted, self._interrupted, self.running = self._wanted, False, True
        assert wanted is not None
        self._context.worker.run(lambda: self._evaluate(wanted), lambda future: self._on_evaluated(wanted, future))

    def interrupt(self) -> None:
        """Stop the evaluation in favour of other work. It resumes afterwards."""
        self._interrupted = True
        self._work.trainer.stop()

    def _evaluate(self, wanted: Evaluation) -> TrainingResult:
        """Compute the installed model's confusion counts. Runs on the worker thread.

        With `personal`, the classifier is adapted to the device's pictures if that improves it. Raises TrainerError,
        or ModelRefused if the model does not run with the adapted classifier.
        """
        slot, config = self._models.runtime.require_current(), self._device.config
        assert config.data is not None
        personal = self._work.folder / "personal"
        personal.unlink(missing_ok=True)
        request = FeaturesRequest(
            model_path(self._models.folder, wanted.model),
            config.data,
            self._work.folder / "answers.msgpack",
            config.classes or slot.network.classes,
            self._device.journal.record.classes,
            held_out=self._file,
            personal=personal if config.personal else None,
        )
        result = compute(self._work, request, TIMEOUT_S).result
        self._models.runtime.personalize(PersonalClassifier.read(personal))
        if "right" in result.tensors:
            right, right_before, pictures = result.tensors["right"].tolist()
            how = f"right for {right} of {plural(pictures, 'picture')}, the fleet's for {right_before}"
            uses = "uses" if right > right_before else "does not use"
            log.info("device %s: %s a classifier adapted to its own pictures: %s", self._device.name, uses, how)
        return result

    def _on_evaluated(self, wanted: Evaluation, future: Future[TrainingResult]) -> None:
        self.running = False
        try:
            answers = [(label, answer, count) for label, answer, count in future.result().tensors["answers"].tolist()]
        except Exception as error:  # noqa: BLE001 (library errors too; the next version is evaluated anyway)
            if self._interrupted:
                return
            log.warning("device %s: cannot evaluate the model: %s", self._device.name, error)
            answers = []
        else:
            right = sum(count for label, answer, count in answers if label == answer)
            total = plural(sum(count for _, _, count in answers), "picture")
            log.info("device %s: the model is right for %d of its %s", self._device.name, right, total)
        personal = self._device.config.personal
        self._context.journal.change(judgement=replace(wanted, answers=tuple(answers), personal=personal))
        self._context.announce()
