"""Keep the result of each finished fleet, so that a command can resume, and several processes can share its work."""

from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import TypeVar

from pydantic import TypeAdapter, ValidationError

from bitfleet.common.files.outputs import write_output
from bitfleet.common.installation import installed_version
from bitfleet.edge.storage.files import AlreadyRunning, exclusive_lock
from bitfleet.simulation.checkpoint import create_folder
from bitfleet.simulation.setup import SimulationError

T = TypeVar("T")


class Busy(SimulationError):
    """Another process is computing the result."""


def kept(folder: Path, inputs: object, kind: type[T], compute: Callable[[], T]) -> T:
    """Return the stored result for the `repr` of these inputs. If it is missing or damaged, compute and store it."""
    key = sha256(f"{installed_version()} {inputs!r}".encode()).hexdigest()
    file = folder / f"fleet-{key[:16]}.json"
    adapter = TypeAdapter(kind)
    create_folder(folder)
    try:
        with exclusive_lock(file.with_suffix(".lock")):
            with suppress(FileNotFoundError, ValidationError):
                return adapter.validate_json(file.read_bytes())
            result = compute()
            write_output(file, adapter.dump_json(result))
            return result
    except AlreadyRunning as error:
        raise Busy(f"another process is running the same fleet in {folder}; expected one at a time") from error
