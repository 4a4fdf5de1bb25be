"""The features of turned copies of a device's pictures. They are in the same cache as the pictures' own."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from bitfleet.datasets.dataset import Numbers
from bitfleet.datasets.fit import Colours
from bitfleet.datasets.source import LabelledPictures, Stored
from bitfleet.edge.inference.classifier.feature_cache import FeatureCache, Features, stamp_of_copy
from bitfleet.edge.inference.classifier.feature_model import BATCH, FeatureModel
from bitfleet.edge.inference.classifier.flip_gains import flip_gains
from bitfleet.edge.training.task import Turning
from bitfleet.protocol.classifier import flips
from bitfleet.protocol.classifier.flips import Turn

BLOCK: Final = 2 * BATCH
"""Pictures that are turned together. A new label waits for at most one block."""


def with_copies(
    features: Features,
    found: LabelledPictures,
    model: FeatureModel,
    file: FeatureCache,
    turning: Turning,
    goes_on: Callable[[float], bool],
) -> tuple[Features, int]:
    """Add the copies that `turning` asks for, as far as it allows. Also count the pictures that were left for later.

    `goes_on` is called after each block, with the fraction done.
    """
    shape = model.network.input_shape
    turns_N = flips.of_pictures(turning.by_label, features.labels_N, shape)
    needed_N = turns_N | int(flips.possible(shape)) if turning.probes else turns_N
    if not needed_N.any():
        return features, 0
    pixels = features.records["pixels"][features.rows_N].tolist()
    missing_N = needed_N & ~_present(_rows(file, pixels))
    due = np.flatnonzero(missing_N).tolist()
    count = min(len(due), turning.most_pictures)
    number_of_row = {file.rows.get(stamp): at for at, stamp in enumerate(found.pictures.stamps())} if count else {}
    pictures = found.pictures.opened() if count else found.pictures
    done = 0
    while done < count:
        block = due[done : min(count, done + BLOCK)]
        wanted = {number_of_row.get(int(features.rows_N[at])): (pixels[at], Turn(int(missing_N[at]))) for at in block}
        _compute(pictures, {number: each for number, each in wanted.items() if number is not None}, model, file)
        done += len(block)
        if not goes_on(done / count):
            break
    copies_NT = _rows(file, pixels)
    turns_N[turns_N & ~_present(copies_NT) != 0] = Turn.NONE
    return replace(features, records=file.read(), copies_NT=copies_NT, turns_N=turns_N), len(due) - done


def _rows(file: FeatureCache, pixels: list[bytes]) -> Numbers:
    return np.array([[file.rows.get(stamp_of_copy(each, turn), -1) for turn in Turn.ALL] for each in pixels], np.int64)


def _present(copies_NT: Numbers) -> Numbers:
    """Return the turns for which each picture has a copy."""
    return np.asarray((copies_NT >= 0) @ np.array(list(Turn.ALL)), np.int64)


def _compute(pictures: Stored, wanted: dict[int, tuple[bytes, Turn]], model: FeatureModel, file: FeatureCache) -> None:
    """`wanted` has each picture's pixel digest and turns, by its number. Unreadable pictures get no copies."""
    numbers_B = np.array(sorted(wanted), np.int64)
    pictures_BCHW, failed = pictures.read(numbers_B, model.network.input_shape, Colours(), lambda *_: None)
    readable = [wanted[number] for number in numbers_B.tolist() if number not in failed]
    copies = {
        stamp_of_copy(pixels, turn): flips.turned(picture_CHW, turn)
        for (pixels, missing), picture_CHW in zip(readable, pictures_BCHW, strict=True)
        for turn in missing
    }
    if copies:
        file.add(list(copies), np.stack(list(copies.values())), model)


def probe_of(features: Features, model: FeatureModel, names: Sequence[str] = ()) -> bytes:
    """Encode the probe of the pictures that have all their copies. `names` are the fleet's classes."""
    assert features.copies_NT is not None, "they come from `with_copies`"
    complete_M = np.flatnonzero(_present(features.copies_NT) == flips.possible(model.network.input_shape))
    rows_MV = np.column_stack([features.rows_N, features.copies_NT])[complete_M]
    complete = features.take(complete_M)
    gains = flip_gains(complete, model, names)

    def cell_of(at: int) -> flips.Cell:
        rows_V = rows_MV[at]
        codes_VI = features.records["values"][rows_V] * (rows_V >= 0)[:, None]
        cell = flips.cell_of_picture(codes_VI, int(complete.labels_N[at]), int(features.records["fold"][rows_V[0]]))
        return replace(cell, gains=gains.get(at, {}))

    return flips.encode_probe(flips.add_cells(map(cell_of, range(len(complete)))))
