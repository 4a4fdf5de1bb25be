"""The features of the library's pictures, in the cache that the agent uses too (`feature_cache`)."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.datasets import DataError
from bitfleet.datasets.picture_file import read_picture
from bitfleet.datasets.stamps import STAMP_BYTES
from bitfleet.edge.camera.library import Picture
from bitfleet.edge.camera.model import Model
from bitfleet.edge.camera.similarity import ALIKE, appearance
from bitfleet.edge.inference.classifier.feature_cache import FeatureCache
from bitfleet.edge.storage.files import CAMERA_FOLDER, WORK_FOLDER
from bitfleet.protocol.model.precision import Float32, UInt8

TIDY_EVERY: Final = 100
"""New pictures between two removals of those that are gone."""


class Features:
    """Each picture's features for one backbone. One thread writes, and any may read."""

    def __init__(self, state_dir: Path, model: Model | None = None) -> None:
        self.key, self.roots, self.alike = (model.key, model.roots, model.alike) if model else (b"", 0, ALIKE)
        self._scale = model.scale if model else None
        self._record = model.record if model else None
        self._cache = None
        self._added = 0
        self._failed: set[str] = set()
        if model is not None:
            with suppress(OSError):  # on a full card, the camera answers with the fleet's classifier
                (state_dir / CAMERA_FOLDER).mkdir(parents=True, exist_ok=True)
                (state_dir / CAMERA_FOLDER / "features").unlink(missing_ok=True)  # the cache of earlier releases
                self._cache = FeatureCache(state_dir / CAMERA_FOLDER, model, state_dir / WORK_FOLDER)

    @property
    def is_open(self) -> bool:
        return self._cache is not None and self._cache.is_intact

    def missing(self, pictures: Sequence[Picture]) -> list[Picture]:
        if self._cache is None:
            return []
        return [each for each in pictures if _stamp(each) not in self._cache.rows and each.stamp not in self._failed]

    def compute(self, folder: Path, picture: Picture, model: Model) -> None:
        """Read the file as the agent does, so that the two can share its features."""
        try:
            self.put(picture, read_picture(folder / picture.name, model.input_shape), model)
        except DataError:
            if (folder / picture.name).exists():  # otherwise it has just been labelled
                self._failed.add(picture.stamp)

    def put(self, picture: Picture, picture_CHW: UInt8, model: Model, features_I: Float32 | None = None) -> None:
        """Add a picture. `features_I` are those of the frame that it was saved from."""
        similar_1I = None if features_I is None else model.stored(features_I)[None]
        try:
            if self._cache is not None:
                self._cache.add([_stamp(picture)], picture_CHW[None], model, similar_1I)
                self._added += 1
        except OSError:
            self._failed.add(picture.stamp)

    def records(self, pictures: Sequence[Picture]) -> tuple[list[Picture], npt.NDArray[Any]]:
        """Return the pictures whose features are known, with their records (`FeatureModel.record`)."""
        if self._cache is None:
            return [], np.empty(0, self._record)
        known, records = self._cache.find([_stamp(each) for each in pictures])
        return [pictures[at] for at in known], records

    def of(self, pictures: Sequence[Picture]) -> tuple[list[Picture], Float32]:
        """Like `records`, but with their features float32[N, I]."""
        if self._scale is None:
            return [], np.empty((0, 0), np.float32)
        known, records = self.records(pictures)
        return known, self._scale.real(records["values"])

    def appearances(self, pictures: Sequence[Picture]) -> tuple[list[Picture], Float32]:
        """Like `of`, but for comparing pictures with each other."""
        known, x_NI = self.of(pictures)
        return known, appearance(x_NI, self.roots)

    @property
    def needs_tidying(self) -> bool:
        return self._added >= TIDY_EVERY

    def tidy(self, pictures: Collection[Picture]) -> None:
        """Forget all other pictures, and give those that have failed another try."""
        self._added = 0
        self._failed = set()
        with suppress(OSError):
            if self._cache is not None:
                self._cache.forget_all_but({_stamp(each) for each in pictures})


def _stamp(picture: Picture) -> bytes:
    return sha256(picture.stamp.encode(errors="surrogateescape")).digest()[:STAMP_BYTES]
