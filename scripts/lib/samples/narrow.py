"""Narrow, untrained versions of every network at any precision, to compare exported files with the reference."""

from typing import Final

from bitfleet.datasets import Dataset
from bitfleet.export.arithmetic import UInt8
from bitfleet.export.calibration.calibrate import calibrated
from bitfleet.export.weights import Weights
from bitfleet.protocol.model.architecture import PROFILE, Architecture, Kind, Tensors
from bitfleet.protocol.model.initial import derive_profile, initial_tensors
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.simulation.partition import load_both
from bitfleet.simulation.samples import FASHION_MNIST

CALIBRATION: Final = 128
SPECS: Final = {
    "resnet18": "resnet18:width=0.125,stem=3x3,input=1x28x28,classes=10",
    "resnet18-8": "resnet18-8:width=0.125,stem=3x3,input=1x28x28,classes=10",
    "binary18": "binary18:width=0.125,input=1x28x28,classes=10",
    "vgg-small": "vgg-small:width=0.125,input=1x28x28,classes=10",
    "cnn4": "cnn4:width=0.5,input=1x28x28,classes=10",
    "mobile": "mobile:width=0.25,input=1x28x28,classes=10",
    "mobile8": "mobile8:width=0.25,input=1x28x28,classes=10",
    "fedzip-cnn": "fedzip-cnn:width=0.25,input=1x28x28,classes=10",
}


def real_pictures(network: Architecture) -> tuple[Dataset, Dataset]:
    """Load training and test pictures: Fashion-MNIST if Debian's package is installed, otherwise digits."""
    return load_both("fashion-mnist" if FASHION_MNIST.is_dir() else "digits", network.input_shape)


def quantized(network: Architecture, precision: Precision, pictures_NCHW: UInt8) -> Tensors:
    """Calibrate untrained weights on pictures. Steps that no search can set get their initial training values."""
    weights = Weights(network, (FP32,), initial_tensors(network, FP32, 0))
    signed = any(row.kind is Kind.RECODE and row.signed for row in network.at(precision).layers)
    if not signed:
        return calibrated(weights, precision, pictures_NCHW)
    wide = calibrated(weights, Precision(precision.weight_bits, 8), pictures_NCHW)
    shared = {spec.name: wide[spec.name] for spec in network.tensors(precision) if spec.role not in PROFILE}
    return shared | derive_profile(network, precision, shared, wide)
