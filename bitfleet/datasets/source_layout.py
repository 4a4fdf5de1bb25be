"""The one reading of a source's folders, for `learn`, `pick`, sorting and agents, and the doubts about it.

`CLASS/STATION/1.jpg` and `STATION/CLASS/1.jpg` look alike. The upper level is taken, unless the source is written as
`FOLDER#subfolders`.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from pathlib import Path
from shlex import quote
from typing import Final

from bitfleet.datasets.class_folders import (
    NEW_PICTURES,
    SUBFOLDERS,
    KnownClasses,
    Layout,
    files_below,
    is_picture,
    is_unlabelled,
    is_visible,
    layout_of,
    pictures_of,
    split_column,
)
from bitfleet.protocol.classifier.class_names import CARD_FOLDER, composed, is_left_unlabelled, is_unsorted, listed

MAX_FILES: Final = 2_000_000
"""Twice as many as ImageNet has; their names take half a gigabyte."""


# --- Where `classify --sort` puts the pictures that its model is not sure of ---

UNKNOWN_FOLDER: Final = "unlabelled/unknown"
UNSURE_FOLDER: Final = "unlabelled/unsure"
SET_ASIDE: Final = re.compile(f"(?:^|/)(?:{UNKNOWN_FOLDER}|{UNSURE_FOLDER})/")
"""Matches within the path of such a picture."""
RECORD_FILE: Final = ".bitfleet-sorted"
"""The list of all pictures that a sorted folder has or had (`edge.inference.sort_record`)."""


def is_sorted(folder: Path) -> bool:
    return (folder / RECORD_FILE).exists() or (folder / UNSURE_FOLDER).is_dir()


def count_set_aside(folder: Path) -> int:
    """Count those beside the class folders of a source, which may be in its training split."""
    places = (f"{above}{name}" for above in ("", "*/") for name in (UNKNOWN_FOLDER, UNSURE_FOLDER))
    return sum(1 for place in places for found in folder.glob(place) for _ in pictures_of(found))


# --- The layout ---


def read_layout(source: Path, pictures: Sequence[str], *, held_out: bool = False, known: KnownClasses = ()) -> Layout:
    """`pictures` are the names below the source's folder, or one of each subfolder."""
    folder, level = split_column(source)
    layout = layout_of(pictures, held_out=held_out, known=known)
    if layout.place and not layout.unused and _has_sorted_classes(folder):  # only one of them has pictures yet
        name = layout.place.partition("/")[0]
        layout = Layout({name: [picture for picture in pictures if picture.startswith(f"{name}/")]})
    return _with_inner_classes(layout) if level else layout


def doubts_about(folder: Path, layout: Layout) -> Iterator[str]:
    """Say which reading was taken where the folders allow another, and how to choose that one."""
    classes = listed([name for name in layout.classes if not is_unsorted(name)])
    taken = f"{folder}: the folders {classes} are taken as the classes"
    if layout.subfolders and not is_sorted(folder):
        other = quote(f"{folder}#{SUBFOLDERS}")
        yield f"{taken}. If their subfolders are the classes ({listed(layout.subfolders)}), give {other} as the source"
    if layout.are_cards:
        yield f"{taken}. If they are stations, move them into a folder named 'unlabelled'"
    if cards := [place for place in layout.unlabelled if not is_unlabelled(place.rpartition("/")[2])]:
        remedy = f"To make one a class, move its pictures out of DCIM, as in {folder / _without_card(cards[0])}/1.jpg"
        yield f"{folder}: the pictures in {listed(cards)} are taken as unlabelled, as copies of cards. {remedy}"


def _without_card(place: str) -> str:
    return "/".join(name for name in place.split("/") if name.lower() != CARD_FOLDER)


def _has_sorted_classes(folder: Path) -> bool:
    """Sorting makes a folder for each class, also for those without pictures."""
    return is_sorted(folder) and sum(path.is_dir() and is_visible(path.name) for path in folder.iterdir()) > 1


def _with_inner_classes(layout: Layout) -> Layout:
    """Take the class folders for stations, and the folders inside them for the classes."""
    depth = layout.place.count("/") + 2 if layout.place else 1
    classes: dict[str, list[str]] = {}
    unlabelled = dict.fromkeys(layout.unlabelled)
    for name in chain.from_iterable(layout.classes.values()):
        above = name.split("/")[:-1]
        if len(above) <= depth:
            continue
        if is_unlabelled(above[depth]):
            unlabelled["/".join(above[: depth + 1])] = None
        else:
            classes.setdefault(composed(above[depth]), []).append(name)
    return Layout(dict(sorted(classes.items())), layout.place, layout.unused, tuple(unlabelled))


# --- Pictures without a class: those that a camera has kept, and folders such as `unlabelled` ---


def unlabelled_files(source: Path, fleet: Sequence[str] = (), *, with_camera: bool = True) -> list[Path]:
    """List them by name. Those of a test split are left out, like its labelled pictures.

    A folder such as `to sort`, or the copy of a card, counts too, unless it is one of the `fleet`'s classes.
    """
    folder, _ = split_column(source)
    names = list(filter(is_picture, islice(files_below(folder), MAX_FILES)))
    layout = read_layout(source, names, known=fleet)
    folders = tuple(f"{place}/" for place in layout.unlabelled)
    unsorted = (inside for label, inside in layout.classes.items() if is_left_unlabelled(label, fleet))
    waiting = folder / NEW_PICTURES
    of_camera = islice(files_below(waiting), MAX_FILES) if with_camera else ()
    return [
        *(folder / name for name in names if name.startswith(folders)),
        *(folder / name for inside in unsorted for name in inside),
        *(waiting / name for name in of_camera if is_picture(name)),
    ]
