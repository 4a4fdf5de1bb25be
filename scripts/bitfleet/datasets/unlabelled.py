"""Find the pictures of a source that have no class: those that a camera has kept, and folders such as `unlabelled`."""

from collections.abc import Sequence
from itertools import islice
from pathlib import Path

from bitfleet.datasets.class_folders import NEW_PICTURES, files_below, is_picture, split_column
from bitfleet.datasets.labelled_files import MAX_FILES
from bitfleet.datasets.source_layout import read_layout
from bitfleet.protocol.classifier.class_names import is_left_unlabelled


def unlabelled_files(source: Path, fleet: Sequence[str] = (), *, with_camera: bool = True) -> list[Path]:
    """List them by name. Those of a test split are left out, like its labelled pictures.

    A folder such as `to sort`, or the copy of a card, counts too, unless it is one of the `fleet`'s classes.
    """
    folder, _ = split_column(source)
    names = list(filter(is_picture, islice(files_below(folder), MAX_FILES)))
    layout = read_layout(source, names, known=fleet)
    folders = tuple(f"{place}/" for place in layout.unlabelled)
    unsorted = (inside for label, inside in layout.classes.items() if is_left_unlabelled(label, fleet))
    waiting = folder / NEW_PICTURES
    of_camera = islice(files_below(waiting), MAX_FILES) if with_camera else ()
    return [
        *(folder / name for name in names if name.startswith(folders)),
        *(folder / name for inside in unsorted for name in inside),
        *(waiting / name for name in of_camera if is_picture(name)),
    ]
