"""Small networks and real digits for the trainer's tests."""

from collections.abc import Iterator

import numpy as np
import pytest
import torch
from PIL import Image

from bitfleet.datasets import Dataset
from bitfleet.edge.training import grids
from bitfleet.edge.training.engine import _kernels
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.networks import resnet18
from bitfleet.simulation.samples import load_digits


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)


@pytest.fixture(params=["", "portable"] if _kernels.use().startswith("avx") else [""])
def instructions(request: pytest.FixtureRequest) -> Iterator[None]:
    _kernels.use(request.param)
    yield
    _kernels.use()


@pytest.fixture
def rough_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make calibration try only a twelfth of the steps, for tests that do not need the best ones."""
    monkeypatch.setattr(grids, "_FRACTIONS", grids._FRACTIONS[::12])


@pytest.fixture(scope="session")
def network() -> Architecture:
    return resnet18(width=0.0625, input_shape=(1, 16, 16))


@pytest.fixture(scope="session")
def digits() -> Dataset:
    source = load_digits()
    pictures = (source.images[:240] * 255 / 16).astype(np.uint8)
    grown = [np.asarray(Image.fromarray(picture).resize((16, 16), Image.Resampling.BICUBIC)) for picture in pictures]
    return Dataset(np.stack(grown)[:, None], source.target[:240].astype(np.int64), tuple("0123456789"))
