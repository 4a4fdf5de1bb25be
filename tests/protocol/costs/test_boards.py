"""Predictions for boards, against published times of ResNet18 at 224×224."""

import pytest

from bitfleet.protocol import networks
from bitfleet.protocol.costs.boards import OTHER_ARM, board_of, idle_watts
from bitfleet.protocol.costs.cost_model import predicted_ms, predicted_range_ms, pytorch_inferences
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.model.rungs import parse_rung

W8A8 = Precision(8, 8)
RESNET18 = networks.parse("resnet18:width=1,stem=7x7,input=3x224x224,classes=1000")
NCNN_MS = {
    "Raspberry Pi Zero 2 W Rev 1.0": (479, 655),
    "Raspberry Pi 3 Model B Plus Rev 1.3": (313, 380),
    "Raspberry Pi 4 Model B Rev 1.4": (158, 191),
    "Raspberry Pi 5 Model B Rev 1.0": (36.4, None),
    "NVIDIA Jetson Orin Nano Engineering Reference Developer Kit Super": (50.9, None),
    "NVIDIA Jetson AGX Orin Developer Kit": (55.6, None),
}
"""int8 and fp32 on one thread, from github.com/Tencent/ncnn, benchmark/README.md. On newer cores, ncnn uses fp16."""
EXECUTORCH_PI_5_MS = 8.75, 31.6
"""int8 and fp32 on several threads, from Arm's model card resnet-18-int8-xnnpack-executorch."""


@pytest.mark.parametrize("name", NCNN_MS)
def test_predictions_are_within_a_quarter_of_ncnn(name: str) -> None:
    int8_ms, fp32_ms = NCNN_MS[name]
    assert predicted_ms(board_of(name), RESNET18, W8A8, "") == pytest.approx(int8_ms, rel=0.25)
    if fp32_ms is not None:
        assert predicted_ms(board_of(name), RESNET18, FP32, "neon") == pytest.approx(fp32_ms, rel=0.25)


@pytest.mark.parametrize(("name", "fp32_ms"), [("Raspberry Pi Zero 2 W", 274), ("Raspberry Pi 4", 93.5)])
def test_mobilenet_takes_as_long_for_each_multiplication_as_in_ncnn(name: str, fp32_ms: float) -> None:
    network = networks.parse("mobilenetv2-layout:width=1,input=3x224x224,classes=10")
    share_of_whole = network.multiply_adds / 301e6
    assert predicted_ms(board_of(name), network, FP32, "neon") == pytest.approx(share_of_whole * fp32_ms, rel=0.25)


def test_floats_on_a_pi_5_are_as_much_slower_as_in_executorch() -> None:
    int8_ms, fp32_ms = EXECUTORCH_PI_5_MS
    board = board_of("Raspberry Pi 5")
    slower = predicted_ms(board, RESNET18, FP32, "neon-dot") / predicted_ms(board, RESNET18, W8A8, "")
    assert slower == pytest.approx(fp32_ms / int8_ms, rel=0.25)


@pytest.mark.parametrize(
    ("kernels", "name", "inner_loop"),
    [
        ("neon-dot", "W8A8", 2.1),
        ("neon-dot", "W4A4", 2.9),
        ("neon", "W8A8", 2.0),
        ("neon", "W4A4", 2.9),
        ("neon", "W1A4", 3.4),
    ],
)
def test_predictions_include_our_kernels_as_the_manual_derives(kernels: str, name: str, inner_loop: float) -> None:
    ours_ms = predicted_ms(OTHER_ARM, RESNET18, parse_rung(name), kernels)
    assert ours_ms / predicted_ms(OTHER_ARM, RESNET18, W8A8, "") == pytest.approx(1 / inner_loop + 0.21, abs=0.01)


@pytest.mark.parametrize(("kernels", "counted"), [("neon", 1.29), ("neon-dot", 1.65)])
def test_mobilenet_has_its_own_speed_ups(kernels: str, counted: float) -> None:
    network = networks.parse("mobilenetv2-layout:width=1,input=3x128x128,classes=10")
    ours_ms = predicted_ms(OTHER_ARM, network, W8A8, kernels)
    assert predicted_ms(OTHER_ARM, network, W8A8, "") / ours_ms == pytest.approx(counted)


def test_a_narrow_network_gains_nothing_from_our_kernels() -> None:
    narrow = networks.parse("resnet18:width=0.25,stem=7x7,input=3x224x224,classes=10")
    assert predicted_ms(OTHER_ARM, narrow, W8A8, "neon") == predicted_ms(OTHER_ARM, narrow, W8A8, "")


def test_idle_power_follows_the_name_in_the_device_tree() -> None:
    assert idle_watts("Raspberry Pi 3 Model B Plus Rev 1.3") == 1.9
    assert idle_watts("NVIDIA Jetson Orin NX Engineering Reference Developer Kit") == 7.0
    assert idle_watts("NVIDIA Jetson AGX Thor Developer Kit") == idle_watts("AGX Orin")
    assert idle_watts("aarch64") == OTHER_ARM.idle_w


@pytest.mark.parametrize("name", ["W8A8", "W4A4", "W1A4"])
def test_the_slow_end_of_a_range_is_the_published_time(name: str) -> None:
    board = board_of("Raspberry Pi 4")
    span = predicted_range_ms(board, RESNET18, parse_rung(name), "neon")
    assert span.low == predicted_ms(board, RESNET18, parse_rung(name), "neon")
    assert span.high == pytest.approx(board.time_ms(RESNET18.multiply_adds))
    assert span.ratio > 1.4
    assert predicted_range_ms(board, RESNET18, FP32, "neon").ratio == 1


def test_energy_on_a_pi_5_matches_published_measurements() -> None:
    board = board_of("Raspberry Pi 5")
    assert board.core_w * predicted_ms(board, RESNET18, parse_rung("fp32"), "neon-dot") == pytest.approx(287, rel=0.1)
    training_mj = board.core_w * board.time_ms(RESNET18.multiply_adds) * pytorch_inferences(board)
    assert training_mj == pytest.approx(340 * 5.9, rel=0.1)
