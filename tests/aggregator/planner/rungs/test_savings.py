"""A saving is credited to bits or to pixels, whichever made it."""

import pytest
from support.inputs.strategies import random_tensors

from bitfleet.aggregator.dashboard.devices import bits_and_pixels
from bitfleet.aggregator.jobs.defaults import of_pretrained
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.planner.records import DeviceChoice
from bitfleet.aggregator.planner.rungs.advice import describe_savings, savings
from bitfleet.aggregator.planner.rungs.ladder import expected_accuracies
from bitfleet.aggregator.planner.rungs.options import Common, Member
from bitfleet.edge.measure.board_check.synthetic import NETWORK
from bitfleet.export.passes import to_onnx
from bitfleet.protocol import networks
from bitfleet.protocol.costs.boards import BOARDS, SHORT_NAMES
from bitfleet.protocol.costs.cost_model import predicted_ms
from bitfleet.protocol.model.rungs import parse_rung

DEFAULT = networks.parse(NETWORK)
RUNGS = tuple(map(parse_rung, of_pretrained(DEFAULT)["precisions"]))


def sentences(rungs=RUNGS, **known) -> dict[str, str]:
    found = savings(Common(DEFAULT, expected_accuracies(rungs, {})), Member("a", rungs, 1000, **known), TOP, rungs)
    return dict(each.split(" takes ") for each in describe_savings(DeviceChoice(savings=found)))


def test_a_saving_is_split_between_pixels_and_bits() -> None:
    found = sentences(kernels="neon", costs={"W8A8": 100.0, "W8A8@160": 40.0})
    assert found["W8A8@160"] == "2.5× less energy than W8A8 (measured), all from fewer pixels."
    assert sentences(kernels="neon")["W4A4@96"] == (
        "5.2× less energy than W8A8 (predicted), about 4.0× from fewer pixels, and 1.3× from fewer bits."
        " Fewer bits make its file 1.9× smaller."
    )


def test_the_saving_of_a_file_is_that_of_real_files() -> None:
    """At one bit, half of MobileNetV2's file is not weights."""
    network = networks.parse("mobilenetv2-layout:width=1,input=3x32x32,classes=4")
    rungs = TOP, parse_rung("W1A8")
    top, low = (len(to_onnx(network, rung, random_tensors(network, rung))) for rung in rungs)
    (saving,) = savings(Common(network, expected_accuracies(rungs, {})), Member("a", rungs, 1000), TOP, rungs)
    assert saving.of_file == pytest.approx(top / low, rel=0.05)


def test_without_our_kernels_bits_save_only_bytes() -> None:
    found = sentences(latency_ms={"W8A8": 60.0, "W1A4@96": 10.0})
    assert found["W1A4@96"].startswith("6.0× less energy than W8A8 (modelled), all from fewer pixels. Fewer bits make")


def test_one_bit_gets_no_more_credit_than_four_where_it_is_measured_as_no_cheaper() -> None:
    found = sentences(kernels="avx2", costs={"W8A8": 60.0, "W4A4@96": 10.0, "W1A4@96": 10.0})
    assert found["W1A4@96"].split(" Fewer")[0] == found["W4A4@96"].split(" Fewer")[0]


def test_a_rung_that_costs_more_saves_nothing() -> None:
    assert sentences(costs={"W8A8": 5e-324, "W4A4@96": 10.0})["W4A4@96"].startswith("no less energy than W8A8")
    assert not sentences(tuple(map(parse_rung, ("fp32", "W4A4@320", "W8A8"))))


def test_the_page_asks_about_what_sets_a_rung_apart() -> None:
    asked = [bits_and_pixels(name) for name in ("W4A8", "W8A8@160", "W4A4@96")]
    assert asked == ["4-bit weights", "160 pixels", "96 pixels and 4-bit weights"]


@pytest.mark.parametrize(("board", "kernels"), SHORT_NAMES.values())
def test_a_fleet_predicts_a_board_as_learn_does(board: str, kernels: str) -> None:
    found = Common(DEFAULT, expected_accuracies(RUNGS, {})).inferences(
        Member("a", RUNGS, 1, processor=board, kernels=kernels)
    )
    for rung in RUNGS:
        assert found[str(rung)].time_ms == pytest.approx(predicted_ms(BOARDS[board], DEFAULT, rung, kernels))
