"""Recognizes the words and columns with which label files divide a set into training and test pictures."""

import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bitfleet.datasets.class_folders import HELD_OUT, TRAINING, part_of
from bitfleet.datasets.dataset import UnusableLabels
from bitfleet.datasets.label_columns import words_of
from bitfleet.datasets.sheet import Sheet
from bitfleet.datasets.tool_exports import USUAL_QUESTION
from bitfleet.protocol.classifier.class_names import quoted

_OTHER_WORDS: Final = {"trainval": "train", "dev": "val", "eval": "val", "holdout": "test"}
"""Names of splits in label files. A folder with such a name is a class."""
_RESULT_WORDS: Final = frozenset({"log", "output", "pred", "predictions", "preds", "result", "results", "submission"})
_CLASS_HEADINGS: Final = frozenset({"class", "label", "labels", USUAL_QUESTION})
_SPLIT_HEADINGS: Final = frozenset({"partition", "set", "split", "subset"})
_NOT_A_WORD: Final = re.compile(r"^\[|\.\w|/")
"""A list of labels, or the name of a file."""
_FLAG: Final = re.compile(r"is[-_ ]?([a-z]+)([-_ ]?(image|img|set))?", re.IGNORECASE)
_YES: Final = frozenset({"1", "1.0", "true", "wahr", "x", "y", "yes"})
_NO: Final = frozenset({"", "0", "0.0", "false", "falsch", "n", "no"})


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
        return 2 * sum(count for cell, count in counts.items() if cell.lower() in _YES | _NO) > counts.total()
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
        meanings = dict.fromkeys(_YES, flagged) | dict.fromkeys(_NO, rest)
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
