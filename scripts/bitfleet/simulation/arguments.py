"""Check the arguments that `bitfleet.simulate` and `bitfleet.compare` have in common."""

import io
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt
from pydantic import Field, NonNegativeInt, TypeAdapter, ValidationError

from bitfleet.common.files.formats import OutputError
from bitfleet.common.files.outputs import make_output_folder, write_output
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.model import StrPath, path_of
from bitfleet.simulation.partition import forget_pictures
from bitfleet.simulation.setup import SimulationError

Arrays: TypeAlias = tuple[npt.ArrayLike, npt.ArrayLike]
"""Pictures and their labels."""
Data: TypeAlias = StrPath | Arrays | tuple[Arrays, Arrays]

_SEEDS: Final = Annotated[list[NonNegativeInt], Field(min_length=1)]


def checked(name: str, value: object, kind: Any) -> Any:
    """Convert an argument to the type `kind`."""
    try:
        return TypeAdapter(kind).validate_python(value)
    except ValidationError as error:
        raise SimulationError(f"{name} = {value!r:.80}: {error.errors()[0]['msg'].lower()}") from error


def checked_seeds(seeds: Sequence[int]) -> list[int]:
    return list(dict.fromkeys(checked("seeds", seeds, _SEEDS)))


def checked_workers(workers: int | None) -> int:
    if workers is None:
        return os.cpu_count() or 1
    return checked("workers", workers, NonNegativeInt)


@contextmanager
def working_folder(folder: StrPath | None) -> Iterator[Path]:
    """Yield the folder for checkpoints, or a temporary one. Pictures are read again, since they may have changed."""
    try:
        if folder is None:
            with temporary_folder() as temporary:
                yield temporary
        else:
            yield create_folder(path_of(folder))
    finally:
        forget_pictures()


def create_folder(folder: Path) -> Path:
    try:
        make_output_folder(folder)
    except OSError as error:
        raise SimulationError(f"folder {folder}: cannot be created: {error.strerror}") from error
    except OutputError as error:
        raise SimulationError(f"folder {error}") from error
    return folder


def source_of(data: Data, folder: Path) -> str:
    """Return a name or a path that workers can read. Arrays become a file in `folder`, named by their content."""
    if isinstance(data, str) and not data.startswith("~"):
        return data  # "./digits" is a folder, and "digits" is the packaged set
    if not isinstance(data, tuple | list):
        return str(path_of(data).absolute())
    archive = io.BytesIO()
    digest = sha256()
    arrays: dict[str, Any] = {}
    try:
        is_split = all(isinstance(part, tuple) for part in data)
        parts: Any = zip(("train", "test"), data, strict=True) if is_split else [("train", data)]
        for split, (pictures, labels) in parts:
            arrays[f"pictures_{split}"] = np.asarray(pictures)
            arrays[f"labels_{split}"] = _as_names(np.asarray(labels))
        np.savez(archive, allow_pickle=False, **arrays)
    except (TypeError, ValueError) as error:
        raise SimulationError(
            f"data: expected a path, (pictures, labels), or such a pair each for training and testing: {error}"
        ) from error
    for array in arrays.values():
        digest.update(f"{array.dtype} {array.shape}".encode() + array.tobytes())
    file = folder.absolute() / f"arrays-{digest.hexdigest()[:12]}.npz"
    if not file.exists():
        write_output(file, archive.getvalue())
    return str(file)


def _as_names(labels: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """A pretrained fleet knows classes by name, and pandas keeps names as objects."""
    return labels.astype(str) if labels.ndim == 1 and labels.dtype.kind in "iubO" else labels
