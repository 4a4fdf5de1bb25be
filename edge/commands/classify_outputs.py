"""The files that `bitfleet classify` writes: a table, sorted copies of the pictures, and heat maps."""

import io
import os
from codecs import BOM_UTF8
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from shlex import quote
from typing import BinaryIO, Final

from bitfleet.common.files.formats import CSV
from bitfleet.common.files.outputs import Notify, check_output, check_output_folder, make_output_folder, open_output
from bitfleet.common.spelling import spell
from bitfleet.common.text import csv_text, excel_note
from bitfleet.datasets import DataError
from bitfleet.datasets.captures import time_for_table
from bitfleet.datasets.class_folders import HEAT_MAP_COMMENT, is_unlabelled
from bitfleet.datasets.source_layout import is_sorted
from bitfleet.edge.inference.answers import Answer, Skipped
from bitfleet.edge.inference.heat_maps import HeatMapper, draw, read_for_drawing
from bitfleet.edge.inference.session import Session, metadata
from bitfleet.edge.inference.sorting import Sorter, has_fat_names, open_sorter, safe_name, tag_of
from bitfleet.protocol.classifier.metadata import LearnedFrom

PASSED_OVER: Final = "passed over: not a picture"


@dataclass(frozen=True)
class Wanted:
    """The options that ask for files."""

    csv: Path | None
    sort: Path | None
    heat_maps: Path | None
    link: bool
    min_confidence: float
    top: int
    excel: bool = False

    def check(self, sources: Sequence[Path]) -> None:
        """Reject an output that would replace an input, would be read as one, or cannot be written."""
        for option, output in {"--csv": self.csv, "--sort": self.sort, "--heat-maps": self.heat_maps}.items():
            if output is None:
                continue
            is_sort = option == "--sort"
            protected = (each for each in sources if not (is_sort and _is_unlabelled_in(each, output)))
            if source := next((each for each in protected if _is_within(each, output)), None):
                advice = f"choose another{sorting_again(output)}"
                raise DataError(f"{option} {output}: {source} is read from there, and stays as it is: {advice}")
            if not is_sort and self.sort and _is_within(output, self.sort):
                raise DataError(f"{option} {output}: would be learned from with {self.sort}: choose a place outside it")
        if self.sort and (archive := next((each for each in sources if each.suffix == ".npz"), None)):
            raise DataError(f"--sort: {archive} is an archive: expected picture files, or use --csv")
        check_output("--csv", self.csv, CSV, made=self.heat_maps or self.sort)
        check_output_folder("--sort", self.sort)
        check_output_folder("--heat-maps", self.heat_maps)


def sorting_again(folder: Path | None) -> str:
    """Return advice to append to an error, if the folder has been sorted before."""
    if folder is None or not is_sorted(folder):
        return ""
    command = spell("classify", quote(f"{folder}/unlabelled"), "--sort", quote(str(folder)))
    return f". To sort what was set aside again: {command}"


def _is_unlabelled_in(source: Path, folder: Path) -> bool:
    below = os.path.relpath(os.path.realpath(source), os.path.realpath(folder))
    return any(map(is_unlabelled, Path(below).parts))


def _is_within(path: Path, folder: Path) -> bool:
    """Compare the files themselves, because links and case can give one file several names."""
    real = Path(os.path.realpath(path))
    if not folder.exists():
        return real.is_relative_to(os.path.realpath(folder))
    return any(each.exists() and each.samefile(folder) for each in (real, *real.parents))


class HeatMapFolder:
    """Draws the heat map of each picture's most probable class. `names` are those of the model's outputs."""

    def __init__(self, folder: Path, mapper: HeatMapper, names: Sequence[str]) -> None:
        self._folder = folder
        self._mapper = mapper
        self._names = names
        make_output_folder(folder)
        self._is_fat = has_fat_names(folder)

    def add(self, answer: Answer) -> Path:
        """The file's tag stands for the picture's whole path, since folders may have equal names in them."""
        item = answer.item
        assert item is not None
        shape = self._mapper.input_shape
        division = self._mapper.divide(item.read(shape), self._names.index(str(answer.guesses[0].label)))
        image = draw(division.cells_HW, read_for_drawing(item.read, shape))
        jpeg = io.BytesIO()
        image.save(jpeg, "JPEG", quality=90, comment=HEAT_MAP_COMMENT)
        stem = safe_name(item.file.stem if item.file else Path(item.name).name, is_fat=self._is_fat)
        tag = tag_of(sha256(os.fsencode(item.file.absolute() if item.file else item.name)).digest())
        file = self._folder / f"{stem}_heat_{tag}.jpg"
        with open_output(file, lasting=False) as output:
            output.write(jpeg.getvalue())
        return file


class Table:
    """A CSV file that is written line by line, so that it is useful while a stream runs, and after an error."""

    def __init__(self, file: BinaryIO, columns: Sequence[str]) -> None:
        self._file = file
        self._columns = columns
        self.is_ascii = True
        self.add({name: name for name in columns})

    def add(self, row: dict[str, str]) -> None:
        line = csv_text([[row.get(column, "") for column in self._columns]])
        self.is_ascii &= line.isascii()
        self._file.write(line.encode())
        self._file.flush()


@dataclass(frozen=True)
class Outputs:
    """Writes each picture's files as soon as it has its answer."""

    table: Table | None
    sorter: Sorter | None
    heat_maps: HeatMapFolder | None

    def add(self, one: Answer | Skipped) -> dict[str, str]:
        """Return the files that the picture has got, by the names of their columns."""
        if isinstance(one, Skipped):
            self._write_row({"picture": one.picture, "note": f"skipped: {one.reason}"})
            return {}
        row = _row_of(one) if self.table else {}
        files = {}
        if self.heat_maps:
            files["heat_map"] = str(self.heat_maps.add(one))
        if self.sorter:  # last, because it may move the picture
            files["sorted_to"] = str(self.sorter.add(one) or "")
        self._write_row(row | files)
        return files

    def pass_over(self, file: Path) -> None:
        self._write_row({"picture": str(file), "note": PASSED_OVER})

    def _write_row(self, row: dict[str, str]) -> None:
        if self.table:
            self.table.add(row)


@contextmanager
def open_outputs(
    wanted: Wanted, sources: Sequence[Path], heat_maps: HeatMapFolder | None, session: Session, notify: Notify
) -> Iterator[Outputs]:
    with ExitStack() as stack:
        sorter = None
        if wanted.sort:
            learned = LearnedFrom.parse(metadata(session.native))
            pictures = sum(learned.pictures.values()) if learned else 0
            opened = open_sorter(
                wanted.sort, wanted.min_confidence, sources, link=wanted.link, learned_pictures=pictures
            )
            sorter = stack.enter_context(opened)
        table = stack.enter_context(_open_table(wanted.csv, wanted, notify)) if wanted.csv else None
        yield Outputs(table, sorter, heat_maps)


@contextmanager
def _open_table(path: Path, wanted: Wanted, notify: Notify) -> Iterator[Table]:
    with open_output(path, CSV, notify=notify, streamed=True) as file:
        file.write(BOM_UTF8 if wanted.excel else b"")
        table = Table(file, _columns(wanted))
        yield table
    if not wanted.excel and not table.is_ascii:
        notify(excel_note(path))


def _columns(wanted: Wanted) -> list[str]:
    ranks = (f"{column}_{rank}" for rank in range(2, wanted.top + 1) for column in ("class", "confidence"))
    files = {"sorted_to": wanted.sort, "heat_map": wanted.heat_maps}
    written = (name for name in files if files[name])
    return ["picture", "class", "confidence", *ranks, *written, "note", "folder", "time"]


def _row_of(answer: Answer) -> dict[str, str]:
    row = {"picture": answer.picture}
    if file := answer.item and answer.item.file:
        row |= {"folder": str(file.parent), "time": time_for_table(file)}
    guesses = [answer.best] if answer.is_unknown else answer.guesses
    for rank, guess in enumerate(guesses, 1):
        suffix = f"_{rank}" if rank > 1 else ""
        row |= {f"class{suffix}": str(guess.label), f"confidence{suffix}": f"{guess.confidence:.4f}"}
    return row | {"note": f"closest: {answer.guesses[0].label}"} if answer.is_unknown else row
