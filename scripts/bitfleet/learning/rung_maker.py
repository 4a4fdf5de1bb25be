"""Run a fleet of one device until it has made a rung, and test the result."""

import json
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Final

from bitfleet.aggregator.models import evaluation as held_back
from bitfleet.aggregator.planner.runs import Kind, Run
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.scheduler.ladder import fine_tuning, flipping
from bitfleet.aggregator.storage.tables import Export, Round
from bitfleet.aggregator.storage.tables import Model as Version
from bitfleet.common.number_formats import span
from bitfleet.datasets.dataset import DataError
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source import in_fleet
from bitfleet.errors import Error
from bitfleet.evaluation import Evaluation, Prediction
from bitfleet.export.writer import attach_metadata
from bitfleet.learning.remembering_device import RememberingDevice
from bitfleet.learning.stated_accuracy import cross_validated, with_test
from bitfleet.learning.task_costs import TaskCosts
from bitfleet.model import Accuracy, Model, Training
from bitfleet.protocol.classifier.confidence import file_without_centres
from bitfleet.protocol.classifier.metadata import LEARNED_ACCURACY, LearnedFrom
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.tasks import TaskKind, is_tuning, kind_of
from bitfleet.selection import Splits
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.steps import Steps
from bitfleet.training_pictures import sample_facts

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
        accuracy = cross_validated(validated, version.coverage, source.source)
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
        text = f"{doing} at {self._named(rung)}, {'second run, ' if run.kind is Kind.SECOND else ''}round {offer.round}"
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
        stated = asdict(with_test(accuracy, tested)) | {"by_class": list(map(asdict, tested.by_class))}
    model = Model(attach_metadata(file_without_centres(onnx), {LEARNED_ACCURACY: json.dumps(stated)}))
    model.evaluation = tested
    return model
