"""The files that `bitfleet classify` writes: a table, sorted copies of the pictures, and heat maps."""

import csv
import io
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final, TextIO

from edge.data import DataError
from edge.inference._heat_maps import HeatMapper, draw, read_for_drawing
from edge.inference._sorting import Sorter, has_fat_names, safe_name, tag_of
from edge.inference.answers import Answer, Skipped
from edge.storage.files import write_atomic
from protocol.cli.os_errors import naming
from protocol.cli.text import spreadsheet_cell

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

    def check(self, sources: Sequence[Path]) -> None:
        """Raise DataError if an output would replace an input, or would be read as one."""
        if self.csv and self.csv.suffix.lower() != ".csv":
            raise DataError(f"--csv {self.csv}: expected a name that ends in .csv")
        for option, output in {"--csv": self.csv, "--sort": self.sort, "--heat-maps": self.heat_maps}.items():
            if output is None:
                continue
            if source := next((each for each in sources if _is_within(each, output)), None):
                raise DataError(f"{option} {output}: {source} is read from there, and stays as it is: choose another")
            if option != "--csv" and output.exists() and not output.is_dir():
                raise DataError(f"{option} {output}: is a file: expected a folder")
            if option != "--sort" and self.sort and _is_within(output, self.sort):
                raise DataError(f"{option} {output}: would be learned from with {self.sort}: choose a place outside it")
        if self.sort and (archive := next((each for each in sources if each.suffix == ".npz"), None)):
            raise DataError(f"--sort: {archive} is an archive: expected picture files, or use --csv")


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
        folder.mkdir(parents=True, exist_ok=True)
        self._is_fat = has_fat_names(folder)

    def add(self, answer: Answer) -> Path:
        """The file's tag stands for the picture's whole path, since folders may have equal names in them."""
        item = answer.item
        assert item is not None
        shape = self._mapper.input_shape
        division = self._mapper.divide(item.read(shape), self._names.index(str(answer.guesses[0].label)))
        jpeg = io.BytesIO()
        draw(division.cells_HW, read_for_drawing(item.read, shape)).save(jpeg, "JPEG", quality=90)
        stem = safe_name(item.file.stem if item.file else Path(item.name).name, is_fat=self._is_fat)
        tag = tag_of(sha256(os.fsencode(item.file.absolute() if item.file else item.name)).digest())
        file = self._folder / f"{stem}_heat_{tag}.jpg"
        write_atomic(file, jpeg.getvalue(), mode=0o644, lasting=False)
        return file


class Outputs:
    """Writes each picture's files as soon as it has its answer."""

    def __init__(self, wanted: Wanted, table: TextIO | None, heat_maps: HeatMapFolder | None) -> None:
        self._wanted = wanted
        self._heat_maps = heat_maps
        self.sorter = Sorter(wanted.sort, wanted.min_confidence, link=wanted.link) if wanted.sort else None
        self._table = table and csv.DictWriter(table, _columns(wanted))
        self._write_row({name: name for name in _columns(wanted)})

    def add(self, one: Answer | Skipped) -> dict[str, str]:
        """Return the files that the picture has got, by the names of their columns."""
        if isinstance(one, Skipped):
            self._write_row({"picture": one.picture, "note": f"skipped: {one.reason}"})
            return {}
        files = {}
        if self.sorter:
            files["sorted_to"] = str(self.sorter.add(one))
        if self._heat_maps:
            files["heat_map"] = str(self._heat_maps.add(one))
        self._write_row(_row_of(one) | files)
        return files

    def pass_over(self, file: Path) -> None:
        self._write_row({"picture": str(file), "note": PASSED_OVER})

    def _write_row(self, row: dict[str, str]) -> None:
        if self._table:
            with naming(self._wanted.csv):
                self._table.writerow({column: spreadsheet_cell(text) for column, text in row.items()})


@contextmanager
def open_outputs(wanted: Wanted, heat_maps: HeatMapFolder | None) -> Iterator[Outputs]:
    """The table is written line by line, so that it is useful while a stream runs, and after an error."""
    with ExitStack() as stack:
        table = wanted.csv.open("w", buffering=1, encoding="utf-8", newline="") if wanted.csv else None
        if table:
            stack.callback(_close, table)
        yield Outputs(wanted, table, heat_maps)


def _close(table: TextIO) -> None:
    with suppress(OSError):  # it would repeat the error of the last line, without the file's name
        table.close()


def _columns(wanted: Wanted) -> list[str]:
    ranks = (f"{column}_{rank}" for rank in range(2, wanted.top + 1) for column in ("class", "confidence"))
    files = {"sorted_to": wanted.sort, "heat_map": wanted.heat_maps}
    return ["picture", "class", "confidence", *ranks, *(name for name in files if files[name]), "note"]


def _row_of(answer: Answer) -> dict[str, str]:
    row = {"picture": answer.picture}
    guesses = [answer.best] if answer.is_unknown else answer.guesses
    for rank, guess in enumerate(guesses, 1):
        suffix = f"_{rank}" if rank > 1 else ""
        row |= {f"class{suffix}": str(guess.label), f"confidence{suffix}": f"{guess.confidence:.4f}"}
    return row | {"note": f"closest: {answer.guesses[0].label}"} if answer.is_unknown else row
