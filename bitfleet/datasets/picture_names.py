"""Matches the names in a label file with the pictures that are here."""

import re
import unicodedata
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import cached_property
from os.path import commonprefix
from pathlib import Path
from typing import IO, Final
from urllib.parse import unquote
from zipfile import BadZipFile, ZipFile, is_zipfile

from bitfleet.datasets.class_folders import PICTURES
from bitfleet.datasets.tool_exports import uploaded_name

SEVERAL: Final = ""
"""Returned instead of a picture if the name is ambiguous."""
_MAX_CANDIDATES: Final = 8
"""The most candidates that are told apart by case, suffix or folder."""
_BLOCK_BYTES: Final = 1 << 20
_MAX_BLOCKS: Final = 256
_SUFFIX: Final = re.compile("|".join(map(re.escape, PICTURES)))
_WORD: Final = re.compile(r"[\w.-]+")
_DISTINCTIVE: Final = re.compile(r"\d{6,}|(?=.*\d)(?=.*\D).{3,}")
"""A name that is recognized without its suffix. `7` and `cat` could be anything."""
_ADDRESS: Final = re.compile(r"://|upload/|\?d=")
"""What a name has if `uploaded_name` may change it."""
_WORKBOOK_TEXTS: Final = ("xl/sharedStrings.xml", "xl/worksheets/sheet1.xml", "content.xml")


class Mention(Enum):
    """Which pictures a file names."""

    NONE = auto()
    ABSENT = auto()
    PRESENT = auto()


class PictureIndex:
    r"""Resolves picture names in tables: `C:\photos\a.png`, `./images/A.PNG` and `a` all match `images/a.png`."""

    def __init__(self, names: Sequence[str]) -> None:
        self.names = names
        self._last: tuple[list[str], list[str | None]] = ([], [])

    def find(self, cells: Sequence[str]) -> list[str | None]:
        """Return the picture that each cell names: None if it is missing, SEVERAL if it is ambiguous."""
        cells = list(cells)
        if cells != self._last[0]:  # a file's splits and its labels need the same column
            self._last = cells, self._find_with_uploads(cells)
        return list(self._last[1])

    def _find_with_uploads(self, cells: list[str]) -> list[str | None]:
        found = self._find(cells)
        if None not in found or not _ADDRESS.search("\n".join(cells)):
            return found
        original = self._find(list(map(uploaded_name, cells)))
        return [picture or other for picture, other in zip(found, original, strict=True)]

    def mention_in(self, path: Path) -> Mention:
        """Search a file of any format, even a damaged one, for the names of pictures."""
        found = Mention.NONE
        for text in _texts(path):
            ends = [suffix.start() for suffix in _SUFFIX.finditer(text)]
            if any(self._is_named_at(text, end) for end in ends):
                return Mention.PRESENT
            if any(map(_DISTINCTIVE.fullmatch, self._stems.intersection(_WORD.findall(text)))):
                return Mention.PRESENT
            if ends:
                found = Mention.ABSENT
        return found

    def has_sidecar(self, name: str) -> bool:
        """Whether a file is named after a picture, like `7.xml` or `7.jpg.json`."""
        return _SUFFIX.split(_stem(name).rpartition(".")[0])[0] in self._stems

    @property
    def has_distinctive_names(self) -> bool:
        """Whether `mention_in` finds each picture even without its suffix."""
        return all(_WORD.fullmatch(stem) and _DISTINCTIVE.fullmatch(stem) for stem in self._stems)

    @cached_property
    def _stems(self) -> set[str]:
        return set(map(_stem, self.names))

    @cached_property
    def _stem_lengths(self) -> set[int]:
        return set(map(len, self._stems))

    def _is_named_at(self, text: str, end: int) -> bool:
        starts = (end - length for length in self._stem_lengths if length <= end)
        return any(text[start:end] in self._stems and not text[start - 1 : start].isalnum() for start in starts)

    def _find(self, cells: Sequence[str]) -> list[str | None]:
        paths = [_path(cell) for cell in cells]
        are_here = [_lookup_key(path.rpartition("/")[2]) in self._stems for path in paths]
        if not any(are_here):
            return [None] * len(cells)
        optional = _optional_folders({path for path in paths if path})
        index = self._by_ending(max((path.count("/") for path in paths), default=0))
        return [
            _closest(path, optional, index) if is_here else None for path, is_here in zip(paths, are_here, strict=True)
        ]

    def _by_ending(self, folders: int) -> dict[str, list[str]]:
        """Index the pictures by the last components of their paths, ignoring case and suffix."""
        index: dict[str, list[str]] = {}
        for name in self.names:
            parts = _lookup_key(unicodedata.normalize("NFC", name)).rsplit("/", folders + 1)
            for above in range(max(0, len(parts) - folders - 1), len(parts)):
                index.setdefault("/".join(parts[above:]), []).append(name)
        return index


def _path(cell: str) -> str:
    cell = unicodedata.normalize("NFC", cell)  # macOS may decompose accents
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
        wanted = spelled(path)
        written = [spelled(unicodedata.normalize("NFC", name)) for name in names]
        equal = [name for name, spelling in zip(names, written, strict=True) if spelling == wanted]
        if len(equal) == 1:
            return equal[0]
        longer = [name for name, spelling in zip(names, written, strict=True) if spelling.endswith(f"/{wanted}")]
        if len(longer) == 1:
            return longer[0]
    return SEVERAL


def _stem(name: str) -> str:
    return _lookup_key(unicodedata.normalize("NFC", name.rpartition("/")[2]))


def _texts(path: Path) -> Iterator[str]:
    with suppress(OSError, BadZipFile, EOFError, RuntimeError, zlib.error):
        if not is_zipfile(path):
            with path.open("rb") as file:
                yield from _blocks(file)
            return
        with ZipFile(path) as workbook:
            for name in set(workbook.namelist()).intersection(_WORKBOOK_TEXTS):
                with workbook.open(name) as member:
                    yield from _blocks(member)


def _blocks(file: IO[bytes]) -> Iterator[str]:
    """Decode roughly, without the zeros of UTF-16 and the escapes of JSON and URLs."""
    for _ in range(_MAX_BLOCKS):
        if not (data := file.read(_BLOCK_BYTES)):
            return
        text = unquote(data.replace(b"\0", b"").decode(errors="replace"))
        text = re.sub(r"\\u([0-9a-fA-F]{4})", lambda escape: chr(int(escape[1], 16)), text)
        yield unicodedata.normalize("NFC", text).casefold()
