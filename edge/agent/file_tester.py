"""Tests the file that the device runs on its own test pictures, in the background and within its budget (BF-340)."""

import logging
from concurrent.futures import Future
from functools import partial
from typing import Final

from bitfleet.edge.agent.context import AgentContext, Models, Work
from bitfleet.edge.agent.local_update import compute
from bitfleet.edge.inference.runtime import Runtime, model_path
from bitfleet.edge.inference.session import PERSONAL_SUFFIX
from bitfleet.edge.storage.journal import Record
from bitfleet.edge.training.process import FeaturesRequest
from bitfleet.edge.training.task import Progress
from bitfleet.protocol.classifier.accuracy import Accuracy
from bitfleet.protocol.wire.schema import unpack
from bitfleet.protocol.wire.testing import FileTest

log = logging.getLogger(__name__)

TIMEOUT_S: Final = 1800.0


def current_result(record: Record, runtime: Runtime) -> FileTest | None:
    """Return the result of the file that runs now on the present test pictures, if there is one."""
    if not record.file_test or record.tested_for != _subject(record, runtime):
        return None
    return unpack(FileTest, bytes.fromhex(record.file_test))


def _subject(record: Record, runtime: Runtime) -> str:
    return f"{runtime.digest.hex()} {runtime.installations.newest.own_digest} {record.test_source}"


class FileTester:
    """Tests each file once on the same pictures, even across restarts."""

    def __init__(self, context: AgentContext, work: Work, models: Models) -> None:
        self._context = context
        self._work = work
        self._models = models
        self._interrupted = False
        self._failed_for = ""
        self.running = False
        self.progress = 0.0

    @property
    def is_due(self) -> bool:
        record = self._context.journal.record
        if not record.test_source or self._context.device.config.data is None:
            return False
        return _subject(record, self._models.runtime) not in {record.tested_for, self._failed_for}

    def start(self) -> None:
        """The agent must have a model, and its worker must be free."""
        record = self._context.journal.record
        data = self._context.device.config.data
        assert data is not None
        serving = self._models.runtime.serving
        model = model_path(self._models.folder, serving.slot.digest)
        request = FeaturesRequest(
            model,
            data,
            self._work.folder / "answers.msgpack",
            classes=None,
            fleet=(),
            personal=model.with_suffix(PERSONAL_SUFFIX) if serving.session.personal else None,
            test_source=record.test_source,
            tests_file=True,
        )
        self._interrupted = False
        self.running = True
        self.progress = 0.0
        subject = _subject(record, self._models.runtime)
        self._context.worker.run(partial(self._test, request), partial(self._on_tested, subject))

    def interrupt(self) -> None:
        """Stop in favour of other work, or for lack of energy. The test later resumes from its cached features."""
        self._interrupted = True
        self._work.trainer.stop()

    def _test(self, request: FeaturesRequest) -> bytes:
        return compute(self._work, request, TIMEOUT_S, self._on_progress).result.tensors["file_test"].tobytes()

    def _on_progress(self, progress: Progress) -> None:
        self.progress = progress.fraction

    def _on_tested(self, subject: str, future: Future[bytes]) -> None:
        self.running = False
        name = self._context.device.name
        try:
            packed = future.result()
        except Exception as error:  # noqa: BLE001 (library errors too; the next file is tested anyway)
            if not self._interrupted:
                log.warning("device %s: cannot test the model: %s", name, error)
                self._failed_for = subject
            return
        result = unpack(FileTest, packed)
        log.info("device %s: on its test pictures: %s", name, Accuracy(result.pictures, result.right))
        self._context.journal.change(file_test=packed.hex(), tested_for=subject)
        self._context.announce()
