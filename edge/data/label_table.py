"""Tables that name pictures and their classes, such as `labels.csv`."""

import csv
import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, zip_longest
from os.path import commonprefix
from pathlib import Path
from typing import Final

from edge.data.class_folders import EDGE_IMPULSE, EXPORTS, PICTURES, is_unlabelled, part_of, part_order
from edge.data.csv_text import numbered_rows
from edge.data.dataset import DataError
from edge.data.tool_exports import choices_in, is_bookkeeping, is_of_label_studio, rows_of_export, uploaded_name
from protocol.classifier.class_names import simplified
from protocol.cli.text import plural
from protocol.cli.text_files import NotText, text_of

SEVERAL: Final = ""
"""Returned instead of a picture if the name is ambiguous."""
_MAX_CANDIDATES: Final = 8
"""The most candidates that are told apart by case, suffix or folder."""
MAX_BYTES: Final = 1 << 28
"""Enough for a few million rows."""
PICTURE_WORDS: Final = frozenset(
    {"file", "filename", "filenames", "filepath", "filepaths", "fname", "id", "image", "imageid", "imagename", "images"}
    | {"img", "name", "path", "paths", "photo", "picture", "pictures"}
)
LABEL_WORDS: Final = frozenset(
    {"breed", "category", "class", "classes", "classid", "classification", "classname", "diagnosis", "dx", "gt", "kind"}
    | {"label", "labels", "species", "tag", "tags", "target", "targets", "truth", "type", "types", "y"}
)
"""Words that identify the two columns in a header, alone or with others, as in `image_id` or `Class name`."""
_CODE_PAGES: Final = ("cp1252", "cp1250", "cp1251", "cp1253", "cp1254", "cp1257", "cp932", "cp936", "cp949", "cp950")
"""The Windows code pages of Europe and East Asia."""
_SAMPLE_NAMES: Final = 20
_PICTURE_COLUMNS: Final = 16
"""How many columns are searched for picture names if the header does not help."""
_NAMED: Final = 3
"""How many examples a message lists."""
_IN_NAMES: Final = re.compile(r"[\d./\\]")
"""What file names have, and headings do not."""
_YES, _NO = frozenset({"1", "1.0"}), frozenset({"0", "0.0", ""})


class PictureIndex:
    r"""Resolves picture names in tables: `C:\photos\a.png`, `./images/A.PNG` and `a` all match `images/a.png`."""

    def __init__(self, names: Sequence[str]) -> None:
        self.names = names

    def find(self, cells: Sequence[str]) -> list[str | None]:
        """Return the picture that each cell names: None if it is missing, SEVERAL if it is ambiguous."""
        found = self._find(cells)
        if None not in found or (original := list(map(uploaded_name, cells))) == list(cells):
            return found
        return [picture or other for picture, other in zip(found, self._find(original), strict=True)]

    def _find(self, cells: Sequence[str]) -> list[str | None]:
        paths = [_path(cell) for cell in cells]
        optional = _optional_folders({path for path in paths if path})
        index = self._by_ending(max((path.count("/") for path in paths), default=0))
        return [_closest(path, optional, index) for path in paths]

    def _by_ending(self, folders: int) -> dict[str, list[str]]:
        """Index the pictures by the last components of their paths, ignoring case and suffix."""
        index: dict[str, list[str]] = {}
        for name in self.names:
            parts = _lookup_key(unicodedata.normalize("NFC", name)).rsplit("/", folders + 1)
            for above in range(max(0, len(parts) - folders - 1), len(parts)):
                index.setdefault("/".join(parts[above:]), []).append(name)
        return index


def _path(cell: str) -> str:
    return cell.replace("\\", "/").removeprefix("./").strip("/")


def _lookup_key(name: str) -> str:
    name = name.casefold()
    return name.rpartition(".")[0] if name.endswith(PICTURES) else name


def _optional_folders(paths: set[str]) -> int:
    """Return how many leading folders of the paths can be ignored.

    These are the folders common to all paths, such as a prefix from another machine, or all folders if the file names
    are unique. Ignoring more would let a device without `cat/1.png` use `dog/1.png` in its place.
    """
    if len({path.rpartition("/")[2] for path in paths}) == len(paths):
        return max((path.count("/") for path in paths), default=0)
    return commonprefix([min(paths), max(paths)]).count("/")  # noqa: RUF071 (only whole folders are counted)


def _closest(path: str, optional: int, index: dict[str, list[str]]) -> str | None:
    """Return the picture that matches the longest tail of the path."""
    for _ in range(optional + 1):
        if found := index.get(_lookup_key(path)):
            return found[0] if len(found) == 1 else _disambiguate(path, found)
        path = path.partition("/")[2]
    return None


def _disambiguate(path: str, names: list[str]) -> str:
    spellings: tuple[Callable[[str], str], ...] = (str, str.casefold)
    for spelled in spellings if len(names) <= _MAX_CANDIDATES else ():
        wanted, written = spelled(path), [spelled(unicodedata.normalize("NFC", name)) for name in names]
        for fits in (wanted.__eq__, lambda name, ending=f"/{wanted}": name.endswith(ending)):
            fitting = [name for name, spelling in zip(names, written, strict=True) if fits(spelling)]
            if len(fitting) == 1:
                return fitting[0]
    return SEVERAL


@dataclass(frozen=True, slots=True)
class LabelTable:
    """The labels that a table gives to the pictures next to it.

    Attributes:
        labels: the class of each picture that was found.
        class_names: all classes sorted by name, including those with no local picture.
        notes: a message for each kind of mismatch.
        says_label: whether the name of the table or column confirms that these are labels.
        remarks: messages about rows that are skipped on purpose.
    """

    labels: dict[str, str]
    class_names: list[str]
    notes: list[str]
    says_label: bool
    remarks: Sequence[str] = ()


def read_label_table(path: Path, pictures: PictureIndex, *, held_out: bool = False) -> LabelTable:
    """Read the classes of pictures from a table, with or without a header.

    If a column splits the set, for example into `train` and `test`, `held_out` selects the split.

    Raises:
        DataError: the file is unreadable, names no local picture, or has no clear class column.
    """
    rows = _read_rows(path, pictures)
    header = _pop_header(rows, pictures)
    if not rows:
        what = "has only a header, or an empty column" if header else "is empty, or has only one column"
        raise DataError(f"{path} {what}: expected a row with file name and class for each picture")
    columns = list(zip_longest(*rows, fillvalue=""))
    headers = [*header, *[""] * len(columns)][: len(columns)]
    named, found = _picture_column(path, headers, columns, pictures)
    if not any(found):
        first = f"; its first row: {', '.join(rows[0])}"
        raise DataError(f"{path}: expected names of pictures that are in its folder{first}")
    others = _other_columns(headers, columns, named, found)
    parts = next((number for number, column in others.items() if _are_splits(headers[number], column)), None)
    other_parts = _rows_of_others(others.pop(parts), held_out=held_out) if parts is not None else set()
    if not others:
        raise DataError(f"{path}: expected a column with classes beside the names of pictures")
    labels = _one_hot_classes(headers, others)
    says_label = labels is not None or has_label_word(path.stem) or is_of_label_studio(headers)
    if labels is None:
        chosen = _label_column(path, headers, others)
        labels = [choices_in(path, cell) for cell in others[chosen]]
        says_label = says_label or has_label_word(headers[chosen])
    class_names = [[*filter(None, map(_class_name, names))] for names in labels]
    classes, notes = _matched(path, columns[named], found, class_names, pictures)
    remarks = []
    if skipped := [name for row in sorted(other_parts) if classes.pop(name := found[row] or "", None)]:
        remarks.append(f"{path}: {counted(skipped, 'picture', 'of another split')}")
    if long := [name for name, row in zip(columns[named], rows, strict=True) if header and any(row[len(header) :])]:
        remarks.append(f"{path}: {counted(long, 'row', 'with cells beyond the header, which are ignored')}")
    return LabelTable(classes, sorted({name for names in class_names for name in names}), notes, says_label, remarks)


def _pop_header(rows: list[list[str]], pictures: PictureIndex) -> list[str]:
    """Remove the header and return it. Of two, the upper one only groups the columns."""
    second = [cell for row in rows[1:2] for cell in row]
    has_picture_word = any(_words(cell) & PICTURE_WORDS for cell in second)
    if has_picture_word and not any(map(_IN_NAMES.search, second)) and not any(pictures.find([*rows[0], *second])):
        del rows[0]
    return rows.pop(0) if rows and _is_header(rows[0], pictures) else []


def _other_columns(
    headers: Sequence[str], columns: Sequence[Sequence[str]], named: int, found: Sequence[str | None]
) -> dict[int, Sequence[str]]:
    """Return the columns that may have the classes. Rows of totals or units are blanked."""
    names = columns[named]
    are_words = any(picture and not _IN_NAMES.search(name) for name, picture in zip(names, found, strict=True))
    strays = {row for row, name in enumerate(names) if not (name and (are_words or _IN_NAMES.search(name)))}
    is_studio = is_of_label_studio(headers)
    others: dict[int, Sequence[str]] = {}
    for number, column in enumerate(columns):
        cells = ["" if row in strays else cell for row, cell in enumerate(column)] if strays else column
        if number != named and any(cells) and not (is_studio and is_bookkeeping(headers[number])):
            others[number] = cells
    return {number: column for number, column in others.items() if headers[number]} or others  # not row numbers


def _are_splits(header: str, column: Sequence[str]) -> bool:
    """A column called `label` has classes, even if they are `valid` or `freight train`."""
    return _words(header).isdisjoint({"class", "label", "labels"}) and all(map(part_of, filter(None, column)))


def _read_rows(path: Path, pictures: PictureIndex) -> list[list[str]]:
    """Read the rows that have at least two cells. The others are titles or blank lines."""
    try:
        if path.stat().st_size > MAX_BYTES:
            raise DataError(f"{path}: {path.stat().st_size} bytes, expected at most {MAX_BYTES}")
        text = unicodedata.normalize("NFC", _text(path.read_bytes(), pictures))  # macOS may decompose accents
        if path.name.lower().endswith((EDGE_IMPULSE, *EXPORTS)):
            return rows_of_export(path, text)
        return [row for _, row in numbered_rows(text) if sum(map(bool, row)) > 1]
    except (NotText, csv.Error, OSError) as error:
        raise DataError(f"{path}: {error}") from error


def _text(data: bytes, pictures: PictureIndex) -> str:
    """Decode like `text_of`, falling back to a legacy code page if the picture names identify it.

    Raises:
        NotText: the encoding is ambiguous.
    """
    try:
        return text_of(data)
    except NotText:
        stems = (unicodedata.normalize("NFC", Path(name).stem) for name in pictures.names if not name.isascii())
        names = list(islice(stems, _SAMPLE_NAMES))
        found = {page: sum(name.encode(page, "backslashreplace") in data for name in names) for page in _CODE_PAGES}
        most = max(found.values())
        texts = {data.decode(page, "replace") for page, count in found.items() if count and count == most}
        if len(texts) != 1:
            raise
        return texts.pop()


def _is_header(row: Sequence[str], pictures: PictureIndex) -> bool:
    """Return whether the row contains headings rather than file names."""
    words = [cell for cell in row if not _IN_NAMES.search(cell)]
    if any(_words(cell) & (PICTURE_WORDS | LABEL_WORDS) for cell in words):
        return True
    return len(words) == len(row) and not any(pictures.find(row))


def has_label_word(name: str) -> bool:
    return not _words(name).isdisjoint(LABEL_WORDS)


def _words(header: str) -> set[str]:
    return {word.lower() for word in re.findall("[A-Z]?[a-z]+|[A-Z]+", header)}


def _picture_column(
    path: Path, headers: Sequence[str], columns: Sequence[Sequence[str]], pictures: PictureIndex
) -> tuple[int, list[str | None]]:
    """The column that names the most pictures, and the picture of each row. File names come before bare numbers.

    Raises:
        DataError: numbers match the pictures, but the table's file names say otherwise.
    """
    words = dict(enumerate(map(_words, headers)))
    named = [number for number in words if words[number] & PICTURE_WORDS and not words[number] & LABEL_WORDS]
    named.sort(key=lambda number: words[number] == {"id"})  # it may only number the rows
    files = [number for number, column in enumerate(columns) if _are_file_names(column)]
    # The values 1 and 2 in a column such as "epoch" do not refer to 1.png and 2.png.
    others = [number for number, column in enumerate(columns) if not (headers[number] and _are_numbers(column))]
    choices = [[number for number in named if number in files], named, others[:_PICTURE_COLUMNS]]
    for candidates in [files] if is_of_label_studio(headers) else choices:
        found = {number: pictures.find(columns[number]) for number in candidates}
        best = max(found, key=lambda number: len({*found[number]} - {None, SEVERAL}), default=0)
        if not any(found.get(best, ())):
            continue
        local = [number for number in files if "://" not in columns[number][0]]  # downloads are named by their id
        if local and _are_numbers(columns[best]) and pictures.find(columns[local[0]]) != found[best]:
            raise DataError(
                f"{path}: the pictures may be named by the numbers in column {headers[best] or best + 1}, or by column"
                f" {headers[local[0]] or local[0] + 1}, as in {columns[local[0]][0]}: remove the wrong column"
            )
        return best, found[best]
    return 0, []


def _are_file_names(column: Sequence[str]) -> bool:
    some = column[:_SAMPLE_NAMES]
    return 2 * sum(uploaded_name(cell).lower().endswith(PICTURES) for cell in some) > len(some)


def _one_hot_classes(headers: Sequence[str], columns: Mapping[int, Sequence[str]]) -> list[list[str]] | None:
    """Return the classes of each row of a table with one-hot columns, or None for other tables."""
    if len(columns) < 2 or not set().union(*columns.values()) <= _YES | _NO:
        return None
    names = [headers[number] for number in columns]
    rows = zip(*columns.values(), strict=True)
    marked = [[name for name, cell in zip(names, row, strict=True) if cell in _YES] for row in rows]
    single = sum(len(row) == 1 for row in marked)
    if any(_words(name) <= LABEL_WORDS for name in names):  # it may be a label beside a flag
        return marked if single == len(marked) else None
    return marked if 2 * single > len(marked) else None


def _rows_of_others(parts: Sequence[str], *, held_out: bool) -> set[int]:
    """Return the rows that are not in the wanted split."""
    wanted = part_of(min(set(parts), key=lambda part: part_order(part, held_out=held_out)))
    return {row for row, part in enumerate(parts) if part_of(part) != wanted}


def _label_column(path: Path, headers: Sequence[str], columns: Mapping[int, Sequence[str]]) -> int:
    """Find the class column, by its header or by elimination.

    Raises:
        DataError: there are several candidates.
    """
    words = {number: _words(headers[number]) for number in columns}
    left = _different([number for number in columns if words[number] & LABEL_WORDS], columns)
    left = left or [number for number in columns if not words[number] & PICTURE_WORDS] or list(columns)
    for narrower in (
        lambda number: words[number] and words[number] <= LABEL_WORDS,
        lambda number: headers[number].lower() in {"label", "choice"},
    ):
        if len(left) > 1:
            left = list(filter(narrower, left)) or left
    if len(left) != 1:
        called = " or ".join(headers[number] or f"number {number + 1}" for number in left)
        raise DataError(f"{path}: the classes may be in column {called}: rename the right one to 'label'")
    return left[0]


def _different(numbers: Sequence[int], columns: Mapping[int, Sequence[str]]) -> list[int]:
    """Drop columns that duplicate another, such as `class_id` next to `class_name`. Names are preferred."""
    kept: list[int] = []
    for number in sorted(numbers, key=lambda number: _are_numbers(columns[number])):
        if not any(is_one_to_one({*zip(columns[number], columns[other], strict=True)}) for other in kept):
            kept.append(number)
    return kept


def _are_numbers(column: Sequence[str]) -> bool:
    return all(cell.isdecimal() for cell in column if cell)


def is_one_to_one(pairs: set[tuple[str, str]]) -> bool:
    return len({one for one, _ in pairs}) == len(pairs) == len({other for _, other in pairs})


def _class_name(label: str) -> str:
    """Remove what programs add to integers, as in `7.0` and `7.0e+00`. Error values, like `#N/A`, are no class."""
    label = re.sub(r"[\0\t\n\r]+", " ", label).strip()
    if re.fullmatch(r"#(N/A|NV|[A-ZÄÖÜ0-9/¡¿]+[!?])|Err:\d+|NaN|NULL|<NA>|\\N", label) or is_unlabelled(label):
        return ""
    if re.fullmatch(r"\d(\.\d+)?[eE]\+0\d", label) and float(label).is_integer():
        return str(int(float(label)))
    return re.sub(r"^(\d+)\.0+$", r"\1", label)


def _matched(
    path: Path, cells: Sequence[str], found: Sequence[str | None], labels: Sequence[list[str]], pictures: PictureIndex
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
        elif any(simplified(classes.setdefault(picture, name)) != simplified(name) for name in names):
            contradicted[picture] = None
    for picture in contradicted:
        del classes[picture]
    unlabelled = [name for name in pictures.names if name not in classes and name not in contradicted]
    kinds = {
        ("row", "without a picture here"): missing,
        ("row", "matching several pictures"): unclear,
        ("picture", "with several classes"): list(contradicted),
        ("picture", "without a class"): unlabelled,
    }
    return classes, [f"{path}: {counted(names, *kind)}" for kind, names in kinds.items() if names]


def counted(names: Sequence[str], noun: str, kind: str) -> str:
    """Return a message such as `5 pictures without a class: a.png, b.png, c.png and 2 more`."""
    more = f" and {len(names) - _NAMED} more" if len(names) > _NAMED else ""
    return f"{plural(len(names), noun)} {kind}: {', '.join(names[:_NAMED])}{more}"
