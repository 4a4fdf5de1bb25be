"""Which subfolders a sorted folder has below its classes. It keeps its layout, because scripts rely on it."""

import re
from collections.abc import Iterable, Sequence
from enum import StrEnum
from itertools import pairwise
from typing import Final

from bitfleet.datasets.class_folders import is_on_card, is_unlabelled
from bitfleet.datasets.source_layout import SET_ASIDE

_YEAR: Final = r"(19|20)\d\d"
_MONTH: Final = (
    "jan(uary)?|feb(ruary)?|mar(ch)?|apr(il)?|may|june?|july?|aug(ust)?"
    "|sep(t|tember)?|oct(ober)?|nov(ember)?|dec(ember)?"
)
_PART: Final = rf"(\d\d?|{_MONTH})"
_GAP: Final = r"[-_., ]+"
_TIME: Final = r"([-_ T]\d\d([-_.:]?\d\d){0,2})?"
_DATES: Final = (
    rf"{_YEAR}({_GAP}{_PART}){{0,2}}{_TIME}",
    rf"{_YEAR}[01]\d([0-3]\d{_TIME})?",
    rf"({_PART}{_GAP}){{1,2}}{_YEAR}",
    r"\d\d[-_.]\d\d[-_.]\d\d",
    r"day[-_ ]?\d+",
)
_DATE: Final = re.compile("|".join(_DATES), re.IGNORECASE)
_REST_OF_DATE: Final = re.compile(rf"{_PART}({_GAP}{_PART})?", re.IGNORECASE)
"""A month or day, in a folder of its own below the year."""


class SortedLayout(StrEnum):
    """Records store the values."""

    FLAT = "flat"
    """`fox/1.jpg` and `unlabelled/unsure/2.jpg`."""
    STATIONS = "stations"
    """`fox/north/1.jpg` and `unlabelled/unsure/fox/north/2.jpg`. New folders get this one."""
    ALL_FOLDERS = "all folders"
    """Also `fox/north/2026-05-01/1.jpg` and `fox/Camera/2.jpg`."""


def station_folders(folders: Sequence[str], above: Sequence[str] = ()) -> list[str]:
    """Leave out dates, and what a camera makes in `DCIM`. A date such as `2026/05/01` may begin `above` them."""
    kept = []
    is_date = False
    for depth, (parent, name) in enumerate(pairwise(["", *above, *folders])):
        is_date = bool(_DATE.fullmatch(name) or (is_date and _REST_OF_DATE.fullmatch(name)))
        if depth >= len(above) and not is_date and not is_on_card(f"{parent}/{name}"):
            kept.append(name)
    return kept


def layout_of_placed(paths: Iterable[str]) -> SortedLayout:
    """For a record that does not name its layout. `paths` are those of the pictures that it has placed."""
    below_classes = (path.split("/")[1:-1] for path in paths)
    has_others = any(station_folders(folders, ["DCIM"]) != folders for folders in below_classes)
    return SortedLayout.ALL_FOLDERS if has_others else SortedLayout.STATIONS


def layout_of_unrecorded(paths: Iterable[str], learned_pictures: int) -> SortedLayout:
    """For a folder without a record. It is flat if most pictures are, unless they are just the model's own labels.

    The release that sorted flat left no other trace, so the number of pictures that the model has learned from decides.
    """
    flat = nested = labelled = 0
    was_sorted = False
    for path in paths:
        folders = path.split("/")[:-1]
        if set_aside := SET_ASIDE.search(path):
            is_nested = "/" in path[set_aside.end() :]
            was_sorted = True
        elif folders and not is_unlabelled(folders[0]):
            is_nested = len(folders) > 1
            labelled += 1
        else:
            continue
        nested += is_nested
        flat += not is_nested
    is_new = labelled == learned_pictures and not was_sorted
    return SortedLayout.FLAT if flat > nested and not is_new else SortedLayout.STATIONS
