"""Choose the length of a fine-tuning round, and divide its steps among devices by their speed and spare energy."""

from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

from bitfleet.aggregator.planner import runs
from bitfleet.aggregator.planner.inputs import TOP_RUNG, AnyDevice, DeviceState, JobSettings
from bitfleet.aggregator.planner.rungs.measurements import reported
from bitfleet.aggregator.planner.runs import Schedule
from bitfleet.aggregator.planner.trainers.cost import LEAST_STEPS, PassCost, RoundCosts
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.costs.cost_model import inferences_per_sample, training_work
from bitfleet.protocol.model.rungs import network_of, parse_rung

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
