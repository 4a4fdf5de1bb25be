"""Learn from a folder without a server. The fleet's own code runs in this process, as a fleet of one device."""

import logging
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from numbers import Real
from pathlib import Path
from typing import Final

from aggregator import config
from aggregator.errors import DISK_FULL, StartError, storage_failure
from aggregator.models import backbone, versions
from bitfleet.errors import Error, as_error
from bitfleet.local.attempt import Attempt, Request, attempt, best_of
from bitfleet.local.in_process import Aggregator
from bitfleet.local.rung_costs import FITTED_INPUTS, PREDICTED  # noqa: F401 (a released name)
from bitfleet.local.rung_maker import DOING, NoFit  # noqa: F401 (a released name)
from bitfleet.local.stand_in import BIRTH
from bitfleet.local.steps import Steps
from bitfleet.model import Model, NetworkResult, OnProgress, StrPath, path_of
from bitfleet.selection import Splits, open_splits
from edge.daemon.birth import abilities
from edge.daemon.pictures import TRY_S
from edge.data.dataset import DataError
from edge.data.load import open_source
from edge.storage.temporary import temporary_folder
from edge.training.process import NO_TRAINER, can_train
from export.blas import one_thread
from protocol.classifier.class_names import listed, sendable
from protocol.costs.boards import SHORT_NAMES
from protocol.costs.budget import MAINS_J_PER_DAY
from protocol.networks import PRETRAINED, pretrained_named
from protocol.wire.messages import Birth, ClassSource

FULL_BYTES: Final = 1 << 20
"""A disk with less free space than this is the likely cause of an error."""

log = logging.getLogger("bitfleet")


def learn(
    pictures: StrPath,
    *,
    budget: float | None = None,
    inferences: int = 1000,
    max_ms: float | None = None,
    board: str | None = None,
    rung: str | None = None,
    all_rungs: bool = False,
    train: bool = False,
    network: str | None = None,
    start: StrPath | None = None,
    flips: str | None = None,
    turns: str = "auto",
    progress: OnProgress | None = None,
) -> Model:
    """Learn a classifier from pictures. Skipped pictures are logged as warnings.

    Args:
        pictures: a folder with a folder for each class, or any other source that an agent reads. Its test split,
            if it has one, gives the accuracy and influences nothing else.
        budget: joules per day for `inferences` pictures. The most accurate rung within the limits is chosen.
        inferences: pictures per day.
        max_ms: the longest time for one picture.
        board: choose by the predicted costs on this board, such as "pi4", instead of those on this machine.
        rung: take this rung, such as "W4A4@96", instead of choosing by limits.
        all_rungs: also make the other rungs, for their accuracy. They are the model's `others`.
        train: also train the network's other layers. The result is kept if it passes validation.
        network: "resnet18" or "mobilenetv2". By default the first; with a board or a limit, both are tried, and the
            more accurate one is taken.
        start: other pretrained weights, by their name on huggingface.co or their folder.
        flips: which flipped copies of the pictures to learn from: "none", "horizontal", "vertical", "both" or "all".
            By default, those that are measured to keep the classes and to help.
        turns: another name for `flips`.
        progress: called as the work goes on.

    Raises:
        Error: the pictures or the network are unusable, no rung fits, or the disk is full.
    """
    limits: dict[str, object] = {"budget": budget, "inferences": inferences, "max_ms": max_ms}
    for name, value in limits.items():
        if value is not None and not (isinstance(value, Real) and 0 < float(value) < 1e9):
            raise Error(f"{name} = {value!r}: expected more than 0, and less than a billion")
    if board is not None and board not in tuple(SHORT_NAMES):
        raise Error(f"board = {board!r}: expected one of {', '.join(SHORT_NAMES)}")
    if rung is not None and (budget or max_ms):
        raise Error("a rung and a limit both choose the model: give only one of them")
    if flips is not None and turns not in ("auto", flips):
        raise Error("flips and turns are the same setting: give only one of them")
    if train and not can_train():
        raise Error(NO_TRAINER)
    data = path_of(pictures).absolute()
    steps = Steps(progress)
    with as_error(), one_thread(), _temporary_folder() as folder, ExitStack() as fleets:
        named = None if network is None else pretrained_named(str(network)).name
        birth = replace(birth_of(data), budget_j_per_day=budget or 0.0, max_latency_ms=max_ms or 0.0)
        birth = replace(birth, training_budget_j_per_day=MAINS_J_PER_DAY)  # the budget is for the model, not this PC
        birth = replace(birth, inferences_per_day=inferences)
        request = Request(data, _test_split(data), birth, board, rung)

        def attempt_with(name: str | None) -> Attempt:
            steps.begin("loading the pretrained network")
            own = folder / (name or "fleet")
            own.mkdir()
            fleet = Aggregator(
                _settings(own, start, train=train, turns=turns if flips is None else flips, network=name)
            )
            return attempt(fleets.enter_context(closing(fleet)), own, request, steps)

        if named or start or rung or not (board or max_ms or budget):
            return attempt_with(named).model(all_rungs=all_rungs)
        return _best_network(attempt_with, steps, all_rungs=all_rungs)


def _best_network(attempt_with: Callable[[str], Attempt], steps: Steps, *, all_rungs: bool) -> Model:
    """Try every network. One that does not fit, or cannot be downloaded, is left out unless all are."""
    attempts = dict[str, Attempt]()
    problems = dict[str, str]()
    for name, network in PRETRAINED.items():
        steps.prefix = f"{network.title}: "
        try:
            attempts[name] = attempt_with(name)
        except (NoFit, StartError) as error:
            problems[name] = str(error)
    steps.prefix = ""
    if not attempts:
        raise Error(". ".join(f"{PRETRAINED[name].title}: {problem}" for name, problem in problems.items()))
    for name, problem in problems.items():
        steps.warn(f"{PRETRAINED[name].title} is left out: {problem}")
    compared = tuple(NetworkResult(name, each.chosen, each.validation, each.cost) for name, each in attempts.items())
    model = best_of(list(attempts.values())).model(all_rungs=all_rungs)
    model.networks = compared
    return model


def new_network(network: str | None = None) -> bytes:
    """Return the file that a new fleet gives its cameras, which only computes features. Raises Error."""
    with (
        as_error(),
        one_thread(),
        _temporary_folder() as folder,
        closing(Aggregator(_settings(folder, network=network))) as fleet,
    ):
        fleet.next_offers()
        with fleet.context.store.reading() as session:
            file = backbone.features_file(session, versions.current(session).backbone)
        if file is None:
            raise Error("the network could not be quantized")
        return fleet.blobs.get(file.digest)


@contextmanager
def _temporary_folder() -> Iterator[Path]:
    """Yield a temporary folder. If its disk fills up, say so: the aggregator's advice is about a running fleet."""
    with temporary_folder() as folder:
        try:
            yield folder
        except Exception as error:
            if shutil.disk_usage(folder).free < FULL_BYTES or storage_failure(error) == DISK_FULL:
                place = folder.parent
                raise Error(f"the disk of {place} is full: free 300 MB, or set TMPDIR to another folder") from error
            raise


def birth_of(data: Path) -> Birth:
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


def _settings(
    folder: Path, start: StrPath | None = None, *, train: bool = False, turns: str = "auto", network: str | None = None
) -> config.Config:
    job = {"gather_s": 0.0, "training_share": float(train), "classifier": "solved", "turns": turns, "network": network}
    given = {"state_dir": folder, "start": start and path_of(start), "job": job}
    return config.load(environment={}, overrides=given)


def _test_split(data: Path) -> Splits | None:
    try:
        splits = open_splits(data)
    except DataError as error:
        log.warning("the test pictures are not used: %s", error)
        return None
    return splits if splits.training else None
