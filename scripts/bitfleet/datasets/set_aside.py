"""Where `classify --sort` puts the pictures that its model is not sure of, and how to recognize its folders."""

import re
from pathlib import Path
from typing import Final

from bitfleet.datasets.class_folders import pictures_of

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
