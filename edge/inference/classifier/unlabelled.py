"""A device's unlabelled pictures: their features for its own guesses, and their sums under a teacher's labels."""

import time
from collections.abc import Callable, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Final, cast

import numpy as np

from bitfleet.datasets.site_pictures import Sample, by_hash
from bitfleet.datasets.source import StoredFiles
from bitfleet.datasets.source_layout import unlabelled_files
from bitfleet.edge.inference.classifier.feature_cache import BLOCK, cache_below, fill, fill_block
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.trainer import with_one
from bitfleet.edge.storage.held_out_files import read_classifiers
from bitfleet.edge.training.task import Teaching
from bitfleet.protocol.classifier import feature_sums, held_out, model_labelled
from bitfleet.protocol.model.precision import Float32, UInt8

GUESSED_FOLDER: Final = "guessed"
TAUGHT_FOLDER: Final = "unlabelled"
"""The caches of these pictures, in the work folder."""


def unlabelled_features(
    sample: Sample, model: FeatureModel, folder: Path, progress: Callable[[float], None], *, lacks_energy: bool
) -> UInt8 | Float32:
    """Return the stored features [U, I] of the readable pictures. Without energy, only those that are cached.

    Raises:
        OSError, ModelRefused: the disk is full, or the model does not run.
    """
    if not (sample.paths or (folder / GUESSED_FOLDER).exists()):
        return np.empty((0, 0), np.uint8)
    pictures = StoredFiles(sample.paths)
    stamps = pictures.stamps()
    cache = cache_below(folder, GUESSED_FOLDER, model)
    if not lacks_energy:
        fill(cache, model, pictures, stamps, progress)
    cache.forget_all_but(set(stamps))
    return np.asarray(cache.find(stamps)[1]["values"])


def model_labelled_sums(
    source: Path,
    student: FeatureModel,
    teaching: Teaching,
    folder: Path,
    progress: Callable[[float], None],
    fleet: Sequence[str] = (),
) -> bytes:
    """Label pictures with the top rung, and sum a lower rung's features under these labels.

    Returns the encoded sums, or nothing if no picture is readable. Features are cached below the work `folder`.
    Pictures for which the time does not suffice are left for the next task. `fleet` has the fleet's class names.

    Raises:
        OSError, ModelRefused, RemoteProtocolError: the disk is full, or a file of the teacher is unusable.
    """
    files = unlabelled_files(source, fleet, with_camera=teaching.with_camera)
    pictures = StoredFiles(by_hash(files)[: teaching.pictures])
    stamps = pictures.stamps()
    teacher = FeatureModel(Path(teaching.model))
    caches = {each: cache_below(folder, TAUGHT_FOLDER, each) for each in (teacher, student)}
    until_s = time.monotonic() + teaching.seconds
    for start in range(0, len(stamps), BLOCK):
        if time.monotonic() < until_s:
            for model, cache in caches.items():
                fill_block(cache, model, pictures, stamps, start)
            progress(min(1.0, (start + BLOCK) / len(stamps)))
    for cache in caches.values():
        cache.forget_all_but(set(stamps))
    known = [stamp for stamp in stamps if all(stamp in cache.rows for cache in caches.values())]
    if not known:
        return b""
    taught_NI, codes_NI = (cache.find(known)[1]["values"] for cache in caches.values())
    data = read_classifiers(Path(teaching.held_out))
    classifiers = held_out.decode(data)
    logits_NK = with_one(teacher.scale.real(taught_NI)) @ classifiers.whole().T
    sums = model_labelled.sums_of(cast("UInt8", codes_NI), logits_NK, classifiers.labels_K)
    return feature_sums.encode(sums, bytes.fromhex(student.facts["backbone"]), sha256(data).digest())
