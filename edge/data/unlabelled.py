"""Find the pictures of a source that have no class: those that a camera has kept, and folders such as `unlabelled`."""

from itertools import islice
from pathlib import Path

from edge.data.class_folders import files_below, is_picture, layout_of
from edge.data.labelled_files import MAX_FILES
from edge.storage.files import NEW_PICTURES


def unlabelled_files(source: Path) -> list[Path]:
    """List them by name. Those of a test split are left out, like its labelled pictures."""
    names = list(filter(is_picture, islice(files_below(source), MAX_FILES)))
    folders = tuple(f"{place}/" for place in layout_of(names).unlabelled)
    waiting = source / NEW_PICTURES
    return [
        *(source / name for name in names if name.startswith(folders)),
        *(waiting / name for name in islice(files_below(waiting), MAX_FILES) if is_picture(name)),
    ]
