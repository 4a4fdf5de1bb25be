"""Learn from a folder without a server. The fleet's own code runs in this process, as a fleet of one device."""

import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.aggregator.errors import StartError
from bitfleet.aggregator.jobs.pretrained.own_model import OwnModel
from bitfleet.common.files.cache import delete_expired
from bitfleet.common.progress import ignore
from bitfleet.datasets.dataset import DataError
from bitfleet.datasets.fit import Colours
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source import ANY_SHAPE, LabelledPictures, StoredFiles
from bitfleet.datasets.source_levels import LevelsFinder, files_of
from bitfleet.edge.agent.birth import abilities
from bitfleet.edge.agent.pictures import TRY_S
from bitfleet.edge.training.process import NO_TRAINER, can_train
from bitfleet.errors import Error, as_error
from bitfleet.export.blas import one_thread
from bitfleet.learning.attempt import Attempt, LocalFleets, Request, best_of, results_of
from bitfleet.learning.rung_maker import NoFit
from bitfleet.learning.search import USUAL_MINUTES, Search, networks_to_try
from bitfleet.model import Model, OnProgress, StrPath, path_of
from bitfleet.protocol.classifier.class_names import (
    is_ambiguous,
    is_left_unlabelled,
    listed,
    quoted,
    same_names,
    sendable,
)
from bitfleet.protocol.classifier.metadata import describe_losses
from bitfleet.protocol.costs.boards import SHORT_NAMES
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.model.rungs import network_name, network_title
from bitfleet.protocol.networks import PRETRAINED, pretrained_named
from bitfleet.protocol.wire.messages import Birth, ClassSource
from bitfleet.protocol.wire.tasks import REMEMBERS_FOLDS
from bitfleet.selection import Splits, open_splits
from bitfleet.simulation.local.in_process import BIRTH
from bitfleet.simulation.local.steps import Steps

READ_FIRST: Final = 100
"""Up to this many pictures are tried before the network is loaded. More would slow down every later run."""

log = logging.getLogger("bitfleet")


def learn(
    pictures: StrPath,
    *,
    best: bool = False,
    minutes: float | None = None,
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
    on_model: Callable[[Model], object] | None = None,
) -> Model:
    """Learn a classifier from pictures. Skipped pictures are logged as warnings.

    Args:
        pictures: a folder with a folder for each class, or any other source that an agent reads. Its test split,
            if it has one, gives the accuracy and influences nothing else.
        best: compare the networks, fine-tune one if that is promising, and return the most accurate model within
            the limits. After Ctrl-C, it returns the best so far.
        minutes: the longest time for that search; 15 by default.
        budget: joules per day for `inferences` pictures, with their reading and a fleet's idle agent. The most accurate
            rung that fits is chosen. If none does, the cheapest is, with a warning.
        inferences: pictures per day.
        max_ms: the network's longest time for one picture.
        board: choose by the predicted costs on this board, such as "pi4", instead of those on this machine.
        rung: take this rung, such as "W4A4@96" or one that the ladder lacks, instead of choosing by limits.
        all_rungs: also make the other rungs, for their accuracy. They are the model's `others`.
        train: also train the network's other layers. The result is kept if it passes validation. After Ctrl-C, it
            returns the last result that has, if there is one.
        network: "resnet18", "mobilenetv2" or "dinov2". By default the first; with a board or a limit, the more
            accurate of the first two.
        start: a model that bitfleet wrote, to go on from its backbone; or other pretrained weights: a checkpoint, a
            folder, or their name on huggingface.co.
        flips: which flipped copies of the pictures to learn from: "none", "horizontal", "vertical", "both" or "all".
            "auto" takes those that are measured to keep the classes and to help, and is the default except with DINOv2.
        turns: another name for `flips`.
        progress: called as the work goes on.
        on_model: with `best`, called with each model that takes the lead.

    Raises:
        Error: the pictures or the network are unusable, no rung fits, or the disk is full.
    """
    _require_positive(budget=budget, inferences=inferences, max_ms=max_ms, minutes=minutes)
    if board is not None and board not in tuple(SHORT_NAMES):
        raise Error(f"board = {board!r}: expected one of {', '.join(SHORT_NAMES)}")
    if rung is not None and (budget or max_ms):
        raise Error("a rung and a limit both choose the model: give only one of them")
    flips = _flips(flips, turns)
    if best and (rung or all_rungs or train):
        raise Error("best chooses the rung, and whether to fine-tune: expected no rung, all rungs or train beside it")
    if minutes is not None and not best:
        raise Error("minutes limit the search for the best model: ask for best too")
    if train and not can_train():
        raise Error(NO_TRAINER)
    data = path_of(pictures).absolute()
    steps = Steps(progress)
    with as_error(), one_thread(), ExitStack() as stack:
        stack.callback(delete_expired)  # a notebook may run for weeks
        named = None if network is None else pretrained_named(str(network)).name
        own = OwnModel.at(path_of(start) if start else None)
        known = own.classes if own else ()
        source = open_source(data, known=known)
        for doubt in source.doubts:
            steps.warn(doubt)
        if not same_names(tuple(source.class_names), known):  # a model of other pictures has left none of these out
            known = ()
        birth = replace(_birth_of(source, known), budget_j_per_day=budget or 0.0, max_latency_ms=max_ms or 0.0)
        birth = replace(birth, training_budget_j_per_day=MAINS_J_PER_DAY)  # the budget is for the model, not this PC
        birth = replace(birth, inferences_per_day=inferences)
        classes = _classes_to_learn(birth.classes, known, steps)
        if own:
            _require_usable_start(own, named, train=train)
            _warn_of_start(own, birth, steps, compares=best or train)
            named = None
            rung = rung if rung or budget or max_ms else _rung_of_start(own)
        files = source.pictures.paths if isinstance(source.pictures, StoredFiles) else ()
        birth = replace(birth, classes=classes)
        request = Request(
            data, _test_split(data, classes), birth, board, rung, files=files, all_rungs=all_rungs or best
        )
        fleets = LocalFleets(request, path_of(start) if start else None, flips, steps, stack)
        if best:
            search = Search(fleets, minutes or USUAL_MINUTES, on_model or (lambda _: None))
            return search.run(networks_to_try(named, start))
        if train and named and PRETRAINED[named].is_frozen:
            raise Error(f"{PRETRAINED[named].title} cannot be fine-tuned: leave out train, or choose another network")
        attempt_with = partial(fleets.attempt, training_share=float(train))
        if named or start or rung or not (board or max_ms or budget):
            return attempt_with(named).model(all_rungs=all_rungs)
        return _best_network(attempt_with, steps, all_rungs=all_rungs)


def _classes_to_learn(folders: tuple[str, ...], known: tuple[str, ...], steps: Steps) -> tuple[str, ...]:
    """Leave out those such as `inbox` that are not among the start model's `known` classes. Warn of doubtful ones."""
    unlabelled = [name for name in folders if is_left_unlabelled(name, known)]
    for name in unlabelled:
        remedy = "write its name in lower case" if is_ambiguous(name) else "give it another name"
        steps.warn(f"{quoted(name)} is taken as unlabelled. If it is a class, {remedy}")
    classes = tuple(name for name in folders if name not in unlabelled)
    for name in filter(is_ambiguous, classes):
        steps.warn(
            f"the class {quoted(name)} looks like a camera's folder. If it has unsorted pictures, move it into a folder"
            " named 'unlabelled'. If it is a class, a name in lower case avoids this warning"
        )
    return classes


def _flips(flips: str | None, turns: str) -> str | None:
    if flips is not None and turns not in ("auto", flips):
        raise Error("flips and turns are the same setting: give only one of them")
    return turns if flips is None and turns != "auto" else flips


def _require_positive(**limits: object) -> None:
    for name, value in limits.items():
        if value is not None and not (isinstance(value, Real) and 0 < float(value) < 1e9):
            raise Error(f"{name} = {value!r}: expected more than 0, and less than a billion")


def _best_network(attempt_with: Callable[[str], Attempt], steps: Steps, *, all_rungs: bool) -> Model:
    """Try the quick networks. One that does not fit, or cannot be downloaded, is left out unless all are."""
    attempts = dict[str, Attempt]()
    problems = dict[str, str]()
    for name, network in PRETRAINED.items():
        if network.is_frozen or steps.is_interrupted:
            continue
        steps.prefix = f"{network.title}: "
        try:
            attempts[name] = attempt_with(name)
        except (NoFit, StartError) as error:
            problems[name] = str(error)
        except KeyboardInterrupt:
            if not any(each.result.fine_tuned for each in attempts.values()):
                raise
            steps.is_interrupted = True
            steps.warn(f"interrupted: {network.title} is left out")
    steps.prefix = ""
    if not attempts:
        raise Error(". ".join(f"{PRETRAINED[name].title}: {problem}" for name, problem in problems.items()))
    for name, problem in problems.items():
        steps.warn(f"{PRETRAINED[name].title} is left out: {problem}")
    chosen = best_of(list(attempts.values()))
    model = chosen.model(all_rungs=all_rungs)
    model.networks = results_of(list(attempts.values()), chosen)
    return model


def birth_of(data: Path) -> Birth:
    """Describe this machine and its pictures, as an agent would."""
    return _birth_of(open_source(data))


def _birth_of(source: LabelledPictures, known: tuple[str, ...] = ()) -> Birth:
    data = source.source
    counted = source.counted(None, TRY_S if _is_worth_trying(source) else 0.0)
    labels_N = counted.labels_N
    names = tuple(source.class_names)
    if not names:
        raise Error(f"{data}: its classes are only numbers: expected a folder or a name for each class")
    given = {names[label] for label in labels_N.tolist()}
    if len([name for name in given if not is_left_unlabelled(name, known)]) < 2:
        problem = f"{data}: it has readable pictures only of {listed(sorted(given))}: expected at least two classes"
        raise Error(". ".join([problem, *(source.left_out or counted.skipped)[:1]]))
    birth = replace(BIRTH, trains=can_train(), samples=len(labels_N), source=source.state(None), **abilities())
    birth = replace(birth, codecs=(*birth.codecs, REMEMBERS_FOLDS))
    levels = LevelsFinder().find(files_of(source))
    return replace(birth, classes=sendable(names), class_source=ClassSource.FOLDERS, levels=str(levels or ""))


def _is_worth_trying(source: LabelledPictures) -> bool:
    """Whether to look for unreadable pictures now. A large source needs that only if a class may have no others."""
    if len(source.pictures) <= READ_FIRST:
        return True
    _, labels_N = source.indexed(None)
    _, firsts_K = np.unique(labels_N, return_index=True)
    return bool(source.pictures.chosen(firsts_K).unreadable(TRY_S, ANY_SHAPE, Colours(), ignore))


def _test_split(data: Path, classes: tuple[str, ...]) -> Splits | None:
    try:
        splits = open_splits(data, classes)
    except DataError as error:
        log.warning("the test pictures are not used: %s", error)
        return None
    return splits if splits.training else None


# --- Going on from a model that bitfleet wrote ---
# The fleet takes its backbone, and solves the classifier again.


def _rung_of_start(start: OwnModel) -> str | None:
    """Return the rung that computes the file's features exactly, unless that is the top one."""
    rung = str(start.precision)
    return rung if rung in start.rungs[1:] else None


def _require_usable_start(start: OwnModel, network: str | None, *, train: bool) -> None:
    """Raise Error if the user has named another network than the file's, or asks for training that is impossible."""
    if train and start.network.is_frozen:
        raise Error(f"{network_title(start.network)} cannot be fine-tuned: leave out train")
    if network not in {None, network_name(start.network)}:
        raise Error(f"{start.path} holds a {network_title(start.network)}, not {network}: leave out the network")


def _warn_of_start(start: OwnModel, birth: Birth, steps: Steps, *, compares: bool) -> None:
    for loss in describe_losses(start.path, start.facts, birth.classes, birth.samples):
        steps.warn(loss)
    if compares and start.is_fine_tuned:
        steps.warn(f"{start.path} may have learned from these pictures, so validation accuracies are upper bounds")
