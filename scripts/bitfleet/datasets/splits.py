"""Collects the splits that label files give to pictures. A picture that any file marks for testing is not learned."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from bitfleet.datasets.class_folders import HELD_OUT, TRAINING
from bitfleet.datasets.dataset import AbsentPictures, UnusableLabels, _OnlyTestPictures
from bitfleet.datasets.label_columns import IN_NAMES
from bitfleet.datasets.label_table import _columns_of, _picture_column, counted
from bitfleet.datasets.picture_names import SEVERAL, PictureIndex
from bitfleet.datasets.sheet import Sheet
from bitfleet.datasets.split_columns import is_split_column, split_of_file, splits_of_rows
from bitfleet.protocol.classifier.class_names import quoted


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
                raise _OnlyTestPictures(f"{file}: all labelled pictures are for testing, expected some to learn from")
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
    headers, columns = _columns_of(sheet)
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
            return _picture_column(path, headers, columns, scope)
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
