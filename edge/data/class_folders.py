"""Finds the pictures under a folder and derives their classes from the folder names."""

import os
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from protocol.classifier.questions import SEPARATOR

SYSTEM: Final = frozenset(
    {
        "$recycle.bin",
        "#recycle",
        "#snapshot",
        "@eadir",
        "@recycle",
        "@tmp",
        "__macosx",
        "__pycache__",
        "desktop.ini",
        "found.000",
        "icon\r",
        "lost+found",
        "picasa.ini",
        "recycler",
        "system volume information",
        "thumbs.db",
        "ehthumbs.db",
    }
)
"""Lower-case names of files and folders created by file systems, Windows, macOS and network storage."""
PICTURES: Final = (
    *(".avif", ".bmp", ".gif", ".heic", ".jfif", ".jp2", ".jpeg", ".jpg", ".pbm", ".pgm", ".png", ".ppm"),
    *(".tif", ".tiff", ".webp"),
)
"""Usual suffixes; pictures may have others, or none."""
EDGE_IMPULSE: Final = "info.labels"
"""The table of labels in an export from Edge Impulse, which is JSON."""
TABLES: Final = (".csv", ".tsv", EDGE_IMPULSE)
ANNOTATIONS: Final = (".json", ".xml", ".labels")
DESCRIPTIONS: Final = (*TABLES, *ANNOTATIONS, ".md", ".html", ".txt", ".aae", ".xmp", ".pp3", ".dop", ".thm", ".srt")
"""Suffixes of sidecar files, which are ignored. Other files that are not pictures are reported as unreadable."""
RECORDINGS: Final = (
    *(".3gp", ".avi", ".h264", ".lrv", ".m2ts", ".m4v", ".mkv", ".mov", ".mp", ".mp4", ".mpeg", ".mpg", ".mts"),
    *(".webm", ".wmv", ".m4a", ".mp3", ".wav"),
)
"""Video and audio files that phones and cameras store next to photographs."""
_OTHERS: Final = DESCRIPTIONS + RECORDINGS
TRAINING: Final = ("train", "training")
HELD_OUT: Final = ("test", "testing", "val", "valid", "validation")
COLLECTIONS: Final = frozenset({"data", "dataset", "images", "img", "imgs", "photos", "pictures"})
"""A folder with one of these names is not a class if it is the only folder."""


def pictures_of(folder: Path, on_error: Callable[[OSError], object] | None = None) -> Iterator[Path]:
    """Yield all pictures under a folder. `on_error` is called for each unreadable folder."""
    return (folder / name for name in files_below(folder, on_error) if is_picture(name))


def is_picture(name: str) -> bool:
    """Return whether the file could be a picture, going by its name."""
    return not name.lower().endswith(_OTHERS)


def files_below(folder: Path, on_error: Callable[[OSError], object] | None = None) -> Iterator[str]:
    """Yield names such as `cat/2026/1.png`, folder by folder in sorted order, skipping hidden and system files.

    A symlink to a folder is followed only if its target is not read anyway, which avoids duplicates and loops.
    """
    here = Path(os.path.realpath(folder))
    read, above = {here}, set(here.parents)

    def is_new(path: Path) -> bool:
        if not path.is_symlink():
            return True
        target = Path(os.path.realpath(path))
        around = next((place for place in (target, *target.parents) if place in read), None)
        if target in above or (around and all(map(_is_visible, target.relative_to(around).parts))):
            return False
        read.add(target)
        above.update(target.parents)
        return True

    for place, folders, files in os.walk(folder, onerror=on_error, followlinks=True):
        folders[:] = [name for name in sorted(folders) if _is_visible(name) and is_new(Path(place, name))]
        below = Path(place).relative_to(folder).as_posix()
        yield from (name if below == "." else f"{below}/{name}" for name in sorted(files) if _is_visible(name))


def by_class(names: Iterable[str], *, held_out: bool = False, depth: int = 0) -> dict[str, list[str]]:
    """Group the files in class folders by class, sorted by class name.

    If the set is split into train/ and val/ or test/, only one split is used.

    Args:
        names: file names from `files_below`.
        held_out: use the held-out split instead of the training split.
        depth: the number of folders above the class folders.
    """
    folders: dict[str, list[str]] = {}
    for name in names:
        above = name.split("/")[:-1]
        if len(above) > depth:
            # macOS may store accented letters in decomposed form.
            folders.setdefault(unicodedata.normalize("NFC", above[depth]), []).append(name)
    if len(folders) == 1:
        ((only, inside),) = folders.items()
        if only.lower() in COLLECTIONS or _have_several_folders(inside, depth + 1):
            return by_class(inside, held_out=held_out, depth=depth + 1)
    divided = [name for name, files in folders.items() if any(file.count("/") > depth + 1 for file in files)]
    if divided and all(map(part_of, folders)):
        chosen = min(divided, key=lambda name: part_order(name, held_out=held_out))
        return by_class(folders[chosen], held_out=held_out, depth=depth + 1)
    return dict(sorted(folders.items()))


def _have_several_folders(names: Iterable[str], depth: int) -> bool:
    """Whether all pictures are in folders at this depth, as in archives that unpack to a folder above the classes."""
    folders = {tuple(name.split("/")[depth:-1][:1]) for name in names if name.lower().endswith(PICTURES)}
    return len(folders) > 1 and () not in folders


def part_of(name: str) -> str | None:
    """Return the split that a folder or file is named after, as in `train_images`, `Test` or `val.csv`."""
    words = () if SEPARATOR in name else re.findall("[a-z]+", name.lower())  # `train = coming` is a class
    return next((word for word in words if word in {*TRAINING, *HELD_OUT}), None)


def part_order(name: str, *, held_out: bool) -> int:
    """Return a sort key: the wanted splits first, then names without a split, then the other splits."""
    wanted, other = (HELD_OUT, TRAINING) if held_out else (TRAINING, HELD_OUT)
    return (*wanted, None, *other).index(part_of(name))


def _is_visible(name: str) -> bool:
    return not name.startswith(".") and name.lower() not in SYSTEM
