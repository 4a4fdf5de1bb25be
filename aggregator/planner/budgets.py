"""A device's budget, the limit that it sets for a day, and that day as planned and as used."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import lru_cache
from typing import Final

from bitfleet.aggregator.planner.inputs import DeviceState
from bitfleet.aggregator.planner.records import Alternative, TrainingPlan
from bitfleet.protocol.costs.boards import idle_watts
from bitfleet.protocol.costs.budget import (
    DAY_S,
    LEAST_SHARE,
    MAINS_J_PER_DAY,
    USUAL_INFERENCES,
    Budget,
    idle_j_per_day,
    predicted_waiting_j,
)
from bitfleet.protocol.costs.cost_model import Source, daily_j
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.costs.limits import Limits
from bitfleet.protocol.wire.spending import Spending
from bitfleet.protocol.wire.tasks import KEEPS_BUDGET

NO_LIMIT: Final = Budget(joules=MAINS_J_PER_DAY)
AWAKE_SHARE: Final = 0.9
"""A board whose account has this share of its idle power does not sleep, whatever it announces."""


MODEL_MEMORY: Final = 0.5
"""The fraction of a device's memory that a model may use. The agent, trainer and pictures need the rest."""

SHORTEST_S: Final = 30.0
"""Over less time, one picture more or less would decide the rate."""


def budget_of(device: DeviceState) -> Budget:
    """Return the operator's budget, or else the device's own. Only from an operator does 0 mean zero."""
    info = device.info_or_blank
    return budget_in_force(device.budget, info.budget, info.budget_j_per_day)


@lru_cache(maxsize=1024)
def budget_in_force(operators: str, own: str, own_j: float) -> Budget:
    """Like `budget_of`, from the stored texts and joules."""
    if operators:
        return Budget.parse(operators)
    try:
        stated = Budget.parse(own)
    except ValueError:  # an agent may state only joules, or a form that this aggregator does not know
        stated = Budget(joules=own_j)
    return stated if stated.j_per_day else NO_LIMIT


def keeps_budget(device: DeviceState) -> bool:
    return KEEPS_BUDGET in device.info_or_blank.codecs


def paces_itself(device: DeviceState) -> bool:
    """Whether it is a camera that looks only as often as its budget allows."""
    return bool(device.info_or_blank.camera) and keeps_budget(device)


def awake_j(processor: str, sync_s: float, counted_j: float, stated_w: float = 0.0) -> float:
    """Return a day's idle power of a board that stays on, or 0 if it sleeps. `counted_j` is its account's, or 0.

    `sync_s` alone proves nothing: a device on a metered link announces its absences too. The owner's `stated_w`
    comes first, since the account's mean would take a week to follow it.
    """
    published_j = idle_j_per_day(stated_w or idle_watts(processor))
    if sync_s and counted_j < AWAKE_SHARE * published_j:
        return 0.0
    return idle_j_per_day(stated_w) or counted_j or published_j


def _awake_j(device: DeviceState) -> float:
    info = device.info_or_blank
    return awake_j(info.processor, info.sync_s, device.report.idle_j_per_day, info.idle_w)


def sleeps(device: DeviceState) -> bool:
    return not _awake_j(device)


def idle_j(device: DeviceState) -> float:
    """Return a day's idle power, with the overhead of an agent that lacks `keeps-budget`.

    Without an account, the board is assumed to be on.
    """
    report = device.report
    info = device.info_or_blank
    if not report.idle_j_per_day or (info.idle_w and not sleeps(device)):
        return idle_j_per_day(info.idle_w or idle_watts(info.processor))
    return report.idle_j_per_day + (0.0 if keeps_budget(device) else report.overhead_j_per_day)


def is_below_idle(device: DeviceState) -> bool:
    """Whether the device could keep its budget only by sleeping, and does not sleep."""
    return device.has_info and budget_of(device).is_below_idle(_awake_j(device))


def measured_waiting_j(device: DeviceState) -> float:
    """Return what its processes take in a day without any work; 0 until the device has measured that."""
    return device.report.waiting_j_per_day if keeps_budget(device) else 0.0


def expected_waiting_j(device: DeviceState) -> float:
    """Return what its processes take in a day, measured or else predicted; 0 for an agent that keeps no budget.

    The prediction is for a board that stays on, so one that sleeps has none.
    """
    if not keeps_budget(device) or sleeps(device):
        return measured_waiting_j(device)
    info = device.info
    return measured_waiting_j(device) or predicted_waiting_j(info.processor, has_camera=bool(info.camera))


def above_idle_j(device: DeviceState) -> float | None:
    """Return what a device may spend on its work in a day at its battery's charge, or None if there is no limit."""
    budget = budget_of(device)
    if budget.is_mains:
        return None
    return device.info_or_blank.budget_share * budget.above_idle_j(idle_j(device))


def for_answers_j(device: DeviceState) -> float | None:
    """Return what waiting leaves of `above_idle_j`."""
    limit_j = above_idle_j(device)
    if limit_j is None:
        return None
    return max(limit_j - expected_waiting_j(device), LEAST_SHARE * limit_j if paces_itself(device) else 0.0)


def pictures_per_day(device: DeviceState) -> int:
    """Return how many answers the budget must cover.

    The account's count replaces the default. It only raises a number that the owner or a camera gave, because it misses
    programs that run the model file themselves, and pictures that a camera skips to save energy.
    """
    info = device.info_or_blank
    counted = device.report.pictures_per_day
    if counted and info.inferences_per_day == USUAL_INFERENCES and not info.camera:
        return counted
    return max(counted, info.inferences_per_day)


def answers_per_day(device: DeviceState) -> int:
    choice = device.choice
    return min(choice.inferences_per_day, choice.most_per_day or choice.inferences_per_day)


def for_model_j(device: DeviceState) -> float | None:
    """Return what waiting, and reading the pictures or frames, leave for the network."""
    limit_j = for_answers_j(device)
    return None if limit_j is None else max(0.0, limit_j - frames_j(device))


def frames_j(device: DeviceState) -> float:
    return daily_j(device.info_or_blank.frame_mj, pictures_per_day(device))


def idle_day(device: DeviceState) -> Day:
    """Return the parts of a day that no rung changes."""
    source = Source.MODELLED if measured_waiting_j(device) else Source.PREDICTED
    return Day(idle_board=Part(_idle_board_j(device)), idle_agent=Part(expected_waiting_j(device), source))


def _idle_board_j(device: DeviceState) -> float:
    """A board that sleeps adapts its pauses, so that its work always has a share of the budget."""
    budget = budget_of(device)
    if not budget.includes_idle:
        return 0.0
    board_j = idle_j(device)
    return budget.j_per_day - budget.above_idle_j(board_j) if sleeps(device) else board_j


def day_limit_j(device: DeviceState) -> float | None:
    """Return what a day may take in all, or None on mains power.

    That is the budget, unless a low battery lowers it. A camera still looks with `LEAST_SHARE` if idling leaves less.
    """
    budget = budget_of(device)
    if budget.is_mains:
        return None
    idle = idle_day(device)
    if paces_itself(device):
        return idle.waiting_j + (for_answers_j(device) or 0.0)
    for_work_j = max(0.0, budget.j_per_day - idle.idle_board.joules)
    return budget.j_per_day - (1 - device.info_or_blank.budget_share) * for_work_j


def limits_of(device: DeviceState) -> Limits:
    """Return a device's limits. A 0 from the device means no limit, whereas a 0 from the operator means zero."""
    info = device.info
    return Limits(
        j_per_day=day_limit_j(device),
        latency_ms=info.max_latency_ms or None,
        memory_bytes=MODEL_MEMORY * info.memory_bytes or None,
    )


def reading_mj_of(device: DeviceState, need: Alternative) -> float:
    return device.info_or_blank.frame_mj if need.reading_mj is None else need.reading_mj


def day_at(device: DeviceState, need: Alternative, pictures: float | None = None) -> Day:
    """Return the day at one of the device's stored options. By default, it has all the pictures that were asked for."""
    choice = device.choice
    pictures = choice.inferences_per_day if pictures is None else pictures
    day = idle_day(device).with_pictures(pictures, reading_mj_of(device, need), need.energy_mj, Source(need.source))
    chosen = (each for each in choice.ways if (each.recipe, each.epochs) == (choice.recipe, choice.epochs))
    planned = next(chosen, TrainingPlan())
    training_source = Source(choice.training_source or Source.PREDICTED)
    return replace(day, learning=Part(planned.uplink_j), training=Part(planned.training_j, training_source))


def planned_day(device: DeviceState) -> Day | None:
    """Return the day at the chosen precision, with the pictures that a camera can afford."""
    need = device.choice.alternative(device.precision)
    return None if need is None else day_at(device, need, answers_per_day(device))


def planned_j(device: DeviceState) -> float | None:
    """Return the total of `planned_day`, without reading the device's long choice."""
    return None if device.planned_work_j is None else idle_day(device).waiting_j + device.planned_work_j


def spare_j(device: DeviceState) -> float | None:
    """Return what the budget leaves for labels and training, or None on mains power."""
    budget = budget_of(device)
    if budget.is_mains:
        return None
    day = planned_day(device) or idle_day(device)
    is_uncounted = not (keeps_budget(device) or budget.includes_idle)
    overhead_j = device.report.overhead_j_per_day if is_uncounted else 0.0  # such an agent's plan lacks it
    return max(0.0, device.info_or_blank.budget_share * budget.j_per_day - day.waiting_j - day.pictures_j - overhead_j)


def used_day(device: DeviceState, network_mj: float = 0.0) -> Day | None:
    """Return the day as the device's account has it. None if it has not reported enough under its present budget.

    Until the account covers a day, the rest of that day is filled in at the present rate of pictures and idling.
    Labels, new models and training come in bursts, so they count as they were spent.

    The account has one figure for a whole picture. `network_mj` of each are shown as the network's.
    """
    budget = budget_of(device)
    use = device.report.use
    recent = device.report.recent_spending
    is_known = recent.seconds >= SHORTEST_S or use.seconds >= DAY_S
    if not is_known or use.budget != ("" if budget.is_mains else str(budget)):
        return None
    per_day = recent * (DAY_S / max(recent.seconds, SHORTEST_S))
    pictures_j = per_day.answers_mj / MJ_PER_J
    network_j = min(pictures_j, daily_j(network_mj, per_day.pictures))
    steady = Day(
        per_day.pictures,
        idle_board=Part((per_day.idle_mj + per_day.measured_idle_mj) / MJ_PER_J if budget.includes_idle else 0.0),
        idle_agent=_idle_agent(device, recent),
        reading=Part(pictures_j - network_j),
        network=Part(network_j),
    )
    training_j = 0.0 if _trains_on_own_budget(device) else recent.training_mj / MJ_PER_J
    if budget.is_mains:
        return replace(steady, learning=Part(recent.learning_mj / MJ_PER_J), training=Part(training_j))
    other_j = max(0.0, use.used_j - steady.total_j * use.seconds / DAY_S)
    training_j = min(training_j, other_j)
    return replace(steady, learning=Part(other_j - training_j), training=Part(training_j))


def _idle_agent(device: DeviceState, recent: Spending) -> Part:
    """Until the device has measured idling, starting would pass for it. The prediction fills the rest of the day."""
    if measured_j := device.report.use.waiting_j_per_day:
        return Part(measured_j)
    rest_of_day = max(0.0, 1 - recent.seconds / DAY_S)
    joules = recent.overhead_mj / MJ_PER_J + rest_of_day * expected_waiting_j(device)
    return Part(joules, Source.PREDICTED if rest_of_day else Source.MODELLED)


def _trains_on_own_budget(device: DeviceState) -> bool:
    info = device.info_or_blank
    return bool(info.offered_training_budget or info.training_budget_j_per_day)


# --- how urgent sums and scores are for a device on a budget ---


class Urgency(Enum):
    """What an offer tells a device that keeps its budget."""

    LABELS = auto()
    """It brings new labels to a model, and is never declined for energy."""
    SETUP = auto()
    """It is needed once, to reach the rung that the budget allows."""
    MAY_WAIT = auto()


@dataclass(frozen=True, slots=True)
class BudgetedDevice:
    """A device with a budget. `rungs` are those that it runs or waits for. Only one that is online `lacks_energy`."""

    name: str
    rungs: Collection[str]
    pictures: int = 0
    joined_at: float = 0.0
    keeps_budget: bool = True
    lacks_energy: bool = False


@dataclass(frozen=True, slots=True)
class Target:
    """The version that work is for.

    Attributes:
        is_first: whether it is released, or its rung has no released version that devices could run.
        made_at: when its backbone was made.
    """

    rung: str
    is_top: bool = False
    carries_labels: bool = False
    is_first: bool = False
    is_measured: bool = False
    is_trained: bool = False
    made_at: float = 0.0


def urgency_of_sums(device: BudgetedDevice, target: Target, *, has_sums: bool, labelled_at: float) -> Urgency:
    """A device that `has_sums` for the backbone has its features, and only looks at new pictures.

    `labelled_at` is when its present labels first arrived, for any backbone; infinity if they have not.
    """
    is_own = target.rung in device.rungs and target.is_first
    if has_sums:
        return Urgency.LABELS if target.carries_labels or is_own else Urgency.MAY_WAIT
    was_left_out = target.is_trained and target.is_measured and device.joined_at < target.made_at
    if is_own and not (target.is_top or was_left_out):  # being left out may recur with every training
        return Urgency.SETUP
    needs_labels = target.carries_labels and (target.is_top or is_own)
    return Urgency.LABELS if needs_labels and labelled_at > target.made_at else Urgency.MAY_WAIT


def urgency_of_score(device: BudgetedDevice, target: Target, *, has_scored: bool) -> Urgency:
    """A device moves to a lower rung once that is measured, and has been compared with the top rung."""
    if has_scored or target.is_measured or not target.is_first:
        return Urgency.MAY_WAIT
    is_needed = any(rung != target.rung for rung in device.rungs) if target.is_top else target.rung in device.rungs
    return Urgency.SETUP if is_needed else Urgency.MAY_WAIT
