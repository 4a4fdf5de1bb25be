"""Decides whether a folder's classes come from a label file, and from which.

A file that names the pictures is never passed over in silence. If it may have their labels, it is used or the folder is
rejected. If it has something else, or labels another split, a message says so.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Final, NamedTuple

from bitfleet.datasets.class_folders import (
    BINARY_TABLES,
    EXPORTS,
    HELD_OUT,
    LABEL_FILES,
    LISTS,
    PICTURES,
    TABLES,
    TRAINING,
    Layout,
    by_file_name,
    outside,
    part_of,
    part_order,
)
from bitfleet.datasets.dataset import (
    AbsentPictures,
    DataError,
    EmptyTable,
    OnlyTestPictures,
    OtherContent,
    UnusableLabels,
)
from bitfleet.datasets.label_columns import (
    IN_NAMES,
    has_label_word,
    is_one_to_one,
    is_split_column,
    split_of_file,
    splits_of_rows,
)
from bitfleet.datasets.label_formats import is_label_list, read_sheet
from bitfleet.datasets.label_table import (
    LabelTable,
    columns_of,
    counted,
    picture_column,
    reject_without_parsing,
    table_of,
)
from bitfleet.datasets.picture_names import SEVERAL, Mention, PictureIndex
from bitfleet.datasets.sheet import Sheet
from bitfleet.datasets.tool_exports import is_export
from bitfleet.protocol.classifier.class_names import class_key, quoted

# --- The splits that label files give to pictures ---
# A picture that any file marks for testing is not learned.


@dataclass(frozen=True, slots=True)
class _Mark:
    split: str
    file: Path


class _Row(NamedTuple):
    """A name in a file, the picture that it means if that is here, and its split."""

    name: str
    picture: str | None
    split: str


@dataclass(slots=True)
class Splits:
    """The pictures that label files mark for training and for testing, and the files that do so."""

    files: set[Path] = field(default_factory=set)
    _training: dict[str, _Mark] = field(default_factory=dict)
    _held_out: dict[str, _Mark] = field(default_factory=dict)
    _unmatched: dict[Path, str] = field(default_factory=dict)

    def add(self, path: Path, sheet: Sheet, scope: PictureIndex, everything: PictureIndex) -> None:
        """Note a file's splits. Its names mean pictures of `scope`, unless it has none of them.

        Raises:
            UnusableLabels: it is unclear which pictures are for testing.
        """
        marked = list(_marked(path, sheet, scope, everything))
        if not any(row.picture for row in marked) and len(scope.names) < len(everything.names):
            marked = list(_marked(path, sheet, everything, everything))
        marks = {split: _Mark(split, path) for split in (*TRAINING, *HELD_OUT)}
        absent = [row.name for row in marked if not row.picture and row.split in HELD_OUT and IN_NAMES.search(row.name)]
        if absent:  # a misspelt name lets its picture be learned
            self._unmatched[path] = f"{path}: {counted(absent, 'test picture', 'not found')}"
        for _, picture, split in marked:
            if not picture:
                continue
            self.files.add(path)
            if split in TRAINING:
                self._training.setdefault(picture, marks[split])
            else:
                earlier = self._held_out.get(picture, marks[split])
                self._held_out[picture] = min(earlier, marks[split], key=lambda mark: HELD_OUT.index(mark.split))

    def select(self, labels: Mapping[str, str], remarks: list[str], *, held_out: bool) -> Mapping[str, str]:
        """Keep the pictures of the wanted split, and say so in `remarks`. Raises DataError if none is left."""
        tested = {name: mark for name, mark in self._held_out.items() if name in labels}
        remarks += [remark for file, remark in self._unmatched.items() if file in self.files]
        if not held_out:
            return self._without(tested, labels, remarks)
        if not tested:
            return labels
        split = min({mark.split for mark in tested.values()}, key=HELD_OUT.index)
        chosen = {name: label for name, label in labels.items() if name in tested and tested[name].split == split}
        if len(chosen) < len(labels):
            remarks.append(f"{tested[next(iter(chosen))].file}: only its split {split!r} is used for testing")
        return chosen

    def _without(self, tested: Mapping[str, _Mark], labels: Mapping[str, str], remarks: list[str]) -> dict[str, str]:
        kept = {name: label for name, label in labels.items() if name not in tested}
        for file in dict.fromkeys(mark.file for mark in tested.values()):
            names = [name for name, mark in tested.items() if mark.file == file]
            if not kept:
                raise OnlyTestPictures(f"{file}: all labelled pictures are for testing, expected some to learn from")
            remarks.append(f"{file}: {counted(names, 'picture', 'for testing, not learned')}")
        if twice := [name for name in tested if name in self._training]:
            remarks.append(f"{self._training[twice[0]].file}: {counted(twice, 'picture', 'also marked for testing')}")
        listing = next((self._training[name].file for name in kept if name in self._training), None)
        if listing and (unlisted := [name for name in kept if name not in self._training]):
            remarks.append(f"{listing}: {counted(unlisted, 'picture', 'in no split, learned too')}")
        return kept


def _marked(path: Path, sheet: Sheet, scope: PictureIndex, everything: PictureIndex) -> Iterator[_Row]:
    """Yield each name that the file gives a split."""
    of_file = split_of_file(path)
    headers, columns = columns_of(sheet)
    dividing = [number for number, cells in enumerate(columns) if is_split_column(headers[number], cells)]
    if not (of_file or dividing):
        return
    named, found = _pictures_of_rows(path, headers, columns, scope)
    cells = columns[named] if found else ()
    dividing = [number for number in dividing if found and number != named]
    readings = [splits_of_rows(path, sheet, headers[number], columns[number]) for number in dividing]
    if of_file in HELD_OUT or not dividing:
        readings.append([of_file] * len(cells))
    for splits in readings:
        places = (sheet.locate(path, row) if found[row] == SEVERAL else "" for row in range(len(cells)))
        yield from _resolved(zip(places, cells, found, splits, strict=True), everything)
    if of_file:
        singles = list(sheet.singles.values())
        if not any(scope.find(singles)):  # as in `cat/7 cat`, where no suffix shows the end of the name
            singles = [single.partition(" ")[0] for single in singles]
        places = (f"{path}, line {line}" for line in sheet.singles)
        yield from _resolved(
            zip(places, singles, scope.find(singles), [of_file] * len(singles), strict=True), everything
        )


def _pictures_of_rows(
    path: Path, headers: list[str], columns: list[Sequence[str]], scope: PictureIndex
) -> tuple[int, list[str | None]]:
    """Return the column that names pictures, and the picture of each row. There are none if no column does."""
    if columns:
        with suppress(AbsentPictures):
            return picture_column(path, headers, columns, scope)
    return 0, []


def _resolved(rows: Iterable[tuple[str, str, str | None, str | None]], everything: PictureIndex) -> Iterator[_Row]:
    """A row's whole path counts before a similar one in the folder of its split."""
    present = set(everything.names)
    for place, cell, found, split in rows:
        picture = cell if cell in present else found
        if picture == SEVERAL and split in HELD_OUT:
            raise UnusableLabels(f"{place}: several pictures are called {quoted(cell)}: add the folder to its name")
        if split and (picture or split in HELD_OUT):
            yield _Row(cell, picture, split)


# --- The choice ---

MAX_TABLES: Final = 1000
"""Enough for a table in the folder of each class."""
EXAMPLE: Final = "submission"
"""Marks a competition's sample submission, which gives every picture the same class."""
_METADATA: Final = "metadata"
"""Hugging Face's name for a file whose labels replace those of the folders."""
_TRAINING_TABLES: Final = tuple(part + suffix for part in TRAINING for suffix in TABLES)
_TESTS: Final = ("test", "testing")


class _UnclearSplit(UnusableLabels):
    """A file marks pictures for testing, but it is unclear which."""


@dataclass(slots=True)
class Choice:
    """The table that defines the classes, or None if the folders do, and messages as in `LabelledFiles`.

    Attributes:
        splits: what all label files say about training and testing.
    """

    table: LabelTable | None = None
    notes: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)
    splits: Splits = field(default_factory=Splits)


@dataclass(slots=True)
class _Readings:
    """The files of a folder that concern its pictures, by name.

    Attributes:
        tables: those with usable labels.
        unusable: those that name the pictures, and may have their labels.
        others: those that have something else, or name only pictures that are not here.
        unrelated: tables in which no picture's name was found.
    """

    tables: dict[str, LabelTable] = field(default_factory=dict)
    unusable: dict[str, DataError] = field(default_factory=dict)
    others: dict[str, DataError] = field(default_factory=dict)
    unrelated: dict[str, DataError] = field(default_factory=dict)
    splits: Splits = field(default_factory=Splits)


def choose_table(
    folder: Path, files: Sequence[str], pictures: Sequence[str], layout: Layout, *, held_out: bool
) -> Choice:
    """Raise DataError, but never NoLabels, if a label file is unusable, or contradicts the folders or another one."""
    choice = Choice()
    index = PictureIndex(pictures)
    read = _read(folder, _candidates(folder, files, index, choice), index, layout, held_out=held_out)
    choice.splits = read.splits
    order = partial(part_order, held_out=held_out)
    first = min(map(order, [*read.tables, *read.unusable]), default=0)
    if len(layout.classes) > 1 and layout.has_classes and part_of(layout.place):
        first = min(first, order(""))  # the folders of the wanted split come before another split's table
    wanted = {name: table for name, table in read.tables.items() if order(name) == first}
    wanted = {name: table for name, table in wanted.items() if table.says_label} or wanted
    for name, error in read.unusable.items():
        if order(name) == first and not _is_converted(name, list(wanted)):
            raise UnusableLabels(f"{error}. {_way_around(folder, name, list(wanted))}") from error
    if wanted:
        _weigh(folder, wanted, layout, choice, list(read.tables.values()))
    else:
        _require_other_classes(folder, read, pictures, layout)
    _report_unused(folder, read, list(wanted), choice, held_out=held_out)
    if choice.table is not None:
        name = next(iter(wanted))
        if not held_out:
            _require_training_table(read, name)
        scope = _scope(index, "", part_of(name))
        choice.notes += unlabelled_note(folder / name, scope.names, list(read.tables.values()))
    return choice


def splits_beside(table: Path, folder: Path, files: Sequence[str], pictures: PictureIndex) -> Splits:
    """Read the splits for a label file that was given as the source. One that is named after a test split has none."""
    if split_of_file(table) in HELD_OUT:
        return Splits()
    names = _candidates(folder, files, pictures, Choice())
    beside = [name for name in names if (folder / name).parent == table.parent]
    return _read(folder, beside, pictures, Layout(), held_out=False).splits


def unlabelled_note(path: Path, pictures: Sequence[str], tables: Sequence[LabelTable]) -> list[str]:
    mentioned = {name for table in tables for name in table.mentioned}
    names = [name for name in pictures if name not in mentioned]
    return [f"{path}: {counted(names, 'picture', 'without a class')}"] if names else []


def _candidates(folder: Path, files: Sequence[str], pictures: PictureIndex, choice: Choice) -> list[str]:
    names = []
    sidecars = []
    for name in files:
        if not name.lower().endswith(LABEL_FILES):
            continue
        if EXAMPLE in name.rpartition("/")[2].lower():
            choice.remarks.append(f"{folder / name} is not used: a competition's submission has no true labels")
        elif pictures.has_sidecar(name):
            sidecars.append(name)
        else:
            names.append(name)
    if len(sidecars) > 1:
        choice.remarks.append(f"{folder}: {counted(sidecars, 'file', 'about single pictures, which are not read')}")
        sidecars = []
    names = sorted([*names, *sidecars], key=lambda name: (not has_label_word(Path(name).stem), name.count("/")))
    if unread := names[MAX_TABLES:]:
        choice.notes.append(f"{folder}: {counted(unread, 'file', 'too many to search for labels')}")
    return [name for name in names[:MAX_TABLES] if (folder / name).is_file()]  # opening a pipe would block


def _read(folder: Path, names: Sequence[str], pictures: PictureIndex, layout: Layout, *, held_out: bool) -> _Readings:
    read = _Readings()
    scope_of = cache(partial(_scope, pictures))
    for name in names:
        path = folder / name
        mention = pictures.mention_in(path)
        scope = scope_of(name.rpartition("/")[0], part_of(name))
        is_table = name.lower().endswith(TABLES)
        try:
            sheet = _read_with_splits(path, mention, scope, pictures, read.splits)
            table = table_of(path, sheet, scope, held_out=held_out)
        except _UnclearSplit:
            raise
        except DataError as error:
            if _may_have_labels(path, mention, error):
                read.unusable[name] = error
            elif mention is not Mention.NONE or _is_suspect(name, error):
                read.others[name] = error
            elif is_table or _is_called_labels(path):
                read.unrelated[name] = error
            continue
        # A few numbers, as in a list of classes, may match the names of pictures by chance.
        is_meant = mention is Mention.PRESENT or (is_table and (table.says_label or not layout.has_classes))
        if is_meant or 2 * len(table.mentioned) > len(scope.names):
            read.tables[name] = table
    return read


def _read_with_splits(
    path: Path, mention: Mention, scope: PictureIndex, everything: PictureIndex, splits: Splits
) -> Sheet:
    """Read a file, and add its splits. Raises _UnclearSplit if it may mark pictures for testing, or else DataError."""
    reject_without_parsing(path, mention, everything)
    is_of_tests = split_of_file(path) in HELD_OUT and mention is Mention.PRESENT
    is_of_tests = is_of_tests and not any(part_of(name.rpartition("/")[0]) in HELD_OUT for name in scope.names)
    advice = f"To learn without {path.name}, move it out of the folder"
    try:
        sheet = read_sheet(path, scope)
        splits.add(path, sheet, scope, everything)
    except DataError as error:
        if is_of_tests and not isinstance(error, OtherContent) and not _has_table_beside(path):
            raise _UnclearSplit(f"{error}. {advice}") from error
        raise
    if is_of_tests and path not in splits.files:
        raise _UnclearSplit(f"{path}: expected the name of a test picture in each row. {advice}")
    return sheet


def _has_table_beside(path: Path) -> bool:
    return not path.name.lower().endswith(TABLES) and any(path.with_suffix(suffix).is_file() for suffix in TABLES[:2])


def _scope(pictures: PictureIndex, place: str, part: str | None) -> PictureIndex:
    """Return the pictures that a table can mean: those of its own folder and split, if there are any."""
    names: Sequence[str] = [name for name in pictures.names if name.startswith(f"{place}/")]
    if not any(name.lower().endswith(PICTURES) for name in names):
        names = pictures.names
    if part in TRAINING:
        names = outside(HELD_OUT, names)
    elif part is not None:
        rivals = [other for other in HELD_OUT if (other in _TESTS) != (part in _TESTS)]
        names = outside([*TRAINING, *rivals], names)
    return PictureIndex(names)


def _may_have_labels(path: Path, mention: Mention, error: DataError) -> bool:
    if isinstance(error, OtherContent):
        return False
    if path.suffix.lower() in LISTS:
        return isinstance(error, UnusableLabels) or (mention is Mention.PRESENT and has_label_word(path.stem))
    if path.suffix.lower() == ".parquet":  # its compression hides the names
        return True
    return mention is Mention.PRESENT or isinstance(error, UnusableLabels)


def _is_suspect(name: str, error: DataError) -> bool:
    """Whether a file deserves a warning, although no picture's name was found in it."""
    return isinstance(error, EmptyTable) or name.lower().endswith((*BINARY_TABLES, *_TRAINING_TABLES))


def _is_called_labels(path: Path) -> bool:
    return path.suffix.lower() in EXPORTS and (has_label_word(path.stem) or path.stem == _METADATA)


def _is_converted(name: str, usable: Sequence[str]) -> bool:
    """Whether it has been saved in a format that is read, as the message about it advises."""
    stems = {other.rpartition(".")[0] for other in usable}
    return not name.lower().endswith(TABLES) and name.rpartition(".")[0] in stems


def _way_around(folder: Path, name: str, usable: Sequence[str]) -> str:
    if usable:
        return f"To learn without {name}, give {folder / usable[0]} as the source"
    return f"To learn without {name}, move it out of the folder"


def _weigh(
    folder: Path, tables: dict[str, LabelTable], layout: Layout, choice: Choice, of_all_splits: Sequence[LabelTable]
) -> None:
    """Choose between the tables of one split and the class folders."""
    name = next(iter(tables))
    class_of = {picture: label for label, inside in layout.classes.items() for picture in inside}
    pairs = [
        {(class_of[picture], label) for picture, label in each.labels.items() if picture in class_of}
        for each in tables.values()
    ]
    is_of_sites = any(each.is_of_sites for each in tables.values())
    has_several = layout.has_classes and len(layout.classes) > 1
    if layout.has_classes and not is_of_sites and all(map(is_one_to_one, pairs)):
        if not any(pairs) and part_of(name) and set(tables[name].class_names) <= set(layout.classes):
            choice.table = _joined(folder, tables)  # only the other split has class folders
        elif not all(pairs) or any(class_key(one) != class_key(other) for each in pairs for one, other in each):
            labelled = {picture for each in of_all_splits for picture in each.mentioned}
            messages = choice.remarks if labelled.issuperset(class_of) else choice.notes  # a few may agree by chance
            messages.append(
                f"{folder}: its folders name the classes; for the labels in {name}, give that file as the source"
            )
        return
    if has_several and not (is_of_sites or (Path(name).stem == _METADATA and tables[name].says_label)):
        name = next(name for name, each in zip(tables, pairs, strict=True) if not is_one_to_one(each))
        raise UnusableLabels(
            f"{folder}: its folders do not match the classes in {name}: give {folder / name} as the source, or move it"
            " elsewhere"
        )
    choice.table = _joined(folder, tables)
    if has_several:
        choice.remarks.append(f"{folder}: the classes are taken from {name}, not from the folders")


def _joined(folder: Path, tables: dict[str, LabelTable]) -> LabelTable:
    """Join the tables of different folders or sites. Raises UnusableLabels if others differ."""
    first = next(iter(tables))
    if all(each.labels == tables[first].labels for each in tables.values()):
        return tables[first]
    parts = list(tables.values())
    labels = {picture: label for each in parts for picture, label in each.labels.items()}
    are_apart = len({Path(name).parent for name in tables}) == len(parts) or all(each.is_of_sites for each in parts)
    if not (are_apart and all(each.labels.items() <= labels.items() for each in parts)):
        other = next(name for name in tables if tables[name].labels != tables[first].labels)
        raise UnusableLabels(
            f"{folder}: {first} and {other} may both have the classes: give one as the source, such as {folder / first}"
        )
    return replace(
        tables[first],
        labels=labels,
        class_names=sorted({name for each in parts for name in each.class_names}),
        notes=[note for each in parts for note in each.notes],
        remarks=[remark for each in parts for remark in each.remarks],
    )


def _require_training_table(read: _Readings, chosen: str) -> None:
    """Do not learn from another table because the training table is faulty. A list of that split's names is fine."""
    for name, error in read.others.items():
        is_passed_over = name.lower().endswith(TABLES) and part_of(name) in TRAINING and part_of(chosen) not in TRAINING
        if is_passed_over and (part_of(chosen) in HELD_OUT or not isinstance(error, OtherContent)):
            raise error


def _require_other_classes(folder: Path, read: _Readings, pictures: Sequence[str], layout: Layout) -> None:
    """Raise the error of a file that was probably meant to have the labels, since the folders have none."""
    for name, error in (read.others | read.unrelated).items():
        is_table = name.lower().endswith(TABLES) or is_export(folder / name)
        if layout.has_classes:
            is_needed = is_table and len(layout.classes) == 1 and has_label_word(name)
        else:
            could_label = is_table or (bool(pictures) and not name.lower().endswith(LISTS))
            could_label |= isinstance(error, AbsentPictures) and is_label_list(folder / name)
            is_needed = could_label and not by_file_name(pictures)
        if is_needed:
            raise error


def _report_unused(folder: Path, read: _Readings, wanted: Sequence[str], choice: Choice, *, held_out: bool) -> None:
    for name, error in (read.unusable | read.others).items():
        only_divides = folder / name in read.splits.files and isinstance(error, OtherContent | EmptyTable)
        if not only_divides and (note := f"not used: {error}") not in choice.notes:
            choice.notes.append(note)
    if read.unrelated:
        choice.remarks.append(f"{folder}: {counted(list(read.unrelated), 'file', 'without labels of its pictures')}")
    for name in read.tables:
        if name in wanted:
            continue
        part = part_of(name)
        if part is None or part in map(part_of, wanted):
            choice.notes.append(f"not used: {folder / name}: for its labels, give it as the source")
        elif held_out and part in HELD_OUT:
            choice.notes.append(f"not used: {folder / name}: to test on the split {part!r}, give it as the source")
        elif held_out or choice.table or part not in HELD_OUT:  # otherwise `Splits.select` names it
            choice.remarks.append(f"{folder / name} labels another split, {part!r}")
