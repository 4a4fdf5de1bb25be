"""The same network in every checkpoint format: our float reference must match torch."""

import copy
import re
import sys
from argparse import Namespace
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch
from safetensors.torch import save_file
from samples.foreign_resnet import Block, ResNet, logits
from support.inputs.foreign_networks import Bottleneck, lively
from torch import nn

from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.adopt import adopt
from bitfleet.export.foreign.checkpoint import read_checkpoint
from bitfleet.export.foreign.found import Checkpoint
from bitfleet.export.foreign.preprocess import Preprocessing
from bitfleet.export.reference import FloatNetwork
from bitfleet.export.weights import load_weights, weights_file
from bitfleet.protocol.networks import resnet18

Digits = tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]]
State = dict[str, torch.Tensor]
NONE = Preprocessing()


def raw(pictures_NCHW: npt.NDArray[np.uint8]) -> torch.Tensor:
    return torch.from_numpy(pictures_NCHW).float() / 255


def save_npz(state: State, path: Path) -> None:
    np.savez(path, **{name: values.numpy() for name, values in state.items()})


def prefixed(state: State, prefix: str) -> State:
    return {f"{prefix}{name}": values for name, values in state.items()}


FORMS: dict[str, tuple[str, Callable[[State, Path], Any]]] = {
    "plain": ("a.pt", torch.save),
    "under state_dict, beside optimizer and epoch": (
        "a.pth",
        lambda state, path: torch.save({"epoch": 3, "best": 0.93, "optimizer": {"lr": 0.1}, "state_dict": state}, path),
    ),
    "under model": ("a.tar", lambda state, path: torch.save({"model": state}, path)),
    "DataParallel": ("a.pt", lambda state, path: torch.save(prefixed(state, "module."), path)),
    "Lightning and compile": (
        "a.ckpt",
        lambda s, path: torch.save({"state_dict": prefixed(s, "model._orig_mod.")}, path),
    ),
    "parameters": (
        "a.pt",
        lambda state, path: torch.save(
            {name: nn.Parameter(v) if v.is_floating_point() else v for name, v in state.items()}, path
        ),
    ),
    "float64": ("a.pt", lambda state, path: torch.save({name: v.double() for name, v in state.items()}, path)),
    "turned in memory": (
        "a.pt",
        lambda state, path: torch.save(
            {k: v.contiguous(memory_format=torch.channels_last) if v.dim() == 4 else v for k, v in state.items()}, path
        ),
    ),
    "safetensors": ("a.safetensors", save_file),
    "numpy": ("a.npz", save_npz),
}


@pytest.fixture(scope="module")
def small() -> nn.Module:
    torch.manual_seed(2)
    return lively(ResNet(width=4))


@pytest.mark.scenario
def test_logits_match_torch_in_every_format(small: nn.Module, digits: Digits, tmp_path: Path) -> None:
    pictures = digits[0][:40]
    expected = logits(small, raw(pictures))
    for form, (name, save) in FORMS.items():
        save(small.state_dict(), tmp_path / name)
        made = adopt(read_checkpoint(tmp_path / name), NONE)
        assert made.architecture == resnet18(width=0.0625, input_shape=(1, 32, 32)), form
        found = FloatNetwork.of(made.architecture, made.tensors).logits(pictures)
        np.testing.assert_allclose(found, expected, atol=1e-4, err_msg=form)


@dataclass
class Settings:
    """A training script's settings."""

    folder: Path = Path("data")
    rate: float = 0.1


class DictConfig(dict[str, Any]):
    """Stands in for omegaconf's class, which a user who adopts the file may not have installed."""


def beside(network: nn.Module) -> dict[str, Any]:
    """What training scripts save with the weights."""
    optimizer = torch.optim.Adam(network.parameters())
    for parameter in network.parameters():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    return {
        "args": Namespace(data=Path("data"), classes=["a", "b"], device=torch.device("cpu")),
        "config": DictConfig(rate=0.1),
        "settings": Settings(),
        "best": np.float64(0.93),
        "scores": np.arange(3.0),
        "when": datetime(2026, 12, 20, tzinfo=UTC),
        "seen": Counter(cat=3),
        "history": defaultdict(list, loss=[0.5, 0.25]),
        "rules": {re.compile("a+"): frozenset({torch.float32})},
        "optimizer": optimizer.state_dict(),
        "scheduler": torch.optim.lr_scheduler.MultiStepLR(optimizer, [3, 5]).state_dict(),
        "rng": torch.get_rng_state(),
    }


def averaged(network: nn.Module) -> State:
    """The state of torch's averaged model, here with all weights halved."""
    model = torch.optim.swa_utils.AveragedModel(network)
    return {name: v / 2 if v.is_floating_point() else v for name, v in model.state_dict().items()}


def renamed(state: State, old: str, new: str) -> State:
    return {name.replace(old, new, 1) if name.startswith(old) else name: v for name, v in state.items()}


SCRIPTS: dict[str, tuple[Callable[[nn.Module, State], Any], dict[str, Any], str, tuple[str, ...]]] = {
    # the saved object, arguments of adopt, the expected weights, other weights in the file
    "timm": (
        lambda n, s: beside(n) | {"state_dict": s, "state_dict_ema": averaged(n)},
        {},
        "state_dict/",
        ("state_dict_ema/",),
    ),
    "torchvision": (
        lambda n, s: beside(n) | {"model_ema": averaged(n), "model": s},
        {},
        "model/",
        ("model_ema/",),
    ),
    "averaged, chosen": (
        lambda n, s: {"model": s, "model_ema": averaged(n)},
        {"state_dict": "model_ema"},
        "model_ema/",
        ("model/",),
    ),
    "averaged alone": (lambda n, _: averaged(n), {}, "", ()),
    "Lightning with a loss": (
        lambda _, s: {"state_dict": {"loss.weight": torch.ones(10, 32)} | prefixed(s, "model.")},
        {},
        "state_dict/model.",
        (),
    ),
    "a key of one's own, and another network": (
        lambda _, s: {"projector": {"0.weight": torch.ones(9, 32)}, "net": prefixed(s, "module."), "acc": 93.1},
        {},
        "net/",
        (),
    ),
    "a backbone and its head": (
        lambda _, s: renamed(prefixed(s, "backbone."), "backbone.fc.", "head.last."),
        {},
        "backbone.",
        (),
    ),
    "student and teacher": (
        lambda n, s: {"teacher": averaged(n), "student": prefixed(s, "module.backbone.")},
        {},
        "student/backbone.",
        ("teacher/",),
    ),
    "children in a Sequential": (lambda n, _: {"state_dict": numbered(n)}, {}, "state_dict/features.", ()),
    "compiled in part": (lambda _, s: renamed(s, "layer1.", "layer1._orig_mod."), {}, "", ()),
    "dropout": (lambda _, s: renamed(s, "fc.", "fc.1."), {}, "", ()),
    "dropout, new classes": (lambda _, s: renamed(s, "fc.", "fc.1."), {"classes": 5}, "", ()),
    "two layers, new classes": (
        lambda _, s: without(s, "fc.weight", "fc.bias") | two_layers(32),
        {"classes": 5},
        "",
        (),
    ),
    "no head, new classes": (lambda _, s: without(s, "fc.weight", "fc.bias"), {"classes": 5}, "", ()),
    "parameters with attributes": (lambda _, s: {name: marked(v) for name, v in s.items()}, {}, "", ()),
}


def numbered(network: nn.Module) -> State:
    """Rename the tensors as a new model assembled from a ResNet's parts would."""
    features = nn.Sequential(*list(network.children())[:-1])
    return nn.ModuleDict({"features": features, "classifier": network.fc}).state_dict()


def marked(values: torch.Tensor) -> torch.Tensor:
    """Add a custom attribute, as on weights that are exempt from decay."""
    kept = nn.Parameter(values.clone()) if values.ndim > 1 else values.clone()
    kept.no_decay = True
    return kept


@pytest.mark.scenario
def test_checkpoints_of_training_scripts_are_read(
    small: nn.Module, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    omegaconf = ModuleType("omegaconf")
    monkeypatch.setitem(sys.modules, "omegaconf", omegaconf)
    omegaconf.DictConfig = DictConfig  # type: ignore[attr-defined]
    monkeypatch.setattr(DictConfig, "__module__", "omegaconf")
    state = {name: values.clone() for name, values in small.state_dict().items()}
    expected = adopt(Checkpoint({name: values.numpy() for name, values in state.items()}, "arrays"), NONE)
    for name, (content, options, taken, others) in SCRIPTS.items():
        torch.save(content(copy.deepcopy(small), state), tmp_path / "a.pt")
        made = adopt(read_checkpoint(tmp_path / "a.pt"), NONE, **options)
        assert (made.places.taken, made.places.others) == (taken, others), name
        assert made.architecture.classes == options.get("classes", 10), name
        scale = 0.5 if "averaged" in name else 1
        for key, values in expected.tensors.items():
            if not key.startswith("classifier.") or "classes" not in options:
                np.testing.assert_array_equal(made.tensors[key], values * scale, err_msg=f"{name}: {key}")
    torch.save({"model": state, "model_ema": averaged(small)}, tmp_path / "a.pt")
    with pytest.raises(ExportError, match=r"--state-dict ema: no ResNet18 of that name; the file has model, model_ema"):
        adopt(read_checkpoint(tmp_path / "a.pt"), NONE, state_dict="ema")


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
@pytest.mark.parametrize("name", ["half.pt", "half.safetensors"])
def test_half_precision_is_widened_exactly(foreign: nn.Module, tmp_path: Path, dtype: torch.dtype, name: str) -> None:
    state = {key: values.to(dtype) for key, values in foreign.state_dict().items()}
    (save_file if name.endswith("safetensors") else torch.save)(state, tmp_path / name)
    made = adopt(read_checkpoint(tmp_path / name), NONE)
    expected = state["layer2.0.downsample.0.weight"].float().numpy()
    np.testing.assert_array_equal(made.tensors["layer2.0.shortcut.weight"], expected)


def test_the_stem_of_large_pictures_has_its_pool_and_its_usual_size(digits: Digits, tmp_path: Path) -> None:
    torch.manual_seed(1)
    network = lively(ResNet(kernel=7, width=4, colours=3, classes=5))
    torch.save(network.state_dict(), tmp_path / "large.pt")
    assert adopt(read_checkpoint(tmp_path / "large.pt"), NONE).architecture == resnet18(
        width=0.0625, stem="7x7", input_shape=(3, 224, 224), classes=5
    )
    made = adopt(read_checkpoint(tmp_path / "large.pt"), NONE, input_shape=(3, 64, 64))
    pictures = digits[0][:8].repeat(2, axis=2).repeat(2, axis=3).repeat(3, axis=1)
    found, expected = FloatNetwork.of(made.architecture, made.tensors).logits(pictures), logits(network, raw(pictures))
    np.testing.assert_allclose(found, expected, atol=1e-4)


def test_an_adopted_network_is_an_ordinary_weights_file(saved: Path, tmp_path: Path) -> None:
    made = adopt(read_checkpoint(saved), NONE)
    (tmp_path / "w.bf").write_bytes(weights_file(made.weights))
    loaded = load_weights(tmp_path / "w.bf")
    assert loaded.architecture == made.architecture
    assert all(np.array_equal(loaded.tensors[name], values) for name, values in made.tensors.items())


def test_a_new_task_gets_a_fresh_classifier_and_keeps_the_rest(saved: Path) -> None:
    own, other = (adopt(read_checkpoint(saved), NONE, classes=classes) for classes in (None, 4))
    assert other.architecture == resnet18(width=0.25, input_shape=(1, 32, 32), classes=4)
    assert (own.fresh_classifier, other.fresh_classifier) == (False, True)
    assert other.tensors["classifier.weight"].shape == (4, 128)
    assert all(np.array_equal(own.tensors[k], v) for k, v in other.tensors.items() if not k.startswith("classifier"))


OTHERS: dict[str, tuple[dict[str, Any], str]] = {
    "ResNet34": ({"blocks": (3, 4, 6, 3)}, r"unsupported layers: layer1\.2\.bn1, layer1\.2\.bn2, layer1\.2\.conv1"),
    "ResNet50": (
        {"blocks": (3, 4, 6, 3), "block": Bottleneck},
        r"unsupported layers: layer1\.0\.bn3, layer1\.0\.conv3.*layer1\.0\.conv1\.weight 4×16×1×1 \(expected 16×16×3×3",
    ),
    "too few blocks": (
        {"blocks": (2, 2, 2, 1)},
        r"missing layers: layer4\.1\.bn1, layer4\.1\.bn2, layer4\.1\.conv1, layer4\.1\.conv2$",
    ),
    "another kernel": ({"kernel": 5}, "conv1 has a kernel of 5×5: expected 7×7 or 3×3"),
    "another width": ({"width": 6}, r"layer1\.0\.conv1\.weight 6×6×3×3 \(expected 8×8×3×3\)|conv1 has 6 channels"),
    "one class": ({"classes": 1}, "fc 1 classes: .*expected 2 to"),
}


@pytest.mark.parametrize("name", OTHERS)
def test_other_networks_are_rejected_by_their_layers(tmp_path: Path, name: str) -> None:
    shape, complaint = OTHERS[name]
    torch.save(ResNet(**{"block": Block} | shape).state_dict(), tmp_path / "other.pt")
    with pytest.raises(ExportError, match=complaint):
        adopt(read_checkpoint(tmp_path / "other.pt"), NONE)


def without(state: State, *endings: str) -> State:
    return {name: values for name, values in state.items() if not name.endswith(endings)}


def two_layers(width: int = 128) -> State:
    head = nn.Sequential(nn.Linear(width, 32), nn.ReLU(), nn.Dropout(), nn.Linear(32, 10))
    return prefixed(head.state_dict(), "fc.")


CHANGES: dict[str, tuple[Callable[[State], State], str]] = {
    "no normalisation": (
        lambda state: {name: values for name, values in state.items() if ".bn2." not in name},
        r"missing layers: layer1\.0\.bn2, layer1\.1\.bn2, .*layer4\.1\.bn2$",
    ),
    "no moments": (
        lambda state: without(state, "running_mean"),
        r"missing tensors: bn1\.running_mean, layer1\.0\.bn1\.running",
    ),
    "no classifier": (
        lambda state: without(state, "fc.weight"),
        r"no fc\.weight: expected a ResNet18 .*found conv1, bn1",
    ),
    "other names": (
        lambda state: {name.replace("conv", "convolution"): values for name, values in state.items()},
        r"no conv1\.weight: .*found convolution1, bn1",
    ),
    "a head of two layers": (
        lambda state: without(state, "fc.weight", "fc.bias") | two_layers(),
        r"the classifier has the layers fc\.0 32×128, fc\.3 10×32: expected a single linear one; --classes N",
    ),
    "a head on the head": (
        lambda state: prefixed(state, "backbone.") | {"head.weight": torch.zeros(3, 10), "head.bias": torch.zeros(3)},
        r"the classifier has the layers backbone\.fc 10×128, head 3×10: expected a single linear one",
    ),
    "normalised features": (
        lambda state: (
            renamed(prefixed(state, "backbone."), "backbone.fc.", "head.")
            | {"neck.weight": torch.ones(128), "neck.running_mean": torch.zeros(128)}
        ),
        r"the classifier has the layers head 10×128, neck 128: expected a single linear one",
    ),
    "a head with normalisation": (
        lambda state: (
            {name.replace("fc.", "fc.1."): values for name, values in state.items()} | {"fc.0.weight": torch.ones(128)}
        ),
        r"the classifier has the layers fc\.1 10×128, fc\.0 128: expected a single",
    ),
    "attention": (
        lambda state: state | {"layer3.1.se.fc1.weight": torch.zeros(4, 4)},
        r"unsupported layers: layer3\.1\.se\.fc1$",
    ),
    "a bias too many": (lambda state: state | {"conv1.bias": torch.zeros(16)}, r"unsupported tensors: conv1\.bias$"),
    "no number": (
        lambda state: state | {"layer1.0.conv1.weight": torch.full((16, 16, 3, 3), torch.nan)},
        r"layer1\.0\.conv1\.weight: 2304 values are NaN or overflow float32",
    ),
    "beyond float32": (
        lambda state: state | {"bn1.weight": torch.full((16,), 1e300, dtype=torch.float64)},
        r"bn1\.weight: 16 values are NaN or overflow float32",
    ),
    "negative variance": (
        lambda state: state | {"bn1.running_var": -torch.ones(16)},
        r"stem\.conv\.variance holds -1: expected variances",
    ),
    "quantized": (
        lambda state: state | {"conv1.weight": torch.zeros(16, 1, 3, 3, dtype=torch.int8)},
        r"conv1\.weight holds int8: expected floating point",
    ),
    "nothing": (lambda _: {"x": torch.zeros(1)}, r"no conv1\.weight: .*found x"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_layer_that_does_not_fit_is_reported(foreign: nn.Module, tmp_path: Path, change: str) -> None:
    alter, complaint = CHANGES[change]
    torch.save(alter(dict(foreign.state_dict())), tmp_path / "changed.pt")
    with pytest.raises(ExportError, match=complaint):
        adopt(read_checkpoint(tmp_path / "changed.pt"), NONE)


def test_channels_of_the_picture_must_be_the_networks(saved: Path) -> None:
    with pytest.raises(ExportError, match="input 3×32×32 has 3 channels: conv1 reads 1"):
        adopt(read_checkpoint(saved), NONE, input_shape=(3, 32, 32))


@pytest.mark.parametrize(
    ("content", "complaint"),
    [(b"\x89HDF\r\n", "a Keras model"), (b"\n<!DOCTYPE html>", "a web page"), (b"a,b", "not a checkpoint")],
)
def test_another_kind_of_file_and_a_missing_one_are_named(tmp_path: Path, content: bytes, complaint: str) -> None:
    (tmp_path / "weights.h5").write_bytes(content)
    with pytest.raises(ExportError, match=rf"weights\.h5 is {complaint}"):
        read_checkpoint(tmp_path / "weights.h5")
    with pytest.raises(FileNotFoundError):
        read_checkpoint(tmp_path / "gone.pt")
