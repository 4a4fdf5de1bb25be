"""Copy classified pictures into a folder for each class, in the layout that `bitfleet learn` reads.

    FOLDER/cat/IMAG0001.JPG
    FOLDER/cat/north/IMAG0001_kqzvhtmb.JPG          from the station `north`; another picture had the name
    FOLDER/unlabelled/unknown/cat/IMAG0002.JPG
    FOLDER/unlabelled/unsure/fox/IMAG0003.JPG       set aside, under its best guess

A folder that was sorted in another layout keeps it (`SortedLayout`).
A name is used once in all these folders, so that the owner can move pictures between them without replacing any. A
picture is copied only once, and is moved again only while it is where a model has set it aside (`sort_record`).
"""

import errno
import os
import re
import shutil
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import Enum, auto
from itertools import chain, count, islice, takewhile
from pathlib import Path
from string import ascii_lowercase
from typing import Final

from bitfleet.common.files.outputs import make_output_folder
from bitfleet.common.number_formats import plural
from bitfleet.datasets import DataError
from bitfleet.datasets.captures import TAG_LETTERS, identity_of
from bitfleet.datasets.class_folders import COLLECTIONS, HELD_OUT, TRAINING, is_unlabelled, is_visible
from bitfleet.datasets.source_layout import RECORD_FILE, SET_ASIDE, UNKNOWN_FOLDER, UNSURE_FOLDER, read_layout
from bitfleet.edge.inference.answers import Answer
from bitfleet.edge.inference.sort_record import (
    Entry,
    SortedLayout,
    SortRecord,
    State,
    folded,
    open_record,
    station_folders,
)
from bitfleet.edge.inference.sources import Item, Source, examples_below, stored
from bitfleet.edge.storage.copies import copy_atomic, is_cut_short
from bitfleet.protocol.classifier.class_names import (
    class_key,
    is_camera_folder,
    is_text,
    is_unsorted,
    listed,
    quoted,
    simplified,
    spelled_as,
)

MAX_STEM_BYTES: Final = 200
"""A name may have 255 bytes. The rest is for a tag and a suffix."""
_NEVER: Final = re.compile(r"[/\\\x00-\x1f]")
_NOT_ON_FAT: Final = re.compile(r'[":*?<>|\ud800-\udfff]|[. ]$')
_SPARE_BYTES: Final = 1 << 20
"""With this much space left after a file, it was the folder that was full, and not the disk."""


class _Outcome(Enum):
    COPIED = auto()
    UNSURE = auto()
    UNKNOWN = auto()
    MOVED = auto()
    """From the unlabelled pictures into a class folder."""
    STILL_ASIDE = auto()
    LEFT = auto()
    DELETED = auto()
    RESTORED = auto()
    """A power cut had left only a part of its copy."""


class Sorter:
    """Sorts into one folder. Answers below `min_confidence` are unsure. With `link`, hard links save the space.

    `base` has the class folders. The folders between `origin` and a picture may name its station.
    """

    def __init__(
        self, folder: Path, base: Path, record: SortRecord, min_confidence: float, origin: Path, *, link: bool
    ) -> None:
        self._folder = folder
        self._record = record
        self._min_confidence = min_confidence
        self._origin = origin
        self._link = link
        self._real_folder = Path(os.path.realpath(folder))
        self._base = base
        self._is_fat = has_fat_names(folder)
        self._class_folders: dict[str, str] = {}
        self._not_stations = {*COLLECTIONS, *TRAINING, *HELD_OUT}
        self._outcomes = Counter[_Outcome]()
        self._unlinked = 0
        self._empty_files = 0
        self._dropped_station = ""
        self._is_placing = False
        self._folders_before = {path.name for path in self._base.glob("*/") if self._is_ordinary_folder(path.name)}

    def add(self, answer: Answer) -> Path | None:
        """Return where the picture now is, unless the owner has deleted it. Raises OSError or DataError."""
        file = answer.item.file if answer.item else None
        if file is None:
            raise DataError(f"--sort: {answer.picture} is not a file: expected picture files, or use --csv")
        self._record.require_folder()
        if str(answer.guesses[0].label) not in self._class_folders:
            self._make_class_folders(answer.classes)
        inside = self._entry_of(file)
        identity = inside.identity if inside else identity_of(file)
        entry = self._record.find(identity)
        if not inside and (damaged := self._damaged_copy(file, identity, entry, answer)):
            return self._restore(damaged, file, identity, answer)
        if entry is None:
            return self._copy_in(file, identity, answer)
        if entry.state is State.SET_ASIDE or (entry.state is State.UNSORTED and inside):
            return self._sort_again(entry, answer)
        self._outcomes[_Outcome.LEFT if entry.path else _Outcome.DELETED] += 1
        return self._folder / entry.path if entry.path else None

    def has_placed(self, item: Item) -> bool:
        """Whether this run has put the file there, as happens if the source is the folder's unlabelled pictures."""
        entry = self._entry_of(item.file) if item.file else None
        return entry is not None and self._record.is_new(entry)

    def waiting(self, model_digest: str) -> Source:
        """Return the pictures that were set aside, and that this model has not seen yet."""
        sorted_by = self._sorted_by(model_digest)
        files = (self._folder / entry.path for entry in self._record.waiting(sorted_by))
        items = (item for file in files for item in stored([file]).items)
        return Source(items, self._record.count_waiting(sorted_by))

    def finish(self) -> None:
        """Wait until the copies are safe from a power cut, and save the record. Raises OSError or DataError."""
        self._empty_files = self._record.count_empty()
        self._record.finish(is_complete=not self._is_placing)

    @property
    def summary(self) -> str:
        counts = self._outcomes
        parts = [
            f"{plural(counts[_Outcome.COPIED], 'picture')} into the class folders of {self._base}",
            f"{counts[_Outcome.UNSURE]:,} into {UNSURE_FOLDER}, and {counts[_Outcome.UNKNOWN]:,} into {UNKNOWN_FOLDER}",
        ]
        others = {
            _Outcome.MOVED: "moved from the unlabelled ones into class folders",
            _Outcome.STILL_ASIDE: "still set aside",
            _Outcome.LEFT: "left where they were already",
            _Outcome.RESTORED: "copied again, because their copies were incomplete",
            _Outcome.DELETED: "not copied again, because you deleted or edited them",
        }
        parts += [f"{counts[outcome]:,} {words}" for outcome, words in others.items() if counts[outcome]]
        return "; ".join(parts)

    @property
    def notes(self) -> Iterator[str]:
        for label, name in self._class_folders.items():
            if class_key(name) != class_key(label):
                yield f"the class {quoted(label)} cannot be a folder's name here, so its folder is {quoted(name)}"
        of_model = set(self._class_folders.values())
        keys = set(map(class_key, of_model))
        added = sorted(of_model - self._folders_before)
        others = sorted(name for name in self._folders_before if class_key(name) not in keys)
        if added and others:
            yield (
                f"the model does not know {listed(others)}, and {listed(added)} had no folder yet."
                " If you have renamed a class, merge its two folders and learn again"
            )
        if self._dropped_station:
            yield (
                f"{self._folder} has no subfolders in its class folders, and stays that way."
                f" To keep stations such as {quoted(self._dropped_station)}, sort into a new folder"
            )
        if empty := self._empty_files:
            yield f"{self._folder} has {plural(empty, 'empty file')}: sort each card again before you format it"
        if self._unlinked:
            yield f"{plural(self._unlinked, 'picture')} copied: links need one file system, and not FAT32 or exFAT"

    def _entry_of(self, file: Path) -> Entry | None:
        """None for a file outside the folder."""
        path = Path(os.path.realpath(file.parent), file.name)
        if not path.is_relative_to(self._real_folder):
            return None
        return self._record.at(path.relative_to(self._real_folder).as_posix())

    def _copy_in(self, original: Path, identity: bytes, answer: Answer) -> Path:
        target = self._free_path(self._place_for_new(original, answer), original, identity)
        with self._placing(target, identity, answer):
            self._store(original, target)
        self._outcomes[self._outcome_of(answer)] += 1
        return target

    def _damaged_copy(self, original: Path, identity: bytes, entry: Entry | None, answer: Answer) -> Entry | None:
        """If the record does not say whose copy a file was, it must be where this picture would go."""
        copy = self._record.with_name_of(identity)
        if copy is None and not (entry and entry.path):
            unclaimed = filter(None, map(self._record.unclaimed, islice(self._names_for(original, identity), 2)))
            in_place = (each for each in unclaimed if self._is_place_of(each, original, answer))
            return next((each for each in in_place if is_cut_short(self._folder / each.path, original)), None)
        return copy if copy and is_cut_short(self._folder / copy.path, original) else None

    def _is_place_of(self, entry: Entry, original: Path, answer: Answer) -> bool:
        return (self._folder / entry.path).parent == self._place_for_new(original, answer)

    def _restore(self, damaged: Entry, original: Path, identity: bytes, answer: Answer) -> Path:
        target = self._folder / damaged.path
        with self._placing(target, identity, answer, damaged):
            copy_atomic(original, target)
        self._outcomes[_Outcome.RESTORED] += 1
        return target

    def _sort_again(self, entry: Entry, answer: Answer) -> Path:
        file = self._folder / entry.path
        folders = entry.path.split("/")[:-1]
        if set_aside := SET_ASIDE.search(entry.path):
            folders = entry.path[set_aside.end() :].split("/")[1:-1]  # below the earlier guess
        target = self._place_for(answer, folders) / file.name
        if target == file:
            self._record.confirm(entry, self._sorted_by(answer.slot.digest))
        else:
            if os.path.lexists(target):
                target = self._free_path(target.parent, file, entry.identity)
            with self._placing(target, entry.identity, answer, entry):
                _move(file, target)
        self._outcomes[_Outcome.MOVED if self._outcome_of(answer) is _Outcome.COPIED else _Outcome.STILL_ASIDE] += 1
        return target

    @contextmanager
    def _placing(self, target: Path, identity: bytes, answer: Answer, replaced: Entry | None = None) -> Iterator[None]:
        """Record the file that the block puts at `target`."""
        target.parent.mkdir(parents=True, exist_ok=True)
        path = target.relative_to(self._folder).as_posix()
        self._is_placing = True
        yield
        self._record.note_placed(identity, path, self._sorted_by(answer.slot.digest), replaced)
        self._is_placing = False

    def _sorted_by(self, model_digest: str) -> str:
        return f"{model_digest[:16]} {self._min_confidence}"

    def _outcome_of(self, answer: Answer) -> _Outcome:
        if answer.is_unknown:
            return _Outcome.UNKNOWN
        return _Outcome.UNSURE if answer.best.confidence < self._min_confidence else _Outcome.COPIED

    def _place_for_new(self, original: Path, answer: Answer) -> Path:
        return self._place_for(answer, Path(os.path.relpath(original.parent, self._origin)).parts, self._origin.parts)

    def _place_for(self, answer: Answer, folders: Sequence[str], above: Sequence[str] = ()) -> Path:
        """Of the `folders` that the picture was in, those of its station are kept."""
        aside = {_Outcome.UNKNOWN: UNKNOWN_FOLDER, _Outcome.UNSURE: UNSURE_FOLDER}.get(self._outcome_of(answer), "")
        guess = self._class_folders[str(answer.guesses[0].label)]
        if self._record.layout is not SortedLayout.ALL_FOLDERS:
            folders = station_folders(folders, above)
        named = (name for name in folders if self._is_ordinary_folder(name) and not is_camera_folder(name))
        station = [safe_name(name, is_fat=self._is_fat) for name in named]
        if self._record.layout is not SortedLayout.FLAT:
            return self._base.joinpath(aside, guess, *station)
        if station:
            self._dropped_station = station[0]
        return self._base / (aside or guess)

    def _is_ordinary_folder(self, name: str) -> bool:
        has_other_meaning = simplified(name) in self._not_stations or is_unsorted(name) or is_unlabelled(name)
        return is_visible(name) and not has_other_meaning

    def _make_class_folders(self, classes: Sequence[str]) -> None:
        """Make the empty ones too, for the owner's corrections. Classes that can keep their names come first."""
        wanted = {label: self._folder_name(label) for label in classes if label not in self._class_folders}
        folders = (path.name for path in self._base.iterdir() if path.is_dir())
        present = sorted(name for name in folders if is_text(name) and not is_unlabelled(name))
        for label in sorted(wanted, key=lambda each: (wanted[each] != each, each not in present)):
            name = self._free_folder(wanted[label], present)
            (self._base / name).mkdir(exist_ok=True)
            self._class_folders[label] = name
            self._not_stations |= {simplified(label), simplified(name)}

    def _free_folder(self, wanted: str, present: Sequence[str]) -> str:
        """Return the folder that `learn` reads as this class, or a new one. No two classes may be read as one."""
        taken = list(self._class_folders.values())

        def is_free(name: str) -> bool:
            if spelled_as(name, taken):
                return False
            would_collide = folded(name) in map(folded, taken) or os.path.lexists(self._base / name)
            return bool(spelled_as(name, present)) or not would_collide

        numbered = (f"{wanted}_{number}" for number in count(2))
        name = next(filter(is_free, chain([wanted, f"{wanted}_"], numbered)))
        return spelled_as(name, present) or name

    def _folder_name(self, label: str) -> str:
        name = safe_name(label, is_fat=self._is_fat)
        return f"class {name}" if is_unlabelled(name) else name

    def _free_path(self, place: Path, original: Path, identity: bytes) -> Path:
        paths = (place / name for name in self._names_for(original, identity) if not self._record.has_name(name))
        return next(path for path in paths if not os.path.lexists(path))

    def _names_for(self, original: Path, identity: bytes) -> Iterator[str]:
        """Yield the original's name, and then names that depend on its content."""
        stem = safe_name(original.stem, is_fat=self._is_fat)
        suffix = original.suffix and safe_name(f"x{original.suffix}", is_fat=self._is_fat)[1:]
        yield f"{stem}{suffix}"
        tag = tag_of(identity)
        yield f"{stem}_{tag}{suffix}"
        yield from (f"{stem}_{tag}_{number}{suffix}" for number in count(2))

    def _store(self, original: Path, target: Path) -> None:
        if self._link:
            with suppress(OSError):
                target.hardlink_to(original.resolve())
                return
        try:
            copy_atomic(original, target)
        except OSError as error:
            if error.errno == errno.ENOSPC and self._is_fat and _has_room(target.parent, original):
                raise DataError(f"{target.parent}: FAT32 allows no more files in it: sort onto another disk") from error
            raise
        self._unlinked += self._link


@contextmanager
def open_sorter(
    folder: Path, min_confidence: float, sources: Sequence[Path], *, link: bool, learned_pictures: int = 0
) -> Iterator[Sorter]:
    """`learned_pictures` is the number that the model has learned from. End the block with `Sorter.finish`."""
    make_output_folder(folder)
    examples, _ = examples_below(folder)
    base = folder / read_layout(folder, examples).place
    if (base / RECORD_FILE).exists() and not (folder / RECORD_FILE).exists():  # a sorted folder has become a split
        folder = base
    origin = os.path.commonpath([os.path.abspath(path if path.is_dir() else path.parent) for path in sources])  # noqa: PTH100 (links keep their names)
    with open_record(folder, learned_pictures) as record:
        yield Sorter(folder, base, record, min_confidence, Path(origin), link=link)


def _move(file: Path, target: Path) -> None:
    """Take the picture's tags along, and remove its folder if that is left empty."""
    file.rename(target)
    for old, new in ((file.name, target.name), (file.stem, target.stem)):
        sidecar = file.with_name(f"{old}.xmp")
        if sidecar.exists() and not target.with_name(f"{new}.xmp").exists():
            sidecar.rename(target.with_name(f"{new}.xmp"))
    with suppress(OSError):
        for folder in takewhile(lambda above: SET_ASIDE.search(above.as_posix()), file.parents):
            folder.rmdir()


def safe_name(text: str, *, is_fat: bool) -> str:
    """Turn text into the name of one visible file or folder."""
    name = _NEVER.sub("_", os.fsdecode(os.fsencode(text)[:MAX_STEM_BYTES]))
    name = _NOT_ON_FAT.sub("_", name) if is_fat else name
    return name if name and is_visible(name) else f"_{name}"


def tag_of(digest: bytes) -> str:
    """Use letters, because digits in a name may be read as a date."""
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


def _has_room(folder: Path, original: Path) -> bool:
    return shutil.disk_usage(folder).free > original.stat().st_size + _SPARE_BYTES
