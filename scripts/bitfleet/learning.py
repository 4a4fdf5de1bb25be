"""Learn from a folder without a server. The fleet's own code runs in this process, as a fleet of one device."""

import json
import logging
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict, replace
from math import inf
from numbers import Real
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from aggregator import config
from aggregator.errors import DISK_FULL, storage_failure
from aggregator.models import backbone, versions
from aggregator.models import evaluation as held_back
from bitfleet.errors import Error, as_error
from bitfleet.evaluation import Evaluation
from bitfleet.local.in_process import Aggregator
from bitfleet.local.lone_device import LoneDevice
from bitfleet.local.rung_costs import measured
from bitfleet.local.stand_in import BIRTH
from bitfleet.model import LEARNED_ACCURACY, Accuracy, Measurement, Model, OnProgress, Rung, StrPath, evaluate, path_of
from bitfleet.selection import Splits, open_splits
from edge.daemon.birth import abilities
from edge.daemon.pictures import TRY_S
from edge.data.dataset import DataError
from edge.data.load import open_source
from edge.training.process import NO_TRAINER, can_train
from export.blas import one_thread
from export.writer import attach_metadata
from protocol.classifier.accuracy import NOT_KNOWN
from protocol.classifier.class_names import listed, sendable
from protocol.costs.budget import MAINS_J_PER_DAY
from protocol.costs.energy import MJ_PER_J
from protocol.wire.messages import Birth, ClassSource, Cost, EnergySource, Offer
from protocol.wire.tasks import TaskKind, kind_of

DOING: Final = {TaskKind.SUM: "reading the pictures", TaskKind.SCORE: "testing", TaskKind.TUNE: "training"}
FULL_BYTES: Final = 1 << 20
"""A disk with less free space than this is the likely cause of an error."""

log = logging.getLogger("bitfleet")


def learn(
    pictures: StrPath,
    *,
    budget: float | None = None,
    inferences: int = 1000,
    max_ms: float | None = None,
    train: bool = False,
    start: StrPath | None = None,
    progress: OnProgress | None = None,
) -> Model:
    """Learn a classifier from pictures. Skipped pictures are logged as warnings.

    Args:
        pictures: a folder with a folder for each class, or any other source that an agent reads. Its test split,
            if it has one, gives the accuracy and influences nothing else.
        budget: joules per day for `inferences` pictures. The most accurate rung within the limits is chosen.
        inferences: pictures per day.
        max_ms: the longest time for one picture.
        train: also train the network's other layers. The result is kept only if it is better.
        start: another pretrained network, by its name on huggingface.co or its folder.
        progress: called as the work goes on.

    Raises:
        Error: the pictures or the network are unusable, no rung fits, or the disk is full.
    """
    limits: dict[str, object] = {"budget": budget, "inferences": inferences, "max_ms": max_ms}
    for name, value in limits.items():
        if value is not None and not (isinstance(value, Real) and 0 < float(value) < 1e9):
            raise Error(f"{name} = {value!r}: expected more than 0, and less than a billion")
    if train and not can_train():
        raise Error(NO_TRAINER)
    data, steps = path_of(pictures).absolute(), _Steps(progress)
    with as_error(), one_thread(), _temporary_folder() as folder:
        birth = replace(_birth(data), budget_j_per_day=budget or 0.0, max_latency_ms=max_ms or 0.0)
        birth = replace(birth, training_budget_j_per_day=MAINS_J_PER_DAY)  # the budget is for the model, not this PC
        birth = replace(birth, inferences_per_day=inferences)
        steps.begin("loading the pretrained network")
        with closing(Aggregator(_settings(folder, start, train=train))) as fleet:
            rungs = measured(fleet.context, data, len(birth.classes), steps.begin, refresh=bool(budget or max_ms))
            _require_a_fit(list(rungs.values()), birth)
            birth = replace(birth, costs=tuple(_cost(name, rung.cost) for name, rung in rungs.items()))
            device = LoneDevice(fleet, data, folder, birth, steps.on_event)
            while offer := fleet.next_offers(lambda: steps.begin("quantizing the network")).get(device.name):
                steps.begin(_describe(offer))
                device.work(offer)
            row, version, file = device.assigned()
            if not _fits(rungs[row.precision], birth):
                raise Error(f"no rung that fits is good enough: {row.reason}{'' if train else '. Training may help'}")
            if train and not version.trained:
                log.warning("the layers are unchanged: training was not needed, not possible, or made them no better")
            steps.begin("testing")
            accuracy = _accuracy(device.evaluate(version, file))
            model = _finished(fleet.blobs.get(file.digest), accuracy, _test_split(data), steps)
    model.rungs = tuple(rungs.values())
    return model


def new_network() -> bytes:
    """Return the file that a new fleet gives its cameras, which only computes features. Raises Error."""
    with as_error(), one_thread(), _temporary_folder() as folder, closing(Aggregator(_settings(folder))) as fleet:
        fleet.next_offers()
        with fleet.context.store.reading() as session:
            file = backbone.features_file(session, versions.current(session).backbone)
        if file is None:
            raise Error("the network could not be quantized")
        return fleet.blobs.get(file.digest)


@contextmanager
def _temporary_folder() -> Iterator[Path]:
    """Yield a temporary folder. If its disk fills up, say so: the aggregator's advice is about a running fleet."""
    with TemporaryDirectory(prefix="bitfleet-", ignore_cleanup_errors=True) as name:
        try:
            yield Path(name)
        except Exception as error:
            if shutil.disk_usage(name).free < FULL_BYTES or storage_failure(error) == DISK_FULL:
                place = Path(name).parent
                raise Error(f"the disk of {place} is full: free 300 MB, or set TMPDIR to another folder") from error
            raise


class _Steps:
    """Passes on the progress of the steps, and logs each note once."""

    def __init__(self, progress: OnProgress | None) -> None:
        self.progress = progress or _in_notebook()
        self._step = ""
        self._noted = set[str]()

    def begin(self, step: str) -> None:
        self._step = step
        self.progress(step, None)

    def on_event(self, event: dict[str, Any]) -> None:
        if event["event"] == "progress":
            self.progress(self._step, event["fraction"])
        elif event["event"] == "note":
            self.warn(event["message"])

    def warn(self, message: str) -> None:
        if message not in self._noted:
            self._noted.add(message)
            log.warning("%s", message)


def _in_notebook() -> OnProgress:
    """Print each step once in a notebook, where minutes of silence look like a hang. Elsewhere, print nothing."""
    shown = set[str]()

    def show(step: str, _: float | None) -> None:
        if "ipykernel" in sys.modules and step not in shown:
            shown.add(step)
            print(step, flush=True)

    return show


def _describe(offer: Offer) -> str:
    return f"{DOING.get(kind_of(offer), 'training')} at {offer.precision}, round {offer.round}"


def _birth(data: Path) -> Birth:
    """Describe this machine and its pictures, as an agent would."""
    source = open_source(data)
    labels_N = source.counted(None, TRY_S).labels_N
    names = tuple(source.class_names)
    if not names:
        raise Error(f"{data}: its classes are only numbers: expected a folder or a name for each class")
    if len(found := sorted({names[label] for label in labels_N.tolist()})) < 2:
        raise Error(f"{data}: it has readable pictures only of {listed(found)}: expected at least two classes")
    birth = replace(BIRTH, trains=can_train(), samples=len(labels_N), source=source.state(None), **abilities())
    return replace(birth, classes=sendable(names), class_source=ClassSource.FOLDERS)


def _settings(folder: Path, start: StrPath | None = None, *, train: bool = False) -> config.Config:
    job = {"gather_s": 0.0, "training_share": float(train), "classifier": "solved"}
    given = {"state_dir": folder, "start": start and path_of(start), "job": job}
    return config.load(environment={}, overrides=given)


def _cost(rung: str, measured: Measurement) -> Cost:
    return Cost(rung, measured.latency_ms, measured.energy_mj, EnergySource(measured.energy_source))


def _j_per_day(rung: Rung, birth: Birth) -> float:
    return rung.cost.energy_mj * birth.inferences_per_day / MJ_PER_J


def _fits(rung: Rung, birth: Birth) -> bool:
    """A limit of 0 means none, as on the wire."""
    is_quick = rung.cost.latency_ms <= (birth.max_latency_ms or inf)
    return is_quick and _j_per_day(rung, birth) <= (birth.budget_j_per_day or inf)


def _require_a_fit(rungs: Sequence[Rung], birth: Birth) -> None:
    if not any(_fits(rung, birth) for rung in rungs):
        least = min(rungs, key=lambda rung: rung.cost.latency_ms)
        raise Error(
            f"no rung fits: the cheapest, {least.precision} at {least.pixels} pixels, takes"
            f" {least.cost.latency_ms:.3g} ms here, and {_j_per_day(least, birth):.3g} J for"
            f" {birth.inferences_per_day:,} pictures a day"
        )


def _test_split(data: Path) -> Splits | None:
    try:
        splits = open_splits(data)
    except DataError as error:
        log.warning("the test pictures are not used: %s", error)
        return None
    return splits if splits.training else None


def _finished(onnx: bytes, accuracy: Accuracy, splits: Splits | None, steps: _Steps) -> Model:
    """Evaluate a file on the test split, and return a model whose file states its accuracy."""
    tested = None
    if splits is not None:
        try:
            tested = evaluate(Model(onnx), splits, steps.progress)
        except DataError as error:
            steps.warn(f"the test pictures are not used: {error}")
    stated = asdict(accuracy)
    if tested is not None:
        for note in tested.notes:
            steps.warn(note)
        stated = asdict(_with_test(accuracy, tested)) | {"by_class": list(map(asdict, tested.by_class))}
    model = Model(attach_metadata(onnx, {LEARNED_ACCURACY: json.dumps(stated)}))
    model.evaluation = tested
    return model


def _with_test(accuracy: Accuracy, tested: Evaluation) -> Accuracy:
    """The test split gives the accuracy, unless it lacks half of the classes or more."""
    untested = [each.name for each in tested.by_class if not each.pictures]
    if 2 * len(untested) >= len(tested.classes):
        return replace(accuracy, summary=f"{accuracy}. On test pictures of only some classes: {tested}")
    advice = f"Not measured yet: {listed(untested)}. Add test pictures." if untested else ""
    return Accuracy(tested.accuracy, tested.range, f"on the test pictures: {tested}", advice)


def _accuracy(found: held_back.Evaluation | None) -> Accuracy:
    if found is None:
        return Accuracy(None, None, NOT_KNOWN, "To measure it, add more pictures of each class.")
    claim, mistakes = found.claim, found.accuracy.confusions
    summary = str(found).removesuffix(", on 1 device") + (f". {mistakes}" if mistakes else "")
    return Accuracy(claim.accuracy if claim else None, claim.range if claim else None, summary, found.advice)
