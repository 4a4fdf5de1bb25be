"""A fleet's initial weights: a weights file, a pretrained network, or an ONNX file of ours (`aggregator.pretrained`).

A weights file comes from `bitfleet model adopt` or from another fleet. Its profiles count as trained, so the fleet
starts with the file's moments. For precisions that the file lacks, devices measure activation steps in the first round,
as usual.
"""

import logging
from hashlib import file_digest
from pathlib import Path
from typing import Any, Final

from bitfleet.aggregator.errors import StartError
from bitfleet.aggregator.merge.global_model import GlobalModel, profile_specs, shared_specs
from bitfleet.aggregator.pretrained import layout
from bitfleet.aggregator.pretrained import network as pretrained
from bitfleet.aggregator.pretrained.network import SPARE, Repository, _weights_in
from bitfleet.aggregator.pretrained.own_model import OwnModel
from bitfleet.aggregator.settings import defaults
from bitfleet.export.errors import ExportError
from bitfleet.export.read_back import at_eight_bits, exported_facts
from bitfleet.export.weights import Weights, load_weights
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import DEFAULT_NETWORK, PRETRAINED, pretrained_of, variant
from bitfleet.protocol.networks.pretrained import PretrainedNetwork

USUAL: Final = Path(pretrained.DEFAULT.name)
"""The starting point if the settings give neither `start` nor an architecture."""

log = logging.getLogger("bitfleet.aggregator")


def usual_of(network: PretrainedNetwork) -> Path:
    """Return the starting point that has a network's default weights."""
    return USUAL if network is DEFAULT_NETWORK else Path(network.source.repository)


def is_other_network(stored: str, wanted: str) -> bool:
    """Whether the `wanted` architecture is that of a pretrained network, and the `stored` one is not the same."""
    network = pretrained_of(wanted)
    return network is not None and not network.has_spec(stored)


def starting_model(path: Path, architecture: str = "", *, solves: bool = False) -> GlobalModel:
    """Load a pretrained network, or a weights file with all its profiles. It gets a layout if `architecture` has one.

    For a job that `solves` its classifier, an ONNX file is widened to the top rung.

    Raises:
        StartError: it cannot be read, or holds no weights.
    """
    weights = _load(path)
    if solves and not weights.precision.is_float and exported_facts(path):
        weights = at_eight_bits(weights)
    return model_of(
        layout.with_layout(weights) if layout.converts(weights.architecture.spec, architecture) else weights
    )


def model_of(weights: Weights) -> GlobalModel:
    plain = {precision: _under_plain_names(weights, precision) for precision in weights.precisions}
    any_profile = plain[weights.precision]
    return GlobalModel(
        weights.architecture.spec,
        {spec.name: any_profile[spec.name] for spec in shared_specs(weights.architecture)},
        {
            str(precision): {spec.name: tensors[spec.name] for spec in profile_specs(weights.architecture, precision)}
            for precision, tensors in plain.items()
        },
    )


def is_pretrained(path: Path) -> bool:
    """Whether the path is a folder, a checkpoint or a name on the hub, rather than a file that bitfleet wrote."""
    if exported_facts(path):
        return False
    return path.is_dir() or pretrained.is_checkpoint(path) or pretrained.repository_of(path) is not None


def architecture_of(path: Path) -> str:
    """Return the architecture spec of a weights file or a pretrained network.

    Raises:
        StartError: it cannot be read, or holds no weights.
    """
    if own := OwnModel.at(path):
        return variant(own.network, classes=max(SPARE, own.network.classes)).spec if own.is_solved else own.network.spec
    for network in PRETRAINED.values():
        if pretrained.repository_of(path) == Repository(network.source.repository):
            return network.imported  # avoids a download just to read the settings
    return _load(path).architecture.spec


def defaults_for(start: Path | None, network: Architecture | None, *, solves: bool) -> dict[str, Any]:
    """Return a new job's defaults. A job that starts from one of our files takes that file's rungs."""
    if not solves:
        return defaults.of_trained(starts=start is not None)
    own = OwnModel.at(start)
    inherited = {"precisions": own.rungs} if own and own.rungs and not own.network.is_frozen else {}
    return defaults.of_pretrained(network) | inherited


def origin_of(path: Path) -> str:
    """Identify a starting point by its name on the hub or its file's SHA-256. Empty if the file is gone."""
    if repository := pretrained.repository_of(path):
        return repository.name
    file = _weights_in(path) if path.is_dir() else path
    if not file.is_file():
        return ""
    with file.open("rb") as content:
        return file_digest(content, "sha256").hexdigest()


def _load(path: Path) -> Weights:
    if own := OwnModel.at(path):
        return own.read().weights
    if is_pretrained(path):
        found = pretrained.load(path)
        log.info("the network comes from %s, licence: %s", found.source, found.licence or "not stated")
        return found.weights
    try:
        return load_weights(path)
    except ExportError as error:
        raise StartError(f"start: {error}") from error
    except OSError as error:
        raise StartError(f"start = {str(path)!r}: {error.strerror}") from error


def _under_plain_names(weights: Weights, precision: Precision) -> Tensors:
    specs = weights.architecture.tensors(*weights.precisions)
    return {spec.plain_name: weights.tensors[spec.name] for spec in specs if spec.profile in {"", str(precision)}}
