"""The agent's real scan and task code, run in this process. Equal tasks on equal pictures are computed once."""

import json
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from importlib import import_module
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from histories.pictures import LEFTOVER_FILES, Folder, Picture
from histories.shortcuts import Memo

from bitfleet.datasets.stamps import STAMP_BYTES
from bitfleet.edge.agent.classes import announced
from bitfleet.edge.agent.pictures import OwnPictures, withdraw
from bitfleet.edge.agent.tasks import STEPS, Site
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Journal, Record
from bitfleet.edge.training.task import read_result
from bitfleet.protocol.wire.messages import REASON, Fault, Offer
from bitfleet.protocol.wire.tasks import TaskKind, kind_of
from bitfleet.simulation.local.in_process import key_of

BY_COMMAND = "by-command"
"""The owner has run `bitfleet agent withdraw`."""


class Disk(NamedTuple):
    """What a scan finds. `deletion` says how the last pictures were deleted."""

    pictures: frozenset[Picture]
    is_mounted: bool
    deletion: str


@dataclass(frozen=True)
class Scanned:
    """The journal after a scan, and the fields of the birth message that follow from it."""

    record: Record = field(default_factory=Record)
    birth: dict[str, object] = field(default_factory=dict)


class Result(NamedTuple):
    payload: bytes
    samples: int


def _steady_stamp(path: Path | str, _: set[int]) -> bytes:
    """A folder's files are made again for each task, so their inodes and change times must not count."""
    found = Path(path).stat()
    return blake2b(f"{path} {found.st_size} {found.st_mtime_ns}".encode(), digest_size=STAMP_BYTES).digest()


_STEADY_STAMPS = patch("bitfleet.datasets.stamps._stamp", _steady_stamp)


class AgentCode:
    """The folders of one device. They outlast a history, since they only hold caches."""

    def __init__(self, name: str, folder: Path) -> None:
        self._name = name
        self._pictures = Folder(folder / "pictures")
        self._work = folder / "work"
        self._work.mkdir(parents=True)
        self._scans = Memo()
        self._results = Memo(300)

    def scan(self, before: Scanned, disk: Disk) -> Scanned:
        key = before.record.source, before.record.folder, disk
        return self._scans.get(key, lambda: self._scan(before.record, disk))

    @_STEADY_STAMPS
    def _scan(self, record: Record, disk: Disk) -> Scanned:
        data = self._pictures.show(disk.pictures)
        config = Config(self._work, self._name, data=None if disk.deletion == BY_COMMAND else data)
        journal = Journal(self._work / "journal", record)
        if disk.deletion == BY_COMMAND:
            withdraw(journal)
        faults = dict[str, str]()
        with ExitStack() as stack:
            if disk.deletion in LEFTOVER_FILES:
                stack.enter_context(self._pictures.with_leftover(disk.deletion))
            if not disk.is_mounted:
                stack.enter_context(self._pictures.unmounted())
            pictures = OwnPictures(config, journal, faults)
            pictures.keep(pictures.look())
        classes, class_source = announced(config, journal.record)
        samples = journal.record.samples
        birth = {
            "samples": samples,
            "trains": samples > 0,
            "trains_classifier": samples > 0,
            "classes": classes,
            "class_source": class_source,
            "source": bytes.fromhex(journal.record.source),
            "faults": tuple(Fault(part, reason[: REASON.limit]) for part, reason in faults.items() if reason),
        }
        return Scanned(journal.record, birth)

    def answer(self, offer: Offer, pictures: frozenset[Picture], base: bytes, classifiers: bytes) -> Result:
        """Do a task. `base` is the model to train or to compute features with, and `classifiers` are to be scored."""
        if kind_of(offer) is TaskKind.TUNE:
            task = offer.base, offer.seed, offer.learning_rate, offer.most_steps
        else:
            task = offer.backbone, offer.held_out, offer.pictures
        offer = replace(offer, most_turned=len(pictures))  # or the result would depend on what earlier histories cached
        compute = lambda: self._compute(offer, pictures, base, classifiers)  # noqa: E731
        return self._results.get(
            (task, offer.turns, offer.probes, offer.plain_source, offer.classes, pictures), compute
        )

    @_STEADY_STAMPS
    def _compute(self, offer: Offer, pictures: frozenset[Picture], base: bytes, classifiers: bytes) -> Result:
        site = Site(
            fleet="test",
            name=self._name,
            key=key_of(self._name),
            data=self._pictures.show(pictures),
            classes=None,
            folder=self._work,
            download=self._writer("downloaded", classifiers),
            base_model=lambda _: base,
            installed=self._writer("model.onnx", base),
            residual=lambda _: {},
        )
        steps = STEPS[kind_of(offer)]
        request = steps.fetch(site, offer)
        import_module(request.module).answer(json.loads(request.to_json()), 1, lambda _: None)
        result = read_result(request.result)
        return Result(steps.encode(site, offer, result).payload, result.report.samples)

    def _writer(self, name: str, data: bytes) -> Callable[..., Path]:
        def write(*_: object) -> Path:
            path = self._work / name
            path.unlink(missing_ok=True)  # the last task may still have it mapped
            path.write_bytes(data)
            return path

        return write
