"""Finds the picture files of a source, and labels them from their folders or a table."""

import errno
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Final

from edge.data.class_folders import (
    ANNOTATIONS,
    HELD_OUT,
    PICTURES,
    TABLES,
    TRAINING,
    by_class,
    files_below,
    is_picture,
    part_of,
    part_order,
    pictures_of,
)
from edge.data.dataset import DataError
from edge.data.label_table import (
    LabelTable,
    PictureIndex,
    counted,
    has_label_word,
    is_one_to_one,
    read_label_table,
)

MAX_FILES: Final = 2_000_000
"""Twice as many as ImageNet has; their names take half a gigabyte."""
MAX_TABLES: Final = 16
"""With more tables than this, most are probably sidecar files of single pictures."""
EXAMPLE: Final = "submission"
"""Marks a competition's sample submission, which gives every picture the same class."""
_UNREACHABLE: Final = frozenset({errno.EHOSTDOWN, errno.EIO, errno.ENOTCONN, errno.ESTALE, errno.ETIMEDOUT})
"""How network file systems report that their server is away."""


@dataclass(frozen=True, slots=True)
class LabelledFiles:
    """Picture files and their class names.

    Attributes:
        paths: the files that may be pictures, in an order that depends only on their names.
        labels: the class name of each file.
        class_names: all classes sorted by name, including those with no local picture.
        notes: messages about what was skipped.
    """

    paths: list[Path]
    labels: list[str]
    class_names: list[str]
    notes: list[str] = field(default_factory=list)


def labelled_files(source: Path, *, held_out: bool = False) -> LabelledFiles:
    """Find the labelled pictures of a source. The result is empty if the source has no labels.

    Args:
        source: a folder with class folders or a label table, or the path of a table whose pictures are in the same or a
            sibling folder.
        held_out: use the held-out split if the pictures are split into train/ and val/ or test/.

    Raises:
        DataError: tables or folders contradict each other; the message says how to choose.
    """
    notes: list[str] = []
    folder = source if source.is_dir() else _folder_of_pictures(source)
    below = files_below(folder, partial(_note_unreadable, notes))
    files = list(islice(below, MAX_FILES + 1))
    if len(files) > MAX_FILES:
        raise DataError(f"{folder}: more than {MAX_FILES:,} files, expected a folder with only pictures")
    pictures = list(filter(is_picture, files))
    if source == folder:
        classes = by_class(pictures, held_out=held_out)
        table = _choose_table(folder, files, pictures, classes, held_out=held_out)
    else:
        table = read_label_table(source, PictureIndex(pictures), held_out=held_out)
    if table is None:
        _reject_splits(folder, classes, files)
        if loose := [name for name in pictures if "/" not in name and name.lower().endswith(PICTURES)]:
            notes.append(f"{folder}: {counted(loose, 'picture', 'outside the class folders')}")
        labels = {name: label for label, names in classes.items() for name in names}
        return LabelledFiles([folder / name for name in labels], list(labels.values()), list(classes), notes)
    names = sorted(_outside(TRAINING if held_out else HELD_OUT, table.labels))
    labels_of = [table.labels[name] for name in names]
    return LabelledFiles([folder / name for name in names], labels_of, table.class_names, [*notes, *table.notes])


def _note_unreadable(notes: list[str], error: OSError) -> None:
    """Skipping a folder that is only unreachable for now would look like the deletion of its pictures."""
    if error.errno in _UNREACHABLE:
        raise DataError(f"{error.filename}: {error.strerror}; check the disk or the network share") from error
    notes.append(f"{error.filename}: {error.strerror}")


def _reject_splits(folder: Path, classes: dict[str, list[str]], files: Sequence[str]) -> None:
    """Do not take splits for classes. A single `train` without annotations may be a device's only class."""
    parts = [part_of(name) for name in classes]
    is_annotated = any(name.lower().endswith((*ANNOTATIONS, ".txt")) for name in files)
    if all(parts) and set(parts) & set(TRAINING) and (len(parts) > 1 or (is_annotated and [*classes] == parts)):
        raise DataError(
            f"{folder}: its folders are splits ({', '.join(classes)}), but hold no classes: expected a folder for each"
            f" class, as in {min(classes, key=partial(part_order, held_out=False))}/cat/1.jpg, or a table of labels."
            " Bounding boxes cannot be used"
        )


def _folder_of_pictures(table: Path) -> Path:
    """Return the table's folder, or its parent if it has no pictures, as with `annotations` next to `images`."""
    return table.parent if any(pictures_of(table.parent)) else table.parent.parent


def _choose_table(
    folder: Path, files: Sequence[str], pictures: Sequence[str], classes: dict[str, list[str]], *, held_out: bool
) -> LabelTable | None:
    """Return the table that defines the classes, or None if the folders do.

    Raises:
        DataError: a table contradicts the folders or another table, or the only source of labels is unusable.
    """
    has_classes = bool(classes) and not all(map(part_of, classes))
    has_several = has_classes and len(classes) > 1
    names = [name for name in files if name.lower().endswith(TABLES) and EXAMPLE not in name.lower()]
    if has_several:
        names = [name for name in names if "/" not in name]
    if len(names) > MAX_TABLES:
        names = [name for name in names if has_label_word(Path(name).stem)][:MAX_TABLES]
    tables, errors = _read_tables(folder, names, pictures, held_out=held_out)
    confirmed = {name: table for name, table in tables.items() if table.says_label}
    if has_several:
        _reject_contradictions(folder, classes, confirmed)
        return None
    tables = confirmed or tables
    if has_classes and tables and all(_agrees(table, classes) for table in tables.values()):
        return None
    if errors and not tables and (not has_classes or any(map(has_label_word, errors))):
        raise next(iter(errors.values()))
    return _first_part(folder, tables)


def _reject_contradictions(folder: Path, classes: dict[str, list[str]], tables: dict[str, LabelTable]) -> None:
    for name, table in tables.items():
        if not _agrees(table, classes):
            raise DataError(
                f"{folder}: its folders do not match the classes in {name}: give {folder / name} as the source, or"
                " move it elsewhere"
            )


def _first_part(folder: Path, tables: dict[str, LabelTable]) -> LabelTable | None:
    """Return the table of the first split. Raises DataError if several tables of that split disagree."""
    first = next(iter(tables), "")
    alike = [name for name in tables if part_of(name) == part_of(first)]
    if any(tables[name].labels != tables[first].labels for name in alike):
        raise DataError(
            f"{folder}: {' and '.join(alike)} may both have the classes: give one as the source, such as"
            f" {folder / first}"
        )
    return tables.get(first)


def _read_tables(
    folder: Path, names: Sequence[str], pictures: Sequence[str], *, held_out: bool
) -> tuple[dict[str, LabelTable], dict[str, DataError]]:
    """Return the usable tables, with the wanted split first, and the error for each of the others."""

    @cache
    def pictures_for(part: str | None) -> PictureIndex:
        return PictureIndex(
            pictures if part is None else _outside(HELD_OUT if part in TRAINING else TRAINING, pictures)
        )

    tables: dict[str, LabelTable] = {}
    errors: dict[str, DataError] = {}
    for name in sorted(names, key=lambda name: part_order(name, held_out=held_out)):
        try:
            tables[name] = read_label_table(folder / name, pictures_for(part_of(name)), held_out=held_out)
        except DataError as error:
            errors[name] = error
    return tables, errors


def _agrees(table: LabelTable, classes: dict[str, list[str]]) -> bool:
    """Return whether the folders and the table group the pictures identically, ignoring class names."""
    class_of = {name: label for label, names in classes.items() for name in names}
    return is_one_to_one({(class_of[name], label) for name, label in table.labels.items() if name in class_of})


def _outside(parts: Sequence[str], names: Iterable[str]) -> list[str]:
    """Return the pictures outside the folders of these splits, or all pictures if that leaves none."""
    names = list(names)
    return [name for name in names if part_of(name.rpartition("/")[0]) not in parts] or names
