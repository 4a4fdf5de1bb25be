"""The engine's gradients inside PyTorch."""

import numpy as np
import pytest
import torch

from edge.training.convolution import conv2d
from edge.training.task import TrainingTask
from edge.training.trainer import TorchLearner
from protocol import networks
from protocol.initial import initial_tensors
from protocol.precision import FP32


@pytest.mark.parametrize(
    "spec",
    [
        "resnet18:width=0.125,stem=7x7,input=3x45x38,classes=5",
        "mobile:width=0.3,input=2x37x40,classes=4",
        "fedzip-cnn:width=0.6,input=1x14x11,classes=10",
    ],
)
def test_a_network_has_pytorchs_gradients(spec: str) -> None:
    network = networks.parse(spec)
    task, base = TrainingTask(spec, "fp32", 1, 5, 0.0, 0, method="fp32"), initial_tensors(network, FP32, 0)
    pictures = np.random.default_rng(0).integers(0, 256, (5, *network.input_shape), dtype=np.uint8)
    ours, plain = (TorchLearner(task, base, engine_gradients=wanted).model.own for wanted in (True, False))
    assert ours.conv2d is conv2d is not plain.conv2d
    for each in (ours, plain):
        each(torch.from_numpy(pictures)).square().sum().backward()
    for name, value in plain.values.items():
        np.testing.assert_array_equal(ours.values[name].detach(), base[name])
        if value.requires_grad:
            assert (ours.values[name].grad - value.grad).norm() <= 1e-4 * value.grad.norm(), name
