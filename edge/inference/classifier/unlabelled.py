"""A device's unlabelled pictures: their features for its own guesses, and their sums under a teacher's labels."""

import time
from collections.abc import Callable, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Final, cast

import numpy as np

from bitfleet.datasets.fit import Colours
from bitfleet.datasets.site_pictures import Sample
from bitfleet.datasets.source import StoredFiles
from bitfleet.datasets.source_layout import unlabelled_files
from bitfleet.edge.inference.classifier.feature_cache import BLOCK, FeatureCache
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.trainer import with_one
from bitfleet.edge.storage.files import CAMERA_FOLDER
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
    (folder / GUESSED_FOLDER).mkdir(exist_ok=True)
    cache = FeatureCache(folder / GUESSED_FOLDER, model, folder.parent / CAMERA_FOLDER)
    for start in () if lacks_energy else range(0, len(stamps), BLOCK):
        _fill(cache, model, pictures, range(start, min(start + BLOCK, len(stamps))), stamps)
        progress(min(1.0, (start + BLOCK) / len(stamps)))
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
    pictures = StoredFiles(_some(files, teaching.pictures))
    stamps = pictures.stamps()
    teacher = FeatureModel(Path(teaching.model))
    (folder / TAUGHT_FOLDER).mkdir(exist_ok=True)
    caches = {
        each: FeatureCache(folder / TAUGHT_FOLDER, each, folder.parent / CAMERA_FOLDER) for each in (teacher, student)
    }
    until_s = time.monotonic() + teaching.seconds
    for start in range(0, len(stamps), BLOCK):
        if time.monotonic() < until_s:
            for model, cache in caches.items():
                _fill(cache, model, pictures, range(start, min(start + BLOCK, len(stamps))), stamps)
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


def _some(paths: Sequence[Path], most: int) -> list[Path]:
    """Choose by the hash of each name, so that the choice is a random sample and hardly changes as pictures come."""
    return sorted(paths, key=lambda path: sha256(bytes(Path(path.name))).digest())[:most]


def _fill(cache: FeatureCache, model: FeatureModel, pictures: StoredFiles, block: range, stamps: list[bytes]) -> None:
    missing = [number for number in block if stamps[number] not in cache.rows]
    if missing:
        pictures_NCHW, reasons = pictures.read(np.array(missing), model.network.input_shape, Colours(), lambda *_: None)
        cache.add([stamps[number] for number in missing if number not in reasons], pictures_NCHW, model)
