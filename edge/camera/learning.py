"""Keeps the model, the features and the classifier up to date, in small steps between two frames."""

import logging
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain, count, islice, zip_longest
from pathlib import Path
from typing import Final

import numpy as np

from edge.camera.classifier import Classifier, Labelled, fit
from edge.camera.features import Features
from edge.camera.library import Library, Picture
from edge.camera.model import Installed, Model, Names, fleet_classifiers
from edge.camera.review import History, Review
from edge.camera.similarity import redundant_first
from edge.data import captures
from edge.data.groups import Groups, groups_of
from edge.inference.session import ModelRefused
from edge.machine.memory import release_memory
from edge.storage.files import CAMERA_FOLDER, WORK_FOLDER

log = logging.getLogger(__name__)

MAX_LEARNED: Final = 400
"""Memory grows with the square of this. The fleet learns from all pictures."""
CHECK_S: Final = 2.0
"""How often the agent's files and the labels are checked for changes."""
SCANNING: Final = 0.005
"""The largest share of time spent looking for files that other programs have changed."""
RELOAD_S: Final = 60.0
"""The pause before a model that failed is loaded again."""
NO_MODEL: Final = "waiting for the fleet's network: is the agent running with the same state folder?"


@dataclass(frozen=True)
class Knowledge:
    """Everything that follows from the model and the labels. It is replaced as a whole, so any thread may read it."""

    classifier: Classifier | None = None
    review: Review | None = None
    number: int = field(default_factory=count().__next__)
    """Differs for each instance, so that the page knows when to draw it again."""


class Learner:
    """Call `step` regularly from one thread.

    Attributes:
        problem: why there is no model, or an empty string.
        classes: the fleet's and the device's classes, even while the classifier lacks some of them.
    """

    def __init__(self, library: Library, state_dir: Path, model_file: Path | None = None, threads: int = 1) -> None:
        self.library, self._state_dir = library, state_dir
        self._installed = Installed(state_dir, model_file, threads)
        self.history = History(state_dir / CAMERA_FOLDER / "accuracy.json")
        self.model: Model | None = None
        self.features = Features(state_dir)
        self.knowledge, self.problem = Knowledge(), NO_MODEL
        self.classes: tuple[str, ...] = ()
        self._paths: list[Path] = []
        self._fleet = Names(), b""
        self._checked_labels = -1
        self._fitted: object = None
        self._backlog: list[Picture] = []
        self._check_at_s = self._scan_at_s = self._load_at_s = float("-inf")

    @property
    def names(self) -> Names:
        return self._fleet[0]

    @property
    def classifier(self) -> Classifier | None:
        return self.knowledge.classifier

    def step(self, now_s: float) -> bool:
        """Do one piece of work, and return whether more is waiting."""
        if now_s >= self._check_at_s:
            self._check(now_s)
        if self.model is None:
            return False
        wanted = self.model.path, self._fleet, self._checked_labels
        if self._fitted != wanted and not (self._backlog and self._backlog[-1].label):
            self._fitted = wanted
            self._fit(self.model)
        elif self._backlog:
            self.features.compute(self.library.folder, self._backlog.pop(), self.model)
        elif self.features.needs_tidying:
            self.features.tidy(self.library.all())
        return bool(self._backlog) or self._fitted != wanted

    def least_useful(self, waiting: Sequence[Picture]) -> list[Picture]:
        """Order waiting pictures for deletion: those that resemble a newer one come first."""
        known, x_NI = self.features.appearances(waiting)
        ordered = [known[row] for row in redundant_first(x_NI).tolist()] if known else []
        return list(dict.fromkeys([*ordered, *waiting]))

    def _check(self, now_s: float) -> None:
        self._check_at_s = now_s + CHECK_S
        if now_s >= self._scan_at_s:
            began_s = time.process_time()
            self.library.scan()
            self._scan_at_s = now_s + (time.process_time() - began_s) / SCANNING
        paths = self._installed.paths()
        if paths != self._paths or (self.model is None and now_s >= self._load_at_s):
            self._paths, self._load_at_s = paths, now_s + RELOAD_S
            self._load(paths)
        if self.model is not None:
            if not self.features.is_open:
                self.features, self._fitted = Features(self._state_dir, self.model), None
            self._fleet, self._checked_labels = self._installed.fleet(self.model), self.library.label_changes
            labelled = sample(self.library.labelled())
            self._backlog = self.features.missing([*self.library.waiting(), *labelled])
            own = map(self.names.title, {each.label for each in labelled})
            self.classes = tuple(sorted({*self.model.titles, *own} - {""}))

    def _load(self, paths: Sequence[Path]) -> None:
        """Switch to the first model that works."""
        self.problem, self._fitted = NO_MODEL, None
        for path in paths:
            try:
                self._switch(self._installed.open(path))
            except (OSError, ModelRefused) as error:
                self.problem = f"model {path}: {getattr(error, 'strerror', None) or error}"
                log.warning("%s", self.problem)
            else:
                self.problem = ""
                return
        self.model = None

    def _switch(self, model: Model) -> None:
        if model.key != self.features.key:
            self.features = Features(self._state_dir, model)
            self.knowledge = Knowledge()
        if self.model is not None and self.classifier is not None and self.classifier.layer_KJ is not None:
            self.model = model.share(self.model)
            return
        self.model = None  # two sessions would not fit a small board
        release_memory()
        self.model = model.load()
        self.knowledge = Knowledge(Classifier.of_model(model.titles, model.factor))

    def _fit(self, model: Model) -> None:
        names, held_out = self._fleet
        every = self.library.labelled()
        pictures, x_NI = self.features.of(sample(every))
        titles, groups = [names.title(each.label) for each in pictures], self._groups(every, pictures)
        fleet = fleet_classifiers(held_out, model.titles)
        labelled = Labelled(x_NI, titles, groups.folds_N, model.roots, groups.held_back)
        classifier = fit(labelled, model.titles, fleet, model.folds, model.factor)
        at_night = self.features.at_night(pictures)
        review = Review.of(classifier, pictures, titles, at_night, groups) if classifier else None
        if review is not None:
            self.history.add(review.accuracy, time.time())
        self.knowledge = Knowledge(classifier, review)
        if classifier is not None and classifier.layer_KJ is None and not model.has_logits:
            self._load(self._paths)
        release_memory()

    def _groups(self, every: Sequence[Picture], some: Sequence[Picture]) -> Groups:
        """Group all labelled pictures as the agent does, so that the fleet's folds fit. Return `some` of them."""
        if not some:
            return Groups(np.arange(0), np.arange(0))
        paths, labels_N = (
            [self.library.folder / each.name for each in every],
            np.unique([each.label for each in every], return_inverse=True)[1],
        )
        found = groups_of(paths, labels_N, self._state_dir / WORK_FOLDER / captures.FILE, decodes=False)
        wanted = {each: at for at, each in enumerate(every)}
        return found.take(np.array([wanted[each] for each in some]))


def sample(labelled: Sequence[Picture]) -> list[Picture]:
    """Return up to `MAX_LEARNED` pictures: the newest, and equally many of each class that has enough."""
    by_class = defaultdict[str, list[Picture]](list)
    for picture in reversed(labelled):
        by_class[picture.label].append(picture)
    return list(islice(filter(None, chain.from_iterable(zip_longest(*by_class.values()))), MAX_LEARNED))
