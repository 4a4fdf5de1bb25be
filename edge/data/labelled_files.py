"""Finds the picture files of a source, and labels them from their folders or a table."""

import errno
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import accumulate, islice
from pathlib import Path
from typing import Final
from unicodedata import normalize

from edge.data.class_folders import (
    ANNOTATIONS,
    EXPORTS,
    HELD_OUT,
    PICTURES,
    TABLES,
    TRAINING,
    Layout,
    are_splits,
    by_file_name,
    files_below,
    is_picture,
    is_visible,
    layout_of,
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
from edge.data.tool_exports import is_export
from protocol.classifier.class_names import listed, quoted, simplified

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
        remarks: how the source was read, where that is not obvious: other splits, spellings and doubts.
    """

    paths: list[Path]
    labels: list[str]
    class_names: list[str]
    notes: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)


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
    if source != folder:
        given = read_label_table(source, PictureIndex(pictures), held_out=held_out)
        return _from_table(folder, given, notes, held_out=held_out)
    layout = layout_of(pictures, held_out=held_out)
    if table := _choose_table(folder, files, pictures, layout, held_out=held_out):
        return _from_table(folder, table, notes, held_out=held_out)
    if classes := _named_after_classes(layout, pictures, held_out=held_out):
        remarks = [f"{folder}: the classes are taken from the names of the files"]
    else:
        _reject_ambiguous(folder, layout)
        _reject_splits(folder, layout.classes, files)
        classes = layout.classes
        remarks = list(_remarks(folder, layout))
    labels = {name: label for label, names in classes.items() for name in names}
    notes += _outside_classes(folder, layout, [name for name in pictures if name not in labels])
    return _merged(folder, labels, list(classes), notes, remarks)


def _from_table(folder: Path, table: LabelTable, notes: list[str], *, held_out: bool) -> LabelledFiles:
    """Skip the pictures in the folders of other splits. A class folder, like `valid`, is not one."""
    places = {(name.rpartition("/")[0], simplified(label)) for name, label in table.labels.items()}
    names = sorted(table.labels)
    if not is_one_to_one(places):
        wanted = set(_outside(TRAINING if held_out else HELD_OUT, names))
        names = [name for name in names if name in wanted or _is_filed_under(name, table.labels[name])]
    labels = {name: table.labels[name] for name in names}
    remarks = [*table.remarks]
    if others := sorted(table.labels.keys() - labels.keys()):
        remarks.append(f"{folder}: {counted(others, 'picture', 'of another split')}")
    return _merged(folder, labels, table.class_names, [*notes, *table.notes], remarks)


def _is_filed_under(name: str, label: str) -> bool:
    """Whether the first folder that is named like a split is the picture's class."""
    return simplified(next(filter(part_of, name.split("/")[:-1]), "")) == simplified(label)


def _merged(
    folder: Path, labels: Mapping[str, str], class_names: Sequence[str], notes: list[str], remarks: list[str]
) -> LabelledFiles:
    """Give equivalent spellings of a class the most common one. Single letters differ, as in a set of handwriting."""
    counts = Counter(labels.values())
    first: dict[str, str] = {}
    spelled: dict[str, str] = {}
    for name in sorted(class_names, key=lambda name: -counts[name]):
        key = name if len(name) == 1 and name.isalpha() else simplified(normalize("NFKC", name)).removesuffix(".")
        spelled[name] = first.setdefault(key, name)
        if spelled[name] != name:
            remarks.append(f"{folder}: {quoted(name)} is taken as another spelling of {quoted(spelled[name])}")
    paths = [folder / name for name in labels]
    return LabelledFiles(paths, [spelled[name] for name in labels.values()], sorted(first.values()), notes, remarks)


def _named_after_classes(layout: Layout, pictures: Sequence[str], *, held_out: bool) -> Mapping[str, list[str]]:
    """Take the classes from the file names, if there are no folders, or only splits."""
    if not layout.classes:
        return by_file_name(pictures)
    if not _are_only_splits(layout):
        return {}
    splits = sorted(layout.classes, key=partial(part_order, held_out=held_out))
    return next(filter(None, (by_file_name(layout.classes[name]) for name in splits)), {})


def _are_only_splits(layout: Layout) -> bool:
    return all(map(part_of, layout.classes)) or are_splits(list(layout.classes))


def _outside_classes(folder: Path, layout: Layout, names: Sequence[str]) -> Iterator[str]:
    """Say why these files have no class. Those in other parts of the set are as they should be."""
    for place in layout.unlabelled:
        inside = [name for name in names if name.startswith(f"{place}/")]
        yield f"{folder}: {counted(inside, 'picture', 'without a class')}"
    explained = tuple(f"{place}/" for place in (*layout.unused, *layout.unlabelled))
    above = {"", *accumulate(layout.place.split("/"), "{}/{}".format)}
    loose = [name for name in names if not name.startswith(explained) and name.rpartition("/")[0] in above]
    if pictures := [name for name in loose if name.lower().endswith(PICTURES)]:
        yield f"{folder}: {counted(pictures, 'picture', 'outside the class folders')}"
    for path in (folder / name for name in loose if not name.lower().endswith(PICTURES)):
        if path.is_symlink() and not path.exists():
            yield f"{path}: links to {path.readlink()}, which does not exist. Is a disk not mounted?"
        elif path.suffix.lower() == ".zip":
            yield f"{path}: an archive inside the folder; unpack it to use its pictures"


def _remarks(folder: Path, layout: Layout) -> Iterator[str]:
    if layout.unused:
        place = layout.place or "the other folders"
        yield f"{folder}: the classes are in {place}; not learned from: {', '.join(layout.unused)}"
    if layout.rival:
        yield f"{folder / layout.rival} is taken as one class. If its folders are the classes, give it as the source"
    used = {*layout.classes, *(place.rpartition("/")[2] for place in (*layout.unused, *layout.unlabelled))}
    _, subfolders, _ = next(os.walk(folder / layout.place), ("", [], []))
    empty = [name for name in sorted(filter(is_visible, subfolders)) if normalize("NFC", name) not in used]
    if layout.classes and empty:
        yield f"{folder / layout.place}: {counted(empty, 'folder', 'without pictures of its own')}"


def _reject_ambiguous(folder: Path, layout: Layout) -> None:
    if layout.is_ambiguous:
        raise DataError(
            f"{folder}: the classes may be {listed(list(layout.classes))}, or the folders in {layout.rival}. For the"
            f" latter, give {folder / layout.rival} as the source; for the former, rename that folder"
        )


def _note_unreadable(notes: list[str], error: OSError) -> None:
    """Skipping a folder that is only unreachable for now would look like the deletion of its pictures."""
    if error.errno in _UNREACHABLE:
        raise DataError(f"{error.filename}: {error.strerror}; check the disk or the network share") from error
    notes.append(f"{error.filename}: {error.strerror}")


def _reject_splits(folder: Path, classes: dict[str, list[str]], files: Sequence[str]) -> None:
    """Do not take splits for classes. A single `train` without annotations may be a device's only class."""
    is_annotated = any(name.lower().endswith((*ANNOTATIONS, ".txt")) for name in files)
    is_alone = len(classes) == 1 and next(iter(classes)) in TRAINING
    if are_splits(list(classes)) or (is_alone and is_annotated):
        raise DataError(
            f"{folder}: its folders are splits ({', '.join(classes)}), but hold no classes: expected a folder for each"
            f" class, as in {min(classes, key=partial(part_order, held_out=False))}/cat/1.jpg, or a table of labels."
            " Bounding boxes cannot be used"
        )


def _folder_of_pictures(table: Path) -> Path:
    """Return the table's folder, or its parent if it has no pictures, as with `annotations` next to `images`."""
    return table.parent if any(pictures_of(table.parent)) else table.parent.parent


def _choose_table(
    folder: Path, files: Sequence[str], pictures: Sequence[str], layout: Layout, *, held_out: bool
) -> LabelTable | None:
    """Return the table that defines the classes, or None if the folders do.

    Raises:
        DataError: a table contradicts the folders or another table, or the only source of labels is unusable.
    """
    classes = layout.classes
    has_classes = not _are_only_splits(layout)
    has_several = has_classes and len(classes) > 1
    names = [name for name in files if name.lower().endswith(TABLES) and EXAMPLE not in name.lower()]
    near = [name for name in files if f"{layout.place}/".startswith(name[: name.rfind("/") + 1])]
    if has_several:
        names = sorted(set(names).intersection(near))
    exports = [name for name in near if name.lower().endswith(EXPORTS)][:MAX_TABLES]
    names += [name for name in exports if is_export(folder / name)]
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
