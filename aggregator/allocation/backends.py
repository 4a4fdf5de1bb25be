"""Choose each device's provider and thread count for every precision, before its precision is chosen (BF-180)."""

from collections.abc import Iterator, Mapping, Sequence

from aggregator.allocation.explain import figure
from aggregator.storage.records import DeviceInfo
from protocol.cli.text import plural
from protocol.costs.backends import CPU, Choice, choose
from protocol.wire.messages import Backend, Cost


def reported(info: DeviceInfo, precision: str) -> list[Backend]:
    return [each for each in info.backends if each.precision == precision]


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
            name, agreement = f"CPU, {plural(each.threads, 'thread')}", "exact"
            is_used = info.backend == str(Choice(CPU, each.threads))
        else:
            name, agreement = f"Provider {each.provider}", f"agrees with the CPU on {each.agreement:.0%} of pictures"
            is_used = info.backend.startswith(f"{each.provider}:")
        cost = f"{figure(each.latency_ms)} ms, {figure(each.energy_mj)} mJ ({each.source})"
        yield f"{name}{' (in use)' if is_used else ''}: {cost}, {agreement}."
