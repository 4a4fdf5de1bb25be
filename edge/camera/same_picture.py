"""Recognizes a picture that the library already has, so that it has only one label for each question."""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from io import BytesIO
from typing import Final

import numpy as np
from PIL import Image

from bitfleet.edge.camera.changes import LEVELS, SIDE
from bitfleet.edge.camera.library import Library, Picture
from bitfleet.protocol.model.precision import Float32

COMPARED: Final = 16
WITHIN_S: Final = 3600.0
"""A frame is compared with this many pictures that were taken closest to it, at most this long before or after."""
BLOCK: Final = 4
BLOCK_NOISE, PIXEL_NOISE = LEVELS
"""Frames are the same picture if no pixel of their thumbnails, and no block of pixels, differs by more. Unlike in
`changes`, light counts. The history compresses a frame once more, which changes single pixels by up to 20 levels."""


def find_same(library: Library, jpeg: bytes, question: str, taken_at: float) -> Picture | None:
    """Return the picture that differs from a frame by no more than the sensor's noise, preferably a labelled one."""
    own = [each for each in library.all(question) if each.number and abs(each.taken_at - taken_at) <= WITHIN_S]
    closest = sorted(own, key=lambda each: abs(each.taken_at - taken_at))[:COMPARED]
    same = library.with_content(jpeg, question)
    wanted_HWC = _thumbnail(jpeg)
    for picture in closest:
        with suppress(OSError):
            if _is_noise(_thumbnail((library.folder / picture.name).read_bytes()) - wanted_HWC):
                same.append(picture)
    return min(same, key=lambda each: not each.label, default=None)


def _is_noise(difference_HWC: Float32) -> bool:
    blocks_HWC = difference_HWC.reshape(SIDE // BLOCK, BLOCK, SIDE // BLOCK, BLOCK, -1).mean(axis=(1, 3))
    return bool(np.abs(difference_HWC).max() <= PIXEL_NOISE and np.abs(blocks_HWC).max() <= BLOCK_NOISE)


def _thumbnail(jpeg: bytes) -> Float32:
    with Image.open(BytesIO(jpeg)) as picture:
        return np.asarray(picture.convert("RGB").resize((SIDE, SIDE), Image.Resampling.BOX), np.float32)


def with_copies(library: Library, pictures: Sequence[Picture]) -> list[Picture]:
    """Add the files that have the same content and question. Earlier releases stored one for each tap."""
    found = dict.fromkeys(pictures)
    for question in {each.question for each in pictures}:
        contents = {each.content for each in pictures if each.question == question}
        found |= dict.fromkeys(each for each in library.all(question) if each.content in contents)
    return list(found)


def in_several_classes(library: Library, question: str) -> list[list[Picture]]:
    """Return the copies of each picture whose labels contradict each other."""
    copies = defaultdict[str, list[Picture]](list)
    for picture in library.labelled(question):
        copies[picture.content].append(picture)
    return [same for same in copies.values() if len({each.label for each in same}) > 1]
