"""The camera on real frames: months of one camera trap, in files named NUMBER_dayDAY_CLASS.jpg."""

import os
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np
from bitfleet.machine.evidence import Figure, at_least, measured
from PIL import Image

from edge.camera.learning import RELOAD_S, Learner
from edge.camera.library import Library
from edge.camera.page.rows import rows_of
from edge.camera.watching import Watcher
from edge.camera_config import Region
from edge.data.captures import DAY_S
from protocol.classifier.confidence import UNKNOWN

EARLY: Final = 600
"""The owner labels what is kept of this many frames."""
LEAST_PICTURES: Final = 15
"""A rarer animal gets no label."""
LEAST_STRANGERS: Final = 20


def class_of(file: Path) -> str:
    return file.stem.split("_")[-1]


def trail(files: Sequence[Path], model: Path, folder: Path) -> Iterator[Figure]:
    for name, region in (("trail", Region()), ("trail.zoom", Region(zoom=True))):
        yield from (replace(each, name=f"{name}.{each.name}") for each in _replay(files, model, folder / name, region))


def _replay(files: Sequence[Path], model: Path, folder: Path, region: Region) -> Iterator[Figure]:
    """Show the frames as a folder's pictures. The early ones are labelled, and the later ones are answered."""
    learner = Learner(Library(folder / "pictures", 10**9), folder, model)
    _catch_up(learner, 0)
    watcher, truth = Watcher(learner, {"": region}, is_continuous=False), dict[str, str]()
    for number, file in enumerate(files[:EARLY]):
        watcher.see(_frame(file), number)
        if (newest := learner.library.waiting()[-1]).name not in truth:
            truth[newest.name] = class_of(file)
            day_s = time.time() - DAY_S * (1000 - int(file.stem.split("_")[1].removeprefix("day")))
            os.utime(learner.library.folder / newest.name, (day_s, day_s))
    rows = [Counter(truth[each.name] for each in row.pictures) for row in rows_of(learner)]
    pure = 100 * sum(max(row.values()) for row in rows) / sum(row.total() for row in rows)
    yield measured("rows", pure, "%", at_least(77), f"get the right label if {len(rows)} rows are named", digits=1)
    common = [name for name, count in Counter(truth.values()).items() if count >= LEAST_PICTURES]
    for name in common:
        learner.library.label([key for key, each in truth.items() if each == name], name)
    _catch_up(learner, RELOAD_S)
    answers = []
    for number, file in enumerate(files[EARLY:], EARLY):
        watcher.see(_frame(file), number)
        answers.append(answer.seen if (answer := watcher.answers[""]) else UNKNOWN)
    answers_N, names_N = np.array(answers), np.array([class_of(file) for file in files[EARLY:]])
    is_known_N = np.isin(names_N, common)
    right = 100 * float((answers_N == names_N)[is_known_N].mean())
    note = "of later frames of labelled classes"
    yield measured("right", right, "%", at_least(61), note, of=int(is_known_N.sum()), digits=1)
    yield _percent("false", answers_N[is_known_N] == UNKNOWN, "of them are unknown")
    for name, count in sorted(Counter(names_N[~is_known_N].tolist()).items()):
        if count >= LEAST_STRANGERS:
            yield _percent(f"unlabelled.{name}", answers_N[names_N == name] == UNKNOWN, "are unknown")


def _frame(file: Path) -> Image.Image:
    with Image.open(file) as picture:
        return picture.convert("RGB")


def _catch_up(learner: Learner, now_s: float) -> None:
    while learner.step(now_s):
        pass


def _percent(name: str, is_so_N: np.ndarray, note: str) -> Figure:
    return measured(name, 100 * float(is_so_N.mean()), "%", note=note, of=len(is_so_N), digits=1)
