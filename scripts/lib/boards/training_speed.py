"""Predicts the training engine's times on one ARM core, from the assembly of its inner loop: nothing is measured."""

from collections.abc import Iterator
from math import ceil, prod
from typing import Final

from evidence import Figure, measured

from bitfleet.protocol import networks
from bitfleet.protocol.costs.training_memory import trained_owners
from bitfleet.protocol.model.architecture import Layer
from bitfleet.protocol.model.method import Method
from bitfleet.provisioning.package.slot import ENGINE, extension_flags, extension_sources
from boards.speed import assembly, count, cycles, loops

HERTZ: Final = {"cortex-a53": 1.0e9, "cortex-a72": 1.8e9, "cortex-a76": 2.4e9}
"""Of a Raspberry Pi Zero 2 W, 4 and 5."""
IN_LOOP: Final = 0.6
"""The share of a step that the loop takes on x86, by `perf record` at full width. It is assumed for ARM too."""
BATCH: Final = 16
SMALL: Final = "resnet18:width={},stem=3x3,input=3x32x32,classes=10"
PHOTOGRAPHS: Final = "resnet18:width=1,stem=7x7,input=3x224x224,classes=10"


def figures() -> Iterator[Figure]:
    (source,) = (path for path in extension_sources(ENGINE) if path.stem == "baseline")
    text = assembly(source, *extension_flags(ENGINE))
    function = text[text.index("\nmultiply") :].partition("\t.size\t")[0]
    innermost = [loop for loop in loops(function) if not count(loop, "st")]
    loop = max(innermost, key=lambda each: count(each, "fmla"))
    work = {
        "picture": sum(map(_products, networks.parse(PHOTOGRAPHS).layers)),
        "narrow_step": _of_step(SMALL.format(0.25), "oqfl"),
        "step": _of_step(SMALL.format(1), "oqfl"),
        "last_stage_step": _of_step(PHOTOGRAPHS, "fp32+stored+last"),
    }
    for processor, hertz in HERTZ.items():
        per_cycle = 4 * count(loop, "fmla") / cycles(loop, processor)
        for name, products in work.items():
            note = f"predicted, {per_cycle:.1f} products per cycle at {hertz / 1e9:g} GHz"
            yield measured(
                f"{processor}.engine.{name}", products / per_cycle / hertz / IN_LOOP, "s", note=note, digits=2
            )


def _of_step(spec: str, method: str) -> int:
    """A layer that is trained has two more passes, which are as large as its forward pass."""
    network = networks.parse(spec)
    trained = trained_owners(network, Method.parse(method))
    return BATCH * sum(_products(layer) * (3 if layer.name in trained else 1) for layer in network.layers)


def _products(layer: Layer) -> int:
    """Winograd's method takes 36 products for each tile of 4×4 pixels and each pair of channels."""
    if (layer.kernel, layer.stride, layer.in_shape[0] % 8) != (3, 1, 0):
        return layer.multiply_adds
    return 36 * prod(ceil(side / 4) for side in layer.out_shape[1:]) * layer.in_shape[0] * layer.out_shape[0]
