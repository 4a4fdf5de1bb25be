"""The model that a user asks for: a rung, a precision, or whatever fits a board's limits."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Self

from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained.layout import before_extension
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.export.graph import is_signed_recode
from bitfleet.protocol.costs.boards import BOARDS, SHORT_NAMES
from bitfleet.protocol.costs.budget import J_PER_WH, USUAL_INFERENCES, Budget, idle_j_per_day
from bitfleet.protocol.costs.cost_model import Inference, Source, as_range, daily_j, predict_on_board
from bitfleet.protocol.costs.day import Day, Part, describe_excess, fitting_rungs, predicted_idle_day
from bitfleet.protocol.costs.limits import Limits
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import OF_AGENTS, Precision
from bitfleet.protocol.model.rungs import (
    Resized,
    network_of,
    network_title,
    parse_rung,
    parse_typed,
    precision_of,
    stored_name,
)

# --- the rungs that a job can make on request, besides those in its setting `precisions` ---


def integer_bits(typed: str) -> int | None:
    """Return the weight bits of a name such as `int4`. None for other names."""
    match = re.fullmatch(r"int([1-8])", typed.lower())
    return int(match[1]) if match else None


def parse_possible(typed: str, job: Job) -> Precision:
    """Read a rung, or fp32, in either case. Raises CommandRefused if the job cannot make it."""
    network = job.network
    name = stored_name(typed, network)
    supported = list(map(str, _supported_precisions(network)))
    if stored_name(typed.partition("@")[0], network) not in supported:
        expected = f"expected one of {', '.join(supported)}, or a short name such as int8"
        raise CommandRefused(Fault.NOT_FOUND, f"{network_title(network)} has no precision {typed[:32]!r}: {expected}")
    try:
        rung = parse_typed(name)
        objection = _size_objection(rung, network) if isinstance(rung, Resized) else ""
    except ProtocolError as error:
        raise CommandRefused(Fault.NOT_FOUND, str(error)) from error
    if objection:
        raise CommandRefused(Fault.NOT_FOUND, f"rung {typed!r}: {objection}")
    if why := job.strategy.why_no_rung(rung):
        raise CommandRefused(Fault.CONFLICT, f"rung {typed!r}: {why}")
    return rung


def rungs_at_precision(typed: str, job: Job) -> list[Precision]:
    """Give a precision the input sizes of the job's rungs that have at most its bits. Raises CommandRefused.

    A name such as `int2` takes their activations too.
    """
    bits = integer_bits(typed)
    if bits is not None:
        wanted = Precision(bits, _rungs_with_at_most(bits, job)[0].activation_bits), Precision(bits, 8)
        typed = next((str(each) for each in wanted if each in _supported_precisions(job.network)), typed)
    precision = parse_possible(typed, job)
    if precision.is_float or "@" in typed:
        return [precision]
    sizes = (network_of(rung, job.network).input_shape[-1] for rung in _rungs_with_at_most(precision.weight_bits, job))
    return [parse_possible(f"{precision}@{pixels}", job) for pixels in dict.fromkeys(sizes)]


def _rungs_with_at_most(bits: int, job: Job) -> list[Precision]:
    return [rung for rung in job.rungs if rung.weight_bits <= bits] or [job.rungs[-1]]


def _supported_precisions(network: Architecture) -> list[Precision]:
    if network.is_frozen:
        return [TOP]
    precisions = map(Precision.parse, OF_AGENTS)
    return [each for each in precisions if each.activation_bits >= 8 or _can_narrow_activations(network, each)]


def _can_narrow_activations(network: Architecture, precision: Precision) -> bool:
    """MobileNetV2 keeps eight bits everywhere. Signed activations need a zero that only training finds."""
    has_narrow = any(network.activation_bits(scale, precision) < 8 for scale in network.scales)
    return has_narrow and not any(map(is_signed_recode, network.at(precision).layers))


def _size_objection(rung: Resized, network: Architecture) -> str:
    width = network.input_shape[-1]
    if rung.pixels >= width:
        return f"expected at most the network's {width} pixels"
    if rung.is_float or network_of(rung, network).layers[-1].weight_shape != network.layers[-1].weight_shape:
        return f"{precision_of(rung)} exists only at the network's {width} pixels"
    return ""


# --- orders ---

Reading = Callable[[str], Inference | None]
"""Predicts what reading a picture takes on the board of an order, at a rung."""


@dataclass(frozen=True, slots=True)
class BoardCost:
    """What a rung is predicted to take on a board, from published figures. The energy is above idle power.

    The network's time and energy are the best case, and may be `up_to` times as much.
    Reading is predicted from what the fleet's devices report for their pictures, and is None if none has.
    """

    board: str
    latency_ms: float
    j_per_day: float
    inferences: int
    up_to: float = 1.0
    reading_ms: float | None = None
    reading_j_per_day: float | None = None

    def __str__(self) -> str:
        daily = f"{as_range(self.j_per_day, self.up_to)} J for {self.inferences:,} a day"
        time = f"{as_range(self.latency_ms, self.up_to)} ms per inference"
        network = f"{time}, and {daily}, on {self.board} (predicted)"
        if self.reading_ms is None or self.reading_j_per_day is None:
            return network
        whole_ms = as_range(self.latency_ms, self.up_to, plus=self.reading_ms)
        whole_j = as_range(self.j_per_day, self.up_to, plus=self.reading_j_per_day)
        return f"{network}. With reading pictures like this fleet's, that is {whole_ms} ms and {whole_j} J (predicted)"

    @property
    def day(self) -> Day:
        """The day that a fleet would plan for the board, without its idle power."""
        return replace(
            predicted_idle_day(SHORT_NAMES[self.board][0]),
            pictures=self.inferences,
            reading=Part(self.reading_j_per_day or 0.0, Source.PREDICTED),
            network=Part(self.j_per_day, Source.PREDICTED),
        )

    def with_reading(self, reading: Inference) -> Self:
        return replace(self, reading_ms=reading.time_ms, reading_j_per_day=daily_j(reading.energy_mj, self.inferences))


@dataclass(frozen=True, slots=True)
class Order:
    """Each field that is set narrows the choice. `budget` must cover `inferences` a day."""

    rung: str | None = None
    precision: str | None = None
    board: str | None = None
    max_ms: float | None = None
    budget: str | None = None
    inferences: int | None = None

    def check(self) -> None:
        """Raise CommandRefused if no fleet could fill this order."""
        if self.rung is not None and self.precision is not None:
            raise CommandRefused(Fault.CONFLICT, "a rung includes its precision: give only one of them")
        boards = ", ".join(SHORT_NAMES)
        if self.board is None and (self.max_ms, self.budget, self.inferences) != (None, None, None):
            raise CommandRefused(Fault.CONFLICT, f"time and energy depend on the board: name one of {boards}")
        if self.board is not None and self.board not in SHORT_NAMES:
            raise CommandRefused(Fault.NOT_FOUND, f"board {self.board!r}: expected one of {boards}")
        for unit, value in {"ms": self.max_ms, "inferences": self.inferences}.items():
            if value is not None and not 0 < value < 1e9:
                raise CommandRefused(Fault.CONFLICT, f"{value} {unit}: expected more than 0, and less than a billion")
        self._allowed_j()

    def unlisted_rungs(self, listed: Sequence[str], job: Job) -> list[str]:
        """Name the rungs that could be made for this order, unless it names a listed one. Raises CommandRefused."""
        self.check()
        if self._named(listed, job.network):
            return []
        if self.rung is not None and integer_bits(self.rung) is None:
            return [str(parse_possible(self.rung, job))]
        return list(map(str, rungs_at_precision(self.rung or self.precision or "", job)))

    def select(self, rungs: Sequence[str], network: Architecture, reading: Reading | None = None) -> list[str]:
        """Return the rungs that fit, in their order. Raises CommandRefused if there is none."""
        self.check()
        named = self._named(rungs, network)
        if not named:
            what = f"precision {self.precision!r}" if self.rung is None else f"rung {self.rung!r}"
            expected = f"expected one of {', '.join(rungs)}; the job's setting 'precisions' can add others"
            raise CommandRefused(Fault.NOT_FOUND, f"the fleet has no {what}: {expected}")
        costs = {rung: cost for rung in named if (cost := self.cost(rung, network, reading))}
        if not costs:
            return named
        days = {rung: cost.day for rung, cost in costs.items()}
        latencies_ms = {rung: cost.latency_ms for rung, cost in costs.items()}
        fitting = fitting_rungs(Limits(self._allowed_j(), self.max_ms), days, latencies_ms)
        if not fitting:
            cheapest = min(costs, key=lambda rung: costs[rung].latency_ms)
            raise CommandRefused(Fault.CONFLICT, f"nothing fits: the cheapest, {cheapest}, takes {costs[cheapest]}")
        return fitting

    def candidates(self, listed: Sequence[str], job: Job, reading: Reading | None = None) -> list[str]:
        """Return the rungs that an export chooses among, in their order. Raises CommandRefused if there is none.

        Programs expect a precision at the sizes that it had before the default ladder was extended, if one fits.
        """
        fitting = self.select(self.unlisted_rungs(listed, job) or listed, job.network, reading)
        if self.rung is None and self.precision is None:
            return fitting
        rungs = list(map(str, job.rungs))
        new_sizes = set(map(_size, rungs)) - set(map(_size, before_extension(rungs, job.network)))
        return [rung for rung in fitting if _size(rung) not in new_sizes] or fitting

    def cost(self, rung: str, network: Architecture, reading: Reading | None = None) -> BoardCost | None:
        if self.board is None:
            return None
        cost = predict_on_board(self.board, network, parse_rung(rung))
        inferences = self.inferences or USUAL_INFERENCES
        alone = BoardCost(self.board, cost.time_ms, daily_j(cost.energy_mj, inferences), inferences, cost.up_to)
        read = reading(rung) if reading else None
        return alone.with_reading(read) if read else alone

    def warnings(self, cost: BoardCost | None) -> tuple[str, ...]:
        excess = describe_excess(cost.day, self._allowed_j()) if cost else ""
        return (excess,) if excess else ()

    def _named(self, rungs: Sequence[str], network: Architecture) -> list[str]:
        if bits := integer_bits(self.rung or self.precision or ""):
            return [rung for rung in rungs if parse_rung(rung).weight_bits == bits]
        typed = self.precision if self.rung is None else self.rung
        if typed is None:
            return list(rungs)
        name = stored_name(typed, network)
        has_any_size = self.rung is None and "@" not in typed
        return [rung for rung in rungs if name == (rung.partition("@")[0] if has_any_size else rung)]

    def _allowed_j(self) -> float:
        if self.budget is None or self.board is None:
            return inf
        try:
            budget = Budget.parse(self.budget)
        except ValueError as error:
            raise CommandRefused(Fault.CONFLICT, f"budget {self.budget!r}: {error}") from error
        idle_j = idle_j_per_day(BOARDS[SHORT_NAMES[self.board][0]].idle_w)
        if budget.is_below_idle(idle_j):
            raise CommandRefused(
                Fault.CONFLICT,
                f"{budget} is too little for {self.board}, which idles at {idle_j / J_PER_WH:.0f} Wh a day. If it"
                " sleeps, give the joules a day that are left for inference",
            )
        return budget.j_per_day - (idle_j if budget.includes_idle else 0.0)


def _size(rung: str) -> str:
    return rung.partition("@")[2]
