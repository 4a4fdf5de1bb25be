"""Decides which pictures of a region are worth labelling, and stores them."""

import random
from io import BytesIO
from itertools import product
from typing import Final

from PIL import Image

from edge.camera.learning import Learner
from edge.camera.library import Picture
from edge.camera.model import Model
from edge.camera.similarity import appearance, distances
from edge.data.fit import fit_picture
from edge.data.picture_file import reduce_jpeg
from protocol.classifier.feature_sums import FOLDS, fold_of
from protocol.model.architecture import Shape
from protocol.model.precision import Float32, UInt8

HOUR_S: Final = 3600.0
"""One picture is kept this often in any case, so that the empty scene is known in every light."""
RETRY_S: Final = 10.0
"""How soon to try again if a picture could not be stored, so that the warning ends once there is space."""
COMPARED: Final = 500
"""A new picture is compared with this many of the newest."""
UNSURE_EVERY_S: Final = 10.0
VISIT_GAP_S: Final = 10.0
VISIT_PICTURES: Final = 12
"""A visit ends when nothing has changed for a while, or after this many pictures."""
QUALITIES: Final = range(90, 74, -1)
SUBSAMPLINGS: Final = ("4:2:0", "4:2:2", "4:4:4")
_NEVER_S: Final = float("-inf")


class Keeper:
    """Keeps the pictures of one region."""

    def __init__(self, learner: Learner) -> None:
        self._learner = learner
        self._kept_at_s = self._active_at_s = self._due_s = _NEVER_S
        self._fold, self._in_visit = random.randrange(FOLDS), 0

    def wants(self, features_I: Float32, now_s: float, *, has_changed: bool, is_unsure: bool) -> bool:
        if now_s >= self._due_s or (is_unsure and now_s - self._kept_at_s >= UNSURE_EVERY_S):
            return True
        if not has_changed:
            return False
        features = self._learner.features
        known, x_NI = features.appearances(self._learner.library.all()[-COMPARED:])
        return not known or bool(distances(appearance(features_I[None], features.roots), x_NI).min() > features.alike)

    def note_change(self, now_s: float) -> None:
        """Record that the scene has changed, which starts or continues a visit."""
        if now_s - self._active_at_s >= VISIT_GAP_S:
            self._in_visit = VISIT_PICTURES
        self._active_at_s = now_s

    def keep(self, picture: Image.Image, features_I: Float32, model: Model, now_s: float) -> Picture:
        """Store a picture. Raises NoSpace."""
        self.note_change(now_s)
        if self._in_visit >= VISIT_PICTURES:
            self._fold, self._in_visit = (self._fold + 1) % FOLDS, 0
        jpeg, picture_CHW = in_fold(picture, model.input_shape, self._fold)
        self._due_s = now_s + RETRY_S
        kept = self._learner.library.add(jpeg, self._learner.least_useful)
        self._learner.features.put(kept, picture_CHW, model, features_I)
        self._kept_at_s, self._due_s, self._in_visit = now_s, now_s + HOUR_S, self._in_visit + 1
        return kept


def in_fold(picture: Image.Image, input_shape: Shape, fold: int) -> tuple[bytes, UInt8]:
    """Encode a picture so that it falls into a given fold. Returns the JPEG, and its pixels as the network reads them.

    The pictures of one visit are near copies, so accuracy would look too good unless they are held back together. The
    fleet derives folds from pixels. Trying equally good encodings until one fits takes eight tries on average, and
    fails for 1 picture in 600.
    """
    for subsampling, quality in product(SUBSAMPLINGS, QUALITIES):
        jpeg = BytesIO()
        picture.save(jpeg, "JPEG", quality=quality, subsampling=subsampling)
        with Image.open(jpeg) as stored:
            reduce_jpeg(stored, input_shape)
            picture_CHW = fit_picture(stored, input_shape)
        if fold_of(picture_CHW) == fold:
            break
    return jpeg.getvalue(), picture_CHW
