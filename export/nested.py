"""Combine the exports of several precisions into one nested file (`protocol.model.nested`)."""

from collections.abc import Callable, Iterator, Mapping, Sequence

from bitfleet.export.errors import ExportError
from bitfleet.export.graph import build, fold, quantize_weights
from bitfleet.export.writer import parse
from bitfleet.protocol.model.architecture import Architecture, Layer, Tensors
from bitfleet.protocol.model.nested import END, WIDEST, Nested, Rest, require_nestable, runs_of, weighted
from bitfleet.protocol.model.precision import Int8, Precision
from bitfleet.protocol.model.weights import coded_weight, grid_of

WORTH_TAKING_OUT = 16
"""The minimum run length in bytes. Shorter runs are not worth an entry and could match other data by chance."""


def write_nested(
    architecture: Architecture, tensors_of: Callable[[Precision], Tensors], models: Mapping[Precision, bytes]
) -> bytes:
    """Build a nested file from several exports of one network.

    Args:
        architecture: a network with nested codes.
        tensors_of: returns the tensors that a precision was exported from. Only the profiles may differ.
        models: the exported ONNX files.

    Raises:
        Unsupported: the network's codes are not nested, or no file can hold such a precision.
        ExportError: an export was not made from these tensors.
    """
    require_nestable(architecture, list(models))
    first = tensors_of(next(iter(models)))
    codes = [coded_weight(architecture, layer, WIDEST, first).codes_OX for layer in weighted(architecture)]
    rests = {
        precision: _rest(architecture, precision, tensors_of(precision), codes, models[precision])
        for precision in models
    }
    return Nested(architecture, codes, rests).to_bytes()


def _rest(
    architecture: Architecture, precision: Precision, tensors: Tensors, codes: Sequence[Int8], model: bytes
) -> Rest:
    coded = quantize_weights(build(architecture, precision, tensors), tensors)
    layers = weighted(coded.architecture)
    effects = [fold(coded, layer, coded.nodes[layer.name]).effect_O for layer in layers]
    owners = [layer for layer in layers for _ in grid_of(architecture, layer, precision).shifts]
    runs = list(runs_of(architecture, precision, codes, effects))
    return Rest(effects, list(_pieces(model, precision, runs, owners)))


def _pieces(
    model: bytes, precision: Precision, runs: Sequence[bytes], owners: Sequence[Layer]
) -> Iterator[tuple[bytes, int]]:
    """Split the file around its runs of weights, which appear in initializer order."""
    numbers = {run: number for number, run in enumerate(runs) if len(run) >= WORTH_TAKING_OUT}
    done = at = 0
    for item in parse(model).graph.initializer:
        at = model.index(item.raw_data, at)
        number = numbers.pop(item.raw_data, None)
        if number is not None:
            yield model[done:at], number
            done = at + len(item.raw_data)
        at += len(item.raw_data)
    if numbers:
        layer = owners[min(numbers.values())].name
        raise ExportError(f"layer {layer} at {precision}: its weights are not those of the first precision")
    yield model[done:], END
