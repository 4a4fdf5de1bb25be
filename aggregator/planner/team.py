"""Choose the eligible devices and leaves that fine-tune a rung, by what they can do and afford, and divide the work."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from statistics import median
from typing import Final, Generic, NamedTuple, TypeVar

from bitfleet.aggregator.planner import capabilities, runs
from bitfleet.aggregator.planner.bits.choice import all_support_centres, wants_centres
from bitfleet.aggregator.planner.inputs import TOP_RUNG, AnyDevice, DeviceState, JobSettings
from bitfleet.aggregator.planner.round_cost import LEAST_STEPS, PassCost, RoundCosts, link_allows_download
from bitfleet.aggregator.planner.rungs.measurements import reported
from bitfleet.aggregator.planner.runs import Schedule
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.costs.cost_model import inferences_per_sample, training_work
from bitfleet.protocol.model.method import TUNE as CAPABILITY
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of
from bitfleet.protocol.wire.tasks import ENDS_EARLY, SHARED

# --- the team ---

_Row = TypeVar("_Row")
"""Not `AnyDevice`: mypy checks the bound of `Team[Device]` before it understands SQLAlchemy's columns."""


class LeftOut(StrEnum):
    """Why its budget keeps a device out of a team. The values are stored: only add."""

    OTHER_RUNG = "other-rung"
    TOO_COSTLY = "too-costly"
    TOO_SLOW = "too-slow"
    METERED = "metered"
    OLD_AGENT = "old-agent"


_WHY_LEFT_OUT: Final = {
    LeftOut.OTHER_RUNG: "it had no energy to spare for a rung that it does not run",
    LeftOut.TOO_COSTLY: "its budget did not cover a round",
    LeftOut.TOO_SLOW: "saving up the energy would keep the others waiting",
    LeftOut.METERED: "its metered link is too small for a rung that it does not run",
    LeftOut.OLD_AGENT: "its agent is too old to keep energy for its own rung",
}


@dataclass(frozen=True, slots=True)
class Team(Generic[_Row]):
    """Who would train a rung now. It `is_last_resort` if it has devices that only train because no others can."""

    rung: str
    devices: Sequence[_Row]
    leaves: Mapping[str, int]
    is_last_resort: bool = False
    left_out: Mapping[str, LeftOut] = field(default_factory=dict)

    @property
    def count(self) -> int:
        return len(self.devices) + sum(self.leaves.values())


@dataclass(frozen=True, slots=True)
class Elsewhere:
    """The trainers at other aggregators: their number at each leaf, and at those where they are no last resort."""

    leaves: Mapping[str, int]
    willing: Mapping[str, int]
    has_trainers: bool


def able_to_train(
    job: JobSettings, eligible: Sequence[AnyDevice], rung: str, distrusted: Collection[str], now: float
) -> list[AnyDevice]:
    """Select the devices that can train a rung, have not put that off, and whose labels are trusted."""
    trusted = (device for device in eligible if device.id not in distrusted)
    willing = (device for device in trusted if not capabilities.rests(device.train_retry_at, now))
    return [device for device in willing if not why_unable(job, device, rung)]


def choose_team(costs: RoundCosts, able: Sequence[AnyDevice], elsewhere: Elsewhere) -> Team[AnyDevice]:
    """Select those whose budget covers a share of a round, and add those that can spare some energy for it.

    Devices that would keep the round waiting train only if there are too few others.
    """
    rung = costs.rung
    excused = _excused_from_share(costs, able)
    concerned = costs.affording([device for device in able if device.id not in excused])
    slow = _too_slow(costs, concerned, has_others=elsewhere.has_trainers)
    best = Team(rung, costs.affording([device for device in concerned if device.id not in slow]), elsewhere.willing)
    reachable = [device for device in able if excused.get(device.id) is not LeftOut.METERED]
    for sharing in (best, Team(rung, concerned, elsewhere.willing, is_last_resort=True)):
        team = _with_spare_energy(costs, sharing, reachable)
        if team.count >= costs.job.least:
            return _with_reasons(team, able, dict.fromkeys(slow, LeftOut.TOO_SLOW) | excused)
    anyone = costs.affording(able)
    return _with_reasons(Team(rung, anyone, elsewhere.leaves, is_last_resort=len(anyone) > len(best.devices)), able, {})


def _excused_from_share(costs: RoundCosts, able: Sequence[DeviceState]) -> dict[str, LeftOut]:
    """Say for which devices a full share of another's rung would come at the expense of their own."""
    for_others = costs.paying_for_others(able)
    paying = [device for device in able if device.id in for_others]
    short = costs.short_of_credit(paying, runs.usual_passes(costs.job, max(1, len(able))))
    reasons = dict.fromkeys(short, LeftOut.OTHER_RUNG)
    for device in paying:
        if ENDS_EARLY not in device.info.codecs:
            reasons[device.id] = LeftOut.OLD_AGENT
        elif not link_allows_download(costs.job, device):
            reasons[device.id] = LeftOut.METERED
    return reasons


def _with_spare_energy(costs: RoundCosts, team: Team[AnyDevice], able: Sequence[AnyDevice]) -> Team[AnyDevice]:
    """Add the devices that can contribute something without being waited for."""
    job = costs.job
    names = {device.id for device in team.devices}
    spare = [device for device in costs.limited(able) if device.id not in names and costs.has_spare_energy(device)]
    if job.per_round:  # otherwise a round might draw only these, and wait for them
        spare = spare[: max(0, job.per_round - len(names))]
    if not (names and spare):
        return team
    together = [*team.devices, *spare]
    names |= costs.not_waited_for(together, runs.usual_passes(job, len(together)))
    return replace(team, devices=[device for device in able if device.id in names])


def _too_slow(costs: RoundCosts, devices: Sequence[DeviceState], *, has_others: bool) -> set[str]:
    """Name those that would add little, or pause while richer ones wait. `has_others` may be at another aggregator."""
    passes = runs.usual_passes(costs.job, max(1, len(devices)))
    slow = {device.id for device in devices if costs.is_slow(device, passes)}
    short = costs.short_of_credit(devices, passes)
    if len(short) == len(devices):
        return short if has_others else slow
    return slow | {device.id for device in devices if device.id in short and ENDS_EARLY not in device.info.codecs}


def _with_reasons(
    team: Team[AnyDevice], able: Sequence[DeviceState], reasons: Mapping[str, LeftOut]
) -> Team[AnyDevice]:
    others = {device.id for device in able} - {device.id for device in team.devices}
    return replace(team, left_out={name: reasons.get(name, LeftOut.TOO_COSTLY) for name in sorted(others)})


def describe_left_out(rung: str, why: str) -> str:
    return f"left out of the last fine-tuning of {rung}, because {_WHY_LEFT_OUT[LeftOut(why)]}"


def method_of(job: JobSettings, *, is_shared: bool = False, centres: bool = False) -> str:
    """Return the method of a training. Steps are learned unless the job has `qat`."""
    given = Method.parse(job.method)
    alone = "qat" if given.base == "qat" else "oqfl"
    return str(Method("mqat" if is_shared else alone, kure=given.kure, stored=True, tune=True, centres=centres))


def trains_centres(
    job: JobSettings, rung: str, team: Sequence[DeviceState], method_before: str, *, is_constrained: bool
) -> bool:
    """Decide for a round, given the method of the round before it in the same run.

    A run keeps its method while its devices can, because a change makes them download the base model again.
    """
    if not all_support_centres(team):
        return False
    if not method_before:
        return wants_centres(job, rung, is_constrained=is_constrained)
    lacks_memory = any(why_unable(job, device, rung, centres=False) for device in team)
    return wants_centres(job, rung, is_constrained=True) and (lacks_memory or Method.parse(method_before).centres)


def why_unable(job: JobSettings, device: DeviceState, rung: str, *, centres: bool | None = None) -> str:
    """Say why a device cannot train a rung, by default with the weights that it would train alone. Empty if it can."""
    if not (device.info_or_blank.trains and capabilities.knows_rungs(device)):
        return "its agent is too old" if device.info_or_blank.trains else "it has no trainer"
    if CAPABILITY not in device.info.codecs:
        return "its agent has no compiled kernels"
    is_shared = rung == TOP_RUNG and len(job.sharing_rungs) > 1
    if is_shared and SHARED not in device.info.codecs:
        return "its agent is too old to fine-tune several rungs together"
    supports_centres = all_support_centres([device])
    if centres is None:
        centres = supports_centres and wants_centres(job, rung, is_constrained=False)
    if centres and not supports_centres:
        return "its agent is too old to fine-tune only the centres of filters"
    precisions = distinct_precisions(map(str, job.sharing_rungs) if is_shared else [rung])
    method = method_of(job, is_shared=is_shared, centres=centres)
    return capabilities.lacks_memory(device, network_of(parse_rung(rung), job.network), precisions, method, job.batch)


def distinct_precisions(rungs: Iterable[str]) -> tuple[Precision, ...]:
    return tuple(dict.fromkeys(precision_of(parse_rung(rung)) for rung in rungs))


# --- the length of a round, and each device's steps by its speed and spare energy ---

LEAST_SHARE: Final = 0.2
MOST_SHARE: Final = 3.0
"""The bounds of a device's steps, relative to an equal share. Slow sites still count, and none takes over."""
SAME_SPEED: Final = 1.5
"""The timings of identical boards differ by up to this factor."""
NEGLIGIBLE_S: Final = 5.0
"""A shorter wait for the slowest device is not worth unequal work."""
_SHORTEST_STEP_S: Final = 1e-6
"""Devices may report any time, and it is a divisor."""
_BISECTIONS: Final = 40


class Capacity(NamedTuple):
    """How long a step takes on a device, and how many its pictures and energy allow."""

    step_s: float
    most_steps: float


def without_poor(costs: RoundCosts, team: Sequence[AnyDevice], at_leaves: int) -> Sequence[AnyDevice]:
    """Return the devices that share a round's work. What poor ones manage beside them comes on top."""
    poor = costs.poor_contributors(team, runs.usual_passes(costs.job, max(1, len(team) + at_leaves)))
    sharing = [device for device in team if device.id not in poor]
    return sharing if len(costs.affording(sharing)) == len(sharing) else team


def mean_steps_of(
    costs: RoundCosts,
    sharing: Sequence[DeviceState],
    at_leaves: int,
    schedule: Schedule,
    fleet_affords: Callable[[int], bool],
) -> int:
    """Rounds get longer only if all devices and the fleet can afford the passes, which is unknown for a leaf's."""
    job = costs.job
    count = max(1, len(sharing) + at_leaves)
    passes = runs.usual_passes(job, count)
    wanted = runs.wanted_passes(job, schedule, count)
    may_be_longer = wanted != passes and not at_leaves and fleet_affords(wanted)
    if may_be_longer and len(costs.affording(sharing, wanted)) == len(sharing):
        passes = wanted
    return max(1, passes // job.batch)


def steps_by_device(
    costs: RoundCosts, team: Sequence[DeviceState], mean_steps: int, last_passes: Mapping[str, PassCost]
) -> dict[str, int]:
    """Return each device's steps. `mean_steps` leaves out those of poor contributors."""
    job = costs.job
    poor = costs.poor_contributors(team, runs.usual_passes(job, max(1, len(team))))
    # Robust rules would reject the larger updates, and a vote ignores their size.
    allows_unequal_work = job.averages_updates and not job.vote
    steps_s = _step_times_s(job, team, costs.rung, last_passes) if allows_unequal_work else {}
    steps = {device.id: mean_steps for device in team}
    capacities = dict[str, Capacity]()
    for device in team:
        possible = job.epochs * device.info.samples // job.batch
        if device.id in costs.accounts:
            possible = min(possible, costs.ample_steps(device))
        if device.id in poor:
            steps[device.id] = min(mean_steps, max(LEAST_STEPS, possible))
        elif steps_s:
            capacities[device.id] = Capacity(steps_s[device.id], max(mean_steps, possible))
    if not capacities:
        return steps
    steps |= divide_steps(capacities, mean_steps)
    round_s = max(NEGLIGIBLE_S, *(steps[name] * steps_s[name] for name in capacities))
    for name in poor:
        in_time = max(LEAST_STEPS, round(round_s / steps_s[name]))
        steps[name] = min(steps[name], in_time)
    return steps


def divide_steps(capacities: Mapping[str, Capacity], mean_steps: int) -> dict[str, int]:
    """Find the shortest round in which the devices do all steps, each within its bounds."""
    slowest_s = mean_steps * max(each.step_s for each in capacities.values())
    fastest_s = mean_steps * min(each.step_s for each in capacities.values())
    if slowest_s <= max(SAME_SPEED * fastest_s, fastest_s + NEGLIGIBLE_S):
        return dict.fromkeys(capacities, mean_steps)
    least = max(min(LEAST_STEPS, mean_steps), LEAST_SHARE * mean_steps)

    def steps_within(round_s: float, capacity: Capacity) -> float:
        return max(least, min(round_s / capacity.step_s, capacity.most_steps, MOST_SHARE * mean_steps))

    too_short_s = 0.0
    enough_s = slowest_s
    for _ in range(_BISECTIONS):
        round_s = (too_short_s + enough_s) / 2
        if sum(steps_within(round_s, each) for each in capacities.values()) < mean_steps * len(capacities):
            too_short_s = round_s
        else:
            enough_s = round_s
    return {name: round(steps_within(enough_s, each)) for name, each in capacities.items()}


def _step_times_s(
    job: JobSettings, team: Sequence[DeviceState], rung: str, last_passes: Mapping[str, PassCost]
) -> dict[str, float]:
    """Time each device by its last update, or else by its inferences. Empty if none has either."""
    measured_s = {name: cost.time_s for name, cost in last_passes.items() if cost.time_s}
    latencies_s = {row.id: latency_ms / 1000 for row in team if (latency_ms := _top_latency_ms(row))}
    ratios = [measured_s[name] / latencies_s[name] for name in measured_s.keys() & latencies_s.keys()]
    inferences = median(ratios) if ratios else inferences_per_sample(job.network)
    passes_s = {name: inferences * latency_s for name, latency_s in latencies_s.items()} | measured_s
    if not passes_s:
        return {}
    usual_s = median(passes_s.values())
    size = training_work(network_of(parse_rung(rung), job.network)) / training_work(job.network)
    return {row.id: max(_SHORTEST_STEP_S, job.batch * size * passes_s.get(row.id, usual_s)) for row in team}


def _top_latency_ms(device: DeviceState) -> float:
    """Prefer the processor's timing, since an accelerator does not train. 0 if unknown."""
    on_cpu = [each.latency_ms for each in reported(device.info, TOP_RUNG) if each.provider == CPU and each.latency_ms]
    if on_cpu:
        return min(on_cpu)
    planned = device.choice.alternative(TOP_RUNG)
    return (planned.latency_ms or 0.0) if planned else 0.0
