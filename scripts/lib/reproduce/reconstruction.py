"""Shows how much of a picture a published attack recovers from a device's plain update and from its votes.

L. Zhu, Z. Liu, S. Han, "Deep Leakage from Gradients", NeurIPS 2019, arXiv 1906.08935. Starting from noise, L-BFGS looks
for the picture whose gradient is the one that was sent:

    min over x   ‖∇L(x, y) − ∇L(x*, y)‖²

on the small network of that paper, with smooth activations, which is the easiest case: one picture, one step of
training, and a known label. The attack runs locally, on simulated updates.
"""

from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn
from torch.nn import functional

from bitfleet.aggregator.jobs.checked import Private
from bitfleet.aggregator.jobs.privacy import Noise
from bitfleet.protocol.privacy import votes
from bitfleet.simulation.partition import load_both

DATA: Final = "fashion-mnist"
SHOWN: Final = (0, 1, 4)
"""Indices into the test set."""
ITERATIONS: Final = 120
TRIES: Final = 3
"""Each try starts from different noise. The attacker keeps the picture with the closest gradient."""
REACH: Final = 0.5
"""Weights are uniform within ± this value, as in the paper's code."""
BUDGET: Final = Private(epsilon=8.0, rounds=25, least=100)
SCALE: Final = 4
"""The magnification of the pictures in the output file."""


def draw(path: Path) -> tuple[float, float]:
    """Write a sheet with a row for each picture: the original, then its reconstructions from update and votes.

    Returns the mean squared errors of both, with pixels from 0 to 1.
    """
    torch.manual_seed(0)
    _, test = load_both(DATA, (1, 28, 28))
    network = _network()
    rows = []
    errors = []
    for number in SHOWN:
        truth = torch.from_numpy(test.pictures_NCHW[number : number + 1] / np.float32(255))
        label = torch.from_numpy(test.labels_N[number : number + 1].copy())
        gradient = partial(_gradient, network, label)
        sent_N = gradient(truth).detach()
        found = [_recovered(gradient, each_N) for each_N in (sent_N, voted(sent_N))]
        errors.append([float((one - truth).square().mean()) for one in found])
        rows.append(torch.cat([truth, *found], dim=3)[0, 0].numpy())
    sheet = Image.fromarray(np.uint8(np.rint(255 * np.concatenate(rows))))
    path.parent.mkdir(parents=True, exist_ok=True)
    sheet.resize((SCALE * sheet.width, SCALE * sheet.height), Image.Resampling.NEAREST).save(path, optimize=True)
    update, by_votes = np.mean(errors, axis=0).tolist()
    return update, by_votes


def voted(gradient_N: Tensor) -> Tensor:
    """Estimate a gradient from the votes on it, scaled as if its norm were known."""
    noise = Noise.within(BUDGET, gradient_N.numel())
    norm = float(gradient_N.norm())
    leanings_N = votes.leanings([gradient_N.numpy() * np.float32(noise.clip / norm)], noise.clip, noise.step)
    random = np.random.default_rng(0).bytes(votes.BYTES_PER_VOTE * leanings_N.size)
    bits_N = np.unpackbits(votes.draw(leanings_N, random), count=leanings_N.size, bitorder="little")
    return torch.from_numpy((2 * bits_N.astype(np.float32) - 1) * np.float32(noise.step * norm / noise.clip))


def _network() -> nn.Module:
    widths = [(1, 12, 2), (12, 12, 2), (12, 12, 1)]
    convolutions = [
        layer for i, o, stride in widths for layer in (nn.Conv2d(i, o, 5, stride=stride, padding=2), nn.Sigmoid())
    ]
    network = nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(12 * 7 * 7, 10))
    for values in network.parameters():
        nn.init.uniform_(values, -REACH, REACH)
    return network


def _gradient(network: nn.Module, label: Tensor, pixels: Tensor) -> Tensor:
    """Return the gradient of the loss for all weights, float32[N]. It can be differentiated again."""
    loss = functional.cross_entropy(network(pixels), label)
    parts = torch.autograd.grad(loss, list(network.parameters()), create_graph=True)
    return torch.cat([part.reshape(-1) for part in parts])


def _recovered(gradient: "partial[Tensor]", sent_N: Tensor) -> Tensor:
    """Return the picture that the attack finds, with pixels from 0 to 1."""
    found = []
    for _ in range(TRIES):
        pixels = torch.rand(1, 1, 28, 28, requires_grad=True)
        optimizer = torch.optim.LBFGS([pixels], max_iter=ITERATIONS, line_search_fn="strong_wolfe")

        def distance(pixels: Tensor = pixels) -> Tensor:
            loss = (gradient(pixels) - sent_N).square().sum()
            (pixels.grad,) = torch.autograd.grad(loss, [pixels])
            return loss.detach()

        optimizer.step(distance)  # type: ignore[no-untyped-call]
        found.append((float(distance()), pixels.detach().clamp(0, 1)))
    return min(found, key=lambda one: one[0])[1]
