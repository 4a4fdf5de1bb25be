"""Divide the steps of a fine-tuning round among its devices, by their speed and their spare energy."""

from collections.abc import Mapping, Sequence
from functools import partial
from statistics import median
from typing import Final, NamedTuple

from bitfleet.aggregator import draft
from bitfleet.aggregator.allocation.backends import reported
from bitfleet.aggregator.budgets import training_cost
from bitfleet.aggregator.budgets.training_budget import Account
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.ladder.training import schedule
from bitfleet.aggregator.leaves.messages import RoundTerms
from bitfleet.aggregator.merge.robust import Merging
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import TOP_RUNG, Device
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.costs.training_time import inferences_per_sample, training_work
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


def steps_by_device(
    session: JobSession, context: JobContext, terms: RoundTerms, team: Sequence[Device], accounts: Mapping[str, Account]
) -> dict[str, int]:
    """Return each device's steps. `terms.most_steps` is their mean, without those of poor contributors."""
    question = steps_by_device, terms.rung, terms.most_steps, *(row.id for row in team)
    return draft.once(question, partial(_find_steps, session, context, terms, team, accounts))


def _find_steps(
    session: JobSession, context: JobContext, terms: RoundTerms, team: Sequence[Device], accounts: Mapping[str, Account]
) -> dict[str, int]:
    job = context.job
    share = schedule.usual_passes(job, max(1, len(team)))
    poor = training_cost.poor_contributors(job, team, terms.rung, accounts, share)
    steps_s = _step_times_s(session, context, team, terms.rung) if _allows_unequal_work(job) else {}
    steps = {row.id: terms.most_steps for row in team}
    capacities = dict[str, Capacity]()
    for row in team:
        possible = job.epochs * row.info.samples // job.batch
        if row.id in accounts:
            possible = min(possible, training_cost.ample_steps(job, row, terms.rung, accounts[row.id]))
        if row.id in poor:
            steps[row.id] = min(terms.most_steps, max(training_cost.LEAST_STEPS, possible))
        elif steps_s:
            capacities[row.id] = Capacity(steps_s[row.id], max(terms.most_steps, possible))
    if not capacities:
        return steps
    steps |= divide_steps(capacities, terms.most_steps)
    round_s = max(NEGLIGIBLE_S, *(steps[name] * steps_s[name] for name in capacities))
    for name in poor:
        in_time = max(training_cost.LEAST_STEPS, round(round_s / steps_s[name]))
        steps[name] = min(steps[name], in_time)
    return steps


def divide_steps(capacities: Mapping[str, Capacity], mean_steps: int) -> dict[str, int]:
    """Find the shortest round in which the devices do all steps, each within its bounds."""
    slowest_s = mean_steps * max(each.step_s for each in capacities.values())
    fastest_s = mean_steps * min(each.step_s for each in capacities.values())
    if slowest_s <= max(SAME_SPEED * fastest_s, fastest_s + NEGLIGIBLE_S):
        return dict.fromkeys(capacities, mean_steps)
    least = max(min(training_cost.LEAST_STEPS, mean_steps), LEAST_SHARE * mean_steps)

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


def _allows_unequal_work(job: Job) -> bool:
    """Robust rules would reject the larger updates, and a vote ignores their size."""
    return Merging.parse(job.merge).is_plain and not job.vote


def _step_times_s(session: JobSession, context: JobContext, team: Sequence[Device], rung: str) -> dict[str, float]:
    """Time each device by its last update, or else by its inferences. Empty if none has either."""
    job = context.job
    costs = training_cost.last_pass_costs(session, context, [row.id for row in team])
    measured_s = {name: cost.time_s for name, cost in costs.items() if cost.time_s}
    latencies_s = {row.id: latency_ms / 1000 for row in team if (latency_ms := _top_latency_ms(row))}
    ratios = [measured_s[name] / latencies_s[name] for name in measured_s.keys() & latencies_s.keys()]
    inferences = median(ratios) if ratios else inferences_per_sample(job.network)
    passes_s = {name: inferences * latency_s for name, latency_s in latencies_s.items()} | measured_s
    if not passes_s:
        return {}
    usual_s = median(passes_s.values())
    size = training_work(network_of(parse_rung(rung), job.network)) / training_work(job.network)
    return {row.id: max(_SHORTEST_STEP_S, job.batch * size * passes_s.get(row.id, usual_s)) for row in team}


def _top_latency_ms(device: Device) -> float:
    """Prefer the processor's timing, since an accelerator does not train. 0 if unknown."""
    on_cpu = [each.latency_ms for each in reported(device.birth, TOP_RUNG) if each.provider == CPU and each.latency_ms]
    if on_cpu:
        return min(on_cpu)
    planned = device.choice.alternative(TOP_RUNG)
    return (planned.latency_ms or 0.0) if planned else 0.0
