"""Choose the reader for a data source."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from bitfleet.common.files.cache import schedule_expiry
from bitfleet.datasets.dataset import Classes, DataError, Dataset
from bitfleet.protocol.model.architecture import Shape

if TYPE_CHECKING:
    from bitfleet.datasets.class_folders import KnownClasses
    from bitfleet.datasets.source import LabelledPictures


def load(source: Path, *, input_shape: Shape, classes: Classes = None) -> Dataset:
    """Read a device's pictures.

    Args:
        source: class folders, a label table or its folder, a folder of IDX files, a zip of these, or an `.npz` file.
        input_shape: the network's input (C, H, W), to which pictures are converted.
        classes: the fleet's class names in order, or their number. If None, the local classes are used.

    Returns:
        The pictures, in an order that depends only on their names, and a message for each skipped one. A set that needs
            more than a quarter of the memory is sampled evenly across classes.

    Raises:
        DataError: the source has no usable pictures.
    """
    return open_source(source, known=classes if isinstance(classes, tuple) else ()).dataset(input_shape, classes)


def open_source(source: Path, *, held_out: bool = False, known: "KnownClasses" = ()) -> "LabelledPictures":
    """Open a source without decoding its pictures. If it is split, `held_out` selects the split.

    `known` are the classes of the fleet or model that the pictures are for.

    Raises:
        DataError: the path is not a picture source, or permission is denied.
    """
    # Imported lazily, because Pillow would cost an idle agent 3 MB.
    from bitfleet.datasets.archive import is_archive, unpacked  # noqa: PLC0415
    from bitfleet.datasets.array_files import has_idx, is_npz, open_idx, open_npz  # noqa: PLC0415  # noqa: PLC0415
    from bitfleet.datasets.class_folders import BINARY_TABLES, EXPORTS, TABLES, split_column  # noqa: PLC0415
    from bitfleet.datasets.label_formats import is_label_list  # noqa: PLC0415
    from bitfleet.datasets.source import open_folder  # noqa: PLC0415

    schedule_expiry()  # a zip file may have been the source before
    file, _ = split_column(source)
    is_label_file = file.is_file() and (
        file.name.lower().endswith((*TABLES, *EXPORTS, *BINARY_TABLES)) or is_label_list(file)
    )
    if not is_label_file and is_archive(source):
        source = unpacked(source)
    if source.is_dir() and has_idx(source):
        reader: Callable[..., LabelledPictures] = open_idx
    elif source.is_dir() or is_label_file or file.is_dir():
        reader = partial(open_folder, known=known)
    elif source.is_file() and is_npz(source):
        reader = open_npz
    else:
        found = "a file" if source.exists() else "nothing"
        raise DataError(
            f"{source}: found {found}, expected a folder of pictures or IDX files, or an .npz archive, or a zip file"
        )
    try:
        return reader(source, held_out=held_out)
    except RecursionError:
        raise DataError(f"{source}: its folders are nested too deeply") from None
    except PermissionError as error:
        raise DataError(f"{source}: cannot be read: {error.strerror}") from error
