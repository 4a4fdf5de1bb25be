"""Post-training quantization, as a strong baseline for quantization-aware training.

    1. weight steps of least squared error, by search, for each output channel (`protocol.model.precision.fitted_step`)
    2. activation steps and moments of the quantized network from the devices' own pictures (federated calibration)

Neither step trains anything. `searched` skips the second, as is common.
"""

from dataclasses import replace
from typing import Any, Final

import numpy as np
import torch

from bitfleet.aggregator.merge import PartialSum
from bitfleet.aggregator.merge.global_model import GlobalModel, base_payload
from bitfleet.edge.training.reference.network import Model
from bitfleet.export import ort
from bitfleet.export.passes import to_onnx
from bitfleet.export.reference import IntegerNetwork
from bitfleet.export.writer import LOGITS
from bitfleet.protocol.codec.payload import read
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.simulation import device, rounds
from bitfleet.simulation.device import Order
from bitfleet.simulation.partition import gather
from bitfleet.simulation.rounds import sampled
from bitfleet.simulation.setup import Setup
from reproduce.latents import only

PROCESSOR: Final = "cpu"


def searched(model: GlobalModel, precision: Precision) -> GlobalModel:
    """Add a profile for `precision` to the full-precision model: search for steps, but keep the moments."""
    return only(model, FP32).with_profile(precision)


def calibrated(setup: Setup, model: GlobalModel, precision: Precision) -> GlobalModel:
    """Have the devices of the last round measure the moments and activation steps of one precision."""
    base = base_payload(model, [precision], "fp32", setup.seed)
    setup = _plain(setup)
    merged = PartialSum(model.architecture)
    for index in sampled(setup, setup.rounds):
        order = Order(setup, setup.rounds, index, base, fresh=True, processor=PROCESSOR)
        update = device.measure(order)
        merged.add(read(update.payload), update.samples)
    return merged.finish(model)


def strong(setup: Setup, model: GlobalModel, precision: Precision) -> GlobalModel:
    """Quantize the full-precision model with a step search followed by calibration."""
    return calibrated(setup, searched(model, precision), precision)


def accuracy(setup: Setup, model: GlobalModel, precision: Precision) -> float:
    """Return the fraction of test pictures that the model classifies correctly with this precision's profile."""
    setup = _plain(setup)
    data = model.to_bytes()
    pictures = len(gather(setup).test)
    correct = (
        int(rounds.correct_answers(setup, data, precision, test_slice).sum())
        for test_slice in rounds.test_slices(pictures)
    )
    return sum(correct) / pictures


@torch.no_grad()
def agreement(setup: Setup, model: GlobalModel, precision: Precision) -> dict[str, float]:
    """Compare the trainer, the integer reference and the exported file on every test picture.

    `same_class` is the fraction of pictures on which the exported file and the fake-quantized network predict the same
    class. `bit_equal` is the fraction whose logits are bit-identical to those of the integer reference.
    """
    pictures_NCHW = gather(setup).test.pictures_NCHW
    tensors = model.tensors(precision)
    session = ort.session(to_onnx(model.network, precision, tensors))
    reference = IntegerNetwork.of(model.network, precision, tensors)
    network = Model(model.network, (precision,), tensors).own
    same_class = bit_equal = 0
    for batch in rounds.batches(pictures_NCHW):
        found_NL = ort.run(session, batch, [LOGITS])[0]
        expected_NL = reference.logits(batch)
        trained_N = network(torch.from_numpy(batch)).argmax(1).numpy()
        same_class += int((found_NL.argmax(axis=1) == trained_N).sum())
        bit_equal += int((found_NL.view(np.int32) == expected_NL.view(np.int32)).all(axis=1).sum())
    return {"same_class": same_class / len(pictures_NCHW), "bit_equal": bit_equal / len(pictures_NCHW)}


def _plain(setup: Setup) -> Setup:
    """Reset the method to fp32: nothing is trained here, and other methods may set their own steps."""
    return replace(setup, method="fp32")


def least_agreement(key: str, found: Any) -> float | None:
    """Return the lowest `agreement` of any precision in `found`, as a percentage of the test pictures."""
    shares = [100.0 * share[key] for share in found.get("agreement", {}).values()]
    return min(shares, default=None)
