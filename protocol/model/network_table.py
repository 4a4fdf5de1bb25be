"""A network's layers and tensors as plain data, for clients written in other languages (BF-060, BF-061)."""

from collections.abc import Iterable
from typing import Any

from bitfleet.protocol.model.architecture import Architecture, TensorSpec
from bitfleet.protocol.model.precision import Precision


def network_table(network: Architecture, precisions: Iterable[Precision]) -> dict[str, Any]:
    """Return the layer descriptions behind the network's digest, and each precision's tensors in wire order."""
    found = {str(precision): network.tensors(precision) for precision in precisions}
    shared = next(iter(found.values()))
    return {
        "architecture": network.spec,
        "digest": network.digest.hex(),
        "layers": network.description.split("\n"),
        "shared": [_row(each) for each in shared if not each.profile],
        "profiles": {name: [_row(each) for each in specs if each.profile] for name, specs in found.items()},
    }


def _row(spec: TensorSpec) -> list[Any]:
    return [spec.name, list(spec.shape), str(spec.role)]
