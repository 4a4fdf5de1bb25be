"""Given the same timings and limits, every command finds the same cost and the same verdict."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from bitfleet.local.attempt import _fits
from bitfleet.model import Measurement, Rung
from support.inputs.measure_support import measured

from aggregator.allocation import rungs
from aggregator.allocation.options import Common, Member, options_of
from aggregator.models.export_order import Order
from edge.board_check.synthetic import NETWORK, RUNGS
from edge.measure import document
from edge.measure._marks import Mark, marks_of
from export import prediction
from protocol import networks
from protocol.costs._limits import Limits
from protocol.model.rungs import network_of, parse_rung, precision_of

RESNET = networks.parse(NETWORK)
LADDER = tuple(map(parse_rung, RUNGS))
COMMON = Common(RESNET, rungs.expected(LADDER, {}))
PI = Member("pi", LADDER, 1000, processor="Raspberry Pi 4", kernels="neon")


def file_at(rung) -> tuple:
    return network_of(rung, RESNET), precision_of(rung)


def test_inspect_predicts_what_the_allocator_does() -> None:
    timed_ms = {"W8A8": 100.0, "W4A4@128": 50.0}
    timings = [
        prediction.Measurement("", *file_at(parse_rung(name)), 1, ms, None, "neon") for name, ms in timed_ms.items()
    ]
    for option in options_of(COMMON, replace(PI, latency_ms=timed_ms)):
        inspected = prediction.predict(*file_at(option.precision), timings)
        assert inspected.latency_ms.value == pytest.approx(option.inference.time_ms)


@pytest.mark.parametrize(("of_energy", "of_time", "fits"), [(1.01, 1.01, True), (0.99, 2, False), (2, 0.99, False)])
def test_the_allocator_export_learn_and_measure_agree(of_energy: float, of_time: float, fits) -> None:
    for option in options_of(COMMON, PI):
        name = str(option.precision)
        cost = option.inference
        budget_j = of_energy * option.j_per_day
        max_ms = of_time * cost.time_ms
        timed = replace(PI, precisions=(option.precision,), latency_ms={name: cost.time_ms})
        assert (not Limits(budget_j, max_ms).broken(options_of(COMMON, timed)[0].needs)) is fits
        order = Order(board="pi4", max_ms=max_ms, budget=str(budget_j))
        assert order._allows(order.cost(name, RESNET)) is fits
        birth = SimpleNamespace(budget_j_per_day=budget_j, max_latency_ms=max_ms, inferences_per_day=1000)
        assert _fits(Rung(name, 0, 0, Measurement(cost.time_ms, cost.energy_mj, "modelled")), birth) is fits
        row = measured([cost.time_ms])
        row = replace(row, energy=replace(row.energy, net_mj=cost.energy_mj))
        assert (marks_of(row, document.Limits(1000, budget_j, max_ms)) == [Mark.FITS]) is fits


def test_a_rung_that_is_clearly_too_slow_is_not_tried() -> None:
    limits = Limits(latency_ms=15.0)
    options = options_of(COMMON, replace(PI, latency_ms={"W1A4@96": 14.6}, limits=limits))
    assert [str(option.precision) for option in options if not limits.broken(option.needs)] == ["W4A4@96", "W1A4@96"]
