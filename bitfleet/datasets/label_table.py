"""Tables that name pictures and their classes, such as `labels.csv`."""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Final

from bitfleet.common.number_formats import plural
from bitfleet.datasets.class_folders import PICTURES, TABLES, is_unlabelled, part_order
from bitfleet.datasets.dataset import AbsentPictures, DataError, EmptyTable, OtherContent, UnusableLabels
from bitfleet.datasets.label_columns import (
    IN_NAMES,
    LABEL_WORDS,
    PICTURE_WORDS,
    Columns,
    answer_column,
    are_numbers,
    has_label_word,
    is_split_column,
    label_column,
    named_column,
    one_hot_classes,
    split_of_file,
    splits_of_rows,
    words_of,
)
from bitfleet.datasets.label_formats import EXPECTED_ROWS, is_label_list, read_label_text, read_sheet
from bitfleet.datasets.picture_names import SEVERAL, Mention, PictureIndex
from bitfleet.datasets.sheet import Sheet, numbered_lines
from bitfleet.datasets.tool_exports import is_bookkeeping, is_of_label_studio, labels_in, uploaded_name
from bitfleet.protocol.classifier.class_names import class_key, composed, is_text, quoted

# --- Lists that give names to numeric labels, such as `classes.txt` ---

_LIST_NAME: Final = re.compile(
    r"((class|label|category)[-_ ]?(names?|list|map)?|classes|labels|categories|names|synsets|obj)\.(txt|names)"
    r"|(class[-_ ]?names|classes|label[-_ ]?(names|map))\.[ct]sv",
    re.IGNORECASE,
)
_NUMBER_FIRST: Final = re.compile(r"""["']?(?P<number>\d{1,9})["']?(\s*[,;:=|)]|\.?\s)\s*(?P<name>.+)""")
_NUMBER_LAST: Final = re.compile(r"""(?P<name>.+?)(\s*[,;:=|]|\s)\s*["']?(?P<number>\d{1,9})["']?""")
_HEADINGS: Final = LABEL_WORDS | {"id", "index", "name", "names", "number"}
_MAX_LIST_BYTES: Final = 1 << 21
"""ImageNet's 21,000 classes take less. A larger file with such a name lists pictures."""


@dataclass(frozen=True, slots=True)
class _ClassList:
    """The names in a file, by their numbers. If it has none, `is_numbered` is False and they count from 0."""

    path: Path
    names: Mapping[int, str]
    is_numbered: bool


def _class_list_beside(table: Path, read_text: Callable[[Path], str]) -> _ClassList | None:
    """Find the list of classes in a label file's folder. Raises DataError if it is unclear, or if two differ."""
    paths = sorted(path for path in table.parent.iterdir() if _LIST_NAME.fullmatch(path.name) and path != table)
    texts = {path: read_text(path) for path in paths if path.is_file() and path.stat().st_size <= _MAX_LIST_BYTES}
    lists = [found for path, text in texts.items() if (found := _parse_class_list(path, text))]
    for other in lists[1:]:
        if list(other.names.values()) != list(lists[0].names.values()):
            raise UnusableLabels(f"{lists[0].path} and {other.path.name} name the classes differently: remove one")
    return max(lists, key=lambda each: each.is_numbered, default=None)


def _names_of_numbers(classes: _ClassList, used: Collection[int], others: Callable[[], set[int]]) -> Mapping[int, str]:
    """Decide whether the `used` numbers count from 0 or 1. `others` returns those of the set's other splits.

    Raises:
        UnusableLabels: both are possible.
    """
    if classes.is_numbered or 0 in used:
        return classes.names
    last = len(classes.names)
    if last not in used:
        used = {*used, *others()}
    if 0 in used:
        return classes.names
    if last in used:
        return {number + 1: name for number, name in classes.names.items()}
    first = classes.names[0]
    raise UnusableLabels(
        f"{classes.path}, line 1: {quoted(first)} may be class 0 or 1, since no picture has the label 0 or {last}."
        f" Begin each line with its number, as in '0 {first}' or '1 {first}'"
    )


def _parse_class_list(path: Path, text: str) -> _ClassList | None:
    """Return None for a file that lists pictures."""
    lines = dict(numbered_lines(text))
    if not lines:
        raise UnusableLabels(f"{path} is empty: expected the name of a class on each line")
    if any(suffix in text.lower() for suffix in PICTURES):
        return None
    first, heading = next(iter(lines.items()))
    if len(lines) == 1:
        return _ClassList(path, dict(enumerate(map(_unquoted, re.split("[,;\t]", heading)))), is_numbered=False)
    words = words_of(heading)
    if words and words <= _HEADINGS and not re.search(r"\d", heading) and not words <= words_of(lines[max(lines)]):
        del lines[first]
    for pattern in (_NUMBER_FIRST, _NUMBER_LAST):
        if names := _numbered(path, lines, pattern):
            return _ClassList(path, names, is_numbered=True)
    return _ClassList(path, dict(enumerate(map(_unquoted, lines.values()))), is_numbered=False)


def _numbered(path: Path, lines: Mapping[int, str], pattern: re.Pattern[str]) -> dict[int, str]:
    """Return nothing if the numbers are part of the names, as in `1 euro` and `2 euro`, or `Boeing 737`."""
    matches = {line: found for line, text in lines.items() if (found := pattern.fullmatch(text))}
    numbers = [int(found["number"]) for found in matches.values()]
    names = [_unquoted(found["name"]) for found in matches.values()]
    if 2 * len(matches) <= len(lines) or min(numbers) > 1:
        return {}
    is_counting = sorted(numbers) == list(range(min(numbers), min(numbers) + len(numbers)))
    if len(set(names)) == 1 < len(names) or (len(set(names)) < len(names) and not is_counting):
        return {}
    numbered: dict[int, str] = {}
    for line, text in lines.items():
        found = matches.get(line)
        if found is None or int(found["number"]) in numbered:
            raise UnusableLabels(f"{path}, line {line}: {quoted(text)}, expected a name and a number of its own")
        numbered[int(found["number"])] = _unquoted(found["name"])
    return dict(sorted(numbered.items()))


def _unquoted(name: str) -> str:
    name = name.strip()
    return name[1:-1] if len(name) > 2 and name[0] == name[-1] and name[0] in "\"'" else name


# --- Tables ---

_SAMPLE_NAMES: Final = 20
_PICTURE_COLUMNS: Final = 16
"""How many columns are searched for picture names if the header does not help."""
_INDEX: Final = re.compile(r"[0-9]{1,9}")
_NAMED: Final = 3
"""How many examples a message lists."""
_LONG_TABLE_BYTES: Final = 1 << 20
"""A shorter table is parsed in under a second, and its error can then show a row."""


@dataclass(frozen=True, slots=True)
class LabelTable:
    """The labels that a table gives to the pictures next to it.

    Attributes:
        labels: the class of each picture that was found.
        class_names: all classes sorted by name, including those with no local picture.
        notes: a message for each kind of mismatch.
        says_label: whether the name of the table or column confirms that these are labels.
        remarks: messages about rows that are skipped on purpose.
        mentioned: all pictures that it labels, including those of other splits and with several classes.
        is_of_sites: whether it has a camera trap's labels, so that the folders are not classes.
    """

    labels: dict[str, str]
    class_names: list[str]
    notes: list[str]
    says_label: bool
    remarks: Sequence[str] = ()
    mentioned: frozenset[str] = frozenset()
    is_of_sites: bool = False


def read_label_table(path: Path, pictures: PictureIndex, *, held_out: bool = False, column: str = "") -> LabelTable:
    """Read the classes of pictures from a table, with or without a header.

    If a column splits the set, for example into `train` and `test`, `held_out` selects the split. `column` names the
    one with the classes.

    Raises:
        DataError: the file is unreadable, names no local picture, or has no clear class column.
    """
    if _is_long(path):
        reject_without_parsing(path, pictures.mention_in(path), pictures)
    return table_of(path, read_sheet(path, pictures), pictures, held_out=held_out, column=column)


def reject_without_parsing(path: Path, mention: Mention, pictures: PictureIndex) -> None:
    """Raise AbsentPictures if parsing what may be a million lines would only confirm that no picture is here."""
    if mention is not Mention.ABSENT or not all(map(str.isascii, pictures.names)):  # a code page may hide other names
        return
    is_long_table = path.name.lower().endswith(TABLES) and _is_long(path)
    # A table may also name its pictures in a column of ids, without their suffixes.
    if is_label_list(path) or (is_long_table and pictures.has_distinctive_names):
        raise AbsentPictures(f"{path}: expected names of pictures that are in its folder, but none of them is")


def _is_long(path: Path) -> bool:
    return path.is_file() and path.stat().st_size > _LONG_TABLE_BYTES


def table_of(path: Path, sheet: Sheet, pictures: PictureIndex, *, held_out: bool, column: str = "") -> LabelTable:
    _require_rows(path, sheet, pictures)
    headers, columns = columns_of(sheet)
    named, found = picture_column(path, headers, columns, pictures)
    others = _other_columns(headers, columns, named, found)
    other_parts = set[int]()
    for number, cells in list(others.items()):
        if (not column or headers[number] != column) and is_split_column(headers[number], cells):
            splits = splits_of_rows(path, sheet, headers[number], others.pop(number))
            other_parts = other_parts or _rows_of_others(splits, held_out=held_out)
    heading, labels = _labels(path, headers, others, column)
    tidied = cache(lambda names: tuple(filter(None, map(_class_name, names))))
    class_names: Sequence[Sequence[str]] = [tidied(tuple(names)) for names in labels]
    remarks = list(sheet.remarks)
    if heading is not None and (not column or not heading or has_label_word(heading)):
        class_names = _with_names(path, sheet, class_names, pictures, remarks)
    classes, notes = _matched(path, columns[named], found, class_names)
    mentioned = frozenset(picture for picture, names in zip(found, class_names, strict=True) if picture and names)
    all_names = sorted({name for names in class_names for name in names})
    remarks += _combinations(path, all_names)
    if heading and len(others) > 1:
        remarks.append(f"{path}: the labels are taken from its column {quoted(heading)}")
    if skipped := [name for row in sorted(other_parts) if classes.pop(name := found[row] or "", None)]:
        remarks.append(f"{path}: {counted(skipped, 'picture', 'of another split')}")
    if long := [name for name, row in zip(columns[named], sheet.rows, strict=True) if len(row) > len(sheet.header) > 0]:
        remarks.append(f"{path}: {counted(long, 'row', 'with cells beyond the header, which are ignored')}")
    if not classes:
        raise UnusableLabels("; ".join([f"{path}: it gives no picture here a class", *notes, *remarks]))
    says_label = heading is None or has_label_word(heading) or has_label_word(path.stem) or is_of_label_studio(headers)
    return LabelTable(classes, all_names, notes, says_label, remarks, mentioned, sheet.is_of_sites and says_label)


def _require_rows(path: Path, sheet: Sheet, pictures: PictureIndex) -> None:
    if sheet.singles and not sheet.header and not sheet.rows:
        is_list = any(pictures.find(list(islice(sheet.singles.values(), _SAMPLE_NAMES))))
        kind = OtherContent if is_list else DataError
        raise kind(f"{path} has only one column: {EXPECTED_ROWS}")
    if not sheet.rows:
        what = "has only a header, or an empty column" if sheet.header else "is empty"
        raise EmptyTable(f"{path} {what}: {EXPECTED_ROWS}")


def columns_of(sheet: Sheet) -> tuple[list[str], list[Sequence[str]]]:
    """Return a heading for each column, which may be empty, and the columns."""
    width = max(map(len, sheet.rows), default=0)
    columns: list[Sequence[str]] = [[row[at] if at < len(row) else "" for row in sheet.rows] for at in range(width)]
    return [*sheet.header, *[""] * (width - len(sheet.header))], columns


def _with_names(
    path: Path, sheet: Sheet, labels: Sequence[Sequence[str]], pictures: PictureIndex, remarks: list[str]
) -> Sequence[Sequence[str]]:
    """Replace numeric labels with the names in a list of classes. Raises DataError if one has no name."""
    counts = Counter(label for row in labels for label in row)
    numbers = {label: int(label) for label in counts if _INDEX.fullmatch(label)}
    if 2 * sum(map(counts.__getitem__, numbers)) <= counts.total():
        return labels

    def place_of(label: str) -> str:
        row = next(row for row, names in enumerate(labels) if label in names)
        return f"{sheet.locate(path, row)}: the label {quoted(label)}"

    classes = _class_list_beside(path, partial(read_label_text, pictures=pictures))
    if classes is None:
        odd = [label for label, count in counts.items() if count == 1 and label not in numbers]
        remarks += [f"{place_of(label)} is not a number like the others, and becomes a class" for label in odd[:_NAMED]]
        return labels
    if not classes.is_numbered and counts.keys() <= set(classes.names.values()):
        return labels
    names = _names_of_numbers(classes, set(numbers.values()), partial(_numbers_of_other_splits, path, pictures))
    named = {name: name for name in names.values()}
    named |= {label: _class_name(names[number]) for label, number in numbers.items() if number in names}
    for label in counts:
        if label not in named:
            span = f"{min(names)} to {max(names)}"
            raise UnusableLabels(f"{place_of(label)} is not in {classes.path.name}, which names the classes {span}")
    remarks.append(f"{classes.path} names the classes, from {min(names)} for {quoted(names[min(names)])}")
    renamed = cache(lambda row: tuple(filter(None, map(named.__getitem__, row))))
    return list(map(renamed, labels))


def _numbers_of_other_splits(path: Path, pictures: PictureIndex) -> set[int]:
    numbers = set[int]()
    for other in path.parent.iterdir():
        if other != path and other.suffix == path.suffix and split_of_file(other) and other.is_file():
            with suppress(DataError):
                headers, columns = columns_of(read_sheet(other, pictures))
                cells = columns[label_column(other, headers, dict(enumerate(columns[1:], 1)))] if columns[1:] else ()
                numbers.update(map(int, filter(_INDEX.fullmatch, set(cells))))
    return numbers


def _labels(path: Path, headers: Sequence[str], others: Columns, column: str) -> tuple[str | None, list[list[str]]]:
    """Return the heading of the class column, or None if each class has a column, and the labels of each row."""
    if not others:
        kind = UnusableLabels if any(map(has_label_word, headers)) else OtherContent
        raise kind(f"{path}: expected a column with classes beside the names of pictures")
    if column:
        chosen = named_column(path, headers, others, column)
    elif is_of_label_studio(headers):
        chosen = answer_column(path, headers, others)
    elif marked := one_hot_classes(headers, others):
        return None, marked
    else:
        chosen = label_column(path, headers, others)
    return headers[chosen], labels_in(path, others[chosen])


def _combinations(path: Path, names: Sequence[str]) -> Iterator[str]:
    known = set(names)
    combined = [name for name in names if len(parts := re.split(r" *[,;|] *| ", name)) > 1 and known.issuperset(parts)]
    if combined:
        yield f"{path}: {quoted(combined[0])} looks like several labels, but each combination is learned as one class"


def _other_columns(
    headers: Sequence[str], columns: Sequence[Sequence[str]], named: int, found: Sequence[str | None]
) -> dict[int, Sequence[str]]:
    """Return the columns that may have the classes. Rows of totals or units are blanked."""
    names = columns[named]
    are_words = any(picture and not IN_NAMES.search(name) for name, picture in zip(names, found, strict=True))
    strays = {row for row, name in enumerate(names) if not (name and (are_words or IN_NAMES.search(name)))}
    is_studio = is_of_label_studio(headers)
    others: dict[int, Sequence[str]] = {}
    for number, column in enumerate(columns):
        cells = ["" if row in strays else cell for row, cell in enumerate(column)] if strays else column
        if number != named and any(cells) and not (is_studio and is_bookkeeping(headers[number])):
            others[number] = cells
    return {number: column for number, column in others.items() if headers[number]} or others  # not row numbers


def picture_column(
    path: Path, headers: Sequence[str], columns: Sequence[Sequence[str]], pictures: PictureIndex
) -> tuple[int, list[str | None]]:
    """The column that names the most pictures, and the picture of each row. File names come before bare numbers.

    Raises:
        DataError: there is none, or numbers match the pictures, but the table's file names say otherwise.
    """
    words = dict(enumerate(map(words_of, headers[: len(columns)])))
    named = [number for number in words if words[number] & PICTURE_WORDS and not words[number] & LABEL_WORDS]
    named.sort(key=lambda number: words[number] == {"id"})  # it may only number the rows
    files = [number for number, column in enumerate(columns) if _are_file_names(column)]
    # The values 1 and 2 in a column such as "epoch" do not refer to 1.png and 2.png.
    others = [number for number, column in enumerate(columns) if not (headers[number] and are_numbers(column))]
    choices = [[number for number in named if number in files], named, others[:_PICTURE_COLUMNS]]
    find = cache(lambda number: _find(columns[number], columns, pictures))
    for candidates in [files] if is_of_label_studio(headers) else choices:
        found = {number: find(number) for number in candidates}
        best = max(found, key=lambda number: len({*found[number]} - {None, SEVERAL}), default=0)
        if not any(found.get(best, ())):
            continue
        local = [number for number in files if "://" not in columns[number][0]]  # downloads are named by their id
        if local and are_numbers(columns[best]) and pictures.find(columns[local[0]]) != found[best]:
            raise UnusableLabels(
                f"{path}: the pictures may be named by the numbers in column {headers[best] or best + 1}, or by column"
                f" {headers[local[0]] or local[0] + 1}, as in {columns[local[0]][0]}: remove the wrong column"
            )
        return best, found[best]
    if any(SEVERAL in find(number) for number in files):
        raise UnusableLabels(f"{path}: several folders have pictures with its names: add a column with the folder")
    first = ", ".join(column[0] for column in columns)[:200]
    raise AbsentPictures(f"{path}: expected names of pictures that are in its folder; its first row: {first}")


def _find(names: Sequence[str], columns: Sequence[Sequence[str]], pictures: PictureIndex) -> list[str | None]:
    """If several folders have pictures with these names, another column may have the folder."""
    found = pictures.find(names)
    if SEVERAL not in found or any("/" in name for name in names) or not _are_file_names(names):
        return found
    joined = (pictures.find(list(map("{}/{}".format, folders, names))) for folders in columns[:_PICTURE_COLUMNS])
    return max([found, *joined], key=lambda each: sum(map(bool, each)))


def _are_file_names(column: Sequence[str]) -> bool:
    some = column[:_SAMPLE_NAMES]
    return 2 * sum(uploaded_name(cell).lower().endswith(PICTURES) for cell in some) > len(some)


def _rows_of_others(splits: Sequence[str | None], *, held_out: bool) -> set[int]:
    """Return the rows that are not in the wanted split."""
    wanted = min(set(splits), key=lambda split: part_order(split or "", held_out=held_out))
    return {row for row, split in enumerate(splits) if split != wanted}


def _class_name(label: str) -> str:
    """Remove what programs add to integers, as in `7.0` and `7.0e+00`. Error values, like `#N/A`, are no class."""
    label = re.sub(r"[\0\t\n\r]+", " ", composed(label)).strip()
    if not is_text(label):  # JSON can escape half of a character
        return ""
    if re.fullmatch(r"#(N/A|NV|[A-ZÄÖÜ0-9/¡¿]+[!?])|Err:\d+|NaN|NULL|<NA>|\\N", label) or is_unlabelled(label):
        return ""
    if re.fullmatch(r"\d(\.\d+)?[eE]\+0\d", label) and float(label).is_integer():
        return str(int(float(label)))
    return re.sub(r"^(\d+)\.0+$", r"\1", label)


def _matched(
    path: Path, cells: Sequence[str], found: Sequence[str | None], labels: Sequence[Sequence[str]]
) -> tuple[dict[str, str], list[str]]:
    """Return the class of each labelled picture, and a message for each kind of unmatched row or picture."""
    classes: dict[str, str] = {}
    missing: list[str] = []
    unclear: list[str] = []
    contradicted: dict[str, None] = {}
    for cell, picture, names in zip(cells, found, labels, strict=True):
        if picture is None:
            missing.append(cell)
        elif picture == SEVERAL:
            unclear.append(cell)
        elif any(class_key(classes.setdefault(picture, name)) != class_key(name) for name in names):
            contradicted[picture] = None
    for picture in contradicted:
        del classes[picture]
    if len(contradicted) > len(classes):
        several = counted(list(contradicted), "picture", "with several labels")
        raise UnusableLabels(
            f"{path}: {several}. A model gives a picture one class: keep one label for each, or learn a single column"
            f" with {path}#COLUMN as the source"
        )
    kinds = {
        ("row", "without a picture here"): missing,
        ("row", "matching several pictures"): unclear,
        ("picture", "with several classes"): list(contradicted),
    }
    return classes, [f"{path}: {counted(names, *kind)}" for kind, names in kinds.items() if names]


def counted(names: Sequence[str], noun: str, kind: str) -> str:
    """Return a message such as `5 pictures without a class: a.png, b.png, c.png and 2 more`."""
    more = f" and {len(names) - _NAMED} more" if len(names) > _NAMED else ""
    return f"{plural(len(names), noun)} {kind}: {', '.join(names[:_NAMED])}{more}"
