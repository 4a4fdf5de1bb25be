"""`learn --best`: try each network, fine-tune one, and keep the best model so far. Test pictures have no part in it."""

import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from math import ceil, inf, sqrt
from pathlib import Path
from timeit import repeat
from typing import Final

import numpy as np

from bitfleet.aggregator.errors import StartError
from bitfleet.aggregator.jobs import defaults
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained.layout import layout_spec
from bitfleet.aggregator.jobs.pretrained.network import WEIGHTS, Repository, pinned_weights
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.common.number_formats import span
from bitfleet.edge.inference.session import runtime
from bitfleet.edge.system.board import processor
from bitfleet.edge.system.cores import usable_cores
from bitfleet.edge.training.process import NO_TRAINER, can_train
from bitfleet.errors import Error
from bitfleet.learning.attempt import Attempt, LocalFleets, choose_result, results_of, worth_fine_tuning
from bitfleet.learning.last_run import LAST_RUN_SHARE, fine_tune_on_all_pictures
from bitfleet.learning.rung_maker import NoFit
from bitfleet.model import Model, Training
from bitfleet.protocol import networks, operators
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.cost_model import inferences_per_sample, predicted_ms
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import PRETRAINED

# --- Predicted time and downloads ---
# They follow from how fast the first model runs on this machine.

FINE_TUNING_PIXELS: Final = 128
"""Where fine-tuning helps, a small input is enough, and takes a fraction of the time."""
SETUP_S: Final = 8.0
"""What a fleet takes besides running its network."""
ORIENTATIONS: Final = 4


class SearchCosts:
    """Networks are given by name. None stands for that of the first model."""

    def __init__(self, first: Model, pictures: int) -> None:
        self._pictures = pictures
        self._first = first._serving.slot.network  # noqa: SLF001
        noise = np.random.default_rng(0).integers(0, 256, (first.pixels, first.pixels, 3), np.uint8)
        measured_s = min(repeat(partial(first.classify, noise), number=1, repeat=3))
        # Only a part of the work is spread over the cores.
        self._s_per_ms = measured_s / _predicted_ms(self._first, first.precision) / sqrt(usable_cores())

    @property
    def samples(self) -> int:
        """The length of a fleet's fine-tuning. Repeating it, as a fleet may, gains next to nothing."""
        return max(Job.training_passes, round(defaults.SOLVED["passes_per_picture"] * self._pictures))

    def classifier_s(self, name: str | None) -> float:
        network = self._network(name)
        inferences = self._pictures * (1 if network.is_frozen else ORIENTATIONS)
        return SETUP_S + inferences * self._s_per_ms * _predicted_ms(network)

    def sample_s(self, name: str | None) -> float:
        """The time to train on one picture."""
        network = self._network(name)
        area = min(1.0, FINE_TUNING_PIXELS / network.input_shape[-1]) ** 2
        return inferences_per_sample(network) * area * self._s_per_ms * _predicted_ms(network)

    def remaining_s(self, untried: Sequence[str | None], all_names: Sequence[str | None]) -> float:
        """The time to try these networks, and then to fine-tune the fastest of all."""
        trainable = (name for name in all_names if not self._network(name).is_frozen)
        samples = (1 + LAST_RUN_SHARE) * self.samples
        training_s = min((2 * self.classifier_s(name) + samples * self.sample_s(name) for name in trainable), default=0)
        return sum(map(self.classifier_s, untried)) + training_s

    def _network(self, name: str | None) -> Architecture:
        return networks.parse(layout_spec(PRETRAINED[name].imported)) if name else self._first


def _predicted_ms(network: Architecture, precision: str = str(TOP)) -> float:
    kernels = operators.kernels(runtime().__version__)
    return predicted_ms(board_of(processor()), network, Precision.parse(precision), kernels)


def download_mb(name: str | None) -> int:
    """Return the size of a network's weights, or 0 if this machine has them."""
    if name is None:
        return 0
    source = PRETRAINED[name].source
    places = Path(source.repository), Repository(source.repository, source.commit).place(WEIGHTS)
    return 0 if any(map(os.path.exists, places)) else source.megabytes


# --- The search ---

USUAL_MINUTES: Final = 15.0
LEAST_SAMPLES: Final = 480
"""A shorter fine-tuning is not worth beginning."""
PLANNED_SHARE: Final = 0.7
"""The share of the time left that fine-tuning is planned for, because an unfinished one is lost."""


class _TimeIsUp(BaseException):
    """Like KeyboardInterrupt, it passes through code that handles errors."""


def networks_to_try(network: str | None, start: object) -> list[str | None]:
    return [network] if network or start else [*PRETRAINED]


class Search:
    """Calls `on_model` with each model that takes the lead. The first one is finished however long it takes."""

    def __init__(self, fleets: LocalFleets, minutes: float, on_model: Callable[[Model], object]) -> None:
        self._fleets = fleets
        self._steps = fleets.steps
        self._report = fleets.steps.progress
        self._on_model = on_model
        self._pictures = fleets.request.birth.samples
        self._began_s = time.monotonic()
        self._deadline_s = self._began_s + 60 * minutes
        self._attempts = list[Attempt]()
        self._trainings: tuple[Training, ...] = ()
        self._is_complete = True
        self._leader: tuple[Attempt, Model] | None = None

    def run(self, names: Sequence[str | None]) -> Model:
        """Raises Error if no network gives a model within the limits."""
        untried = list(names)
        self._make_first(untried)
        assert self._leader is not None
        try:
            self._improve(SearchCosts(self._leader[1], self._pictures), untried, names)
            chosen, model = self._leader
            if self._fleets.request.splits:
                model = chosen.model(all_rungs=False)
        except KeyboardInterrupt:
            self._steps.warn("interrupted: this is the best model so far")
            self._is_complete = False
            chosen, model = self._leader
        model.networks = results_of(self._attempts, chosen)
        model.trainings = model.trainings or self._trainings
        model.is_complete = self._is_complete
        return model

    def _make_first(self, untried: list[str | None]) -> None:
        problems = []
        while untried and self._leader is None:
            problems += self._try_network(untried.pop(0))
        if self._leader is None:
            raise Error(". ".join(problems))
        for problem in problems:
            self._steps.warn(problem)

    def _improve(self, costs: SearchCosts, untried: Sequence[str | None], names: Sequence[str | None]) -> None:
        if self._attempts[0].validation is None:
            self._steps.warn("there are too few pictures to compare models: add more of each class")
            return
        try:
            for number, name in enumerate(untried):
                needed_s = costs.classifier_s(name)
                if self._has_time(_network_title(name), needed_s):
                    self._begin(
                        f"trying {_network_title(name)}", needed_s, costs.remaining_s(untried[number + 1 :], names)
                    )
                    for problem in self._try_network(name):
                        self._steps.warn(problem)
            if result := worth_fine_tuning([tried.result for tried in self._attempts], self._pictures):
                self._fine_tune(result.network if result.network in names else None, costs)
        except _TimeIsUp:
            self._steps.warn("the time is up: this is the best model so far")
            self._is_complete = False
        finally:
            self._steps.progress = self._report

    def _try_network(self, name: str | None) -> list[str]:
        """Return why the network is left out, if it is."""
        try:
            if name and not self._fleets.start and download_mb(name):
                self._steps.wait_for(
                    f"downloading {_network_title(name)}", partial(pinned_weights, PRETRAINED[name].source)
                )
            self._compare(self._fleets.attempt(name, most_pixels=inf))
        except (NoFit, StartError) as error:
            return [f"{_network_title(name)} is left out: {error}"]
        return []

    def _fine_tune(self, name: str | None, costs: SearchCosts) -> None:
        setup_s = costs.classifier_s(name)
        sample_s = costs.sample_s(name)
        if not can_train():
            self._steps.warn(f"fine-tuning is left out: {NO_TRAINER}")
            return
        if not self._has_time("fine-tuning", setup_s + LEAST_SAMPLES * sample_s / PLANNED_SHARE):
            return
        samples = min(costs.samples, ceil(PLANNED_SHARE * (self._left_s - setup_s) / sample_s))
        last_run_s = setup_s + LAST_RUN_SHARE * samples * sample_s
        self._begin(f"fine-tuning {_network_title(name)}", setup_s + samples * sample_s, later_s=last_run_s)
        try:
            tuned = self._fleets.attempt(name, FINE_TUNING_PIXELS, training_share=1.0, training_passes=samples)
        except NoFit as error:  # its rungs have been timed again
            self._steps.warn(f"fine-tuning is left out: {error}")
            return
        self._steps.progress = self._report  # the deadline must not take what is finished
        self._trainings = tuned.maker.costs.trainings(tuned.maker.fleet.context)
        if tuned.result.fine_tuned:
            self._compare(tuned)
            self._finish(tuned, last_run_s)
        elif not self._trainings:
            self._steps.warn(f"fine-tuning is left out: {tuned.maker.device.activity(tuned.chosen).text}")

    def _finish(self, tuned: Attempt, needed_s: float) -> None:
        """Give a fine-tuned model that leads its last run. Nothing can be compared with it afterwards."""
        is_leading = self._leader is not None and self._leader[0] is tuned
        if not (is_leading and self._has_time("fine-tuning on all pictures", needed_s)):
            return
        self._begin("fine-tuning on all pictures", needed_s, later_s=0)
        is_replaced = fine_tune_on_all_pictures(tuned.maker, tuned.chosen)
        self._steps.progress = self._report
        if is_replaced:
            model = tuned.untested_model()
            self._on_model(model)
            self._leader = tuned, model

    def _compare(self, newest: Attempt) -> None:
        attempts = [*self._attempts, newest]
        results = [tried.result for tried in attempts]
        chosen = attempts[results.index(choose_result(results, self._pictures))]
        if self._leader is None or chosen is not self._leader[0]:
            model = chosen.untested_model()
            self._on_model(model)
            self._leader = chosen, model
        self._attempts = attempts

    @property
    def _left_s(self) -> float:
        return self._deadline_s - time.monotonic()

    def _has_time(self, what: str, needed_s: float) -> bool:
        if needed_s <= self._left_s:
            return True
        self._steps.warn(f"{what} is left out: it needs about {span(needed_s)}, so allow more minutes")
        self._is_complete = False
        return False

    def _begin(self, stage: str, needed_s: float, later_s: float) -> None:
        """From now on, report this stage and the fraction of the whole search, and stop at the deadline."""
        expected_end_s = time.monotonic() + needed_s

        def report(*_: object) -> None:
            now_s = time.monotonic()
            if now_s >= self._deadline_s:
                raise _TimeIsUp
            end_s = min(max(expected_end_s, now_s) + later_s, self._deadline_s)
            self._report(stage, (now_s - self._began_s) / (end_s - self._began_s))

        self._steps.progress = report


def _network_title(name: str | None) -> str:
    return PRETRAINED[name].title if name else "the network"
