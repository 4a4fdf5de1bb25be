"""An export may ask for any precision that the job's network has."""

import pytest

from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.jobs.job import SOLVED, Job
from bitfleet.aggregator.models.export_order import Order
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.networks import PRETRAINED


def chosen_rungs(network, order, **settings):
    known = PRETRAINED[network]
    rungs = tuple(map(parse_rung, known.rungs))
    job = Job(known.imported, classifier=SOLVED, training_share=0.0, precisions=rungs, **settings)
    listed = list(map(str, job.rungs))
    return order.candidates(listed, job)


@pytest.mark.parametrize(
    ("network", "order", "expected"),
    [
        ("resnet18", Order(precision="FP32"), "fp32"),
        ("resnet18", Order(rung="fp32@224"), "fp32"),
        ("resnet18", Order(precision="int8"), "W8A8 W8A8@160"),
        ("resnet18", Order(precision="INT4"), "W4A4@128 W4A4@96"),
        ("resnet18", Order(precision="int1"), "W1A4@96"),
        ("resnet18", Order(precision="int4", board="pi4", max_ms=20), "W4A4@64 W4A4@48"),
        ("resnet18", Order(board="pi4", max_ms=30), "W4A4@96 W4A4@64 W4A4@48 W1A4@96 W1A4@64"),
        ("resnet18", Order(rung="W1A4@64"), "W1A4@64"),
        ("resnet18", Order(precision="int3"), "W3A8@96"),
        ("resnet18", Order(rung="int2"), "W2A4@96"),
        ("resnet18", Order(precision="w2a4"), "W2A4@96"),
        ("resnet18", Order(precision="W4A8"), "W4A8@128 W4A8@96"),
        ("resnet18", Order(precision="W2A4@64"), "W2A4@64"),
        ("resnet18", Order(rung="W2A4@224"), "W2A4"),
        ("mobilenetv2", Order(precision="int4"), "W4A8@64"),
        ("mobilenetv2", Order(precision="int2"), "W2A8@64"),
        ("dinov2", Order(precision="int8"), "W8A8 W8A8@168"),
    ],
)
def test_an_order_names_rungs(network, order, expected):
    assert chosen_rungs(network, order) == expected.split()


@pytest.mark.parametrize(
    ("network", "order", "expected"),
    [
        ("resnet18", Order(precision="fp16"), "ResNet18 has no precision 'fp16': expected one of fp32, W8A8"),
        ("resnet18", Order(precision=""), "has no precision ''"),
        ("resnet18", Order(rung="W4A4@300"), "at most the network's 224 pixels"),
        ("resnet18", Order(rung="W4A4@"), "expected a width"),
        ("resnet18", Order(rung="fp32@96"), "only at the network's 224 pixels"),
        ("mobilenetv2", Order(precision="W4A4"), "MobileNetV2 has no precision 'W4A4'.*W1A8, or a short"),
        ("dinov2", Order(precision="fp32"), "DINOv2 has no precision 'fp32': expected one of W8A8, or a short"),
        ("dinov2", Order(precision="int4"), "DINOv2 has no precision 'int4'"),
        ("dinov2", Order(rung="W8A8@100"), "14"),
    ],
)
def test_an_impossible_order_is_rejected_with_its_cause(network, order, expected):
    with pytest.raises(CommandRefused, match=expected):
        chosen_rungs(network, order)


def test_secure_aggregation_allows_only_the_top_rungs_weights():
    masked = {"helpers": ("a",), "min_devices": 2}
    assert chosen_rungs("resnet18", Order(precision="fp32"), **masked) == ["fp32"]
    with pytest.raises(CommandRefused, match="secure aggregation"):
        chosen_rungs("resnet18", Order(precision="int4"), **masked)
