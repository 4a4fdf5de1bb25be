"""Advise another pretrained network, if no rung fits a device or the job's boards have too little memory to train.

Its costs are predicted, in proportion to those of the rung that the device has.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cache, lru_cache, partial
from itertools import islice
from typing import NamedTuple

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained.layout import layout_spec
from bitfleet.aggregator.planner import budgets, capabilities, team
from bitfleet.aggregator.planner.records import Alternative
from bitfleet.aggregator.planner.rungs import advice
from bitfleet.aggregator.planner.rungs.options import memory_bytes
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import MAIN, Device
from bitfleet.common.number_formats import figure, plural
from bitfleet.common.spelling import spell
from bitfleet.protocol import networks
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.budget import smallest_budget_j
from bitfleet.protocol.costs.cost_model import predicted_ms
from bitfleet.protocol.costs.energy import backbone_bytes
from bitfleet.protocol.costs.limits import DOWNLOADS, ENERGY, LATENCY, MEMORY, Limits
from bitfleet.protocol.model.method import TUNE
from bitfleet.protocol.model.rungs import needs_training, network_of, parse_rung, precision_of, with_pixels
from bitfleet.protocol.networks.pretrained import PretrainedNetwork


class _Cost(NamedTuple):
    time_ms: float
    file_bytes: int
    memory_bytes: int


class _Fit(NamedTuple):
    rung: str
    j_per_day: float


def advise(session: JobSession, context: JobContext, rows: Sequence[Device]) -> str:
    """Say what another network would do for these members of a job, and how to move. Empty if none would help."""
    job = context.job
    own = job.strategy.pretrained_network
    if own is None or not context.fleet.peers.is_alone:
        return ""
    placed = [row for row in rows if row.choice.alternative(row.precision)]
    for other in networks.PRETRAINED.values():
        if other is not own and (gains := [*_fits(job, other, placed), *_trains(session, job, other, placed)]):
            return " ".join([*gains, _how_to_move(context.name, other, placed)])
    return ""


def may_help(job: Job, row: Device) -> bool:
    """Whether `advise` may name a device."""
    if not (job.strategy.pretrained_network and row.choice.alternative(row.precision)):
        return False
    return _fits_no_rung(row) or _lacks_memory(job, row, job.architecture, row.precision)


def _fits_no_rung(row: Device) -> bool:
    """A fixed rung says nothing about the others."""
    return bool(advice.unmet_limits(row)) and not row.fixed_rung and row.pinned_version is None


def _fits(job: Job, other: PretrainedNetwork, rows: Sequence[Device]) -> Iterator[str]:
    by_rung = defaultdict[str, dict[str, float]](dict)
    for row in rows:
        if _fits_no_rung(row) and (fit := _highest_fit(job, other, row)):
            by_rung[fit.rung][row.id] = fit.j_per_day
    for rung, j_per_day in by_rung.items():
        energy = f"{figure(max(j_per_day.values()))} J/day for the network"
        name = with_pixels(rung, networks.parse(other.imported))
        yield f"{other.title} is predicted to fit {_named(list(j_per_day))}, at {name} with {energy}."


def _trains(session: JobSession, job: Job, other: PretrainedNetwork, rows: Sequence[Device]) -> Iterator[str]:
    has_trainers = cache(partial(_has_trainers, session, job))
    names = []
    for row in rows if job.training_share and "tune" in job.strategy.kinds and not other.is_frozen else ():
        is_trainer = row.info.trains and TUNE in row.info.codecs
        if is_trainer and _lacks_memory(job, row, job.architecture, row.precision) and not has_trainers(row.precision):
            fit = _highest_fit(job, other, row)
            if fit and not _lacks_memory(job, row, layout_spec(other.imported), fit.rung):
                names.append(row.id)
    if names:
        yield "Too few devices have enough memory to fine-tune this network."
        yield f"{other.title} needs less, and {_named(names)} could fine-tune it."


def _has_trainers(session: JobSession, job: Job, rung: str) -> bool:
    members = (row for rows in devices.in_portions(session) for row in rows)
    able = (row for row in members if not team.why_unable(job, row, rung))
    return len(list(islice(able, job.least))) == job.least


def _lacks_memory(job: Job, row: Device, spec: str, name: str) -> bool:
    rung = parse_rung(name)
    network = network_of(rung, networks.parse(spec))
    return bool(capabilities.lacks_memory(row, network, (precision_of(rung),), team.method_of(job), job.batch))


def _highest_fit(job: Job, other: PretrainedNetwork, row: Device) -> _Fit | None:
    chosen = row.choice.alternative(row.precision) or Alternative()
    limits = Limits.from_names(row.choice.limits or {})
    cost_of = partial(_cost, row.info.processor, row.info.kernels)
    now = cost_of(job.architecture, row.precision)
    for rung in _untrained_rungs(job, other):
        cost = cost_of(layout_spec(other.imported), rung)
        time_share = cost.time_ms / now.time_ms
        needs = {
            ENERGY: chosen.j_per_day * time_share,
            LATENCY: (chosen.latency_ms or now.time_ms) * time_share,
            MEMORY: cost.memory_bytes,
            DOWNLOADS: (chosen.download_bytes or 0) * cost.file_bytes / now.file_bytes,
        }
        if not limits.broken(needs) and _covers_overhead(row, needs[ENERGY]):
            return _Fit(rung, needs[ENERGY])
    return None


def _covers_overhead(row: Device, network_j: float) -> bool:
    """Whether the budget also pays for waiting, frames and learning, which no network makes cheaper."""
    budget_j = budgets.above_idle_j(row)
    if budget_j is None or not budgets.keeps_budget(row):
        return True
    return smallest_budget_j(budgets.expected_waiting_j(row), network_j + budgets.frames_j(row)) <= budget_j


def _untrained_rungs(job: Job, network: PretrainedNetwork) -> list[str]:
    rungs = {name: parse_rung(name) for name in network.rungs}
    return [name for name, rung in rungs.items() if not (needs_training(rung) or job.strategy.why_no_rung(rung))]


@lru_cache(maxsize=256)
def _cost(processor: str, kernels: str, spec: str, name: str) -> _Cost:
    network = networks.parse(spec)
    rung = parse_rung(name)
    time_ms = predicted_ms(board_of(processor), network, rung, kernels)
    return _Cost(time_ms, backbone_bytes(network, rung), memory_bytes(network, rung))


def _named(names: Sequence[str]) -> str:
    return names[0] if len(names) == 1 else plural(len(names), "device")


def _how_to_move(job: str, other: PretrainedNetwork, rows: Sequence[Device]) -> str:
    first = "" if all(capabilities.knows_family(row, other.imported) for row in rows) else "update the agents, then "
    if job == MAIN:
        how = f"restart the aggregator as '{spell('serve')} --network {other.name}'"
    else:
        how = f'set network = "{other.name}" under [jobs.{job}] in the settings, and restart the aggregator'
    return f"To move the job, {first}{how}. Devices, pictures, labels and class names are kept."
