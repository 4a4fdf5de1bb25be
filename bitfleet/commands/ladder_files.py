"""Make the files with which `measure` times the ladder of a pretrained network, on a machine without a fleet."""

import json
from contextlib import closing
from functools import partial
from hashlib import sha256
from pathlib import Path

from bitfleet.aggregator.errors import StartError
from bitfleet.aggregator.jobs.pretrained import cache
from bitfleet.aggregator.jobs.pretrained.layout import layout_spec
from bitfleet.common.files.cache import hold_entry
from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.measure.ladder import NoLadder, file_of
from bitfleet.edge.storage.files import has_digest
from bitfleet.protocol.costs.cost_model import at_any_size
from bitfleet.protocol.networks import DEFAULT_NETWORK, pretrained_of


def ladder_files(architecture: str, parent: Path) -> dict[str, Path]:
    """Return a file for fp32 and for each rung of an architecture's network, or of the default network for "".

    A network that was changed, or is not pretrained, has none. Raises NoLadder.
    """
    pretrained = pretrained_of(architecture) if architecture else DEFAULT_NETWORK
    if pretrained is None or (
        architecture and at_any_size(architecture) != at_any_size(layout_spec(pretrained.imported))
    ):
        return {}
    network = pretrained.name
    folder = hold_entry(parent / network)
    digests = partial(cache.cached, cache.key_of("timing files", network), partial(_written, network, folder))
    listed = json.loads(digests())
    if not all(has_digest(file_of(folder, rung), digest) for rung, digest in listed.items()):
        listed = json.loads(digests(refresh=True))
    return {rung: file_of(folder, rung) for rung in listed}


def _written(network: str, folder: Path) -> bytes:
    """Write the files, and return their digests by rung, as JSON."""
    # These take seconds to import.
    from bitfleet.aggregator.models.timing_files import timed_rungs, timing_file
    from bitfleet.learning.rung_costs import quantize_top
    from bitfleet.simulation.local.in_process import Aggregator, fleet_folder, fleet_settings

    digests = {}
    try:
        with fleet_folder() as state, closing(Aggregator(fleet_settings(state, network=network))) as fleet:
            top = quantize_top(fleet.context, lambda _: None)
            for rung in timed_rungs(fleet.context.job):
                onnx = timing_file((fleet.blobs.folder, top, rung))
                write_atomic(file_of(folder, rung), onnx, mode=0o644, lasting=False)
                digests[rung] = sha256(onnx).hexdigest()
    except StartError as error:
        raise NoLadder(str(error)) from error
    return json.dumps(digests).encode()
