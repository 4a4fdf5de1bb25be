"""Given the same timings and limits, every command finds the same cost and the same verdict."""

from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
from PIL import Image
from support.inputs.measure_support import document as measured_document
from support.inputs.measure_support import measured

from bitfleet.aggregator.api.routes.files import listing_for
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models.export_order import Order
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.records import DeviceInfo
from bitfleet.aggregator.planner.rungs import ladder
from bitfleet.aggregator.planner.rungs.options import Common, Member, member_of, options_of
from bitfleet.aggregator.storage.tables import Device
from bitfleet.edge.measure import document
from bitfleet.edge.measure.assessment import Mark, marks_of, with_reading
from bitfleet.edge.measure.board_check.synthetic import NETWORK, RUNGS
from bitfleet.edge.measure.ladder import ladder_of_listing
from bitfleet.export import prediction
from bitfleet.learning import rung_costs
from bitfleet.learning.attempt import days_of, within_limits
from bitfleet.learning.rung_maker import NoFit
from bitfleet.model import Measurement, Rung
from bitfleet.protocol import networks
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.budget import Budget
from bitfleet.protocol.costs.cost_model import Inference, Source, predict_reading
from bitfleet.protocol.costs.limits import Limits
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of
from bitfleet.protocol.wire.ladder import LadderListing, TimingFile
from bitfleet.protocol.wire.messages import FrameCost
from bitfleet.protocol.wire.schema import from_map, to_map
from bitfleet.protocol.wire.tasks import KEEPS_BUDGET
from bitfleet.simulation.local.in_process import BIRTH

RESNET = networks.parse(NETWORK)
LADDER = tuple(map(parse_rung, RUNGS))
COMMON = Common(RESNET, ladder.expected_accuracies(LADDER, {}))
PI = Member("pi", LADDER, 1000, processor="Raspberry Pi 4", kernels="neon")


def file_at(rung) -> tuple:
    return network_of(rung, RESNET), precision_of(rung)


def exported(order: Order, names, reading=None) -> list[str]:
    try:
        return order.select(names, RESNET, reading)
    except CommandRefused:
        return []


def learnable(rungs: dict[str, Rung], birth) -> list[str]:
    try:
        return within_limits(rungs, birth, "pi4")
    except NoFit:
        return []


def test_inspect_predicts_what_the_allocator_does() -> None:
    timed_ms = {"W8A8": 100.0, "W4A4@128": 50.0}
    timings = [
        prediction.Measurement("", *file_at(parse_rung(name)), 1, ms, None, "neon") for name, ms in timed_ms.items()
    ]
    for option in options_of(COMMON, replace(PI, latency_ms=timed_ms)):
        inspected = prediction.predict(*file_at(option.precision), timings)
        assert inspected.latency_ms.value == pytest.approx(option.inference.time_ms)


def test_inspect_and_the_allocator_take_the_median_of_equally_similar_timings() -> None:
    timed_ms = {"W4A4@96": 30.0, "W1A4@96": 20.0}  # without kernels, both are expected to take the same time
    timings = [prediction.Measurement(name, *file_at(parse_rung(name)), 1, ms, None) for name, ms in timed_ms.items()]
    top = options_of(COMMON, replace(PI, latency_ms=timed_ms, kernels=""))[0]
    inspected = prediction.predict(*file_at(top.precision), timings).latency_ms
    assert inspected.value == pytest.approx(top.inference.time_ms)
    assert inspected.basis.startswith("W4A4@96 and W1A4@96, times")


@pytest.mark.parametrize(("spare_j", "mark"), [(0.1, Mark.FITS), (-0.1, Mark.OVER_BUDGET)])
@pytest.mark.parametrize(("rung", "reading_mj"), [("W8A8", 36.0), ("W4A4@96", 20.0)])
def test_measure_counts_the_reading_that_the_fleet_does(rung: str, reading_mj: float, spare_j: float, mark) -> None:
    reading = (FrameCost(96, 20.0), FrameCost(224, 36.0))
    birth = replace(BIRTH, codecs=(KEEPS_BUDGET,), frame_mj=36.0, frame_costs=reading, inferences_per_day=1000)
    device = Device(id="pi", info=DeviceInfo.of(birth))
    needed_j = budgets.expected_waiting_j(device) + reading_mj + 0.5  # a measured row takes 0.5 mJ
    device.override = Budget(joules=needed_j + spare_j)
    listing = listing_for(device, (TimingFile(rung, bytes(32), 1),), RESNET)
    received = from_map(LadderListing, to_map(listing))
    row = measured([5.0], rung=rung, architecture=file_at(parse_rung(rung))[0].spec)
    run = with_reading(measured_document(row), None, ladder_of_listing(received, {}))
    day = run.subjects[0].day
    assert day.total_j == pytest.approx(needed_j)
    assert marks_of(run.subjects[0], run.limits) == [mark]
    assert (day.pictures_j <= budgets.for_answers_j(device)) is (mark is Mark.FITS)
    assert listing.rest_mj == 36.0  # for older agents


def test_learn_and_export_show_the_same_reading_beside_their_limits(tmp_path: Path) -> None:
    Image.new("RGB", (640, 480)).save(tmp_path / "a.jpg")
    order = Order(board="pi4", max_ms=1.01 * Order(board="pi4").cost("W8A8", RESNET).latency_ms)
    cost = order.cost("W8A8", RESNET)
    top = Rung("W8A8", 224, 0, Measurement(cost.latency_ms, cost.j_per_day, "predicted"))
    learned = rung_costs.with_reading({"W8A8": top}, RESNET, [tmp_path / "a.jpg"], "pi4")["W8A8"]
    assert learned.reading.energy_source == "predicted"
    whole = cost.with_reading(predict_reading("pi4", learned.reading.latency_ms, board_of("Raspberry Pi 4")))
    assert whole.reading_j_per_day == pytest.approx(learned.reading.energy_mj)
    slow = predict_reading("pi4", 100.0, board_of("Raspberry Pi 4"))
    assert exported(order, ["W8A8"], lambda _: slow) == ["W8A8"]
    birth = SimpleNamespace(budget_j_per_day=0, max_latency_ms=order.max_ms, inferences_per_day=1000)
    assert learnable({"W8A8": replace(learned, reading=Measurement(100.0, 100.0, "predicted"))}, birth)


@pytest.mark.parametrize("highest", RUNGS)
def test_a_budget_gives_the_same_days_and_rungs_in_a_fleet_in_export_and_in_learn(highest: str) -> None:
    birth = replace(BIRTH, processor=PI.processor, kernels=PI.kernels, codecs=(KEEPS_BUDGET,), inferences_per_day=5000)
    member = member_of(Job(NETWORK), Device(id="pi", info=DeviceInfo.of(birth)))
    reading_mj = {name: file_at(parse_rung(name))[0].input_shape[-1] / 10 for name in RUNGS}
    member = replace(member, precisions=LADDER, reading_mj=reading_mj)
    options = {str(option.precision): option for option in options_of(COMMON, member)}
    budget_j = options[highest].day.total_j + 0.01
    in_fleet = [name for name, option in options.items() if not Limits(budget_j).broken(option.needs)]
    assert highest in in_fleet

    def reading(name: str) -> Inference:
        return Inference(1.0, reading_mj[name], Source.PREDICTED)

    order = Order(board="pi4", budget=str(budget_j), inferences=5000)
    assert exported(order, RUNGS, reading) == in_fleet
    assert not order.warnings(order.cost(highest, RESNET, reading))
    rungs = {
        name: Rung(
            name,
            0,
            0,
            Measurement(1.0, option.energy_mj, "predicted"),
            reading=Measurement(1.0, reading_mj[name], "predicted"),
        )
        for name, option in options.items()
    }
    assert learnable(rungs, replace(birth, budget_j_per_day=budget_j)) == in_fleet
    for name, day in days_of(rungs, birth, "pi4").items():
        assert day == replace(options[name].day, training=day.training)
        assert order.cost(name, RESNET, reading).day.total_j == pytest.approx(day.total_j)


def test_a_budget_below_any_whole_day_gives_the_cheapest_rung_with_a_warning() -> None:
    order = Order(board="pi4", budget="40")
    costs = {name: order.cost(name, RESNET) for name in RUNGS}
    cheapest = min(RUNGS, key=lambda name: costs[name].j_per_day)
    assert exported(order, RUNGS) == [cheapest]
    assert costs[cheapest].j_per_day <= 40 < costs[cheapest].day.total_j
    assert order.warnings(costs[cheapest])[0].startswith("the budget covers only the network")


def test_a_larger_budget_never_takes_a_rung_away() -> None:
    fitting = [set(exported(Order(board="pi4", budget=str(joules)), RUNGS)) for joules in range(1, 800, 7)]
    assert all(smaller <= larger for smaller, larger in pairwise(fitting))
    assert fitting[-1] == set(RUNGS)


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
        assert bool(exported(order, [name])) is fits
        birth = SimpleNamespace(budget_j_per_day=budget_j, max_latency_ms=max_ms, inferences_per_day=1000)
        assert (
            bool(learnable({name: Rung(name, 0, 0, Measurement(cost.time_ms, cost.energy_mj, "modelled"))}, birth))
            is fits
        )
        row = measured([cost.time_ms])
        row = replace(row, energy=replace(row.energy, net_mj=cost.energy_mj))
        assert (marks_of(row, document.Limits(1000, budget_j, max_ms)) == [Mark.FITS]) is fits


def test_a_rung_that_is_clearly_too_slow_is_not_tried() -> None:
    limits = Limits(latency_ms=15.0)
    options = options_of(COMMON, replace(PI, latency_ms={"W1A4@96": 14.6}, limits=limits))
    fitting = [str(option.precision) for option in options if not limits.broken(option.needs)]
    assert fitting == ["W4A4@96", "W4A4@64", "W4A4@48", "W1A4@96", "W1A4@64"]
