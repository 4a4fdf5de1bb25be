"""The model that this device's agent has installed, for the user's own programs."""

import logging
import threading
import time
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, Self

from bitfleet import model
from bitfleet.edge.inference.answers import Answer, Skipped
from bitfleet.edge.inference.backend import InUse
from bitfleet.edge.inference.models import require_classes
from bitfleet.edge.inference.runtime import Runtime, Serving
from bitfleet.edge.inference.sources import Item
from bitfleet.edge.settings.finding import find_settings
from bitfleet.edge.storage.files import MODELS_FOLDER
from bitfleet.edge.storage.permissions import Access, require_access
from bitfleet.edge.system.account import Account
from bitfleet.edge.system.board import work_mj
from bitfleet.errors import as_error
from bitfleet.model import Model, StrPath, path_of, require_threads
from bitfleet.protocol.wire.spending import Use

log = logging.getLogger("bitfleet")

_IDLE_SAVE_S: Final = 600.0
"""A program that stops classifying without exiting saves its entries after this long."""


class DeviceModel(Model):
    """The device's current model. Get one from `device`.

    It changes to each new version that the agent installs, and adds its answers to the device's energy account.
    """

    def __init__(self, state_dir: Path, *, threads: int = 1) -> None:
        self._folder = state_dir / MODELS_FOLDER
        self._threads = threads
        self._account = Account(state_dir)
        self._lock = threading.Lock()
        self._saving: threading.Timer | None = None
        with as_error(), self._counted(Use.OVERHEAD):
            require_access(state_dir, Access.USER)
            opener = partial(_open, state_dir)
            self._runtime, notes = Runtime.restore(self._folder, threads=threads, opener=opener)
            require_classes(self._runtime.serving)
        for note in notes:
            log.warning("%s", note)
        weakref.finalize(self, _save, self._account)

    @property
    def version(self) -> int:
        return self._serving.slot.version

    def __reduce__(self) -> tuple[Any, ...]:
        """Another process follows the agent by itself."""
        return partial(DeviceModel, threads=self._threads), (self._folder.parent,)

    def _classify_list(self, pictures: Sequence[object], *, exact: bool) -> list[model.Answer]:
        """Only the network is spread over the threads, since `_counted` cannot tell concurrent pictures apart."""
        return [self._classify_one(each, exact=exact) for each in pictures]

    def _answer(self, item: Item) -> Answer | Skipped:
        self._follow()
        with self._counted(Use.ANSWERS):
            answer = super()._answer(item)
        if isinstance(answer, Answer):
            slot = answer.slot
            self._account.note_answers(slot.digest, slot.precision, 1, answer.is_unknown, answer.guesses[0].confidence)
        self._account.add(Use.ANSWERS, 0.0, pictures=int(isinstance(answer, Answer)))
        self._save_later()
        return answer

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Save the account now, instead of within ten minutes or at exit."""
        _save(self._account)

    def __repr__(self) -> str:
        return f"<bitfleet.DeviceModel version {self.version}, {self.precision} at {self.pixels} pixels>"

    @property
    def _serving(self) -> Serving:  # type: ignore[override]
        self._follow()
        return self._runtime.serving

    @property
    def _onnx(self) -> bytes:  # type: ignore[override]
        self._follow()
        with as_error():
            return self._runtime.own_file()

    def _follow(self) -> None:
        """Load the next version, if there is one. Other threads go on with the old one meanwhile."""
        if self._runtime.behind and self._lock.acquire(blocking=False):
            try:
                with self._counted(Use.OVERHEAD):
                    if note := self._runtime.follow():
                        log.warning("%s", note)
            finally:
                self._lock.release()

    @contextmanager
    def _counted(self, use: Use) -> Iterator[None]:
        """Count this thread and the model's own, which are about as busy, but not the rest of the user's program."""
        own_s = time.thread_time()
        all_s = time.process_time()
        try:
            yield
        finally:
            cpu_s = min(self._threads * (time.thread_time() - own_s), time.process_time() - all_s)
            self._account.add(use, work_mj(cpu_s))

    def _save_later(self) -> None:
        if self._saving is None or not self._saving.is_alive():
            saving = threading.Timer(_IDLE_SAVE_S, _save, [self._account])
            saving.daemon = True
            saving.start()
            self._saving = saving


def device(state: StrPath | None = None, *, config: StrPath | None = None, threads: int = 1) -> DeviceModel:
    """Return the model that this device's agent has installed. The agent need not be running.

    `state` and `config` are the agent's `--state` and `--config`. Without them, it is found as the commands find it.
    """
    require_threads(threads)
    with as_error():
        settings = find_settings(None if config is None else path_of(config), None if state is None else path_of(state))
    return DeviceModel(settings.state_dir, threads=threads)


def _open(state_dir: Path, model: bytes, threads: int) -> object:
    return InUse.read(state_dir).open(state_dir, partial(log.warning, "%s"), model, threads)


def _save(account: Account) -> None:
    account.save()
    if account.problem:
        log.warning("%s; these inferences are not counted", account.problem)
