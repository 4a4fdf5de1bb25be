"""Decides which pictures of a region are worth labelling, and stores them."""

import time
from contextlib import suppress
from io import BytesIO
from typing import Final

from PIL import Image

from bitfleet.datasets.fit import fit_picture
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.library import MAX_WAITING, Picture
from bitfleet.edge.camera.model import Model
from bitfleet.edge.camera.similarity import appearance, distances
from bitfleet.protocol.model.precision import Float32

HOUR_S: Final = 3600.0
"""One picture is kept this often in any case, so that the empty scene is known in every light."""
RETRY_S: Final = 10.0
"""How soon to try again if a picture could not be stored, so that the warning ends once there is space."""
COMPARED: Final = 500
"""A new picture is compared with this many of the newest."""
UNSURE_EVERY_S: Final = 10.0
QUALITY: Final = 90
_NEVER_S: Final = float("-inf")


def jpeg_of(picture: Image.Image, quality: int = 75) -> bytes:
    data = BytesIO()
    picture.save(data, "JPEG", quality=quality)
    return data.getvalue()


class Keeper:
    """Keeps the pictures of one region."""

    def __init__(self, learner: Learner, question: str) -> None:
        self._learner = learner
        self._question = question
        self._kept_at_s = self._due_s = _NEVER_S

    def resume(self, now_s: float) -> None:
        """Count the hour from the newest picture. A camera that sleeps would otherwise keep one at every wake."""
        library = self._learner.library
        with suppress(IndexError, OSError):
            age_s = time.time() - (library.folder / library.all(self._question)[-1].name).stat().st_mtime
            self._due_s = now_s + HOUR_S - abs(age_s)

    def wants(
        self, features_I: Float32, now_s: float, *, has_changed: bool, is_unsure: bool, is_old: bool = False
    ) -> bool:
        """An old picture is shown again at each start, so it is kept only if no kept one resembles it."""
        is_due = now_s >= self._due_s or (is_unsure and now_s - self._kept_at_s >= UNSURE_EVERY_S)
        if is_due and not is_old:
            return True
        if not has_changed:
            return False
        features = self._learner.features
        known, x_NI = features.appearances(self._learner.library.all(self._question)[-COMPARED:])
        return not known or bool(distances(appearance(features_I[None], features.roots), x_NI).min() > features.alike)

    def wants_unseen(self, now_s: float, *, is_continuous: bool) -> bool:
        """Decide on a changed picture without a network, which could tell the least useful ones to make room."""
        is_due = not is_continuous or now_s - self._kept_at_s >= UNSURE_EVERY_S
        return is_due and len(self._learner.library.waiting()) < MAX_WAITING

    def keep(self, picture: Image.Image, features_I: Float32, model: Model, now_s: float) -> Picture:
        """Store a picture with its features. Raises NoSpace."""
        kept = self.store(picture, now_s)
        self._learner.features.put(kept, fit_picture(picture, model.input_shape), model, features_I)
        return kept

    def store(self, picture: Image.Image, now_s: float) -> Picture:
        """Store a picture, unless it is there. The learner computes any features that are missing. Raises NoSpace."""
        library = self._learner.library
        jpeg = jpeg_of(picture, QUALITY)
        self._due_s = now_s + RETRY_S
        copies = library.with_content(jpeg, self._question)
        kept = copies[0] if copies else library.add(jpeg, self._learner.least_useful, self._question)
        self._kept_at_s = now_s
        self._due_s = now_s + HOUR_S
        return kept
