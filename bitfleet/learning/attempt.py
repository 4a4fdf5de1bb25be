"""What `learn` does with a pretrained network: find the best rung within the limits, and compare it with others."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.jobs.pretrained.network import SPARE
from bitfleet.aggregator.models.classes import name_classes
from bitfleet.aggregator.models.evaluation import Evaluation
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.scheduler.ladder import requests
from bitfleet.common.spelling import spell
from bitfleet.edge.system.board import processor
from bitfleet.errors import Error
from bitfleet.learning.device import RememberingDevice
from bitfleet.learning.rung_costs import PREDICTED, measured, predicted, rung_names, with_reading
from bitfleet.learning.rung_maker import NoFit, RungMaker, TaskCosts
from bitfleet.model import Measurement, Model, NetworkResult, Rung
from bitfleet.protocol.classifier.class_names import is_unsorted
from bitfleet.protocol.classifier.gain import Difference
from bitfleet.protocol.costs.boards import SHORT_NAMES
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.costs.day import Day, describe_excess, fitting_rungs, predicted_idle_day
from bitfleet.protocol.costs.limits import Limits
from bitfleet.protocol.model.architecture import Architecture, Levels
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.model.rungs import network_name, stored_name
from bitfleet.protocol.networks import PRETRAINED, variant, with_levels
from bitfleet.protocol.wire.messages import Birth, Cost, EnergySource, FrameCost
from bitfleet.selection import Splits
from bitfleet.simulation.local.in_process import Aggregator, fleet_folder, fleet_settings
from bitfleet.simulation.local.steps import Steps


@dataclass(frozen=True)
class Request:
    """The pictures, and what chooses the rung: the limits in `birth`, here or on `board`, unless `rung` is named.

    With `most_pixels`, the highest rung within the limits is taken however accurate it is, if possible one that small.
    """

    data: Path
    splits: Splits | None
    birth: Birth
    board: str | None
    rung: str | None
    most_pixels: float = 0
    files: Sequence[Path] = ()
    """The pictures' files, if each has one. Their reading is timed, and counts against a budget."""
    all_rungs: bool = False
    """Whether every rung is timed, even if only one can be chosen."""


@dataclass(frozen=True)
class Attempt:
    """A fleet of one device that has made the `chosen` one of its `rungs`."""

    maker: RungMaker
    rungs: Mapping[str, Rung]
    chosen: str

    @cached_property
    def _evaluation(self) -> Evaluation | None:
        return self.maker.validate(self.chosen)

    @property
    def validation(self) -> float | None:
        """The cross-validated accuracy, in which test pictures have no part. None if there are too few pictures."""
        return None if self._evaluation is None else self._evaluation.figure

    @property
    def validated_pictures(self) -> int:
        return 0 if self._evaluation is None else self._evaluation.accuracy.pictures

    @property
    def cost(self) -> Measurement:
        return self.rungs[self.chosen].cost

    @property
    def network(self) -> Architecture:
        return self.maker.fleet.context.job.network

    @cached_property
    def result(self) -> NetworkResult:
        version, file = self.maker.made(self.chosen)
        return NetworkResult(
            network_name(self.network),
            self.chosen,
            self.validation,
            self.cost,
            file.model_bytes,
            bool(version.trained),
            name=str(self.rungs[self.chosen]),
        )

    def untested_model(self) -> Model:
        return replace(self, maker=replace(self.maker, splits=None)).model(all_rungs=False)

    def model(self, *, all_rungs: bool) -> Model:
        maker = self.maker
        made = {self.chosen: maker.model(self.chosen)}
        for name in self.rungs if all_rungs else ():
            if name != self.chosen and maker.make(name):
                made[name] = maker.model(name)
        accuracies = {name: each.accuracy for name, each in made.items()}
        trainings = maker.trainings(made)
        model = made.pop(self.chosen)
        model.rungs = tuple(replace(each, accuracy=accuracies.get(name)) for name, each in self.rungs.items())
        model.others = made
        model.suspect_labels = maker.suspect_labels(self.chosen)
        model.trainings = trainings
        return model


@dataclass(frozen=True)
class LocalFleets:
    """Starts fleets of one device, which stay open as long as `stack`. `flips` is None for the network's default."""

    request: Request
    start: Path | None
    flips: str | None
    steps: Steps
    stack: ExitStack

    def attempt(self, network: str | None, most_pixels: float = 0, **job: object) -> Attempt:
        """Make a model with a network, by default without fine-tuning. Raises NoFit, StartError or Error."""
        self.steps.begin("loading the pretrained network")
        classes = self.request.birth.classes
        folder = self.stack.enter_context(fleet_folder())
        settings = fleet_settings(folder, self.start, network=network, turns=self.flips, **job)
        if settings.job.network.classes < len(classes) <= SPARE:  # a weights file's old classes
            widened = variant(settings.job.network, classes=len(classes))
            settings = replace(settings, job=replace(settings.job, architecture=widened.spec))
        if levels := self.request.birth.levels:  # otherwise the fleet would first quantize without them, and then move
            architecture = with_levels(settings.job.architecture, Levels.parse(levels))
            settings = replace(settings, job=replace(settings.job, architecture=architecture))
        fleet = self.stack.enter_context(closing(Aggregator(settings, inherits_classes=False)))
        if any(map(is_unsorted, classes)):  # the start model has one such as `inbox`, which the fleet would leave out
            name_classes(fleet.context, classes)
        made = _make_attempt(fleet, folder, replace(self.request, most_pixels=most_pixels), self.steps)
        fleet.context.models.release()
        return made


def _make_attempt(fleet: Aggregator, folder: Path, request: Request, steps: Steps) -> Attempt:
    """Run a new fleet until it has the rung to take. Raises NoFit, or Error for what no network would change."""
    network = fleet.context.job.network
    birth = request.birth
    classes = len(birth.classes)
    if classes > network.classes:
        raise Error(f"{classes:,} classes: expected at most {network.classes:,}")
    if request.rung is not None:
        request = replace(request, rung=_request_rung(fleet.context, str(request.rung)))
    if request.board:
        rungs = predicted(fleet.context, request.board, classes, steps.begin)
    else:
        has_limit = bool(birth.budget_j_per_day or birth.max_latency_ms)
        after_pause = bool(birth.max_latency_ms)
        names = rung_names(fleet.context) if has_limit or request.all_rungs else [request.rung or TOP_RUNG]
        rungs = measured(
            fleet.context, names, request.data, classes, steps.begin, refresh=has_limit, after_pause=after_pause
        )
    rungs = with_reading(rungs, network, request.files, request.board)
    fitting = within_limits(rungs, birth, request.board)
    wanted = request.rung
    if birth.budget_j_per_day and not wanted:
        day = days_of(rungs, birth, request.board)[fitting[0]]
        if excess := describe_excess(day, birth.budget_j_per_day):
            steps.warn(excess)
            wanted = fitting[0]
        else:
            birth = _with_whole_day(birth, rungs, day.waiting_j)
    birth = replace(birth, costs=tuple(_cost(name, each.cost) for name, each in rungs.items()))
    device = RememberingDevice(fleet, request.data, folder, birth, steps.on_event)
    maker = RungMaker(fleet, device, steps, request.splits, TaskCosts(has_test_pictures=request.splits is not None))
    if wanted:
        return Attempt(maker, rungs, maker.insist_on(wanted))
    if request.most_pixels:
        highest = next((name for name in fitting if rungs[name].pixels <= request.most_pixels), fitting[0])
        return Attempt(maker, rungs, maker.insist_on(highest))
    return Attempt(maker, rungs, maker.choose(fitting))


def _cost(rung: str, cost: Measurement) -> Cost:
    source = EnergySource.MODELLED if cost.energy_source == PREDICTED else EnergySource(cost.energy_source)
    return Cost(rung, cost.latency_ms, cost.energy_mj, source)


def _request_rung(context: JobContext, typed: str) -> str:
    """Ask for any rung that the network can have, and return its stored name."""
    if stored_name(typed, context.job.network) == str(FP32):
        advice = f"'{spell('export model.onnx --target float')}' converts a learned model to floats"
        raise Error(f"rung = {typed!r}: expected a quantized rung, such as W8A8; {advice}")
    try:
        return requests.request_rung(context, typed)
    except CommandRefused as error:
        raise Error(str(error)) from error


def days_of(rungs: Mapping[str, Rung], birth: Birth, board: str | None) -> dict[str, Day]:
    """Return the day that a fleet would plan at each rung, for this machine or a board."""
    idle = predicted_idle_day(SHORT_NAMES[board][0] if board else processor())
    return {
        name: idle.with_pictures(
            birth.inferences_per_day, _reading_mj(rung), rung.cost.energy_mj, Source(rung.cost.energy_source)
        )
        for name, rung in rungs.items()
    }


def _reading_mj(rung: Rung) -> float:
    return rung.reading.energy_mj if rung.reading else 0.0


def within_limits(rungs: Mapping[str, Rung], birth: Birth, board: str | None) -> list[str]:
    """Name the rungs that fit. Raises NoFit if there is none. A limit of 0 means none, as on the wire."""
    days = days_of(rungs, birth, board)
    limits = Limits(birth.budget_j_per_day or None, birth.max_latency_ms or None)
    if fitting := fitting_rungs(limits, days, {name: rung.cost.latency_ms for name, rung in rungs.items()}):
        return fitting
    name, least = min(rungs.items(), key=lambda item: item[1].cost.latency_ms)
    where = f"on {board} (predicted best case)" if board else "here"
    raise NoFit(
        f"no rung fits: the cheapest, {least}, takes {least.cost.latency_ms:.3g} ms {where}, and"
        f" {days[name].network.joules:.3g} J for {birth.inferences_per_day:,} pictures a day"
    )


def _with_whole_day(birth: Birth, rungs: Mapping[str, Rung], idle_j: float) -> Birth:
    """Let the fleet plan with the reading too. This device has no agent, so its idling comes off the budget."""
    reading_mj = {rung.pixels: _reading_mj(rung) for rung in rungs.values()}
    frame_costs = tuple(FrameCost(side, energy_mj) for side, energy_mj in reading_mj.items())
    return replace(birth, budget_j_per_day=birth.budget_j_per_day - idle_j, frame_costs=frame_costs)


# --- Comparing attempts by their validation accuracies ---

SEARCH_SIGMAS: Final = 1.0
"""The standard errors by which a slower model must lead in `learn --best`. From L. Breiman et al., "Classification and
Regression Trees", 1984, section 3.4.3."""
WITHIN_LIMIT_SIGMAS: Final = 0.0
"""The same for `learn` with a limit. All of its models are fast enough, so any lead counts."""
OUT_OF_REACH: Final = 2 / 3
"""A frozen network with this share of the others' mistakes knows things that fine-tuning would not teach them."""


def best_of(attempts: Sequence[Attempt]) -> Attempt:
    """Return the most accurate, and of equals the fastest. Without validation pictures, return the first."""
    if len(attempts) == 1 or any(each.validation is None for each in attempts):
        return attempts[0]
    results = [each.result for each in attempts]
    pictures = min(each.validated_pictures for each in attempts)
    return attempts[results.index(choose_result(results, pictures, WITHIN_LIMIT_SIGMAS))]


def results_of(attempts: Sequence[Attempt], chosen: Attempt) -> tuple[NetworkResult, ...]:
    return tuple(replace(tried.result, chosen=tried is chosen) for tried in attempts)


def choose_result(results: Sequence[NetworkResult], pictures: int, sigmas: float = SEARCH_SIGMAS) -> NetworkResult:
    """Return the fastest of those within `sigmas` standard errors of the most accurate.

    A rung that was fine-tuned replaces its pretrained form, because the fleet's release check has compared the two
    more finely.
    """
    tuned = {(result.network, result.rung) for result in results if result.fine_tuned}
    candidates = [result for result in results if result.fine_tuned or (result.network, result.rung) not in tuned]
    best = max(map(_accuracy, candidates))
    equals = (
        result
        for result in candidates
        if not Difference.of_accuracies(best, _accuracy(result), pictures).is_loss(sigmas)
    )
    return min(equals, key=lambda result: result.cost.latency_ms)


def worth_fine_tuning(results: Sequence[NetworkResult], pictures: int) -> NetworkResult | None:
    """Return the network that trains fastest, unless fine-tuning is unlikely to change the choice."""
    trainable = [result for result in results if not is_frozen(result.network)]
    if not trainable or min(map(_error_rate, trainable)) == 0:
        return None
    leader = choose_result(results, pictures)
    if is_frozen(leader.network) and _error_rate(leader) <= OUT_OF_REACH * min(map(_error_rate, trainable)):
        return None
    return min(trainable, key=lambda result: result.size_bytes)


def is_frozen(network: str) -> bool:
    return network in PRETRAINED and PRETRAINED[network].is_frozen


def _accuracy(result: NetworkResult) -> float:
    return result.validation or 0.0


def _error_rate(result: NetworkResult) -> float:
    return 1 - _accuracy(result)
