"""Find a ResNet18 or a MobileNetV2 in a checkpoint, and map the layer names of torchvision and timm to ours.

    conv1, bn1                                  stem.conv
    layer1.0.conv1, layer1.0.bn1                layer1.0.conv1
    layer2.0.downsample.0, layer2.0.downsample.1    layer2.0.shortcut
    fc                                          classifier

Both libraries have used these names since their first release; those of timm differ for other stems only.

Names are prefixed with the network's location in the file: `state_dict/model.conv1.weight` is `model.conv1.weight` in a
dictionary under the key `state_dict`. One file may hold several networks, such as the weights that were trained and a
moving average of them (EMA).

Training scripts replace and rename the last layer: `fc.1` after a dropout, or `head`. If the backbone is part of a
larger model, that layer is its sibling: `backbone.conv1`, but `head.weight`.
"""

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.found import Arrays, shape_in_words
from bitfleet.protocol.model.architecture import Architecture, Layer, Role, TensorSpec
from bitfleet.protocol.networks.mobilenet import STAGES

WRAPPERS: Final = ("state_dict", "model_state_dict", "model")
"""Keys under which training scripts keep the weights that they trained; they are preferred in this order."""
PREFIXES: Final = ("module.", "_orig_mod.", "_fsdp_wrapped_module.", "_checkpoint_wrapped_module.")
"""Name components that PyTorch's DataParallel, compile, FSDP and activation checkpointing insert at any level."""
COUNTERS: Final = ("num_batches_tracked", "n_averaged")
"""Counters of moving averages, which are not needed after training."""

_WRAPPED: Final = re.compile(rf"(?<![^./])(?:{'|'.join(map(re.escape, PREFIXES))})")
_FIRST: Final = re.compile(r"(?<![^./])conv1\.weight$")
_SHORTCUT: Final = re.compile(r"(layer\d\.0)\.shortcut\.")
"""Most training scripts for CIFAR call it so."""
_SECOND: Final = "layer1.0.conv1.weight"
_CHILDREN: Final = {
    "0": "conv1",
    "1": "bn1",
    "4": "layer1",
    "5": "layer2",
    "6": "layer3",
    "7": "layer4",
    "9": "fc",
}
"""Module names by index, for a ResNet rebuilt as `nn.Sequential(*resnet.children())`."""
_AVERAGED: Final = re.compile(r"(?<![^._/])(ema|swa|avg|averaged?|shadow|teacher)(?![^._/])")
OF_NORM: Final = {
    Role.GAMMA: "weight",
    Role.BETA: "bias",
    Role.MEAN: "running_mean",
    Role.VARIANCE: "running_var",
}
_BODY: Final = re.compile(r"(conv1|bn1|layer\d+)$")
_LAST: Final = "layer4.1.conv2.weight"
_LOSS: Final = re.compile("loss|criterion")
"""A loss may have weights of the same shape as a classifier."""

Named = dict[str, npt.NDArray[Any]]


@dataclass(frozen=True, slots=True)
class Places:
    """The name prefixes of the networks in a file. Each is empty or ends in a dot or slash."""

    taken: str = ""
    others: tuple[str, ...] = ()


def foreign_name(network: Architecture, spec: TensorSpec) -> str:
    """The name torchvision gives a tensor of our ResNet18: `layer1.0.conv1.gamma` is `layer1.0.bn1.weight` there."""
    convolution, norm = _modules(network.by_name[spec.owner])
    return f"{norm}.{OF_NORM[spec.role]}" if spec.role in OF_NORM else f"{convolution}.{spec.role}"


def module_of(name: str) -> str:
    """The layer that a tensor belongs to: `layer1.0.bn1` of `layer1.0.bn1.weight`."""
    return name.rpartition(".")[0] or name


def plain(arrays: Arrays) -> dict[str, npt.NDArray[Any]]:
    """Drop counters, strip `PREFIXES` from names, and restore the names of numbered and renamed modules."""
    named = {name: values for name, values in arrays.items() if not name.endswith(COUNTERS)}
    short = {_SHORTCUT.sub(r"\1.downsample.", _WRAPPED.sub("", name)): values for name, values in named.items()}
    named = short if len(short) == len(named) else named
    for place in [name.removesuffix("4.0.conv1.weight") for name in named if name.endswith("4.0.conv1.weight")]:
        if f"{place}0.weight" in named:
            named = {_renumbered(name, place): values for name, values in named.items()}
    return named


def find_networks(names: Collection[str], wanted: str | None = None) -> Places:
    """Find the networks in a file and choose one, preferring trained weights to averaged ones.

    Args:
        names: the names of the file's tensors.
        wanted: the prefix of the network to use, such as `state_dict_ema`.

    Raises:
        ExportError: there is no network under `wanted`.
    """
    places = [name[: first.start()] for name in names if (first := _FIRST.search(name))]
    found = sorted((place for place in places if f"{place}{_SECOND}" in names), key=preference_of)
    taken = next((place for place in found if wanted is None or place.startswith((f"{wanted}.", f"{wanted}/"))), None)
    if taken is None and wanted is not None:
        there = ", ".join(place[:-1] for place in found if place) or "no names for its networks"
        raise ExportError(f"--state-dict {wanted}: no ResNet18 of that name; the file has {there}")
    return Places(taken or "", tuple(place for place in found if place != taken))


def preference_of(place: str) -> tuple[bool, int]:
    """Sort trained before averaged weights, then the top level before the usual wrappers before all others."""
    usual = ("", *WRAPPERS)
    wrapper = re.split("[./]", place)[0]
    return bool(_AVERAGED.search(place)), usual.index(wrapper) if wrapper in usual else len(usual)


def _renumbered(name: str, place: str) -> str:
    part, dot, rest = name.removeprefix(place).partition(".")
    return f"{place}{_CHILDREN.get(part, part)}{dot}{rest}" if name.startswith(place) else name


def _modules(layer: Layer) -> tuple[str, str]:
    """Return torchvision's names for a layer's convolution and normalisation. The classifier has no normalisation."""
    match layer.name.rpartition("."):
        case "stem", _, _:
            return "conv1", "bn1"
        case block, _, "shortcut":
            return f"{block}.downsample.0", f"{block}.downsample.1"
        case block, _, convolution if block:
            return layer.name, f"{block}.{convolution.replace('conv', 'bn')}"
        case _:
            return "fc", ""


def network_at(arrays: Arrays, place: str, *, classifier: bool) -> Named:
    """Extract the network with the prefix `place`, renaming its classifier to `fc` as in torchvision.

    Args:
        arrays: all arrays in the file.
        place: a prefix from `find_networks`.
        classifier: whether to keep the linear layers after the convolutions.

    Raises:
        ExportError: the classifier has several layers.
    """
    network = {name.removeprefix(place): values for name, values in arrays.items() if name.startswith(place)}
    if _LAST not in network:
        return network
    layers = _classifier(arrays, place)
    for name in layers:
        network.pop(name.removeprefix(place), None)
    if not classifier or not layers:
        return network
    modules = {module_of(name) for name in layers}
    weight = layers.get(f"{min(modules)}.weight")
    if len(modules) > 1 or weight is None or weight.ndim != 2:
        described = (
            f"{module_of(name)} {shape_in_words(v.shape)}" for name, v in layers.items() if name.endswith("weight")
        )
        raise ExportError(
            f"the classifier has the layers {', '.join(described)}: expected a single linear one;"
            " --classes N makes a new classifier"
        )
    no_bias = {"fc.bias": np.zeros(len(weight), np.float32)}
    return network | no_bias | {f"fc.{name.rpartition('.')[2]}": values for name, values in layers.items()}


def _classifier(arrays: Arrays, place: str) -> Named:
    """Collect the modules, inside or next to the network, that have linear layers but no convolutions.

    Normalisations next to the network are included, because they run between it and its classifier.
    """
    found: Named = {}
    for part, tensors in _parts(arrays, place).items():
        inside = part.startswith(place)
        if (
            (inside and _BODY.match(part, len(place)))
            or _LOSS.search(part)
            or max(v.ndim for v in tensors.values()) > 2
        ):
            continue
        is_linear = any(name.endswith("weight") and values.ndim == 2 for name, values in tensors.items())
        if is_linear or (not inside and any(name.endswith("running_mean") for name in tensors)):
            found |= tensors
    return found


def _parts(arrays: Arrays, place: str) -> dict[str, Named]:
    """Group the network's state dictionary by module, such as `a.b.fc` and `a.head` if `place` is `a.b.`."""
    parts: dict[str, Named] = {}
    for name, values in arrays.items():
        if name.startswith(place[: place.rfind("/") + 1]):
            words = name.split(".")
            are_shared = [word == other for word, other in zip(words, place.split("."), strict=False)]
            shared = [*are_shared, False].index(False)
            parts.setdefault(".".join(words[: shared + 1]), {})[name] = values
    return parts


# --- A MobileNetV2, whether timm or torchvision has named its layers ---

_LANDMARK: Final = re.compile(r"(?<![^./])(blocks\.1\.0\.conv_pwl\.weight|2\.conv\.3\.running_var)$")
"""In timm's names, and in those of torchvision's `features`, which other models take over under any name."""
_FIRST_BLOCK: Final = {"0.0": "conv_dw", "0.1": "bn1", "1": "conv_pw", "2": "bn2"}
_LATER_BLOCK: Final = {"0.0": "conv_pw", "0.1": "bn1", "1.0": "conv_dw", "1.1": "bn2", "2": "conv_pwl", "3": "bn3"}


def find_mobilenet(arrays: Arrays) -> Named | None:
    """Return its arrays under timm's names, or None if the file has no such network."""
    named = plain(arrays)
    places = [name[: found.start()] for name in named if (found := _LANDMARK.search(name))]
    if not places:
        return None
    place = min(places, key=preference_of)
    modules = _timm_modules()
    renamed = {}
    for name, values in named.items():
        if name.startswith(place):
            module, _, tensor = name.removeprefix(place).rpartition(".")
            renamed[f"{modules.get(module, module)}.{tensor}"] = values
    return renamed


def _timm_modules() -> dict[str, str]:
    """Map torchvision's modules to timm's, up to the block in which we cut the network."""
    lengths = (1, *(blocks for _, blocks, _ in STAGES), 1)
    blocks = (f"blocks.{stage}.{block}" for stage, length in enumerate(lengths) for block in range(length))
    modules = {"0.0": "conv_stem", "0.1": "bn1"}
    for number, block in enumerate(blocks, 1):
        parts = _FIRST_BLOCK if number == 1 else _LATER_BLOCK
        modules |= {f"{number}.conv.{old}": f"{block}.{new}" for old, new in parts.items()}
    return modules
