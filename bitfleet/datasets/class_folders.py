"""Finds the pictures under a folder and derives their classes from the folder names.

The folders of one level have two readings: each is a class, or one of them holds the classes and the others are further
parts of a data set. The second explains the files if every folder is named like such a part, or if the classes repeat
in another part. If a split holds classes but nothing explains its neighbours, the layout is in doubt.
"""

import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice, pairwise
from pathlib import Path
from typing import Final

from bitfleet.protocol.classifier.class_names import (
    CARD_FOLDER,
    QUESTION_SEPARATOR,
    composed,
    is_camera_folder,
    is_unsorted,
    same_names,
    simplified,
)

NEW_PICTURES: Final = ".new"
"""The folder of unlabelled pictures from a camera, next to the class folders."""
SYSTEM: Final = frozenset(
    {
        "$recycle.bin",
        "#recycle",
        "#snapshot",
        "@eadir",
        "@recycle",
        "@sharebin",
        "@sharesnap",
        "@tmp",
        "@transcode",
        "__macosx",
        "__pycache__",
        "desktop.ini",
        "dfsrprivate",
        "found.000",
        "icon\r",
        "lost+found",
        "network trash folder",
        "picasa.ini",
        "recycler",
        "system volume information",
        "temporary items",
        "thevolumesettingsfolder",
        "thumbs.db",
        "ehthumbs.db",
        "~snapshot",
    }
)
"""Lower-case names of files and folders created by file systems, Windows, macOS and network storage."""
_HIDDEN: Final = (".", "@__", "@gmt-", "@recently-snapshot", "@recycle.", "@snapshot", "@syno", "#syno")
"""How the names of hidden files begin, and those of a NAS's thumbnails, snapshots and own data."""
PICTURES: Final = (
    *(".avif", ".bmp", ".gif", ".heic", ".jfif", ".jp2", ".jpeg", ".jpg", ".pbm", ".pgm", ".png", ".ppm"),
    *(".tif", ".tiff", ".webp"),
)
"""Usual suffixes; pictures may have others, or none."""
EDGE_IMPULSE: Final = "info.labels"
"""The table of labels in an export from Edge Impulse, which is JSON."""
TABLES: Final = (".csv", ".tsv", EDGE_IMPULSE)
EXPORTS: Final = (".json", ".jsonl", ".ndjson", ".xml")
"""Files that may be the export of a labelling tool."""
BINARY_TABLES: Final = (".ods", ".parquet", ".xls", ".xlsx")
LISTS: Final = (".ddb", ".txt", ".yaml", ".yml")
"""These two kinds are not read, but reported if they name pictures. The first suffix is Timelapse's database."""
LABEL_FILES: Final = (*TABLES, *EXPORTS, *BINARY_TABLES, *LISTS)
ANNOTATIONS: Final = (*EXPORTS, ".labels")
DESCRIPTIONS: Final = (*LABEL_FILES, ".labels", ".md", ".html", ".aae", ".xmp", ".pp3", ".dop", ".tdb", ".thm", ".srt")
"""Suffixes of files about pictures. Other files that are not pictures are reported as unreadable."""
VIDEOS: Final = (
    *(".3gp", ".avi", ".h264", ".lrv", ".m2ts", ".m4v", ".mkv", ".mov", ".mp", ".mp4", ".mpeg", ".mpg", ".mts"),
    *(".webm", ".wmv"),
)
RECORDINGS: Final = (*VIDEOS, ".m4a", ".mp3", ".wav")
"""Video and audio files that phones and cameras store next to photographs."""
_OTHERS: Final = DESCRIPTIONS + RECORDINGS
TRAINING: Final = ("train", "training")
TESTING: Final = ("test", "testing")
HELD_OUT: Final = (*TESTING, "val", "valid", "validation")
COLLECTIONS: Final = frozenset({"data", "dataset", "images", "img", "imgs", "photos", "pictures"})
"""A folder with one of these names is not a class if it is the only folder."""
UNLABELLED: Final = frozenset({"no label", "nolabel", "unlabeled", "unlabelled"})
"""What labelling tools call pictures without a class. It is never a class."""
_BESIDE_SPLITS: Final = frozenset(
    {"annotations", "inference", "labels", "masks", "pred", "predict", "prediction", "predictions", "raw", "unsorted"}
)
"""Words for other parts of a data set. Among classes, they are classes."""
_NEGATIONS: Final = frozenset({"no", "non", "not", "without"})
_NAMED_AFTER_CLASS: Final = (re.compile(r"(.+)-!-\d+\.\w+"), re.compile(r"([^\W\d]+)\.\d+\.\w+"))
"""Teachable Machine's `cat-!-7.jpg`, and Kaggle's `cat.7.jpg`."""
_DATE: Final = re.compile(r"(19|20)\d\d\b|20\d{6}|day[-_ ]?\d", re.IGNORECASE)
_ON_CARD: Final = re.compile(rf"(^|/){CARD_FOLDER}/(\d{{3}}[^/]+|camera|screenshots)$", re.IGNORECASE)
"""The folders that cameras and phones make there, whether or not they follow the standard."""
SUBFOLDERS: Final = "subfolders"
"""After a folder's name and `#`, it says that the classes are one level further down."""
HEAT_MAP_COMMENT: Final = b"bitfleet heat map"
"""In the header of each JPEG that `classify` draws, since a photograph may have a similar name."""

KnownClasses = Sequence[str] | None
"""The classes of a fleet or model. A folder with such a name is a class even if it looks like the copy of a card."""
ANY_CLASS: Final = None
"""For a caller that has no class names yet, and will leave out the folders that match none."""


def pictures_of(folder: Path, on_error: Callable[[OSError], object] | None = None) -> Iterator[Path]:
    """Yield all pictures under a folder. `on_error` is called for each unreadable folder."""
    return (folder / name for name in files_below(folder, on_error) if is_picture(name))


def split_column(source: Path) -> tuple[Path, str]:
    """Split `labels.csv#species` into a label file and its column, and `survey#subfolders` likewise."""
    if source.name.endswith(f"#{SUBFOLDERS}") and not source.exists():
        return Path(str(source).rpartition("#")[0]), SUBFOLDERS
    for mark in re.finditer("#", str(source)):
        file = Path(mark.string[: mark.start()])
        if file.name.lower().endswith(LABEL_FILES) and file.is_file():
            return file, mark.string[mark.end() :]
    return source, ""


def is_picture(name: str) -> bool:
    """Return whether the file could be a picture, going by its name."""
    return not name.lower().endswith(_OTHERS)


def files_below(
    folder: Path,
    on_error: Callable[[OSError], object] | None = None,
    on_skipped_link: Callable[[Path], object] | None = None,
) -> Iterator[str]:
    """Yield names such as `cat/2026/1.png`, folder by folder in sorted order, without hidden and system files.

    Our own heat maps are left out too. No folder is read twice, even if symlinks give it several names.
    """
    links = _Links(Path(os.path.realpath(folder)))

    def is_read(path: Path) -> bool:
        if not path.is_symlink():
            return not links.is_renamed(path)
        is_followed = links.follow(path)
        if on_skipped_link and not is_followed:
            on_skipped_link(path)
        return is_followed

    for place, folders, files in os.walk(folder, onerror=on_error, followlinks=True):
        folders[:] = [name for name in sorted(folders) if is_visible(name) and is_read(Path(place, name))]
        below = Path(place).relative_to(folder).as_posix()
        wanted = (name for name in sorted(files) if is_visible(name) and not _is_heat_map(place, name))
        yield from (name if below == "." else f"{below}/{name}" for name in wanted)


class _Links:
    """Chooses the symlinks that one walk follows. `top` is the real path of its folder.

    A link that names a class is read as if its target had been moved there. Any other link is followed only if its
    target is not read anyway, which avoids duplicates and loops.
    """

    def __init__(self, top: Path) -> None:
        self._class_links: dict[Path, Path] = {}
        """By their targets."""
        for link in _links_among_classes(top):
            target = Path(os.path.realpath(link))
            if _names_class(link, target, top):
                self._class_links.setdefault(target, link)
        self._read = {top, *self._class_links}
        self._above = {above for place in self._read for above in place.parents}

    def is_renamed(self, folder: Path) -> bool:
        """Whether a folder is read under the name of a link instead."""
        return bool(self._class_links) and Path(os.path.realpath(folder)) in self._class_links

    def follow(self, link: Path) -> bool:
        """Return whether to follow a link. If so, its target counts as read from now on."""
        target = Path(os.path.realpath(link))
        if target in self._class_links:
            return self._class_links[target] == Path(os.path.realpath(link.parent), link.name)
        around = next((place for place in (target, *target.parents) if place in self._read), None)
        if target in self._above or (around and all(map(is_visible, target.relative_to(around).parts))):
            return False
        self._read.add(target)
        self._above.update(target.parents)
        return True


def _links_among_classes(top: Path) -> Iterator[Path]:
    """Yield the links at the top, and in folders such as `set/train` that may hold classes. Training comes first."""
    places = [top]
    while places:
        folders = sorted(visible_subfolders(places.pop(0)), key=lambda each: part_order(each.name, held_out=False))
        for folder in folders:
            if folder.is_symlink():
                yield folder
            elif len(folders) == 1 or part_of(folder.name) or folder.name.lower() in COLLECTIONS:
                places.append(folder)


def _names_class(link: Path, target: Path, top: Path) -> bool:
    """False for a loop, and for a link that would take pictures away from another class or split."""
    if link.is_relative_to(target):
        return False
    if not target.is_relative_to(top):
        return True
    shared = Path(os.path.commonpath([link, target]))
    to_target = target.relative_to(shared).parts
    if any(map(part_of, to_target)):
        return False
    if any(part_of(name) in TRAINING for name in link.relative_to(shared).parts):
        return True
    return len(to_target) > 1 and not _has_own_pictures(shared / to_target[0])


def visible_subfolders(folder: Path) -> list[Path]:
    """Sorted by name, and empty if the folder cannot be read."""
    _, names, _ = next(os.walk(folder), ("", [], []))
    return [folder / name for name in sorted(names) if is_visible(name)]


def _has_own_pictures(folder: Path) -> bool:
    _, _, files = next(os.walk(folder), ("", [], []))
    return any(is_visible(name) and name.lower().endswith(PICTURES) for name in files)


def _is_heat_map(place: str, name: str) -> bool:
    if "_heat_" in name and Path(place, name).is_file():
        with suppress(OSError), Path(place, name).open("rb") as file:
            return HEAT_MAP_COMMENT in file.read(64)
    return False


@dataclass(frozen=True, slots=True)
class Layout:
    """What the folders say about the pictures. Folders are given as paths, such as `set/train`.

    Attributes:
        classes: the files of each class, sorted by class name.
        place: the folder that holds the classes; empty for the source itself.
        unused: the folders that are other parts of the set.
        unlabelled: the folders beside the classes whose name says that they have none, and copies of cards.
        rival: a class folder that could be the split with the real classes; `is_ambiguous` if that is as likely.
        subfolders: the names that repeat inside the class folders, if these could just as well be the classes.
        are_cards: whether all class folders are copies of cards, and so may be stations.
    """

    classes: dict[str, list[str]] = field(default_factory=dict)
    place: str = ""
    unused: tuple[str, ...] = ()
    unlabelled: tuple[str, ...] = ()
    rival: str = ""
    is_ambiguous: bool = False
    subfolders: tuple[str, ...] = ()
    are_cards: bool = False

    @property
    def has_classes(self) -> bool:
        """False if there are no folders, or only splits."""
        return not (all(map(part_of, self.classes)) or are_splits(list(self.classes)))


class _Folder:
    """A folder with the files below it. `inner` names its subfolders, except those of `train/train/images/1.jpg`."""

    def __init__(self, name: str, files: list[str], depth: int) -> None:
        self.name = name
        self.files = files
        self.path = "/".join(files[0].split("/")[: depth + 1])
        self.part = part_of(name)
        self.inner = set[str]()
        wrappers = {simplified(name), *COLLECTIONS}
        for folder in {file.rpartition("/")[0] for file in files}:
            below = map(simplified, folder.split("/")[depth + 1 :])
            self.inner.update(islice((each for each in below if each not in wrappers), 1))

    @property
    def may_hold_classes(self) -> bool:
        return bool(self.inner) and (self.part is not None or self.name.lower() in COLLECTIONS)

    @property
    def is_card(self) -> bool:
        """Whether it is the copy of a card, with all its pictures in `DCIM`."""
        below = (file[len(self.path) :].lower() for file in self.files if file.lower().endswith(PICTURES))
        return CARD_FOLDER in self.inner and all(file.startswith(f"/{CARD_FOLDER}/") for file in below)

    @property
    def is_part(self) -> bool:
        """Whether its name is that of a part of a data set. A folder of scripts or weights is one, too."""
        is_named = self.part is not None or self.name.lower() in COLLECTIONS or is_unlabelled(self.name)
        has_pictures = any(file.lower().endswith(PICTURES) or "." not in file[-6:] for file in self.files)
        return is_named or not _BESIDE_SPLITS.isdisjoint(_words(self.name)) or not has_pictures


def by_class(names: Iterable[str], *, held_out: bool = False, known: KnownClasses = ()) -> dict[str, list[str]]:
    """Group the files in class folders by class, sorted by class name. The arguments are those of `layout_of`."""
    return layout_of(names, held_out=held_out, known=known).classes


def layout_of(names: Iterable[str], *, held_out: bool = False, depth: int = 0, known: KnownClasses = ()) -> Layout:
    """Find the class folders. If the set is split into train/ and val/ or test/, only one split is used.

    Args:
        names: file names from `files_below`.
        held_out: use the held-out split instead of the training split.
        depth: the number of folders above the class folders.
        known: the classes of the fleet or model that the pictures are for.
    """
    files: dict[str, list[str]] = {}
    for name in names:
        above = name.split("/")[:-1]
        if len(above) > depth:
            files.setdefault(composed(above[depth]), []).append(name)
    folders = [_Folder(name, files[name], depth) for name in sorted(files)]
    holders = _holders(folders, depth)
    repeats = [] if holders else _repeats(folders)
    if held_out:
        holders = holders or [folder for folder in repeats if folder.part in HELD_OUT]
    if not holders:
        return _as_classes([folder for folder in folders if folder not in repeats], repeats, known)
    chosen = min(holders, key=lambda folder: part_order(folder.name, held_out=held_out))
    if chosen.part is None and sum(folder.part is None for folder in holders) > 1:
        return replace(_as_classes(folders, (), known), rival=chosen.path, is_ambiguous=True)
    inside = layout_of(chosen.files, held_out=held_out, depth=depth + 1, known=known)
    others = tuple(folder.path for folder in folders if folder is not chosen)
    return replace(inside, place=inside.place or chosen.path, unused=others + inside.unused)


def _holders(folders: Sequence[_Folder], depth: int) -> list[_Folder]:
    """Return the folders that hold classes, if that reading explains all folders of this level."""
    if len(folders) == 1 and not is_unlabelled(folders[0].name):
        (only,) = folders
        if only.name.lower() in COLLECTIONS or _have_several_folders(only.files, depth + 1):
            return [only]
    if _are_kinds([folder.name for folder in folders]):
        return []
    holders = [folder for folder in folders if folder.may_hold_classes]
    trained = {name for folder in holders if folder.part in TRAINING for name in folder.inner}
    tested = {name for folder in holders if folder.part in HELD_OUT for name in folder.inner}
    if trained & tested or all(folder.part for folder in folders):
        return holders
    if all(folder.is_part for folder in folders) and any(folder.part not in HELD_OUT for folder in holders):
        return holders
    return []


def _repeats(folders: Sequence[_Folder]) -> list[_Folder]:
    """Return the folders that have their neighbours' classes again: a split, or a second copy of the set."""
    names = {simplified(folder.name) for folder in folders}
    nested = [folder for folder in folders if len(folder.inner & names) > 1 or _has_test_classes(folder, folders)]
    if not nested:
        return []
    present = {file for folder in folders for file in folder.files}

    def is_copy(folder: _Folder) -> bool:
        above = folder.path[: folder.path.rfind("/") + 1]
        return all(above + file.removeprefix(f"{folder.path}/") in present for file in folder.files)

    return [folder for folder in nested if folder.is_part or (len(nested) == 1 and is_copy(folder))]


def _has_test_classes(folder: _Folder, folders: Sequence[_Folder]) -> bool:
    """Whether a folder `test` has class folders, however few. A class of that name is arranged like its neighbours."""
    if folder.part not in TESTING or len(folders) == 1 or not any(map(_could_be_label, folder.inner)):
        return False
    has_own_pictures = any(file.rpartition("/")[0] == folder.path and is_picture(file) for file in folder.files)
    neighbours = (other for other in folders if other is not folder and not other.is_part)
    return not has_own_pictures and all(folder.inner.isdisjoint(other.inner) for other in neighbours)


def _as_classes(folders: Sequence[_Folder], unused: Sequence[_Folder], known: KnownClasses) -> Layout:
    named = [folder for folder in folders if not is_unlabelled(folder.name)]
    are_cards = all(is_on_card(folder.path) or folder.is_card or is_unsorted(folder.name) for folder in named)
    doubtful = [folder for folder in named if is_on_card(folder.path) or (folder.is_card and not are_cards)]
    cards = set(_unknown(doubtful, known))
    classes = [folder for folder in named if folder not in cards]
    names = {folder.name for folder in classes}
    layout = Layout(
        {folder.name: folder.files for folder in classes},
        place=folders[0].path.rpartition("/")[0] if folders else "",
        unused=tuple(folder.path for folder in unused),
        unlabelled=tuple(folder.path for folder in folders if folder.name not in names),
        subfolders=_shared_subfolders(classes),
        are_cards=are_cards and sum(folder.is_card for folder in classes) > 1,
    )
    for folder in classes:
        is_split = folder.part in TRAINING or folder.name.lower() == "dataset"
        if is_split and len(folder.inner) > 1 and not all(map(_DATE.match, folder.inner)):
            others = [other for other in classes if not other.is_part]
            is_ambiguous = len(others) == 1 and not others[0].inner and not _could_be_class(folder.name)
            is_ambiguous |= any(other.part in HELD_OUT for other in classes)
            return replace(layout, rival=folder.path, is_ambiguous=is_ambiguous)
    return layout


def _unknown(folders: Sequence[_Folder], known: KnownClasses) -> list[_Folder]:
    if known is ANY_CLASS or not folders:
        return []
    matched = same_names(tuple(folder.name for folder in folders), tuple(known))
    return [folder for folder in folders if folder.name not in matched]


def _shared_subfolders(classes: Sequence[_Folder]) -> tuple[str, ...]:
    """Return the names that several classes have for a subfolder, if most classes have one of them."""
    counts = Counter(name for folder in classes for name in folder.inner)
    shared = {name for name, count in counts.items() if count > 1 and _could_be_label(name)}
    sharing = sum(not shared.isdisjoint(folder.inner) for folder in classes)
    labels = sum(map(_could_be_label, counts))
    return tuple(sorted(shared)) if labels > 1 and 2 * sharing > len(classes) else ()


def _could_be_label(name: str) -> bool:
    is_of_camera = is_camera_folder(name.upper().replace(" ", "_"))  # the name has been simplified
    return not (is_of_camera or _DATE.match(name) or is_unlabelled(name) or name in {*TRAINING, *HELD_OUT})


def _could_be_class(name: str) -> bool:
    """`train` may be a vehicle and `training` an activity, but `train_images` and `dataset` are neither."""
    return {*COLLECTIONS, "set"}.isdisjoint(_words(name))


def _have_several_folders(names: Iterable[str], depth: int) -> bool:
    """Whether all pictures are in folders at this depth, as in archives that unpack to a folder above the classes."""
    folders = {tuple(name.split("/")[depth:-1][:1]) for name in names if name.lower().endswith(PICTURES)}
    return len(folders) > 1 and () not in folders


def by_file_name(names: Sequence[str]) -> Mapping[str, list[str]]:
    """Group pictures that are all named after their classes. Empty unless there are several of several classes."""
    pictures = [name for name in names if name.lower().endswith(PICTURES)]
    for pattern in _NAMED_AFTER_CLASS:
        classes: dict[str, list[str]] = {}
        for name in pictures:
            found = pattern.fullmatch(composed(name.rpartition("/")[2]))
            if found is None:
                break
            classes.setdefault(found[1], []).append(name)
        else:
            if len(pictures) > len(classes) > 1:
                return dict(sorted(classes.items()))
    return {}


def is_unlabelled(name: str) -> bool:
    return simplified(name).strip("_") in UNLABELLED


def is_on_card(folder: str) -> bool:
    """Whether a path ends like `DCIM/100RCNX` or `DCIM/Camera`."""
    return _ON_CARD.search(folder) is not None


def part_of(name: str) -> str | None:
    """Return the split that a folder or file is named after, as in `train_images`, `Test` or `val.csv`."""
    if QUESTION_SEPARATOR in name:  # `train = coming` is a class
        return None
    for before, word in pairwise(["", *_words(name)]):
        if word in {*TRAINING, *HELD_OUT} and before not in _NEGATIONS:  # so is `no train`
            return word
    return None


def are_splits(names: Sequence[str]) -> bool:
    """Whether folders without subfolders are parts of a data set, like `train` beside `test` or `train_masks`."""
    parts = [part_of(name) for name in names]
    if len(names) < 2 or set(parts).isdisjoint(TRAINING):
        return False
    if parts.count(None) <= 1 and not set(parts).isdisjoint(HELD_OUT):
        return True
    known = {*TRAINING, *HELD_OUT, *COLLECTIONS, *_BESIDE_SPLITS, "set"}
    return all(_words(name) and known.issuperset(_words(name)) for name in names)


def _are_kinds(names: Sequence[str]) -> bool:
    """Whether each name has the same split's word and one of its own, as `freight train` and `local train` do."""
    if len({part_of(name) for name in names}) > 1 or len(names) < 2 or are_splits(names):
        return False
    words = [set(_words(name)) for name in names]
    shared = set.intersection(*words)
    return part_of(names[0]) is not None and all(each - shared for each in words)


def _words(name: str) -> list[str]:
    return re.findall("[a-z]+", name.lower())


def part_order(name: str, *, held_out: bool) -> int:
    """Return a sort key: the wanted splits first, then names without a split, then the other splits."""
    wanted, other = (HELD_OUT, TRAINING) if held_out else (TRAINING, HELD_OUT)
    return (*wanted, None, *other).index(part_of(name))


def outside(parts: Sequence[str], names: Sequence[str]) -> Sequence[str]:
    """Return the pictures outside the folders of these splits, or all pictures if that leaves none."""
    return [name for name in names if part_of(name.rpartition("/")[0]) not in parts] or names


def is_visible(name: str) -> bool:
    name = name.lower()
    return not name.startswith(_HIDDEN) and name not in SYSTEM
