"""Decides which column of a table has the classes, and which has the splits."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from shlex import quote
from typing import Final

from bitfleet.datasets.class_folders import HELD_OUT, PICTURES, TRAINING, part_of
from bitfleet.datasets.dataset import OtherContent, UnusableLabels
from bitfleet.datasets.sheet import GUESSES, Sheet
from bitfleet.datasets.tool_exports import IMPORTED, USUAL_QUESTION
from bitfleet.protocol.classifier.class_names import quoted

Columns = Mapping[int, Sequence[str]]
"""The cells of the candidates, by their place in the header."""

PICTURE_WORDS: Final = frozenset(
    {"file", "filename", "filenames", "filepath", "filepaths", "fname", "id", "image", "imageid", "imagename", "images"}
    | {"img", "name", "path", "paths", "photo", "picture", "pictures"}
)
LABEL_WORDS: Final = frozenset(
    {"breed", "category", "class", "classes", "classid", "classification", "classname", "diagnosis", "dx", "gt", "kind"}
    | {"label", "labels", "species", "tag", "tags", "target", "targets", "truth", "type", "types", "y"}
)
"""Words that identify the two columns in a header, alone or with others, as in `image_id` or `Class name`."""
IN_NAMES: Final = re.compile(r"[\d./\\]")
"""What file names have, and headings do not."""
_YES = frozenset({"1", "1.0"})
_NO = frozenset({"0", "0.0", ""})
_GUESS_WORDS: Final = frozenset({"detections", "guess", "pred", "predicted", "prediction", "predictions"})
_CONFIDENCE_WORDS: Final = frozenset({"conf", "confidence", "prob", "probability", "score"})
_DESCRIPTION_WORDS: Final = frozenset(
    {"author", "bytes", "caption", "checksum", "comment", "comments", "credit", "date", "datetime", "description"}
    | {"hash", "height", "latitude", "licence", "license", "longitude", "md", "notes", "photographer", "prompt"}
    | {"sha", "source", "text", "time", "timestamp", "title", "url", "width"}
)
_ADDRESS_OR_BOX: Final = re.compile(r"\w+://.*|-?[\d.]+([, ]+-?[\d.]+){3}")
_ENOUGH_ROWS: Final = 8
"""A column with this many values that never repeat has no classes."""
_LISTED: Final = 12


def has_label_word(name: str) -> bool:
    return not words_of(name).isdisjoint(LABEL_WORDS)


def words_of(header: str) -> set[str]:
    words = {word.lower() for word in re.findall("[A-Z]?[a-z]+|[A-Z]+", header)}
    return words if header.lower() in {"y", "y_true", "y_train", "y_test"} else words - {"y"}  # as in `Roi.Y1`


def named_column(path: Path, headers: Sequence[str], columns: Columns, name: str) -> int:
    """Find the column that the user has chosen, by its heading or number. Raises UnusableLabels."""
    for number in columns:
        if name.casefold() == _title(headers, number).casefold():
            return number
    raise UnusableLabels(f"{path}: it has no labels in a column {name!r}: expected {_either(headers, list(columns))}")


def answer_column(path: Path, headers: Sequence[str], columns: Columns) -> int:
    """Find the person's answer in Label Studio's columns. One called `label` may be an imported guess."""
    left = [number for number in columns if not headers[number].startswith(IMPORTED)]
    if not left:
        raise UnusableLabels(f"{path}: none of its tasks has an answer")
    left = [number for number in left if headers[number].lower() == USUAL_QUESTION] or left
    if len(left) > 1:
        raise UnusableLabels(f"{path}: the answer may be {_either(headers, left)}: {_choose(path, headers, left)}")
    return left[0]


def label_column(path: Path, headers: Sequence[str], columns: Columns) -> int:
    """Find the class column, by its header or by elimination. Raises UnusableLabels or OtherContent."""
    words = {number: words_of(headers[number]) for number in _without_guesses(path, headers, columns)}
    left = _different([number for number in words if words[number] & LABEL_WORDS], columns)
    left = left or _by_elimination(path, headers, {number: columns[number] for number in words})
    for narrower in (
        lambda number: words[number] and words[number] <= LABEL_WORDS,
        lambda number: headers[number].lower() in {"label", USUAL_QUESTION},
    ):
        if len(left) > 1:
            left = list(filter(narrower, left)) or left
    if len(left) > 1:
        raise UnusableLabels(
            f"{path}: the classes may be in column {_either(headers, left)}: rename the right one to 'label', or"
            f" {_choose(path, headers, left)}"
        )
    return left[0]


def _without_guesses(path: Path, headers: Sequence[str], columns: Columns) -> list[int]:
    """A class beside a confidence is a guess too, unless another column is the guess, or the file is called labels."""
    guesses = {number for number in columns if words_of(headers[number]) & _GUESS_WORDS}
    confidences = {number for number in columns if _is_confidence(headers[number], columns[number])}
    left = [number for number in columns if number not in guesses and number not in confidences]
    labels = [number for number in left if has_label_word(headers[number])]
    is_called_labels = part_of(path.stem) or words_of(path.stem) & {"label", "labels", "metadata"}
    if not (guesses or confidences) or (guesses and labels) or (is_called_labels and left):
        return left
    advice = _choose(path, headers, labels or sorted(guesses) or list(columns))
    evidence = headers[min(guesses | confidences)]
    raise OtherContent(f"{path}: going by its column {evidence}, {GUESSES}. If a person has checked them, {advice}")


def _is_confidence(header: str, column: Sequence[str]) -> bool:
    return bool(words_of(header) & _CONFIDENCE_WORDS) and any(re.fullmatch(r"0[.,]\d+", cell) for cell in column)


def _by_elimination(path: Path, headers: Sequence[str], columns: Columns) -> list[int]:
    for number, header in enumerate(headers):
        if number not in columns and header.lower() in {"class", "label", "species"}:
            raise UnusableLabels(f"{path}: its column {header} is empty: {_choose(path, headers, list(columns))}")
    left = [number for number in columns if not words_of(headers[number]) & PICTURE_WORDS] or list(columns)
    possible = [number for number in left if not _is_description(headers[number], columns[number])]
    if not possible:
        raise OtherContent(
            f"{path}: no classes were found in column {_either(headers, left)}. If there are some,"
            f" {_choose(path, headers, left)}"
        )
    return possible


def _is_description(header: str, column: Sequence[str]) -> bool:
    words = words_of(header)
    if words and words <= _DESCRIPTION_WORDS:
        return True
    values = set(column) - {""}
    if all(value.lower().endswith(PICTURES) or _ADDRESS_OR_BOX.fullmatch(value) for value in values):
        return True
    return len(values) == len(column) >= _ENOUGH_ROWS


def _title(headers: Sequence[str], number: int) -> str:
    return headers[number] or str(number + 1)


def _either(headers: Sequence[str], numbers: Sequence[int]) -> str:
    return " or ".join(_title(headers, number) for number in numbers[:_LISTED]) + " …" * (len(numbers) > _LISTED)


def _choose(path: Path, headers: Sequence[str], numbers: Sequence[int]) -> str:
    column = _title(headers, numbers[0]) if len(numbers) == 1 else "COLUMN"
    return f"name the column in the source: {quote(f'{path}#{column}')}"


def one_hot_classes(headers: Sequence[str], columns: Columns) -> list[list[str]] | None:
    """Return the classes of each row of a table with one-hot columns, or None for other tables."""
    if len(columns) < 2 or not set().union(*columns.values()) <= _YES | _NO:
        return None
    names = [headers[number] for number in columns]
    rows = zip(*columns.values(), strict=True)
    marked = [[name for name, cell in zip(names, row, strict=True) if cell in _YES] for row in rows]
    single = sum(len(row) == 1 for row in marked)
    if any(words_of(name) <= LABEL_WORDS for name in names):  # it may be a label beside a flag
        return marked if single == len(marked) else None
    return marked if 2 * sum(map(bool, marked)) > len(marked) else None


def _different(numbers: Sequence[int], columns: Columns) -> list[int]:
    """Drop columns that duplicate another, such as `class_id` next to `class_name`. Names are preferred."""
    kept: list[int] = []
    for number in sorted(numbers, key=lambda number: are_numbers(columns[number])):
        if not any(is_one_to_one({*zip(columns[number], columns[other], strict=True)}) for other in kept):
            kept.append(number)
    return kept


def are_numbers(column: Sequence[str]) -> bool:
    return all(cell.isdecimal() for cell in column if cell)


def is_one_to_one(pairs: set[tuple[str, str]]) -> bool:
    return len({one for one, _ in pairs}) == len(pairs) == len({other for _, other in pairs})


# --- The words and columns that divide a set into training and test pictures ---

_OTHER_WORDS: Final = {"trainval": "train", "dev": "val", "eval": "val", "holdout": "test"}
"""Names of splits in label files. A folder with such a name is a class."""
_RESULT_WORDS: Final = frozenset({"log", "output", "pred", "predictions", "preds", "result", "results", "submission"})
_CLASS_HEADINGS: Final = frozenset({"class", "label", "labels", USUAL_QUESTION})
_SPLIT_HEADINGS: Final = frozenset({"partition", "set", "split", "subset"})
_NOT_A_WORD: Final = re.compile(r"^\[|\.\w|/")
"""A list of labels, or the name of a file."""
_FLAG: Final = re.compile(r"is[-_ ]?([a-z]+)([-_ ]?(image|img|set))?", re.IGNORECASE)
_TRUE_WORDS: Final = frozenset({"1", "1.0", "true", "wahr", "x", "y", "yes"})
_FALSE_WORDS: Final = frozenset({"", "0", "0.0", "false", "falsch", "n", "no"})


def split_in(text: str) -> str | None:
    """Return the split that a cell or a name stands for, as a word of `TRAINING` or `HELD_OUT`."""
    return part_of(text) or _OTHER_WORDS.get(re.sub("[^a-z]", "", text.lower()))


def split_of_file(path: Path) -> str | None:
    """Return the split that a file lists, going by its name. `test_results.csv` lists none."""
    return None if words_of(path.stem) & _RESULT_WORDS else split_in(path.stem)


def is_split_column(header: str, cells: Sequence[str]) -> bool:
    """A column called `label` has classes, even if they are `valid` or `freight train`."""
    if words_of(header) & _CLASS_HEADINGS:
        return False
    counts = Counter(filter(None, cells))
    if _flagged_split(header):
        return (
            2 * sum(count for cell, count in counts.items() if cell.lower() in _TRUE_WORDS | _FALSE_WORDS)
            > counts.total()
        )
    splits = {cell: split for cell in counts if not _NOT_A_WORD.search(cell) and (split := split_in(cell))}
    is_called_split = header.lower() in _SPLIT_HEADINGS
    if set(splits.values()) == {"valid"} and not is_called_split:  # a status
        return False
    if len(splits) == len(counts):
        return bool(splits)
    has_both = {split in TRAINING for split in splits.values()} == {True, False}
    is_mostly_splits = 2 * sum(map(counts.__getitem__, splits)) > counts.total()
    return bool(splits) and (is_called_split or (has_both and is_mostly_splits))


def splits_of_rows(path: Path, sheet: Sheet, header: str, cells: Sequence[str]) -> list[str | None]:
    """Return the split of each row, or None for an empty cell. Raises UnusableLabels for any other value."""
    if flagged := _flagged_split(header):
        rest = HELD_OUT[0] if flagged in TRAINING else TRAINING[0]
        meanings = dict.fromkeys(_TRUE_WORDS, flagged) | dict.fromkeys(_FALSE_WORDS, rest)
        splits = {cell: meanings.get(cell.lower()) for cell in set(cells)}
    else:
        splits = {cell: split_in(cell) for cell in set(cells)}
    for row, cell in enumerate(cells):
        if cell and splits[cell] is None:
            expected = "true or false" if flagged else "train, val or test"
            raise UnusableLabels(f"{sheet.locate(path, row)}: the split is {quoted(cell)}, expected {expected}")
    return [splits[cell] for cell in cells]


def _flagged_split(header: str) -> str | None:
    """Return the split of a column such as fastai's `is_valid`."""
    found = _FLAG.fullmatch(header)
    return found and part_of(found[1])
