"""Gives numeric labels the names in a file such as `classes.txt`."""

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bitfleet.datasets.class_folders import PICTURES
from bitfleet.datasets.dataset import UnusableLabels
from bitfleet.datasets.label_columns import LABEL_WORDS, words_of
from bitfleet.datasets.label_list import numbered_lines
from bitfleet.protocol.classifier.class_names import quoted

_FILE_NAME: Final = re.compile(
    r"((class|label|category)[-_ ]?(names?|list|map)?|classes|labels|categories|names|synsets|obj)\.(txt|names)"
    r"|(class[-_ ]?names|classes|label[-_ ]?(names|map))\.[ct]sv",
    re.IGNORECASE,
)
_NUMBER_FIRST: Final = re.compile(r"""["']?(?P<number>\d{1,9})["']?(\s*[,;:=|)]|\.?\s)\s*(?P<name>.+)""")
_NUMBER_LAST: Final = re.compile(r"""(?P<name>.+?)(\s*[,;:=|]|\s)\s*["']?(?P<number>\d{1,9})["']?""")
_HEADINGS: Final = LABEL_WORDS | {"id", "index", "name", "names", "number"}
_MAX_BYTES: Final = 1 << 21
"""ImageNet's 21,000 classes take less. A larger file with such a name lists pictures."""


@dataclass(frozen=True, slots=True)
class ClassList:
    """The names in a file, by their numbers. If it has none, `is_numbered` is False and they count from 0."""

    path: Path
    names: Mapping[int, str]
    is_numbered: bool


def class_list_beside(table: Path, read_text: Callable[[Path], str]) -> ClassList | None:
    """Find the list of classes in a label file's folder. Raises DataError if it is unclear, or if two differ."""
    paths = sorted(path for path in table.parent.iterdir() if _FILE_NAME.fullmatch(path.name) and path != table)
    texts = {path: read_text(path) for path in paths if path.is_file() and path.stat().st_size <= _MAX_BYTES}
    lists = [found for path, text in texts.items() if (found := _parse(path, text))]
    for other in lists[1:]:
        if list(other.names.values()) != list(lists[0].names.values()):
            raise UnusableLabels(f"{lists[0].path} and {other.path.name} name the classes differently: remove one")
    return max(lists, key=lambda each: each.is_numbered, default=None)


def names_of_numbers(classes: ClassList, used: Collection[int], others: Callable[[], set[int]]) -> Mapping[int, str]:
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


def _parse(path: Path, text: str) -> ClassList | None:
    """Return None for a file that lists pictures."""
    lines = dict(numbered_lines(text))
    if not lines:
        raise UnusableLabels(f"{path} is empty: expected the name of a class on each line")
    if any(suffix in text.lower() for suffix in PICTURES):
        return None
    first, heading = next(iter(lines.items()))
    if len(lines) == 1:
        return ClassList(path, dict(enumerate(map(_unquoted, re.split("[,;\t]", heading)))), is_numbered=False)
    words = words_of(heading)
    if words and words <= _HEADINGS and not re.search(r"\d", heading) and not words <= words_of(lines[max(lines)]):
        del lines[first]
    for pattern in (_NUMBER_FIRST, _NUMBER_LAST):
        if names := _numbered(path, lines, pattern):
            return ClassList(path, names, is_numbered=True)
    return ClassList(path, dict(enumerate(map(_unquoted, lines.values()))), is_numbered=False)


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
