"""Copy classified pictures into a folder for each class, in the layout that `bitfleet learn` reads.

    FOLDER/cat/IMAG0001.JPG
    FOLDER/unlabelled/unknown/IMAG0002.JPG
    FOLDER/unlabelled/unsure/IMAG0001_kqzvhtmb.JPG      another picture had the name

A name is used once in all these folders, so that the owner can move pictures between them without replacing any. A
picture that is in one of them already is left there, so sorting again keeps the owner's corrections.
"""

import errno
import filecmp
import os
import re
import shutil
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from hashlib import file_digest
from itertools import count
from pathlib import Path
from string import ascii_lowercase
from typing import Final
from unicodedata import normalize

from edge.data import DataError
from edge.data.class_folders import is_unlabelled, is_visible
from edge.inference.answers import Answer
from protocol.classifier.class_names import quoted
from protocol.cli.os_errors import naming
from protocol.cli.text import plural

UNKNOWN_FOLDER: Final = "unlabelled/unknown"
UNSURE_FOLDER: Final = "unlabelled/unsure"
MAX_STEM_BYTES: Final = 200
"""A name may have 255 bytes. The rest is for a tag and a suffix."""
TAG_LETTERS: Final = 8
"""Letters, because digits in a name may be read as a date."""
_NEVER: Final = re.compile(r"[/\\\x00-\x1f]")
_NOT_ON_FAT: Final = re.compile(r'[":*?<>|\ud800-\udfff]|[. ]$')
_SPARE_BYTES: Final = 1 << 20
"""With this much space left after a file, it was the folder that was full, and not the disk."""


class Sorter:
    """Sorts into one folder. Answers below `min_confidence` are unsure. With `link`, hard links save the space."""

    def __init__(self, folder: Path, min_confidence: float, *, link: bool) -> None:
        self._folder = folder
        self._min_confidence = min_confidence
        self._link = link
        folder.mkdir(parents=True, exist_ok=True)
        self._is_fat = has_fat_names(folder)
        self._places = {UNKNOWN_FOLDER, UNSURE_FOLDER, *(each.name for each in folder.iterdir() if each.is_dir())}
        self._class_folders: dict[str, str] = {}
        self._added = Counter[str]()
        self._present = 0
        self._unlinked = 0

    def add(self, answer: Answer) -> Path:
        """Return where the picture now is. Raises OSError, or DataError if it is not a file."""
        original = answer.item.file if answer.item else None
        if original is None:
            raise DataError(f"--sort: {answer.picture} is not a file: expected picture files, or use --csv")
        place = self._place_for(answer)
        for name in self._names_for(original):
            taken = [
                self._folder / each / name for each in self._places if os.path.lexists(f"{self._folder}/{each}/{name}")
            ]
            if not taken:
                self._store(original, self._folder / place / name)
                self._added[place] += 1
                return self._folder / place / name
            if copy := next((file for file in taken if _is_copy(file, original)), None):
                self._present += 1
                return copy
        raise AssertionError("the names never end")

    @property
    def summary(self) -> str:
        unknown = self._added[UNKNOWN_FOLDER]
        unsure = self._added[UNSURE_FOLDER]
        text = f"{plural(self._added.total() - unknown - unsure, 'picture')} into the class folders of {self._folder}"
        text += f"; {unsure:,} into {UNSURE_FOLDER}, and {unknown:,} into {UNKNOWN_FOLDER}"
        return f"{text}; {self._present:,} left where they were already" if self._present else text

    @property
    def notes(self) -> Iterator[str]:
        for label, name in self._class_folders.items():
            if name != label:
                yield f"the class {quoted(label)} cannot be a folder's name here, so its folder is {quoted(name)}"
        if self._unlinked:
            yield f"{plural(self._unlinked, 'picture')} copied: links need one file system, and not FAT32 or exFAT"

    def _place_for(self, answer: Answer) -> str:
        if str(answer.guesses[0].label) not in self._class_folders:
            self._make_class_folders(answer.classes)
        if answer.is_unknown:
            return UNKNOWN_FOLDER
        if answer.best.confidence < self._min_confidence:
            return UNSURE_FOLDER
        return self._class_folders[str(answer.best.label)]

    def _make_class_folders(self, classes: Sequence[str]) -> None:
        """Make the empty ones too, for the owner's corrections. Classes that can keep their names come first."""
        wanted = {label: self._folder_name(label) for label in classes if label not in self._class_folders}
        taken = set(map(_folded, self._class_folders.values()))
        for label in sorted(wanted, key=lambda each: wanted[each] != each):
            name = wanted[label]
            while _folded(name) in taken:
                name += "_"
            (self._folder / name).mkdir(exist_ok=True)
            taken.add(_folded(name))
            self._class_folders[label] = name
            self._places.add(name)

    def _folder_name(self, label: str) -> str:
        name = safe_name(label, is_fat=self._is_fat)
        return f"class {name}" if is_unlabelled(name) else name

    def _names_for(self, original: Path) -> Iterator[str]:
        """Yield the original's name, and then names that depend on its content."""
        stem = safe_name(original.stem, is_fat=self._is_fat)
        suffix = original.suffix and safe_name(f"x{original.suffix}", is_fat=self._is_fat)[1:]
        yield f"{stem}{suffix}"
        with original.open("rb") as file:
            tag = tag_of(file_digest(file, "sha256").digest())
        yield f"{stem}_{tag}{suffix}"
        yield from (f"{stem}_{tag}_{number}{suffix}" for number in count(2))  # the owner has edited the copy

    def _store(self, original: Path, target: Path) -> None:
        target.parent.mkdir(parents=True, exist_ok=True)
        if self._link:
            with suppress(OSError):
                target.hardlink_to(original.resolve())
                return
        try:
            _copy(original, target)
        except OSError as error:
            if error.errno == errno.ENOSPC and self._is_fat and _has_room(target.parent, original):
                raise DataError(f"{target.parent}: FAT32 allows no more files in it: sort onto another disk") from error
            raise
        self._unlinked += self._link


def safe_name(text: str, *, is_fat: bool) -> str:
    """Turn text into the name of one visible file or folder."""
    name = _NEVER.sub("_", os.fsdecode(os.fsencode(text)[:MAX_STEM_BYTES]))
    name = _NOT_ON_FAT.sub("_", name) if is_fat else name
    return name if name and is_visible(name) else f"_{name}"


def tag_of(digest: bytes) -> str:
    return "".join(ascii_lowercase[byte % len(ascii_lowercase)] for byte in digest[:TAG_LETTERS])


def has_fat_names(folder: Path) -> bool:
    """Whether a folder rejects the characters that FAT32, exFAT and Windows shares reject."""
    probe = folder / f".{os.getpid()}:?"
    try:
        probe.touch()
        probe.unlink()
    except OSError as error:
        return error.errno in {errno.EINVAL, errno.ENOENT, errno.EILSEQ}
    return False


def _folded(name: str) -> str:
    """Cards and Macs ignore case and the encoding of accents."""
    return normalize("NFC", name).casefold()


def _is_copy(file: Path, original: Path) -> bool:
    return file.is_file() and (file.samefile(original) or filecmp.cmp(file, original, shallow=False))


def _copy(original: Path, target: Path) -> None:
    """Copy completely or not at all. The file keeps its time, by which `learn` tells days apart."""
    partial = target.with_name(f".{os.getpid()}.partial")
    status = original.stat()
    try:
        with naming(target):
            shutil.copyfile(original, partial)
            with suppress(PermissionError):  # only the user who mounted a card may set its times
                os.utime(partial, ns=(status.st_atime_ns, status.st_mtime_ns))
            partial.rename(target)
    except BaseException:
        with suppress(OSError):
            partial.unlink()
        raise


def _has_room(folder: Path, original: Path) -> bool:
    return shutil.disk_usage(folder).free > original.stat().st_size + _SPARE_BYTES
