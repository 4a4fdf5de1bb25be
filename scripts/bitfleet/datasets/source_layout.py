"""The one reading of a source's folders, for `learn`, `pick`, sorting and agents, and the doubts about it.

`CLASS/STATION/1.jpg` and `STATION/CLASS/1.jpg` look alike. The upper level is taken, unless the source is written as
`FOLDER#subfolders`.
"""

from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path
from shlex import quote

from bitfleet.datasets.class_folders import (
    SUBFOLDERS,
    KnownClasses,
    Layout,
    is_unlabelled,
    is_visible,
    layout_of,
    split_column,
)
from bitfleet.datasets.set_aside import is_sorted
from bitfleet.protocol.classifier.class_names import CARD_FOLDER, composed, is_unsorted, listed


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
