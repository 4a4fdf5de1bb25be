"""The features of the library's pictures. They are saved now and then, because a small board needs 1 s for each."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import numpy as np

from edge.camera.changes import is_grey
from edge.camera.library import Picture
from edge.camera.model import Model
from edge.camera.similarity import ALIKE, appearance
from edge.data import DataError
from edge.data.picture_file import read_picture
from edge.storage.arrays import DamagedArrays, read_arrays, write_arrays
from protocol.feature_sums import Int64, fold_of
from protocol.precision import Float32, UInt8

SAVE_EVERY: Final = 100
"""New pictures between two saves."""


class Features:
    """Each picture's features for the model with this `key`, and its fold. One thread writes, and any may read."""

    def __init__(self, file: Path, key: str, roots: int = 0, alike: float = ALIKE) -> None:
        self.key, self.roots, self.alike, self._file, self._unsaved = key, roots, alike, file, 0
        self._found: dict[str, tuple[Float32, int, bool]] = {}
        self._unreadable: set[str] = set()
        with suppress(OSError, DamagedArrays, KeyError):
            arrays, values = read_arrays(file)
            if values["key"] == key:
                rows = zip(arrays["features"], values["folds"], values["night"], strict=True)
                self._found = dict(zip(values["stamps"], rows, strict=True))

    def missing(self, pictures: Sequence[Picture]) -> list[Picture]:
        return [each for each in pictures if each.stamp not in self._found and each.stamp not in self._unreadable]

    def compute(self, folder: Path, picture: Picture, model: Model) -> None:
        """Read the file as the agent does, so that both put the picture into the same fold."""
        try:
            picture_CHW = read_picture(folder / picture.name, model.input_shape)
        except DataError:
            if (folder / picture.name).exists():  # otherwise it has just been labelled
                self._unreadable.add(picture.stamp)
            return
        self.put(picture, model.run(picture_CHW).features_I, picture_CHW)

    def put(self, picture: Picture, features_I: Float32, picture_CHW: UInt8) -> None:
        is_night = is_grey(picture_CHW[:, ::8, ::8].transpose(1, 2, 0))
        self._found[picture.stamp] = features_I.astype(np.float16), fold_of(picture_CHW), is_night
        self._unsaved += 1

    def of(self, pictures: Sequence[Picture]) -> tuple[list[Picture], Float32, Int64]:
        """Return the pictures whose features are known, with their features float32[N, I] and folds int64[N]."""
        found = self._found
        known = [each for each in pictures if each.stamp in found]
        x_NI = np.array([found[each.stamp][0] for each in known], np.float32)
        return known, x_NI, np.array([found[each.stamp][1] for each in known], np.int64)

    def appearances(self, pictures: Sequence[Picture]) -> tuple[list[Picture], Float32]:
        """Like `of`, but for comparing pictures with each other."""
        known, x_NI, _ = self.of(pictures)
        return known, appearance(x_NI, self.roots)

    def is_night(self, picture: Picture) -> bool:
        return self._found[picture.stamp][2]

    @property
    def needs_saving(self) -> bool:
        return self._unsaved >= SAVE_EVERY

    def save(self, pictures: Collection[Picture]) -> None:
        """Forget all other pictures, and save the rest if the disk has space."""
        stamps = [each.stamp for each in pictures if each.stamp in self._found]
        self._found, self._unsaved = {stamp: self._found[stamp] for stamp in stamps}, 0
        rows, folds, night = ([each[column] for each in self._found.values()] for column in range(3))
        values = {"key": self.key, "stamps": list(self._found), "folds": folds, "night": night}
        with suppress(OSError):
            write_arrays(self._file, {"features": np.array(rows, np.float16)}, values, lasting=True)
