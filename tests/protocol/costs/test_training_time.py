"""Predictions for MobileNetV2's fine-tuning, against the recorded benchmark."""

import pytest
from evidence import read

from bitfleet.protocol import networks
from bitfleet.protocol.costs.cost_model import inferences_per_sample, training_work
from bitfleet.protocol.costs.training_memory import peak_bytes
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Precision
from bitfleet.provisioning.source import ROOT

SPEC = "mobilenetv2-layout:width=1,input=3x{0}x{0},classes=10,zero=114"
TOP = networks.parse(SPEC.format(128))


def recorded(name: str, part: str = "mobilenet") -> float:
    figures = read(ROOT / f"docs/results/bench/training-{part}.json")
    return next(each.value for each in figures if each.name == f"mobilenet.{name}")


def test_time_and_energy_are_within_a_quarter() -> None:
    assert training_work(TOP) / TOP.multiply_adds == pytest.approx(recorded("per_multiply_add"), rel=0.25)
    inferences = recorded("128.engine.W8A8.time") / recorded("128.inference.W8A8.time")
    assert inferences_per_sample(TOP) == pytest.approx(inferences, rel=0.25)


def test_a_quarter_of_the_pixels_take_a_third_of_the_time() -> None:
    assert training_work(networks.parse(SPEC.format(64))) / training_work(TOP) == pytest.approx(1 / 3, rel=0.1)


def test_other_networks_count_their_multiply_adds() -> None:
    network = networks.parse("cnn4:width=1,input=1x28x28,classes=10")
    assert training_work(network) == network.multiply_adds


def test_predicted_memory_covers_the_trainer() -> None:
    pictures_bytes = 300 * 3 * 128 * 128
    predicted_mb = (peak_bytes(TOP, (Precision(8, 8),), Method.parse("oqfl+stored+tune"), 8) + pictures_bytes) / 1e6
    assert 0.7 * predicted_mb < recorded("trainer.memory", "mobilenet-memory") <= predicted_mb
