"""Find the pictures of a source that have no class: those that a camera has kept, and folders such as `unlabelled`."""

from collections.abc import Sequence
from itertools import islice
from pathlib import Path

from edge.data.class_folders import files_below, is_picture, layout_of, split_column, with_inner_classes
from edge.data.labelled_files import MAX_FILES
from edge.storage.files import NEW_PICTURES
from protocol.classifier._unsorted import is_left_unlabelled


def unlabelled_files(source: Path, fleet: Sequence[str] = ()) -> list[Path]:
    """List them by name. Those of a test split are left out, like its labelled pictures.

    A folder such as `to sort` or `DCIM` counts too, unless it is one of the `fleet`'s classes.
    """
    source, level = split_column(source)
    names = list(filter(is_picture, islice(files_below(source), MAX_FILES)))
    layout = with_inner_classes(layout_of(names)) if level else layout_of(names)
    folders = tuple(f"{place}/" for place in layout.unlabelled)
    unsorted = (inside for label, inside in layout.classes.items() if is_left_unlabelled(label, fleet))
    waiting = source / NEW_PICTURES
    return [
        *(source / name for name in names if name.startswith(folders)),
        *(source / name for inside in unsorted for name in inside),
        *(waiting / name for name in islice(files_below(waiting), MAX_FILES) if is_picture(name)),
    ]
