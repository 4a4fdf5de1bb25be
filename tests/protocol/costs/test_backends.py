"""BF-180: the choice of provider and thread count."""

from dataclasses import replace

import pytest

from bitfleet.protocol.costs.backends import choose
from bitfleet.protocol.wire.messages import Backend, EnergySource

CPUS = [Backend("W8A8", "cpu", *each) for each in ((1, 100.0, 100.0), (2, 55.0, 90.0), (4, 35.0, 120.0))]
GPU = Backend("W8A8", "cuda", 4, 5.0, 30.0, EnergySource.MEASURED)


@pytest.mark.parametrize(
    ("changes", "limit_ms", "on_mains", "on_a_budget"),
    [
        ({}, None, "cuda:4", "cuda:2"),
        ({"problem": "no device", "pinned": True}, None, "cpu:4", "cpu:2"),
        ({"problem": "no device"}, 40, "cpu:4", "cpu:4"),
        ({"latency_ms": 34.0, "energy_mj": 88.0}, None, "cpu:4", "cpu:2"),
        ({"latency_ms": 500.0, "energy_mj": 500.0, "pinned": True}, None, "cuda:4", "cuda:2"),
        ({"source": EnergySource.MODELLED}, None, "cuda:4", "cpu:2"),
        ({"energy_mj": 500.0}, 10, "cuda:4", "cuda:4"),
    ],
)
def test_the_choice(changes: dict, limit_ms: float | None, on_mains: str, on_a_budget: str) -> None:
    backends = [replace(GPU, **changes), *CPUS]
    found = [str(choose(backends, saves_energy=saves, max_latency_ms=limit_ms)) for saves in (False, True)]
    assert found == [on_mains, on_a_budget]


def test_there_is_no_choice_without_the_cpu() -> None:
    assert choose([GPU], saves_energy=False, max_latency_ms=None) is None
