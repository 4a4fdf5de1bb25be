"""The network that computes features without a fleet, for a camera and for `pick`.

As a program, this writes it into a folder, or prints why not (`edge.camera.model`).
"""

import signal
import sys
from contextlib import closing
from hashlib import sha256
from pathlib import Path

from bitfleet.aggregator.models import backbone, versions
from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.storage.files import remove
from bitfleet.errors import Error, as_error
from bitfleet.export.blas import one_thread
from bitfleet.export.writer import attach_metadata
from bitfleet.simulation.local.in_process import Aggregator, fleet_folder, fleet_settings


def new_network(network: str | None = None) -> bytes:
    """Return the file that a new fleet gives its cameras, which only computes features. Raises Error."""
    with (
        as_error(),
        one_thread(),
        fleet_folder() as folder,
        closing(Aggregator(fleet_settings(folder, network=network))) as fleet,
    ):
        fleet.next_offers()
        with fleet.context.store.reading() as session:
            file = backbone.features_file(session, versions.current(session).backbone)
        if file is None:
            raise Error("the network could not be quantized")
        return fleet.blobs.get(file.digest)


def main(folder: Path, name: str = "") -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that temporary files are removed
    try:
        with as_error():
            network = new_network(name or None)
            # Another processor may round differently, so the agent must never take these features for a fleet's.
            network = attach_metadata(network, {"backbone": sha256(network).hexdigest()})
            file = folder / f"{sha256(network).hexdigest()}.onnx"
            folder.mkdir(exist_ok=True)
            write_atomic(file, network)
            for other in set(folder.iterdir()) - {file}:  # a damaged file, or another network
                remove(other)
    except Error as error:
        print(str(error).partition(", and start again")[0])  # the rest is advice for an aggregator
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(1)


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
