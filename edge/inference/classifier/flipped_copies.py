"""The features of flipped copies of a device's pictures, and what they gain. They are cached with the pictures' own."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from math import ceil
from typing import Final

import numpy as np

from bitfleet.datasets.dataset import Numbers
from bitfleet.datasets.fit import Colours
from bitfleet.datasets.source import LabelledPictures, Stored
from bitfleet.edge.inference.classifier.feature_cache import FeatureCache, Features, few_rows_of, stamp_of_copy
from bitfleet.edge.inference.classifier.feature_model import BATCH, FeatureModel
from bitfleet.edge.training.task import Turning
from bitfleet.protocol.classifier import flips
from bitfleet.protocol.classifier import flips as flip_rules
from bitfleet.protocol.classifier.class_names import labels_by_question, positions
from bitfleet.protocol.classifier.flips import ORIENTATIONS, VALIDATED_FLIPS, Turn
from bitfleet.protocol.classifier.ridge import LEAST_CLASSES, Float64, regress

BLOCK: Final = 2 * BATCH
"""Pictures that are turned together. A new label waits for at most one block."""
PROBED_PER_CLASS: Final = 32
"""The rule for flips was checked with 30 pictures of each class."""
LEAST_PROBED: Final = 256
"""A question with few classes gets more of each, because `_flip_gains` can use this many."""


def with_copies(
    features: Features,
    found: LabelledPictures,
    model: FeatureModel,
    file: FeatureCache,
    turning: Turning,
    names: Sequence[str],
    goes_on: Callable[[float], bool],
) -> tuple[Features, int]:
    """Add the copies that `turning` asks for, as far as it allows. Also count the pictures that were left for later.

    `names` are the fleet's classes. `goes_on` is called after each block, with the fraction done.
    """
    shape = model.network.input_shape
    turns_N = flips.of_pictures(turning.by_label, features.labels_N, shape)
    needed_N = turns_N.copy()
    if turning.probes:
        needed_N[_sample_to_probe(features, names)] = flips.possible(shape)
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


def _sample_to_probe(features: Features, names: Sequence[str]) -> Numbers:
    """Choose some pictures of each class by their digests, so that a new picture hardly changes the choice."""
    order_N = np.argsort(features.records["pixels"][features.rows_N])
    labels_N = features.labels_N[order_N]
    is_chosen_N = np.zeros(len(features), bool)
    for labels in labels_by_question(names or positions(labels_N.max() + 1)):
        most = max(PROBED_PER_CLASS, ceil(LEAST_PROBED / len(labels)))
        for label in labels:
            is_chosen_N[order_N[labels_N == label][:most]] = True
    return np.flatnonzero(is_chosen_N)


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
    """Encode the probe of the sampled pictures that have all their copies. `names` are the fleet's classes."""
    assert features.copies_NT is not None, "they come from `with_copies`"
    sample_S = _sample_to_probe(features, names)
    complete_M = sample_S[_present(features.copies_NT[sample_S]) == flips.possible(model.network.input_shape)]
    rows_MV = np.column_stack([features.rows_N, features.copies_NT])[complete_M]
    complete = features.take(complete_M)
    gains = _flip_gains(complete, model, names)

    def cell_of(at: int) -> flips.Cell:
        rows_V = rows_MV[at]
        codes_VI = features.records["values"][rows_V] * (rows_V >= 0)[:, None]
        cell = flips.cell_of_picture(codes_VI, int(complete.labels_N[at]), int(features.records["fold"][rows_V[0]]))
        return replace(cell, gains=gains.get(at, {}))

    return flips.encode_probe(flips.add_cells(map(cell_of, range(len(complete)))))


# --- What flips gain ---
# Cross-validate a device's own classifier with and without flipped copies (BF-253).
#
# The measure is the squared error, which the classifier minimizes. On a few hundred pictures, accuracy changes by
# chance.


def _flip_gains(features: Features, model: FeatureModel, names: Sequence[str]) -> dict[int, dict[Turn, float]]:
    """Return by how much each set of flips reduces a picture's error, by its number. All must have their copies.

    A large question is sampled, so that it has fewer rows than features, and the work does not grow with the pictures.
    """
    most = (features.inputs - 1) // ORIENTATIONS
    possible = [flips for flips in VALIDATED_FLIPS if flips in flip_rules.possible(model.network.input_shape)]
    gains = {}
    for labels in labels_by_question(names):
        numbers_M = np.flatnonzero(np.isin(features.labels_N, labels))
        numbers_M = numbers_M[np.argsort(features.records["pixels"][features.rows_N[numbers_M]])[:most]]
        sample = features.take(numbers_M)
        if len(np.unique(sample.labels_N)) < LEAST_CLASSES:
            continue
        plain_M = _errors(sample, Turn.NONE, model.roots)
        by_flips = {flips: plain_M - _errors(sample, flips, model.roots) for flips in possible}
        for at, number in enumerate(numbers_M.tolist()):
            gains[number] = {flips: float(gains_M[at]) for flips, gains_M in by_flips.items()}
    return gains


def _errors(features: Features, flips: Turn, roots: int) -> Float64:
    """Return each plain picture's error under the classifier of the other folds. 0 if there is no such classifier."""
    plain = few_rows_of(replace(features, turns_N=None))
    rows = few_rows_of(replace(features, turns_N=np.full(len(features), int(flips))))
    assert plain is not None
    assert rows is not None
    errors_N = np.zeros(len(features))
    for fold in np.unique(plain.folds_R):
        seen = rows.take(rows.folds_R != fold)
        labels_K = np.unique(seen.labels_R)
        if len(labels_K) < LEAST_CLASSES or not (penalty_I := seen.penalty(roots)).all():
            continue
        y_RK = (seen.labels_R[:, None] == labels_K) * seen.x_RJ[:, -1:]
        w_JK = regress(seen.x_RJ, y_RK, penalty_I)
        counts_N = (plain.folds_R == fold) & np.isin(plain.labels_R, labels_K)
        unseen = plain.take(counts_N)
        errors_N[counts_N] = np.square(unseen.x_RJ @ w_JK - (unseen.labels_R[:, None] == labels_K)).sum(axis=1)
    return errors_N
