"""The agent's real task code, run in this process. Equal tasks on equal pictures are computed once."""

import json
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

from bitfleet.local.stand_in import key_of
from histories.pictures import Folder, Picture
from histories.shortcuts import Memo

from edge.daemon.tasks import STEPS, Site
from edge.data.load import open_source
from edge.training.task import read_result
from protocol.wire.messages import Offer
from protocol.wire.tasks import TaskKind, kind_of


class Result(NamedTuple):
    payload: bytes
    samples: int


class AgentCode:
    """The folders of one device. They outlast a history, since they only hold caches."""

    def __init__(self, name: str, folder: Path) -> None:
        self._name = name
        self._pictures = Folder(folder / "pictures")
        self._work = folder / "work"
        self._work.mkdir(parents=True)
        self._states = Memo()
        self._results = Memo(300)

    def state_of(self, pictures: frozenset[Picture]) -> bytes:
        return self._states.get(pictures, lambda: open_source(self._pictures.show(pictures)).state(None))

    def answer(self, offer: Offer, pictures: frozenset[Picture], base: bytes, classifiers: bytes) -> Result:
        """Do a task. `base` is the model to train or to compute features with, and `classifiers` are to be scored."""
        if kind_of(offer) is TaskKind.TUNE:
            task = offer.base, offer.seed, offer.learning_rate, offer.most_steps
        else:
            task = offer.backbone, offer.held_out, offer.pictures
        compute = lambda: self._compute(offer, pictures, base, classifiers)  # noqa: E731
        return self._results.get((task, offer.classes, pictures), compute)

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
