"""A third-party network, with moments and gains like those of a trained one."""

from pathlib import Path

import pytest
import torch
from samples.foreign_resnet import ResNet
from support.inputs.foreign_networks import lively
from torch import nn


@pytest.fixture(scope="session", autouse=True)
def _one_thread() -> None:
    """Use one thread. On a busy machine, several threads spend far more time waiting for each other than computing."""
    torch.set_num_threads(1)


@pytest.fixture(scope="session")
def foreign() -> nn.Module:
    torch.manual_seed(0)
    return lively(ResNet())


@pytest.fixture
def saved(foreign: nn.Module, tmp_path: Path) -> Path:
    torch.save(foreign.state_dict(), tmp_path / "plain.pt")
    return tmp_path / "plain.pt"
