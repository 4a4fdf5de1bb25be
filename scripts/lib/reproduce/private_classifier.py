"""Trains only the classifier on Fashion-MNIST, from the votes of many devices.

The backbone is frozen. To mimic a pretrained network, it was trained on five of the ten classes, with pictures that no
device has.
"""

from dataclasses import dataclass
from functools import cache
from math import ceil
from typing import Final

import numpy as np

from bitfleet.aggregator.jobs.checked import Private
from bitfleet.aggregator.jobs.privacy import Noise
from bitfleet.aggregator.merge.optimizers import rate_of_known_length
from bitfleet.aggregator.merge.partial_sum import VoteSum
from bitfleet.edge.inference.classifier.feature_model import Extractor
from bitfleet.edge.inference.classifier.trainer import MOMENTUM, WEIGHT_DECAY, Labels, judge, with_one
from bitfleet.edge.training.reference.trainer import train
from bitfleet.edge.training.task import TrainingTask
from bitfleet.export.check import export_model
from bitfleet.protocol import networks
from bitfleet.protocol.codec.layout import layout_of_head
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32, Float32
from bitfleet.protocol.privacy import votes
from bitfleet.simulation.partition import load_both
from bitfleet.simulation.setup import generator

NETWORK: Final = "cnn4:width=0.5,input=1x28x28,classes=10,norm=group"
PUBLIC: Final = 10_000
"""Pictures that no device has. The backbone is trained on those from half of the classes."""
KNOWN: Final = 5
PICTURES: Final = 50
"""Pictures per device."""
ROUNDS: Final = 25
LAST_ROUNDS: Final = 5
"""The result is the mean accuracy of this many final rounds."""
PUBLIC_EPOCHS: Final = 8
EPOCHS: Final = 8
BATCH: Final = 16
LEARNING_RATE: Final = 0.3
CLIP: Final = 4.0


@dataclass(frozen=True)
class Features:
    """The classifier's J inputs for the devices' pictures and the test pictures. The last input is a constant 1."""

    devices_NJ: Float32
    devices_N: Labels
    test_MJ: Float32
    test_M: Labels


@cache
def features() -> Features:
    """Train the backbone and extract the features, which all runs share."""
    network = networks.parse(NETWORK)
    pictures, test = load_both("fashion-mnist", network.input_shape)
    seen = np.flatnonzero(pictures.labels_N[:PUBLIC] < KNOWN)
    base = initial_tensors(network, FP32, seed=0)
    task = TrainingTask(
        NETWORK, str(FP32), PUBLIC_EPOCHS, 32, 0.05, seed=0, method="fp32", moment_pictures=0, held_out=0.0
    )
    learned = train(task, base, pictures.take(seen), lambda _: None).tensors
    model = export_model(
        network,
        FP32,
        {name: values + learned[name] for name, values in base.items()},
        pictures_NCHW=test.pictures_NCHW[:2],
        metadata={},
    ).model
    read = Extractor(model, network, FP32).features
    return Features(
        with_one(read(pictures.pictures_NCHW[PUBLIC:])),
        pictures.labels_N[PUBLIC:],
        with_one(read(test.pictures_NCHW)),
        test.labels_N,
    )


def accuracy(devices: int, epsilon: float, seed: int) -> float:
    """Return the mean accuracy of the last models. ε = 0 means plain averaging, without clipping or noise."""
    found = features()
    dealt_DN = generator(seed, 0, "deal").permutation(len(found.devices_N))[: devices * PICTURES].reshape(devices, -1)
    x_DNJ = found.devices_NJ[dealt_DN]
    labels_DN = found.devices_N[dealt_DN]
    w_OJ = np.zeros((networks.parse(NETWORK).classes, found.devices_NJ.shape[1]), dtype=np.float32)
    noise = _noise(devices, epsilon) if epsilon else None
    right = []
    for number in range(1, ROUNDS + 1):
        share = rate_of_known_length(number, ROUNDS)
        moves_DOJ = descended(w_OJ, x_DNJ, labels_DN, share * LEARNING_RATE, generator(seed, number, "training")) - w_OJ
        if noise is None:
            w_OJ = w_OJ + moves_DOJ.mean(axis=0)
        else:
            w_OJ = _voted(w_OJ, moves_DOJ, noise.scaled(share), generator(seed, number, "votes"))
        right.append(judge(w_OJ, found.test_MJ, found.test_M)[1])
    return float(np.mean(right[-LAST_ROUNDS:]))


def descended(
    w_OJ: Float32, x_DNJ: Float32, labels_DN: Labels, learning_rate: float, rng: np.random.Generator
) -> Float32:
    """Run the classifier trainer's `descend` for D devices with one shared picture order; returns float32[D, O, J]."""
    w_DOJ = np.repeat(w_OJ[None], len(x_DNJ), axis=0)
    rate = np.float32(learning_rate)
    momentum = np.float32(MOMENTUM)
    speed_DOJ = np.zeros_like(w_DOJ)
    decay_J = np.full(w_OJ.shape[1], WEIGHT_DECAY, dtype=np.float32)
    decay_J[-1] = 0
    right_DNO = np.eye(len(w_OJ), dtype=np.float32)[labels_DN]
    for _ in range(EPOCHS):
        for part in np.array_split(rng.permutation(labels_DN.shape[1]), ceil(labels_DN.shape[1] / BATCH)):
            x_DPJ = x_DNJ[:, part]
            logits_DPO = x_DPJ @ w_DOJ.transpose(0, 2, 1)
            p_DPO = np.exp(logits_DPO - logits_DPO.max(axis=2, keepdims=True))
            p_DPO /= p_DPO.sum(axis=2, keepdims=True)
            gradient_DOJ = (p_DPO - right_DNO[:, part]).transpose(0, 2, 1) @ x_DPJ / np.float32(len(part))
            gradient_DOJ += decay_J * w_DOJ
            speed_DOJ = momentum * speed_DOJ + gradient_DOJ
            w_DOJ -= rate * (gradient_DOJ + momentum * speed_DOJ)
    return w_DOJ


def _noise(devices: int, epsilon: float) -> Noise:
    values = sum(spec.size for spec in layout_of_head(NETWORK).specs)
    return Noise.within(Private(epsilon=epsilon, rounds=ROUNDS, least=devices, clip=CLIP), values)


def _voted(w_OJ: Float32, moves_DOJ: Float32, noise: Noise, rng: np.random.Generator) -> Float32:
    """Return the classifier after a round of votes, counted the way the aggregator counts them."""
    weight, bias = layout_of_head(NETWORK).specs
    total = VoteSum(layout_of_head(NETWORK))
    for move_OJ in moves_DOJ:
        leanings_N = votes.leanings([move_OJ[:, :-1], move_OJ[:, -1]], noise.clip, noise.step)
        total.add(votes.draw(leanings_N, rng.bytes(votes.BYTES_PER_VOTE * leanings_N.size)))
    moved = total.moved({weight.name: w_OJ[:, :-1], bias.name: w_OJ[:, -1]}, noise.step)
    return np.column_stack([moved[weight.name], moved[bias.name]])
