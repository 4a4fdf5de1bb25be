"""Third-party networks other than the plain `foreign_resnet.ResNet`."""

import json
from functools import partial
from math import prod
from pathlib import Path

import torch
from safetensors.torch import save_file
from samples.foreign_resnet import ResNet
from torch import Tensor, nn

from bitfleet.export.foreign.backbones import timm_names
from bitfleet.export.foreign.preprocess import IMAGENET
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.networks import DEFAULT_NETWORK
from bitfleet.protocol.networks.dinov2 import DINOV2
from bitfleet.protocol.networks.mobilenet import MOBILENET_V2


class Bottleneck(nn.Module):
    """The block of a ResNet50."""

    def __init__(self, channels_in: int, channels: int, stride: int) -> None:
        super().__init__()
        inner = channels // 4
        self.conv1, self.bn1 = nn.Conv2d(channels_in, inner, 1, bias=False), nn.BatchNorm2d(inner)
        self.conv2, self.bn2 = nn.Conv2d(inner, inner, 3, stride, 1, bias=False), nn.BatchNorm2d(inner)
        self.conv3, self.bn3 = nn.Conv2d(inner, channels, 1, bias=False), nn.BatchNorm2d(channels)
        self.relu = nn.ReLU()
        self.downsample = None
        if stride != 1 or channels_in != channels:
            projection = nn.Conv2d(channels_in, channels, 1, stride, bias=False)
            self.downsample = nn.Sequential(projection, nn.BatchNorm2d(channels))

    def forward(self, x: Tensor) -> Tensor:
        y = self.relu(self.bn2(self.conv2(self.relu(self.bn1(self.conv1(x))))))
        return self.relu(self.bn3(self.conv3(y)) + (x if self.downsample is None else self.downsample(x)))


def lively(network: nn.Module) -> nn.Module:
    """Give a network moments and gains like those of a trained one, instead of 0 and 1."""
    generator = torch.Generator().manual_seed(0)
    for module in network.modules():
        if isinstance(module, nn.BatchNorm2d):
            for values, low, high in (
                (module.weight, 0.5, 1.5),
                (module.bias, -0.3, 0.3),
                (module.running_mean, -0.3, 0.3),
                (module.running_var, 0.5, 2.0),
            ):
                assert values is not None  # true for layers that track their statistics
                values.data = torch.rand(values.shape, generator=generator) * (high - low) + low
    return network.eval()


def write_network(folder: Path, pixels: int = 32) -> Path:
    """Write a small network in the hub's format. test_pretrained.py tests the download."""
    folder.mkdir(parents=True)
    with torch.random.fork_rng():
        torch.manual_seed(0)  # the weights decide which turns a fleet allows, and whether fine-tuning gains
        network = lively(ResNet(width=8, kernel=7 if pixels == 224 else 3, colours=3, classes=1000))
    save_file(network.state_dict(), folder / "model.safetensors")
    usual = {"input_size": [3, pixels, pixels], "crop_pct": 0.95, "mean": IMAGENET[0], "std": IMAGENET[1]}
    (folder / "config.json").write_text(json.dumps({"architecture": "resnet18", "pretrained_cfg": usual}))
    return folder


def write_mobilenet(folder: Path) -> Path:
    """Write a narrow MobileNetV2 with random weights, for 32 pixels, in the hub's format."""
    folder.mkdir(parents=True)
    table = MOBILENET_V2.family(width=0.25, input_shape=(3, 32, 32))
    shapes = {spec.name: spec.shape for spec in table.tensors(FP32)}
    generator = torch.Generator().manual_seed(0)
    tensors = {}
    for ours, theirs in timm_names(table).items():
        noise = torch.randn(shapes[ours], generator=generator)
        if noise.ndim > 1:
            tensors[theirs] = noise * (1.5 / noise[0].numel()) ** 0.5
        else:
            tensors[theirs] = 0.02 * noise + theirs.endswith((".weight", ".running_var"))
    save_file(tensors, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps({**MOBILENET_V2.source.config, "input_size": [3, 32, 32]}))
    return folder


def write_dinov2(folder: Path, channels: int = 24) -> Path:
    """Write a narrow DINOv2 with random weights, in the hub's format."""
    folder.mkdir(parents=True)
    layers = {"embeddings.patch_embeddings.projection": (channels, 3, 14, 14), "layernorm": (channels,)}
    shapes = {"embeddings.cls_token": (1, 1, channels), "embeddings.position_embeddings": (1, 1370, channels)}
    for block in (f"encoder.layer.{number}" for number in range(12)):
        for name in ("attention.query", "attention.key", "attention.value", "output.dense"):
            layers[f"{block}.attention.{name}"] = (channels, channels)
        layers |= {f"{block}.mlp.fc1": (4 * channels, channels), f"{block}.mlp.fc2": (channels, 4 * channels)}
        layers |= {f"{block}.norm{number}": (channels,) for number in (1, 2)}
        shapes |= {f"{block}.layer_scale{number}.lambda1": (channels,) for number in (1, 2)}
    noise = partial(torch.randn, generator=torch.Generator().manual_seed(0))
    tensors = {name: 0.4 * noise(shape) for name, shape in shapes.items()}
    for name, shape in layers.items():
        tensors[f"{name}.weight"] = noise(shape) / prod(shape[1:]) ** 0.5 if shape[1:] else 1 + 0.1 * noise(shape)
        tensors[f"{name}.bias"] = 0.1 * noise(shape[0])
    save_file(tensors, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps({"model_type": "dinov2"}))
    return folder


def replace_default_network(folder: Path) -> None:
    """Let the commands that are run in `folder` use a narrow ResNet18, at the size of the real one."""
    write_network(folder / DEFAULT_NETWORK.source.repository, pixels=224)


def write_all_networks(folder: Path) -> Path:
    """Write all small networks under their names on the hub. They replace the real ones for commands run there."""
    write_dinov2(folder / DINOV2.source.repository)
    write_mobilenet(folder / MOBILENET_V2.source.repository)
    write_network(folder / DEFAULT_NETWORK.source.repository)
    return folder
