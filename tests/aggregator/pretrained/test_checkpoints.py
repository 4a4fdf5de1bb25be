"""A job starts from a checkpoint file as it does from the hub."""

from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from samples.foreign_resnet import ResNet
from support.inputs.foreign_networks import lively, write_mobilenet
from torch import nn

from aggregator import config
from aggregator.pretrained.network import load
from protocol.networks import PRETRAINED


def job_from(file):
    return config.load(environment={}, overrides={"state_dir": file.parent / "state", "start": file}).job


def torchvision_mobilenet():
    """The modules of torchvision's MobileNetV2 at a quarter of its width, up to the block that we cut."""

    def unit(inputs, outputs, kernel, groups=1):
        return nn.Sequential(nn.Conv2d(inputs, outputs, kernel, groups=groups, bias=False), nn.BatchNorm2d(outputs))

    features = nn.Sequential(unit(3, 8, 3))
    for inputs, outputs in pairwise([8, 4, *[8] * 5, *[16] * 4, *[24] * 3, 40]):
        wide = inputs if len(features) == 1 else 6 * inputs
        expansion = [unit(inputs, wide, 1)] if wide > inputs else []
        block = nn.Sequential(*expansion, unit(wide, wide, 3, wide), *unit(wide, outputs, 1))
        features.append(nn.ModuleDict({"conv": block}))
    return lively(nn.ModuleDict({"features": features, "classifier": nn.Linear(40, 3)}))


@pytest.mark.parametrize("name", ["best.pth", "BEST.PT", "best.safetensors"])
def test_a_resnet_with_few_classes_gives_the_whole_ladder(name, tmp_path) -> None:
    save = save_file if name.endswith("safetensors") else torch.save
    save(lively(ResNet(width=8, kernel=7, colours=3, classes=2)).state_dict(), tmp_path / name)
    (tmp_path / "config.json").write_text('{"epochs": 3}')
    job = job_from(tmp_path / name)
    assert list(map(str, job.rungs)) == list(PRETRAINED["resnet18"].rungs)
    assert job.network.classes == 1000


@pytest.mark.scenario
def test_a_mobilenet_of_torchvision_is_found_in_a_training_checkpoint(tmp_path) -> None:
    network = torchvision_mobilenet()
    torch.save({"epoch": 3, "model": network.state_dict(prefix="module.")}, tmp_path / "last.pt")
    weights = load(tmp_path / "last.pt").weights
    ours = [weights.tensors[f"{row.name}.gamma"] for row in weights.architecture.layers if row.norm]
    theirs = [module.weight.data.numpy() for module in network.modules() if isinstance(module, nn.BatchNorm2d)]
    assert np.array_equal(np.concatenate(ours), np.concatenate(theirs[:-1]))
    assert list(map(str, job_from(tmp_path / "last.pt").rungs)) == list(PRETRAINED["mobilenetv2"].rungs)


def test_a_file_of_timm_has_the_settings_beside_it(tmp_path) -> None:
    folder = write_mobilenet(tmp_path / "network")
    assert job_from(folder / "model.safetensors") == job_from(folder)


@pytest.mark.parametrize(
    ("content", "message"),
    [(b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"), (b"", "best.pth"), (None, "No such file")],
)
def test_an_unusable_file_is_explained(content, message, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    file = Path("runs/best.pth")  # it looks like a name on the hub
    file.parent.mkdir()
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(config.ConfigError, match=message):
        job_from(file)
