"""What an inference costs a device: its best backend for each precision (BF-180), and the measurements to believe."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final

from bitfleet.aggregator.planner.records import DeviceInfo
from bitfleet.common.number_formats import figure, plural
from bitfleet.protocol.costs.backends import CPU, Choice, choose
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.cost_model import CostModel, Inference
from bitfleet.protocol.model.rungs import RungNamer
from bitfleet.protocol.wire.messages import Backend, Cost, EnergySource

LEAST_BUSY: Final = 0.02
"""An inference keeps a core busy for at least this share of its latency. A lower energy was stored by the first
release, whose model of energy gave a thousandth."""

DISAGREES: Final = 10.0


def reported(info: DeviceInfo, precision: str) -> list[Backend]:
    return [each for each in info.backends if each.precision == precision]


def untried(info: DeviceInfo, precision: str) -> list[str]:
    """Return the accelerators that a device has tried with other precisions, but not with this one."""
    tried = {each.provider for each in reported(info, precision)}
    return sorted({each.provider for each in info.backends} - tried - {CPU})


def choices(info: DeviceInfo, *, saves_energy: bool) -> dict[str, Choice]:
    """Return the choice for each precision whose backends the device has measured."""
    found = {
        name: choose(reported(info, name), saves_energy=saves_energy, max_latency_ms=info.max_latency_ms)
        for name in sorted({each.precision for each in info.backends})
    }
    return {name: choice for name, choice in found.items() if choice}


def costs_with(info: DeviceInfo, costs: Sequence[Cost], chosen: Mapping[str, Choice]) -> list[Cost]:
    """Replace the device's costs, which are those of the backend in use, wherever another is chosen."""
    found = {each.precision: each for each in costs}
    for name, choice in chosen.items():
        if str(choice) != info.backend or name not in found:
            found[name] = next(filter(choice.runs, reported(info, name))).cost
    return list(found.values())


def described(info: DeviceInfo, precision: str) -> Iterator[str]:
    """Yield a sentence for each backend of a precision."""
    for each in reported(info, precision):
        if each.problem:
            yield f"Provider {each.provider} is not used: {each.problem}."
            continue
        if each.provider == CPU:
            name = f"CPU, {plural(each.threads, 'thread')}"
            agreement = "exact"
            is_used = info.backend == str(Choice(CPU, each.threads))
        else:
            name = f"Provider {each.provider}"
            agreement = f"agrees with the CPU on {each.agreement:.0%} of pictures"
            is_used = info.backend.startswith(f"{each.provider}:")
        cost = f"{figure(each.latency_ms)} ms, {figure(each.energy_mj)} mJ ({each.source})"
        yield f"{name}{' (in use)' if is_used else ''}: {cost}, {agreement}."


def inferences(
    processor: str,
    measured_mj: Mapping[str, float],
    measured_ms: Mapping[str, float],
    relative: Mapping[str, float],
    multiply_adds: int,
    modelled_mj: Mapping[str, float] = MappingProxyType({}),
    *,
    kernel_speed_up: float = 1.0,
) -> dict[str, Inference]:
    """Return the cost of an inference at each precision.

    Args:
        processor: the name that the device reports.
        measured_mj: measured energy, by precision.
        measured_ms: measured latency, by precision.
        relative: each precision's latency relative to W8A8 (`protocol.costs.cost_model`).
        multiply_adds: the network's operations per inference, weighted by `protocol.costs.cost_model.work`.
        modelled_mj: energy that the device derived from processor time, by precision.
        kernel_speed_up: what its kernels gain at W8A8.
    """
    board = board_of(processor)
    modelled_mj = {
        name: mj for name, mj in modelled_mj.items() if mj >= LEAST_BUSY * board.core_w * measured_ms.get(name, 0.0)
    }
    unit_ms = board.time_ms(multiply_adds) / kernel_speed_up
    expected_ms = {name: unit_ms * times for name, times in relative.items()}
    model = CostModel(board, expected_ms, measured_ms, measured_mj, modelled_mj)
    return {name: model.inference_at(name) for name in relative}


def modelled(costs: Iterable[Cost]) -> dict[str, float]:
    """Return the modelled energy in mJ by precision."""
    return {cost.precision: cost.energy_mj for cost in costs if cost.source is EnergySource.MODELLED and cost.energy_mj}


def latencies(costs: Iterable[Cost]) -> dict[str, float]:
    """Return the measured latency in ms by precision, even if the energy was only modelled."""
    return {cost.precision: cost.latency_ms for cost in costs if cost.latency_ms > 0}


@dataclass(frozen=True)
class Believed:
    """Plausible energy of an inference in mJ by precision, and why other measurements were ignored."""

    energy_mj: Mapping[str, float]
    doubts: tuple[str, ...]


def filter_measurements(costs: Iterable[Cost], history: Mapping[str, float], named: RungNamer = str) -> Believed:
    """Accept new measurements unless they differ from earlier ones by a factor of ten or more.

    Such a jump means a moved sensor, a meter with a different unit or a false report. The earlier value is kept until
    the device joins again, which clears its history. A figure that the device no longer reports is dropped.
    """
    believed = {}
    doubts = []
    for cost in costs:
        if cost.source is not EnergySource.MEASURED or cost.energy_mj <= 0:
            continue
        before_mj = history.get(cost.precision)
        if before_mj is None or 1 / DISAGREES < cost.energy_mj / before_mj < DISAGREES:
            believed[cost.precision] = cost.energy_mj
        else:
            believed[cost.precision] = before_mj
            doubts.append(_doubt(cost, before_mj, named))
    return Believed(believed, tuple(doubts))


def _doubt(cost: Cost, before_mj: float, named: RungNamer) -> str:
    more = cost.energy_mj > before_mj
    factor = cost.energy_mj / before_mj if more else before_mj / cost.energy_mj
    return (
        f"{named(cost.precision)} at {cost.energy_mj:.3g} mJ is {factor:.3g} times {'more' if more else 'less'}"
        f" than the {before_mj:.3g} mJ it measured before: ignored as implausible"
    )
