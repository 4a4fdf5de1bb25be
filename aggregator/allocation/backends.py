"""Choose each device's provider and thread count for every precision, before its precision is chosen (BF-180)."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from bitfleet.aggregator.storage.records import DeviceInfo
from bitfleet.common.number_formats import figure, plural
from bitfleet.protocol.costs.backends import CPU, Choice, choose
from bitfleet.protocol.wire.messages import Backend, Cost

Birth = Mapping[str, Any]
"""A stored birth message, as in `Device.birth`."""


def _info(birth: Birth) -> DeviceInfo:
    return DeviceInfo.view(dict(birth))


def reported(birth: Birth, precision: str) -> list[Backend]:
    return [each for each in _info(birth).backends if each.precision == precision]


def untried(birth: Birth, precision: str) -> list[str]:
    """Return the accelerators that a device has tried with other precisions, but not with this one."""
    tried = {each.provider for each in reported(birth, precision)}
    return sorted({each.provider for each in _info(birth).backends} - tried - {CPU})


def choices(birth: Birth, *, saves_energy: bool) -> dict[str, Choice]:
    """Return the choice for each precision whose backends the device has measured."""
    info = _info(birth)
    found = {
        name: choose(reported(birth, name), saves_energy=saves_energy, max_latency_ms=info.max_latency_ms)
        for name in sorted({each.precision for each in info.backends})
    }
    return {name: choice for name, choice in found.items() if choice}


def costs_with(birth: Birth, costs: Sequence[Cost], chosen: Mapping[str, Choice]) -> list[Cost]:
    """Replace the device's costs, which are those of the backend in use, wherever another is chosen."""
    found = {each.precision: each for each in costs}
    for name, choice in chosen.items():
        if str(choice) != _info(birth).backend or name not in found:
            found[name] = next(filter(choice.runs, reported(birth, name))).cost
    return list(found.values())


def described(birth: Birth, precision: str) -> Iterator[str]:
    """Yield a sentence for each backend of a precision."""
    info = _info(birth)
    for each in reported(birth, precision):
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
