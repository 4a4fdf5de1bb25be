"""A job starts from a checkpoint file as it does from the hub."""

import json
import zipfile
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from samples.foreign_resnet import ResNet
from support.inputs.foreign_networks import lively, write_dinov2, write_mobilenet
from torch import nn

from bitfleet.aggregator import config
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.jobs.pretrained.network import is_checkpoint, load
from bitfleet.export.card_facts import PRETRAINED_LICENCE
from bitfleet.export.commands.weights import adopt_checkpoint
from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.checkpoint import read_checkpoint
from bitfleet.export.reference import FloatNetwork
from bitfleet.protocol.networks import PRETRAINED


def job_from(file):
    return config.load(environment={}, overrides={"state_dir": file.parent / "state", "start": file}).job


def torchvision_mobilenet(channels=(8, 4, 8, 8, 16, 24)):
    """The modules of torchvision's MobileNetV2 up to the block that we cut, by the channels of stem and stages."""
    counts = (1, 1, 2, 3, 4, 3)

    def unit(inputs, outputs, kernel, groups=1):
        return nn.Sequential(nn.Conv2d(inputs, outputs, kernel, groups=groups, bias=False), nn.BatchNorm2d(outputs))

    features = nn.Sequential(unit(3, channels[0], 3))
    for inputs, outputs in pairwise([*np.repeat(channels, counts).tolist(), 40]):
        wide = inputs if len(features) == 1 else 6 * inputs
        expansion = [unit(inputs, wide, 1)] if wide > inputs else []
        block = nn.Sequential(*expansion, unit(wide, wide, 3, wide), *unit(wide, outputs, 1))
        features.append(nn.ModuleDict({"conv": block}))
    return lively(nn.ModuleDict({"features": features, "classifier": nn.Linear(40, 3)}))


@pytest.mark.parametrize("name", ["best.pth", "BEST.PT", "best.safetensors", "pytorch_model.bin", "checkpoint.tar"])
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


def resnet(kernel=7, colours=3):
    return lively(ResNet(width=4, kernel=kernel, colours=colours, classes=2)).state_dict()


def save_npz(state, file):
    with file.open("wb") as stream:
        np.savez(stream, **{name: values.numpy() for name, values in state.items()})


@pytest.mark.parametrize(("save", "name"), [(torch.save, "a.safetensors"), (save_file, "a.pt"), (save_npz, "a")])
def test_the_content_tells_the_format_to_both_commands(save, name, tmp_path) -> None:
    save(resnet(), tmp_path / name)
    assert job_from(tmp_path / name).solves
    adopt_checkpoint(tmp_path / name, out=tmp_path / "ours.bf", normalize="imagenet")
    assert not is_checkpoint((tmp_path / "ours.bf").rename(tmp_path / "ours.pt"))


@pytest.mark.parametrize("has_config", [False, True])
def test_a_resnet_for_cifar_gets_its_own_size(has_config, tmp_path) -> None:
    renamed = {name.replace("downsample", "shortcut").replace("fc.", "linear."): v for name, v in resnet(3).items()}
    torch.save({"net": renamed, "acc": 93.0}, tmp_path / "ckpt.pth")
    if has_config:
        (tmp_path / "config.json").write_text(json.dumps(PRETRAINED["resnet18"].source.config))
    assert job_from(tmp_path / "ckpt.pth").network.input_shape == (3, 32, 32)


def test_a_resnet_for_grey_pictures_reads_grey(tmp_path) -> None:
    torch.save(resnet(colours=1), tmp_path / "grey.pt")
    assert job_from(tmp_path / "grey.pt").network.input_shape == (1, 224, 224)


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("channels", "prefix"),
    [((16, 8, 16, 16, 32, 48), "backbone."), ((48, 24, 32, 48, 88, 136), "0.0."), ((16, 8, 8, 16, 24, 32), "")],
    ids=["0.5", "1.4", "0.35"],
)
def test_a_wrapped_mobilenet_of_another_width_computes_the_same(channels, prefix, tmp_path) -> None:
    features = torchvision_mobilenet(channels)["features"].eval()
    torch.save(features.state_dict(prefix=prefix), tmp_path / "m.pt")
    config = {"architecture": "mobilenetv2_050", "input_size": [3, 32, 32], "mean": [0] * 3, "std": [1] * 3}
    (tmp_path / "config.json").write_text(json.dumps(config))
    weights = load(tmp_path / "m.pt").weights
    pictures = np.random.default_rng(0).integers(0, 256, (1, 3, 32, 32), np.uint8)
    found = FloatNetwork.of(weights.architecture, weights.tensors).activations(pictures)["blocks.4.2.add"]

    def run(unit, x, stride=1):
        x = nn.functional.conv2d(x, unit[0].weight, None, stride, unit[0].kernel_size[0] // 2, groups=unit[0].groups)
        return unit[1](x).clamp(0, 6)

    x = run(features[0], torch.tensor(pictures / 255).float(), 2)
    for number, block in enumerate(features[1:-1], 1):
        *expansion, depthwise, projection, norm = block["conv"]
        y = run(depthwise, run(expansion[0], x) if expansion else x, 2 if number in {2, 4, 7} else 1)
        x = norm(projection(y)) + (0 if number in {1, 2, 4, 7, 11} else x)
    np.testing.assert_allclose(found[:, : channels[-1]], x.detach(), rtol=1e-3, atol=1e-3)
    assert not found[:, channels[-1] :].any()


def test_adopt_says_what_takes_a_mobilenet(tmp_path) -> None:
    torch.save(torchvision_mobilenet().state_dict(), tmp_path / "m.pt")
    with pytest.raises(ExportError, match=r"holds a MobileNetV2.* learn FOLDER --start"):
        adopt_checkpoint(tmp_path / "m.pt", out=tmp_path / "m.bf", normalize="imagenet")


@pytest.mark.scenario
def test_a_wrapped_dinov2_is_found(tmp_path) -> None:
    tensors = load_file(write_dinov2(tmp_path / "network") / "model.safetensors")
    torch.save({f"dinov2.{name}": values for name, values in tensors.items()}, tmp_path / "tuned.bin")
    assert job_from(tmp_path / "tuned.bin") == job_from(tmp_path / "network")


@pytest.mark.parametrize(
    ("card", "licence"),
    [
        ("---\nlicense: cc-by-nc-4.0\n---\n", "cc-by-nc-4.0"),
        ("\ufeff---\r\ntitle: a: b\r\nlicense: 'mit' # ours\r\n---\r\n", "mit"),
        ("---\nlicense:\n- mit\n- cc-by-4.0\ntags:\n- timm\n---\n", "mit, cc-by-4.0"),
        ("---\nlicense: other\nlicense_name: research-only\n---\n", "research-only"),
        ("license: mit\n", "mit"),
        ("---\ntags: []\n---\nlicense: mit\n", ""),
    ],
)
def test_the_licence_beside_a_checkpoint_is_kept(card, licence, tmp_path) -> None:
    (tmp_path / "README.md").write_text(card, encoding="utf-8")
    assert credit.read(tmp_path / "best.pth", "0" * 64)[PRETRAINED_LICENCE] == licence


def test_a_small_file_of_huge_tensors_is_rejected_before_they_are_read(tmp_path) -> None:
    torch.save({str(number): torch.zeros(1).expand(1 << 26) for number in range(1000)}, tmp_path / "wide.pt")
    with pytest.raises(ExportError, match="tensors take 268,435 MB"):
        read_checkpoint(tmp_path / "wide.pt")
    with zipfile.ZipFile(tmp_path / "packed.npz", "w") as archive:
        archive.writestr("x.npy", b"")
        archive.infolist()[0].file_size = 2_000_000_000
    with pytest.raises(ExportError, match="tensors take 2,000 MB"):
        read_checkpoint(tmp_path / "packed.npz")
