"""Keeps the model, the features and each question's classifier up to date, in small steps between two frames."""

import logging
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from itertools import chain, count, islice, zip_longest
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from bitfleet.common.memory import release_memory
from bitfleet.datasets import captures
from bitfleet.datasets.groups import Groups, groups_of
from bitfleet.edge.camera.classifier import AccuracyHistory, Candidates, Classifier, Labelled, Review, fit
from bitfleet.edge.camera.library import Library, Picture
from bitfleet.edge.camera.model import (
    FETCHING,
    Fetcher,
    FleetClassifiers,
    Installed,
    LibraryFeatures,
    Model,
    Outputs,
    PinnedModel,
    fleet_classifiers,
)
from bitfleet.edge.camera.names import Corrections, FleetClasses, Names
from bitfleet.edge.camera.similarity import redundant_first
from bitfleet.edge.camera.visits import SURE
from bitfleet.edge.inference.session import ModelRefused
from bitfleet.edge.storage.files import CAMERA_FOLDER, WORK_FOLDER
from bitfleet.edge.system.processor_time import Timesheet
from bitfleet.protocol.classifier import confidence
from bitfleet.protocol.classifier.class_names import is_left_unlabelled, positions, simplified
from bitfleet.protocol.classifier.linear import UNKNOWN_ANSWER, LinearClassifier, Predictions
from bitfleet.protocol.wire.spending import Use

log = logging.getLogger(__name__)

MAX_LEARNED: Final = 400
"""For each question. Memory grows with the square of this. The fleet learns from all pictures."""
CHECK_S: Final = 2.0
"""How often the agent's files and the labels are checked for changes."""
SCANNING: Final = 0.005
"""The largest share of time spent looking for files that other programs have changed."""
SAVING_CHECK_S: Final = 30.0
SAVING_SCANNING: Final = 0.0001
"""The same two on a device that saves energy."""
RELOAD_S: Final = 60.0
"""The pause before a model that failed is loaded again."""
RECENT_ANSWERS: Final = 1000
"""The page says how many of this many frames got no class."""
NO_MODEL: Final = "waiting for the fleet's network: is the agent running with the same state folder?"


@dataclass(frozen=True)
class Knowledge:
    """What follows for one question from the model and the labels. It is replaced as a whole, for other threads.

    Attributes:
        classes: the fleet's and the device's classes, even while the classifier lacks some of them.
        number: differs for each instance, so that the page knows when to draw it again.
        rule: the model's test for `unknown`, for classes with too few labels here for the stricter one (`Familiar`).
    """

    names: Names = field(default_factory=Names)
    classes: tuple[str, ...] = ()
    classifier: Classifier | None = None
    review: Review | None = None
    number: int = field(default_factory=count().__next__, init=False)
    rule: confidence.Rule | None = None

    def predict(self, outputs: Outputs, model: Model, min_confidence: float = SURE) -> Predictions:
        """Answer for one frame with a class of the `classifier`, which must exist."""
        assert self.classifier is not None
        logits_1K = self.classifier.logits(outputs)
        names = positions(logits_1K.size)
        features_1I = outputs.features_I[None]
        familiar = self.classifier.familiar
        if familiar is not None and familiar.classes_K[logits_1K.argmax()]:
            return LinearClassifier(names, familiar).decide(logits_1K, features_1I, None, min_confidence)
        codes_1I = model.stored(features_1I).astype(np.uint8)
        return LinearClassifier(names, self.rule).decide(logits_1K, codes_1I, None, min_confidence)


_NOTHING: Final = Knowledge()


class _Lesson(NamedTuple):
    """All that a question's classifier depends on."""

    model: Path
    fleet: FleetClassifiers
    names: Names
    pictures: list[Picture]


class _Fitted(NamedTuple):
    """What a lesson has taught. `facts` widen the model's rule for `unknown` to its pictures."""

    lesson: _Lesson
    candidates: Candidates
    review_of: Callable[[Classifier], Review | None]
    facts: dict[str, str]


class Learner:
    """Call `step` regularly from one thread. `is_alone` says whether to fetch `network`, or any, if it is missing.

    Attributes:
        problem: why there is no model or not the one asked for, or an empty string.
        asked: the questions of the regions. Those that have pictures are learned too.
        timesheet: the processor time of learning, and of the answers with its model.
        saves_energy: whether to check for changes less often.
        has_energy: without it, only new labels are learned, and what a question needs to be answered at all.
        pin: while there is one, the camera answers with the agent's file, and only the fleet learns its labels.
    """

    def __init__(
        self,
        library: Library,
        state_dir: Path,
        model_file: Path | None = None,
        threads: int = 1,
        is_alone: Callable[[], bool] = bool,
        network: str = "",
    ) -> None:
        self.timesheet = Timesheet()
        self.saves_energy = False
        self.has_energy = True
        self.library = library
        self._state_dir = state_dir
        self._folder = state_dir / CAMERA_FOLDER
        self._installed = Installed(state_dir, model_file, threads)
        self._is_alone = is_alone
        self.fetcher = Fetcher(self._folder, network)
        self.corrections = Corrections(self._folder / "classes.json")
        self.model: Model | None = None
        self.pin: PinnedModel | None = None
        self.features = LibraryFeatures(state_dir)
        self.fleet = FleetClasses()
        self.problem = self._load_problem = NO_MODEL
        self.asked: Collection[str] = ("",)
        self._knowledge: dict[str, Knowledge] = {}
        self._answers: dict[str, deque[int]] = {}
        self._uncounted = Counter[bool]()
        self._confidence = 0.0
        self._paths: list[Path] = []
        self._lessons: dict[str, _Lesson] = {}
        self._learned: dict[str, _Lesson] = {}
        self._backlog: list[Picture] = []
        self._fitted: dict[str, _Fitted] = {}
        self._agents_stamp: tuple[int, int] | None = None
        self._scan_cpu_s = 0.0
        self._checked_s = self._scanned_s = self._load_at_s = float("-inf")

    @property
    def has_model_file(self) -> bool:
        return bool(self._installed.paths())

    @property
    def awaits_model(self) -> bool:
        """Whether it has looked for a model in vain."""
        return self.model is None and self._checked_s > float("-inf")

    def of(self, question: str = "") -> Knowledge:
        return self._knowledge.get(simplified(question), _NOTHING)

    def note_answer(self, question: str, answer: int, confidence: float = 0.0) -> None:
        self._answers.setdefault(simplified(question), deque(maxlen=RECENT_ANSWERS)).append(answer)
        self._uncounted[answer == UNKNOWN_ANSWER] += 1
        self._confidence += confidence

    def take_answer_counts(self) -> tuple[int, int, float]:
        """Return the number of answers since the last call, how many were `unknown`, and their summed confidence."""
        counts = self._uncounted.total(), self._uncounted[True], self._confidence
        self._uncounted.clear()
        self._confidence = 0.0
        return counts

    def recent_answers(self, question: str) -> list[int]:
        return list(self._answers.get(simplified(question), ()))

    def history(self, question: str) -> AccuracyHistory:
        key = simplified(question).encode(errors="replace")
        return AccuracyHistory(
            self._folder / (f"accuracy-{sha256(key).hexdigest()[:12]}.json" if key else "accuracy.json")
        )

    def refresh(self) -> None:
        """Apply changed names and labels now."""
        if self.model is not None:
            self._plan(self.model)

    def step(self, now_s: float) -> bool:
        """Do one piece of work, and return whether more is waiting."""
        is_settled = self.model is not None and self.problem != FETCHING
        pause_s = SAVING_CHECK_S if self.saves_energy and is_settled else CHECK_S
        if now_s >= self._checked_s + pause_s:
            self._check(now_s)
        if self.model is None:
            return False
        if (due := self._due()) and not (self._backlog and self._backlog[-1].label):
            with self.timesheet.timing(Use.LEARNING):
                self._fit(self.model, due[0])
        elif self._backlog and (due or self.has_energy):
            with self.timesheet.timing(Use.LEARNING):
                self.features.compute(self.library.folder, self._backlog.pop(), self.model)
        elif self.features.needs_tidying:
            self.features.tidy(self.library.all())
        return bool((self._backlog and self.has_energy) or self._due())

    def _due(self) -> list[str]:
        due = [question for question, lesson in self._lessons.items() if lesson != self._learned.get(question)]
        return [question for question in due if self.has_energy or not self._can_wait(question)]

    def _can_wait(self, question: str) -> bool:
        """Whether only the model is new, and there is a classifier for all classes meanwhile."""
        lesson = self._lessons[question]
        last = self._fitted.get(question)
        known = self.of(question)
        if last is None or known.classifier is None:
            return False
        has_same_labels = last.lesson.pictures == lesson.pictures and last.lesson.names == lesson.names
        return has_same_labels and set(known.classes) <= set(known.classifier.answers)

    def least_useful(self, waiting: Sequence[Picture]) -> list[Picture]:
        """Order waiting pictures for deletion: those that resemble a newer one come first."""
        known, x_NI = self.features.appearances(waiting)
        ordered = [known[row] for row in redundant_first(x_NI).tolist()] if known else []
        return list(dict.fromkeys([*ordered, *waiting]))

    def _check(self, now_s: float) -> None:
        self._checked_s = now_s
        if now_s >= self._scanned_s + self._scan_cpu_s / (SAVING_SCANNING if self.saves_energy else SCANNING):
            began_s = time.process_time()
            self.library.scan()
            self._scanned_s = now_s
            self._scan_cpu_s = time.process_time() - began_s
        self._follow_pin()
        paths = self._installed.paths()
        if paths and self._installed.follow_backend():
            self.model = None
            self._paths = []
        if paths != self._paths or (self.model is None and now_s >= self._load_at_s):
            self._paths = paths
            self._load_at_s = now_s + RELOAD_S
            with self.timesheet.timing(Use.LEARNING):
                self._load(paths)
        needs_network = self.model is None or self.fetcher.replaces(self.model.path, self.model.network.spec)
        if needs_network and self._is_alone():
            self.problem = self.fetcher.step(now_s)
        else:
            self.problem = self._load_problem
            self.fetcher.stop()
        if self.model is not None:
            if not self.features.is_open:
                self.features = LibraryFeatures(self._state_dir, self.model)
                self._learned = {}
            self._plan(self.model)
            if (stamp := self.model.agents_stamp()) != self._agents_stamp:
                self._agents_stamp = stamp
                self._publish(self.model, self._learned)

    def _follow_pin(self) -> None:
        """Begin again whenever a pin is set, moved or released."""
        pin = self._installed.pin()
        if pin != self.pin:
            self.pin = pin
            self.model = None
            self._paths = []
            self._knowledge = {}

    def _plan(self, model: Model) -> None:
        """Find out what each question has to learn. Its names apply immediately."""
        self.fleet, classifiers = self._installed.fleet(model)
        self.library.follow_fleet(self.fleet.known or self.fleet.titles)
        self.corrections.tidy(self.fleet, {each.label for each in self.library.labelled()})
        lessons = {}
        knowledge = {}
        for question in dict.fromkeys(map(simplified, [*self.asked, *self.library.questions()])):
            names = self.fleet.names_for(question, self.corrections.changed)
            known = self.of(question)
            labelled = self.library.labelled(question)
            own = [each for each in labelled if names.title(each.answer) and not self._is_unsorted(each)]
            if self.pin is None:
                lessons[question] = _Lesson(model.path, classifiers, names, sample(own))
            classes = tuple(sorted({*names.outputs, *(names.title(each.answer) for each in own)} - {""}))
            is_renamed = self.pin is not None and known.names != names
            if (known.classifier is None or is_renamed) and model.has_logits and question not in self._learned:
                known = _with_file_answers(known, model, names)
            is_same = (known.names, known.classes) == (names, classes)
            knowledge[question] = known if is_same else replace(known, names=names, classes=classes)
        self._lessons = lessons
        self._knowledge = knowledge
        self._learned = {question: each for question, each in self._learned.items() if question in lessons}
        self._fitted = {question: each for question, each in self._fitted.items() if question in lessons}
        sampled = (each for lesson in lessons.values() for each in lesson.pictures)
        self._backlog = self.features.missing([*self.library.waiting(), *sampled])

    def _is_unsorted(self, picture: Picture) -> bool:
        """Whether it was copied into a folder such as `to sort`. The camera's own are labelled on purpose."""
        return not picture.number and is_left_unlabelled(picture.label, self.fleet.known or self.fleet.titles)

    def _load(self, paths: Sequence[Path]) -> None:
        """Switch to the first model that works. If all are gone, as after leaving a fleet, keep the one in use."""
        if self.model is not None and not paths:
            return
        self._load_problem = NO_MODEL
        self._learned = {}
        for path in paths:
            try:
                self._switch(self._installed.open(path))
            except (OSError, ModelRefused) as error:
                self._load_problem = f"model {path}: {getattr(error, 'strerror', None) or error}"
                log.warning("%s", self._load_problem)
            else:
                self._load_problem = ""
                return
        self.model = None

    def _switch(self, model: Model) -> None:
        is_same = model.key == self.features.key
        if not is_same:
            self.features = LibraryFeatures(self._state_dir, model)
        if self.model is not None and is_same and not any(map(_needs_logits, self._knowledge.values())):
            self.model = model.share(self.model)
            return
        self.model = None  # two sessions would not fit a small board
        self._knowledge = {
            question: replace(each, classifier=None, review=None) if _needs_logits(each) or not is_same else each
            for question, each in self._knowledge.items()
        }
        release_memory()
        self.model = model.load()

    def _fit(self, model: Model, question: str) -> None:
        lesson = self._learned[question] = self._lessons[question]
        names = lesson.names
        pictures, records = self.features.records(lesson.pictures)
        titles = [names.title(each.answer) for each in pictures]
        groups = self._groups(pictures)
        fleet = fleet_classifiers(lesson.fleet.data, names.outputs, model.facts)
        candidates = fit(model, Labelled(records, titles, groups), names.outputs, fleet, lesson.fleet.pictures)
        review_of = partial(
            Review.of, pictures=pictures, names=titles, is_night=records["grey"].tolist(), groups=groups
        )
        facts = confidence.regions_for_site(model.facts, records["values"].astype(np.uint8))
        self._fitted[question] = _Fitted(lesson, candidates, review_of, facts)
        self._publish(model, [question])
        release_memory()

    def _publish(self, model: Model, questions: Collection[str]) -> None:
        """Answer with what has been fitted, or like the agent once that has learned from the same labels.

        The agent also learns from flipped copies, from unlabelled pictures, and from more than `MAX_LEARNED`.
        """
        agents = model.agents_classifier(self.library)
        for question in questions:
            lesson, candidates, review_of, facts = self._fitted[question]
            classifier = candidates.as_agent(agents, model, lesson.names.outputs) if agents else candidates.best
            review = review_of(classifier) if classifier else None
            if review is not None:
                self.history(question).add(review.accuracy, time.time())
            rule = confidence.parse_unknown_rule({**model.facts, **(agents.facts if agents else facts)})
            known = replace(self.of(question), classifier=classifier, review=review, rule=rule)
            self._knowledge = self._knowledge | {question: known}
        if not model.has_logits and any(_needs_logits(self.of(question)) for question in questions):
            self.model = None
            self._load(self._paths)

    def _groups(self, some: Sequence[Picture]) -> Groups:
        """Group all labelled pictures as the agent does, so that the fleet's folds fit. Return `some` of them."""
        if not some:
            return Groups(np.arange(0), np.arange(0))
        every = list(dict.fromkeys([*self.library.labelled(), *some]))  # the page may just have moved one
        paths = [self.library.folder / each.name for each in every]
        labels_N = np.unique([each.label for each in every], return_inverse=True)[1]
        found = groups_of(paths, labels_N, self._state_dir / WORK_FOLDER / captures.LOOKS_FILE, decodes=False)
        wanted = {each: at for at, each in enumerate(every)}
        return found.take(np.array([wanted[each] for each in some]))


def _with_file_answers(known: Knowledge, model: Model, names: Names) -> Knowledge:
    own_facts = model.pinned_classifier.facts if model.pinned_classifier else {}
    rule = confidence.parse_unknown_rule({**model.facts, **own_facts})
    return replace(known, classifier=Classifier.of_model(names.outputs, model.factor), rule=rule)


def _needs_logits(known: Knowledge) -> bool:
    return known.classifier is not None and known.classifier.layer_KJ is None


def sample(labelled: Sequence[Picture]) -> list[Picture]:
    """Return up to `MAX_LEARNED` pictures: the newest, and equally many of each class that has enough."""
    by_class = defaultdict[str, list[Picture]](list)
    for picture in reversed(labelled):
        by_class[picture.label].append(picture)
    return list(islice(filter(None, chain.from_iterable(zip_longest(*by_class.values()))), MAX_LEARNED))
