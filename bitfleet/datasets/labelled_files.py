"""Finds the picture files of a source, and labels them from their folders or a table."""

import errno
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate, chain, islice
from pathlib import Path
from typing import Final

from bitfleet.common.number_formats import plural
from bitfleet.datasets.archive import unstated_names
from bitfleet.datasets.class_folders import (
    ANNOTATIONS,
    HELD_OUT,
    PICTURES,
    TRAINING,
    VIDEOS,
    KnownClasses,
    Layout,
    are_splits,
    by_file_name,
    files_below,
    is_picture,
    outside,
    part_of,
    part_order,
    pictures_of,
    split_column,
    visible_subfolders,
)
from bitfleet.datasets.dataset import AbsentPictures, DataError
from bitfleet.datasets.label_columns import is_one_to_one
from bitfleet.datasets.label_table import LabelTable, counted, read_label_table
from bitfleet.datasets.picture_names import PictureIndex
from bitfleet.datasets.source_layout import MAX_FILES, doubts_about, read_layout
from bitfleet.datasets.table_choice import Splits, choose_table, splits_beside, unlabelled_note
from bitfleet.protocol.classifier.class_names import class_key, composed, is_text, listed, quoted
from bitfleet.protocol.text import printable

_UNREACHABLE: Final = frozenset({errno.EHOSTDOWN, errno.EIO, errno.ENOTCONN, errno.ESTALE, errno.ETIMEDOUT})
"""How network file systems report that their server is away."""
_ZIP_REMEDY: Final = "Unpack it on the computer that made it, and give the folder, or zip it again with names in UTF-8"


@dataclass(frozen=True, slots=True)
class LabelledFiles:
    """Picture files and their class names.

    Attributes:
        paths: the files that may be pictures, in an order that depends only on their names.
        labels: the class name of each file.
        class_names: all classes sorted by name, including those with no local picture.
        notes: messages about what was skipped.
        remarks: how the source was read, where that is not obvious: other splits and spellings.
        follows_folders: whether another picture in one of these folders would simply get that folder's class.
        doubts: which reading was taken where the folders allow another, and how to choose that one.
    """

    paths: list[Path]
    labels: list[str]
    class_names: list[str]
    notes: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)
    follows_folders: bool = False
    doubts: list[str] = field(default_factory=list)


def labelled_files(source: Path, *, held_out: bool = False, known: KnownClasses = ()) -> LabelledFiles:
    """Find the labelled pictures of a source. The result is empty if the source has no labels.

    Args:
        source: a folder with class folders or a label table, or the path of a table whose pictures are in the same or a
            sibling folder. `labels.csv#species` also names the column with the classes, and
            `survey#subfolders` the level.
        held_out: use the held-out split if the pictures are split into train/ and val/ or test/.
        known: the classes of the fleet or model that the pictures are for.

    Raises:
        DataError: tables or folders contradict each other; the message says how to choose.
    """
    notes: list[str] = []
    path, column = split_column(source)
    folder = path if path.is_dir() else _folder_of_pictures(path)
    links: list[Path] = []
    below = files_below(folder, partial(_note_unreadable, notes), links.append)
    files = list(islice(below, MAX_FILES + 1))
    if len(files) > MAX_FILES:
        raise DataError(f"{folder}: more than {MAX_FILES:,} files, expected a folder with only pictures")
    pictures = list(filter(is_picture, files))
    remarks = list(_skipped_links(folder, links))
    if path != folder:
        index = PictureIndex(pictures)
        given = read_label_table(path, index, held_out=held_out, column=column)
        notes += unlabelled_note(path, pictures, [given])
        return _from_table(folder, given, splits_beside(path, folder, files, index), notes, remarks, held_out=held_out)
    layout = read_layout(source, pictures, held_out=held_out, known=known)
    try:
        choice = choose_table(folder, files, pictures, layout, held_out=held_out)
    except AbsentPictures as error:
        raise AbsentPictures("; ".join([str(error), *_misread_names(folder)])) from error
    notes += choice.notes
    remarks += choice.remarks
    _report_videos(folder, files, pictures, notes, remarks)
    if choice.table:
        return _from_table(folder, choice.table, choice.splits, notes, remarks, held_out=held_out)
    classes = by_name = _named_after_classes(layout, pictures, held_out=held_out)
    if by_name:
        remarks.append(f"{folder}: the classes are taken from the names of the files")
    else:
        _reject_ambiguous(folder, layout)
        _reject_splits(folder, layout.classes, files)
        classes = layout.classes
        remarks += () if column else _remarks(folder, layout, links)
    in_classes = set(chain.from_iterable(classes.values()))
    notes += _outside_classes(folder, layout, [name for name in pictures if name not in in_classes])
    classes = _with_readable_names(folder, classes, known, notes)
    labels = {name: label for label, names in classes.items() for name in names}
    found = _merged(folder, choice.splits.select(labels, remarks, held_out=held_out), list(classes), notes, remarks)
    follows_folders = not (by_name or choice.splits.files) and len(found.class_names) == len(classes)
    return replace(found, follows_folders=follows_folders, doubts=list(doubts_about(folder, layout)))


def _with_readable_names(
    folder: Path, classes: Mapping[str, list[str]], known: KnownClasses, notes: list[str]
) -> dict[str, list[str]]:
    """Leave out the classes whose names are in an unknown encoding. A `known` class confirms a zip file's reading."""
    unstated = unstated_names(folder)
    readable = {}
    for label, names in classes.items():
        is_unstated = not label.isascii() and any(label in part for part in unstated.intersection(names[0].split("/")))
        if not is_text(label):
            shown = os.fsencode(label).decode(errors="backslashreplace")
            cause = f"the name of the class {quoted(shown)} is not encoded in UTF-8"
            remedy = "Rename it, or mount its disk with the option utf8"
        elif is_unstated and label not in (known or ()):
            cause = f"the zip file does not state the encoding of the class name that reads as {quoted(label)}"
            remedy = _ZIP_REMEDY
        else:
            readable[label] = names
            continue
        example = printable(os.fsencode(names[0]).decode(errors="backslashreplace"))
        notes.insert(0, f"{folder}: {cause}; {plural(len(names), 'picture')} left out, such as {example}. {remedy}")
    return readable


def _skipped_links(folder: Path, links: Sequence[Path]) -> Iterator[str]:
    if links:
        names = [f"{link.relative_to(folder)} -> {link.readlink()}" for link in links]
        yield f"{folder}: {counted(names, 'link', 'not followed, so that no folder is read twice')}"


def _report_videos(
    folder: Path, files: Sequence[str], pictures: Sequence[str], notes: list[str], remarks: list[str]
) -> None:
    """Phones store videos beside photographs. In a folder without pictures, they were probably meant to be learned."""
    videos = [name for name in files if name.lower().endswith(VIDEOS)]
    if not videos:
        return
    places = {name.rpartition("/")[0] for name in pictures}
    messages = remarks if all(name.rpartition("/")[0] in places for name in videos) else notes
    advice = "To learn from a video, save its frames: ffmpeg -i clip.mp4 -vf fps=1 clip-%04d.jpg"
    messages.append(f"{folder}: {counted(videos, 'video', 'left out')}. {advice}")


def _from_table(
    folder: Path, table: LabelTable, splits: Splits, notes: list[str], remarks: list[str], *, held_out: bool
) -> LabelledFiles:
    """Skip the pictures in the folders of other splits. A class folder, like `valid`, is not one."""
    places = {(name.rpartition("/")[0], class_key(label)) for name, label in table.labels.items()}
    names = sorted(table.labels)
    if not is_one_to_one(places):
        wanted = set(outside(TRAINING if held_out else HELD_OUT, names))
        names = [name for name in names if name in wanted or _is_filed_under(name, table.labels[name])]
    labels = {name: table.labels[name] for name in names}
    remarks = [*remarks, *table.remarks]
    if others := sorted(table.labels.keys() - labels.keys()):
        remarks.append(f"{folder}: {counted(others, 'picture', 'of another split')}")
    selected = splits.select(labels, remarks, held_out=held_out)
    causes = _misread_names(folder) if table.notes else ()
    return _merged(folder, selected, table.class_names, [*table.notes, *notes, *causes], remarks)


def _misread_names(folder: Path) -> Iterator[str]:
    """Say why a table may not find its pictures."""
    if names := sorted(unstated_names(folder)):
        counted_names = counted(names, "name", "in it")
        yield f"{folder}: the zip file does not state the encoding of {counted_names}. {_ZIP_REMEDY}"


def _is_filed_under(name: str, label: str) -> bool:
    """Whether the first folder that is named like a split is the picture's class."""
    return class_key(next(filter(part_of, name.split("/")[:-1]), "")) == class_key(label)


def _merged(
    folder: Path, labels: Mapping[str, str], class_names: Sequence[str], notes: list[str], remarks: list[str]
) -> LabelledFiles:
    """Give equivalent spellings of a class the most common one."""
    counts = Counter(labels.values())
    first: dict[str, str] = {}
    spelled: dict[str, str] = {}
    for name in sorted(class_names, key=lambda name: -counts[name]):
        spelled[name] = first.setdefault(class_key(name), name)
        if spelled[name] != name:
            remarks.append(f"{folder}: {quoted(name)} is taken as another spelling of {quoted(spelled[name])}")
    paths = [folder / name for name in labels]
    return LabelledFiles(paths, [spelled[name] for name in labels.values()], sorted(first.values()), notes, remarks)


def _named_after_classes(layout: Layout, pictures: Sequence[str], *, held_out: bool) -> Mapping[str, list[str]]:
    """Take the classes from the file names, if there are no folders, or only splits."""
    if not layout.classes:
        return by_file_name(pictures)
    if layout.has_classes:
        return {}
    splits = sorted(layout.classes, key=partial(part_order, held_out=held_out))
    return next(filter(None, (by_file_name(layout.classes[name]) for name in splits)), {})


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


def _remarks(folder: Path, layout: Layout, skipped_links: Sequence[Path]) -> Iterator[str]:
    if layout.unused:
        place = layout.place or "the other folders"
        yield f"{folder}: the classes are in {place}; not learned from: {', '.join(layout.unused)}"
    if layout.rival:
        yield f"{folder / layout.rival} is taken as one class. If its folders are the classes, give it as the source"
    used = {*layout.classes, *(place.rpartition("/")[2] for place in (*layout.unused, *layout.unlabelled))}
    unused = (path for path in visible_subfolders(folder / layout.place) if composed(path.name) not in used)
    empty = [path.name for path in unused if path not in skipped_links]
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
