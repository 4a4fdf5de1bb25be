"""Patches between exported files."""

from hashlib import sha256

import pytest

from bitfleet.export.passes import to_onnx
from bitfleet.protocol import networks
from bitfleet.protocol.model import patch
from bitfleet.protocol.model.precision import Precision


@pytest.mark.parametrize("precision", [Precision(8, 8), Precision(4, 8)], ids=str)
def test_a_new_class_of_mobilenet_costs_only_the_classifier(make_tensors, precision):
    network = networks.parse("mobilenetv2-layout:width=0.5,input=3x64x64,classes=3,zero=114")
    grown = networks.variant(network, classes=4)
    tensors = make_tensors(network, precision)
    classifier = {name: each for name, each in make_tensors(grown, precision).items() if name.startswith("classifier.")}
    before = to_onnx(network, precision, tensors)
    after = to_onnx(grown, precision, tensors | classifier)
    made = patch.make(before, sha256(before).digest(), after)
    assert patch.apply(before, made, len(after)) == after
    assert len(made) < classifier["classifier.weight"].size + 1000
