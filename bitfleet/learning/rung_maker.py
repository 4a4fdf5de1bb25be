"""Run a fleet of one device until it has made a rung, test the result, and say what that has cost."""

import json
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Final

from bitfleet.aggregator.api.views.rounds import MORE_PICTURES, UNPROVEN, accuracy_change, training_state
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.model_states import TrainingState, TrainingView
from bitfleet.aggregator.models import evaluation as held_back
from bitfleet.aggregator.planner.runs import Run, RunKind
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.scheduler.ladder import fine_tuning, flipping
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.storage.tables import Export, Round
from bitfleet.aggregator.storage.tables import Model as Version
from bitfleet.common.number_formats import plural, span
from bitfleet.common.spelling import spell
from bitfleet.datasets.dataset import DataError
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source import in_fleet
from bitfleet.datasets.source_layout import count_set_aside
from bitfleet.edge.system.board import work_mj
from bitfleet.errors import Error
from bitfleet.evaluation import Evaluation, Prediction
from bitfleet.export.writer import attach_metadata
from bitfleet.learning.device import RememberingDevice
from bitfleet.model import Accuracy, Model, Training
from bitfleet.protocol.classifier.accuracy import NOT_KNOWN, TOO_FEW, TOO_FEW_ADVICE
from bitfleet.protocol.classifier.class_names import listed
from bitfleet.protocol.classifier.confidence import file_without_centres
from bitfleet.protocol.classifier.gain import Change
from bitfleet.protocol.classifier.metadata import LEARNED_ACCURACY, LearnedFrom
from bitfleet.protocol.model.rungs import RungNamer
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.tasks import TaskKind, is_tuning, kind_of
from bitfleet.selection import Splits, sample_facts
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.steps import Steps

# --- What the trainings have cost ---
# The aggregator cannot tell: it has a simulated clock and no network.

_LEAST_ROUND_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class _Task:
    offer: Offer
    wall_s: float
    cpu_s: float
    sent_bytes: int


class TaskCosts:
    """Times the tasks of one device. With test pictures, the summaries do not ask for pictures to measure a gain."""

    def __init__(self, *, has_test_pictures: bool = False) -> None:
        self._has_test_pictures = has_test_pictures
        self._tasks = list[_Task]()

    def measure(self, work: Callable[[Offer], int], offer: Offer) -> None:
        """Do a task with `work`, which returns the bytes of its update."""
        wall_s = time.monotonic()
        cpu_s = time.process_time()
        sent_bytes = work(offer)
        self._tasks.append(_Task(offer, time.monotonic() - wall_s, time.process_time() - cpu_s, sent_bytes))

    def offers(self, rounds: Collection[int]) -> list[Offer]:
        return [task.offer for task in self._tasks if task.offer.round in rounds]

    def seconds_left(self, context: JobContext, offer: Offer) -> float:
        """Estimate a fine-tuning's remaining time from its last round. 0 if that is unknown, or came from the cache."""
        last = next((task for task in reversed(self._tasks) if is_tuning(task.offer)), None)
        if not is_tuning(offer) or last is None or last.wall_s < _LEAST_ROUND_S:
            return 0.0
        with context.store.reading() as session:
            place = fine_tuning.schedule_of(session.get_one(Round, offer.round))
        following = place.run.second
        rounds = place.rounds - place.done + (following.length * place.rounds if following else 0)
        return rounds * last.wall_s * offer.most_steps / last.offer.most_steps

    def trainings(self, context: JobContext) -> tuple[Training, ...]:
        """Leave out one that was interrupted."""
        with context.store.reading() as session:
            ended = [each for each in recent(session, context) if each.ended_at is not None]
        return tuple(self._training(each, context.job.rung_name) for each in reversed(ended))

    def _training(self, found: TrainingView, named: RungNamer) -> Training:
        rung = found.rungs[0]
        tasks = [each for each in self._tasks if each.offer.round in found.rounds]
        models = {each.offer.newest.digest: each.offer.newest.payload_bytes for each in tasks}
        own = next((each for each in found.results if each.rung == rung), None)
        changes = [f"{named(each.rung)}: {accuracy_change(each)}" for each in found.results]
        sentences = changes or [named(rung)]
        sentences[0] += f"; {'second run, ' if found.is_second_run else ''}{training_state(found)}"
        is_tested = self._has_test_pictures and found.state is TrainingState.IN_USE
        if found.is_unproven and not is_tested:
            sentences.append(UNPROVEN)
        elif own and own.change is Change.TOO_FEW and not self._has_test_pictures:
            sentences.append(MORE_PICTURES)
        before, after = (own.before, own.after) if own else (None, None)
        if own and own.accuracy_before and own.accuracy_after:
            before = own.accuracy_before.value
            after = own.accuracy_after.value
        return Training(
            rung=rung,
            state=found.state.value,
            losses=tuple(step.loss for step in found.steps if step.loss is not None),
            before=before,
            after=after,
            seconds=sum(each.wall_s for each in tasks),
            energy_mj=work_mj(sum(each.cpu_s for each in tasks)),
            sent_bytes=sum(each.sent_bytes for each in tasks),
            received_bytes=sum(models.values()) + sum(each.offer.held_out_bytes for each in tasks),
            summary=". ".join(sentences),
        )


# --- What `learn` says about a model's accuracy, and when it makes no claim ---

NOTICEABLE_SHARE: Final = 0.05
"""Setting aside a smaller share of the pictures cannot raise the accuracy by more than five points."""


def _cross_validated_accuracy(
    found: held_back.Evaluation | None, pictures: Mapping[str, int], source: Path
) -> Accuracy:
    """`pictures` counts those of the source by class."""
    set_aside = count_set_aside(source)
    hard = plural(set_aside, "hard picture")
    picking = f"Label those that '{spell('pick FOLDER')}' lists, or add test pictures."
    if found is None or found.validated is None or found.validated.has_small_classes:
        advice = TOO_FEW_ADVICE
        if set_aside:
            advice += f" Sorting has set {hard} aside. {picking}"
        return Accuracy(None, None, f"{NOT_KNOWN}, {TOO_FEW}", advice)
    record = found.record
    if record is not None and set_aside >= NOTICEABLE_SHARE * (set_aside + sum(pictures.values())):
        summary = f"{found.figure:.0%} without the {hard} that sorting set aside, so it says little about new pictures"
        return Accuracy(None, None, summary, picking)
    mistakes = found.accuracy.confusions
    summary = str(found).replace(" on 1 device", "") + (f". {mistakes}" if mistakes else "")
    if record is None or not record.predicts_new_pictures:
        return Accuracy(None, None, summary, found.advice, found.figure)
    return Accuracy(record.value, record.range, summary, found.advice)


def _with_test_accuracy(accuracy: Accuracy, tested: Evaluation) -> Accuracy:
    """The test split gives the accuracy, unless it lacks half of the classes or more."""
    untested = [each.name for each in tested.by_class if not each.pictures]
    if 2 * len(untested) >= len(tested.classes):
        return replace(accuracy, summary=f"{accuracy}. On test pictures of only some classes: {tested}")
    advice = f"Not measured yet: {listed(untested)}. Add test pictures." if untested else ""
    return Accuracy(tested.accuracy, tested.range, f"on the test pictures: {tested}", advice)


# --- Making a rung ---

DOING: Final = {TaskKind.SUM: "reading the pictures", TaskKind.SCORE: "validating", TaskKind.TUNE: "fine-tuning"}


class NoFit(Error):
    """A network has no good rung within the limits."""


@dataclass(frozen=True)
class _Validation:
    """What was known of a rung's backbone while some pictures were still new to it."""

    backbone: str
    evaluation: held_back.Evaluation | None
    trainings: tuple[Training, ...]


@dataclass(frozen=True)
class RungMaker:
    """Runs the fleet until it has the rungs that are asked for."""

    fleet: Aggregator
    device: RememberingDevice
    steps: Steps
    splits: Splits | None
    costs: TaskCosts = field(default_factory=TaskCosts)
    _closed: dict[str, _Validation] = field(default_factory=dict)

    def choose(self, fitting: Collection[str]) -> str:
        """Let the fleet choose within the device's limits, and return the rung, which must be one of `fitting`."""
        self.work()
        row, _, _ = self.device.assigned()
        if row.precision not in fitting:
            raise NoFit(
                f"no rung that fits is good enough: {row.reason}{'' if self._trains else '. Fine-tuning may help'}"
            )
        if weakness := self.device.weakness(row.precision):
            self.steps.warn(weakness)
        return row.precision

    def insist_on(self, rung: str) -> str:
        if not self.make(rung):
            raise Error(f"{self._named(rung)} could not be made. {self.device.activity(rung).text}")
        return rung

    def make(self, rung: str) -> bool:
        """Make a rung whatever it costs, with a warning if it is weak. Return whether that worked."""
        self.device.want(rung)
        self.work()
        self.device.assigned()  # explains why no model at all can be made
        if weakness := self.device.weakness(rung):
            self.steps.warn(weakness)
        return self.device.made(rung) is not None

    def made(self, rung: str) -> tuple[Version, Export]:
        """Return the version and the file of a rung that has been made."""
        made = self.device.made(rung)
        assert made is not None
        return made

    def validate(self, rung: str) -> held_back.Evaluation | None:
        """Cross-validate a rung that has been made."""
        if rung in self._closed:
            return self._closed[rung].evaluation
        self.steps.begin(f"testing {self._named(rung)}")
        return self.device.evaluate(*self.made(rung))

    def close_validation(self, rung: str) -> None:
        """Keep a rung's present figures for good, because its validation pictures are about to be trained on."""
        version, _ = self.made(rung)
        self._closed[rung] = _Validation(version.backbone, self.validate(rung), self.trainings({}))

    def has_seen_all_pictures(self, rung: str) -> bool:
        version, _ = self.made(rung)
        return rung in self._closed and version.backbone != self._closed[rung].backbone

    def model(self, rung: str) -> Model:
        """Test a rung that has been made, and return its model."""
        version, file = self.made(rung)
        if self._trains and not version.trained:
            activity = self.device.activity(rung)
            why = "fine-tuning did not improve it" if activity.code is Why.UP_TO_DATE else activity.text
            self.steps.warn(f"the layers are unchanged at {self._named(rung)}: {why}")
        validated = self.validate(rung)
        learned = LearnedFrom(self.device.source.hex(), version.coverage, validated.figure if validated else None)
        names = tuple(version.coverage)
        source = in_fleet(open_source(self.device.data, known=names), None, names)
        onnx = attach_metadata(self.fleet.blobs.get(file.digest), learned.facts() | sample_facts(source))
        accuracy = _cross_validated_accuracy(validated, version.coverage, source.source)
        model = _finished(onnx, accuracy, self._test(file), self.steps)
        with self.fleet.context.store.reading() as session:
            model.turns = flipping.describe_job(session, self.fleet.context)
        return model

    def suspect_labels(self, rung: str) -> tuple[Prediction, ...]:
        """A fine-tuned backbone has learned the wrong labels too, so the one before it is asked if there is one."""
        _, file = self.made(rung)
        return self.device.suspect_labels((self.device.before_fine_tuning(rung) or file).digest)

    def _test(self, file: Export) -> Evaluation | None:
        if self.splits is None:
            return None
        try:
            return self.device.test_file(file.digest, self.splits, self.steps.progress)
        except DataError as error:
            self.steps.warn(f"the test pictures are not used: {error}")
            return None

    def trainings(self, models: Mapping[str, Model]) -> tuple[Training, ...]:
        """List the fine-tuning runs. The last of each rung in `models` says how the test accuracy has changed."""
        closed = next(iter(self._closed.values()), None)
        trainings = list(closed.trainings if closed else self.costs.trainings(self.fleet.context))
        last_of_rung = {training.rung: at for at, training in enumerate(trainings)}
        for rung in last_of_rung.keys() & models.keys():
            last = trainings[last_of_rung[rung]]
            sentences = [last.summary]
            if self.has_seen_all_pictures(rung):
                sentences.append("A last run then trained on the validation pictures too")
            if change := self._test_change(rung, models[rung].evaluation):
                sentences.append(change)
            trainings[last_of_rung[rung]] = replace(last, summary=". ".join(sentences))
        return tuple(trainings)

    def _test_change(self, rung: str, after: Evaluation | None) -> str:
        """Compare a rung's results on the test pictures with those of its pretrained form, if it has left that."""
        file = self.device.before_fine_tuning(rung)
        if file is None or after is None or (before := self._test(file)) is None:
            return ""
        return f"On the test pictures: {before.accuracy:.0%} before any fine-tuning, {after.accuracy:.0%} in the end"

    @property
    def _trains(self) -> bool:
        return bool(self.fleet.context.job.training_share)

    def work(self) -> None:
        """Do the fleet's tasks until it is at rest. Ctrl-C only ends a fine-tuning that already has a result."""
        tuned = ""
        try:
            while not self.steps.is_interrupted and (offer := self._next_offer()):
                rung, run = self._rung_and_run(offer)
                self.steps.begin(self._describe(offer, rung, run))
                tuned = rung if is_tuning(offer) else tuned
                self.costs.measure(self.device.work, offer)
        except KeyboardInterrupt:
            has_several_runs = self.fleet.context.job.passes_per_picture  # a search has one, and handles Ctrl-C itself
            made = self.device.made(tuned) if tuned and has_several_runs else None
            if made is None or not made[0].trained:
                raise
            self.steps.is_interrupted = True
            self.steps.warn("interrupted: keeping the last validated result of the fine-tuning")

    def _next_offer(self) -> Offer | None:
        return self.fleet.next_offers(self._on_quantizing).get(self.device.name)

    def _rung_and_run(self, offer: Offer) -> tuple[str, Run]:
        with self.fleet.context.store.reading() as session:
            row = session.get_one(Round, offer.round)
            base = session.get_one(Version, row.base_version)
            run = fine_tuning.schedule_of(row).run if is_tuning(offer) else Run()
            return base.rung, run

    def _describe(self, offer: Offer, rung: str, run: Run) -> str:
        doing = "trying flips" if offer.probes else DOING.get(kind_of(offer), "training")
        text = (
            f"{doing} at {self._named(rung)}, {'second run, ' if run.kind is RunKind.SECOND else ''}round {offer.round}"
        )
        left_s = self.costs.seconds_left(self.fleet.context, offer)
        return f"{text}, about {span(left_s)} left in all" if left_s else text

    def _on_quantizing(self, rung: str, fraction: float) -> None:
        self.steps.on_quantizing(self._named(rung), fraction)

    def _named(self, rung: str) -> str:
        return self.fleet.context.job.rung_name(rung)


def _finished(onnx: bytes, accuracy: Accuracy, tested: Evaluation | None, steps: Steps) -> Model:
    """Return a model whose file states its accuracy."""
    stated = asdict(accuracy)
    if tested is not None:
        for note in tested.notes:
            steps.warn(note)
        stated = asdict(_with_test_accuracy(accuracy, tested)) | {"by_class": list(map(asdict, tested.by_class))}
    model = Model(attach_metadata(file_without_centres(onnx), {LEARNED_ACCURACY: json.dumps(stated)}))
    model.evaluation = tested
    return model
