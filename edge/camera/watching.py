"""Follows the regions of a camera frame by frame: classifies them, and keeps pictures that are worth labelling."""

import time
from collections.abc import Mapping
from contextlib import suppress
from itertools import count
from math import ceil
from typing import Final, NamedTuple

import numpy as np
from PIL import Image

from bitfleet.datasets.fast_fit import least_size_for, shrink
from bitfleet.datasets.fit import Size, crop_box, fit_picture
from bitfleet.edge.camera.changes import LEAST_ZOOM_SHARE, Changes, Zoom, is_blank, within
from bitfleet.edge.camera.changes import SIDE as COMPARED_SIDE
from bitfleet.edge.camera.classifier import Classifier
from bitfleet.edge.camera.frames import IS_OLD, at_full_size, jpeg_of
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.library import MAX_WAITING, NoSpace, Picture
from bitfleet.edge.camera.model import Model, Outputs
from bitfleet.edge.camera.pace import Demand
from bitfleet.edge.camera.similarity import appearance, distances
from bitfleet.edge.camera.visits import WINDOW, Answer, Smoother
from bitfleet.edge.settings.camera import ALL, Box, Region
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.classifier.linear import UNKNOWN_ANSWER
from bitfleet.protocol.costs.budget import HOUR_S
from bitfleet.protocol.model.architecture import Shape
from bitfleet.protocol.model.precision import Float32, UInt8
from bitfleet.protocol.wire.spending import Use

# --- Keeping pictures ---

KEEP_EVERY_S: Final = HOUR_S
"""One picture is kept this often in any case, so that the empty scene is known in every light."""
RETRY_S: Final = 10.0
"""How soon to try again if a picture could not be stored, so that the warning ends once there is space."""
COMPARED: Final = 500
"""A new picture is compared with this many of the newest."""
UNSURE_EVERY_S: Final = 10.0
QUALITY: Final = 90
_NEVER_S: Final = float("-inf")


class Keeper:
    """Decides which pictures of a region are worth labelling, and stores them."""

    def __init__(self, learner: Learner, question: str) -> None:
        self._learner = learner
        self._question = question
        self._kept_at_s = self._due_s = _NEVER_S

    def resume(self, now_s: float) -> None:
        """Count the hour from the newest picture. A camera that sleeps would otherwise keep one at every wake."""
        library = self._learner.library
        with suppress(IndexError, OSError):
            age_s = time.time() - (library.folder / library.all(self._question)[-1].name).stat().st_mtime
            self._due_s = now_s + KEEP_EVERY_S - abs(age_s)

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
        self._due_s = now_s + KEEP_EVERY_S
        return kept


# --- Regions ---

SIDE: Final = 256
"""Regions are stretched to squares of this size. The network would otherwise cut off their longer side."""
REFRESH_S: Final = 60.0
"""An unchanged scene goes through the network only this often, which saves nearly all processor time."""
_FRAME_NUMBERS: Final = count()


def cut(frame: Image.Image, box: Box, size: Size = (SIDE, SIDE)) -> Image.Image:
    """Return a region for labelling or the history, from all the pixels of its frame."""
    frame = at_full_size(frame)
    return frame.resize(size, Image.Resampling.BICUBIC, _in_pixels(frame, box), reducing_gap=2.0)


def _thumbnail(frame: Image.Image, box: Box) -> Image.Image:
    """Return a region at the size at which pictures are compared."""
    return frame.resize((COMPARED_SIDE, COMPARED_SIDE), Image.Resampling.BOX, _in_pixels(frame, box), reducing_gap=2.0)


def _in_pixels(frame: Image.Image, box: Box) -> Box:
    left, top, right, bottom = box
    return left * frame.width, top * frame.height, right * frame.width, bottom * frame.height


def _network_input(frame: Image.Image, box: Box, input_shape: Shape) -> UInt8:
    """Return what the network would see of a region's `cut`, in one step."""
    _, height, width = input_shape
    seen = within(box, crop_box((1, 1), input_shape))
    return fit_picture(shrink(frame, (width, height), _in_pixels(frame, seen)), input_shape)


class Watched:
    """One region of the picture.

    Attributes:
        answer: None until there are enough frames and classes.
        focus: the part of the region that is classified.
    """

    def __init__(self, region: Region, learner: Learner, demand: Demand, *, is_continuous: bool) -> None:
        self.region = region
        self._learner = learner
        self._demand = demand
        self._is_continuous = is_continuous
        self._changes = Changes()
        self.keeper = Keeper(learner, region.question)
        self._zoom = Zoom()
        self.focus = ALL
        self._smoother = Smoother(WINDOW if is_continuous else 1)
        self._frame: Image.Image | None = None
        self._outputs: Outputs | None = None
        self._model_name = ""
        self._refresh_at_s = 0.0
        self._classifier: Classifier | None = None
        self._is_new = self._is_unsure = self._was_unsure = False
        self.answer: Answer | None = None
        self._had_changed = False
        self.changed_at_s = float("-inf")

    @property
    def least_size(self) -> Size:
        """The smallest frame in which this region has enough pixels for the network, and to notice changes."""
        model = self._learner.model
        side = float(least_size_for(model.input_shape)[0] if model else 0)
        if self.region.zoom:
            side /= LEAST_ZOOM_SHARE
        side = max(side, COMPARED_SIDE)
        left, top, right, bottom = self.region.box
        return ceil(side / (right - left)), ceil(side / (bottom - top))

    def see(self, frame: Image.Image, now_s: float, stands_for: float = 1.0, *, is_alone: bool = False) -> bool:
        """Handle a frame, and return whether it was kept. Raises NoSpace, but only after updating the answer."""
        self._frame = frame
        model = self._learner.model
        if model is None and not self._learner.awaits_model:
            return False
        thumbnail = _thumbnail(frame, self.region.box)
        has_changed = self._changes.has_changed(thumbnail, now_s)
        if self.region.zoom and has_changed:
            self.focus = self._zoom.focus(thumbnail)
        self._is_new |= has_changed
        if has_changed:
            self.changed_at_s = now_s
        if model is None:
            return self._keep_unseen(frame, now_s)
        if has_changed or _name_of(model) != self._model_name or now_s >= self._refresh_at_s:
            self._demand.count(self._wanted(now_s, stands_for, has_changed=has_changed))
            self._outputs = None
            self._refresh_at_s = now_s + REFRESH_S
        self._had_changed = has_changed
        outputs = self._run(model)
        self._classify(model, outputs, is_alone=is_alone)
        if self._is_continuous and now_s < self._changes.settled_at_s:
            return False
        is_new = self._is_new
        is_unsure = self._is_unsure and (self._is_new or not self._was_unsure)
        self._is_new = False
        self._was_unsure = self._is_unsure
        is_old = bool(frame.info.get(IS_OLD))
        wanted = self.keeper.wants(outputs.features_I, now_s, has_changed=is_new, is_unsure=is_unsure, is_old=is_old)
        if wanted:
            self.keeper.keep(cut(frame, self._box), outputs.features_I, model, now_s)
        return wanted

    def _keep_unseen(self, frame: Image.Image, now_s: float) -> bool:
        """Keep what has changed, although there is no network yet."""
        is_settled = not self._is_continuous or now_s >= self._changes.settled_at_s
        if not (self._is_new and is_settled and self.keeper.wants_unseen(now_s, is_continuous=self._is_continuous)):
            return False
        self.keeper.store(cut(frame, self._box), now_s)
        self._is_new = False
        return True

    def _wanted(self, now_s: float, frames: float, *, has_changed: bool) -> float:
        """Estimate how many of these frames needed the network. Two changes in a row count as constant movement."""
        if has_changed and (self._had_changed or not self._is_continuous):
            return frames
        return min(frames, 1 + max(0.0, now_s - self._refresh_at_s) / REFRESH_S)

    def reclassify(self) -> None:
        """Answer from the latest picture alone, if the answer is missing or outdated and the network is not needed."""
        model = self._learner.model
        if model is None or self._frame is None or self._outputs is None or _name_of(model) != self._model_name:
            return
        if self.answer is None or self.is_outdated:
            self._classify(model, self._outputs, is_alone=True)

    def forget(self) -> None:
        self._smoother.clear()
        self._frame = self.answer = None

    @property
    def is_outdated(self) -> bool:
        """Whether the latest picture has not been through the current classifier."""
        is_classified = self._outputs is not None and self._classifier is self._newest
        return self._learner.model is not None and not is_classified

    @property
    def _box(self) -> Box:
        return within(self.region.box, self.focus)

    @property
    def _newest(self) -> Classifier | None:
        return self._learner.of(self.region.question).classifier

    def _run(self, model: Model) -> Outputs:
        assert self._frame is not None
        if self._outputs is None or _name_of(model) != self._model_name:
            with self._learner.timesheet.timing(Use.ANSWERS, pictures=1):
                self._outputs = model.run(_network_input(self._frame, self._box, model.input_shape))
            self._model_name = _name_of(model)
        return self._outputs

    def _classify(self, model: Model, outputs: Outputs, *, is_alone: bool) -> None:
        known = self._learner.of(self.region.question)
        classifier = self._classifier = known.classifier
        if classifier is None:
            self.answer = None
            self._is_unsure = False
            return
        (answer,), (best,), (of_classes_K,) = known.predict(outputs, model)
        self._learner.note_answer(self.region.question, int(answer), float(of_classes_K.max()))
        self._is_unsure = bool(answer != best)
        is_unknown = answer == UNKNOWN_ANSWER
        probabilities_K = np.append(of_classes_K * (not is_unknown), is_unknown)
        smoothed = self._smoother.add(classifier.answers, probabilities_K, classifier.factor, is_alone=is_alone)
        self.answer = smoothed
        if smoothed and smoothed.confidence < model.thresholds_of(known.names.outputs).get(smoothed.seen, 0.0):
            self.answer = Answer(UNKNOWN, 0.0)
            self._is_unsure = True


def _name_of(model: Model) -> str:
    """Changes whenever the model's outputs do."""
    return f"{model.path.name} {model.has_logits}"


class SeenFrame(NamedTuple):
    """A frame that all regions have handled, with the part of each that was classified."""

    frame: Image.Image
    focus: Mapping[Region, Box]
    is_blank: bool
    number: int


class Watcher:
    """All regions of a camera.

    Attributes:
        problem: why pictures are not being kept, or an empty string.
        is_blank: whether the last frame showed nothing.
        last_seen: the last frame. It is replaced as a whole, for other threads.
    """

    def __init__(
        self,
        learner: Learner,
        regions: Mapping[str, Region],
        demand: Demand | None = None,
        *,
        is_continuous: bool = True,
    ) -> None:
        self._learner = learner
        self._demand = demand or Demand()
        self._is_continuous = is_continuous
        self.regions: dict[str, Watched] = {}
        self.problem = ""
        self.is_blank = False
        self.last_seen: SeenFrame | None = None
        self.set_regions(regions)

    def set_regions(self, regions: Mapping[str, Region]) -> None:
        """Replace the regions that differ in more than their name."""
        before = {each.region: each for each in self.regions.values()}
        self.regions = {name: before.pop(each, self._watched(each)) for name, each in regions.items()}

    def _watched(self, region: Region) -> Watched:
        return Watched(region, self._learner, self._demand, is_continuous=self._is_continuous)

    @property
    def least_size(self) -> Size:
        """The smallest frame that is large enough for every region."""
        sizes = [(COMPARED_SIDE, COMPARED_SIDE), *(region.least_size for region in self.regions.values())]
        return max(width for width, _ in sizes), max(height for _, height in sizes)

    def see(self, frame: Image.Image, now_s: float, stands_for: float = 1.0, *, is_alone: bool = False) -> None:
        """Handle a frame. On a budget it `stands_for` several, and may be too long after the last to be averaged."""
        self.is_blank = is_blank(frame)
        if self.is_blank:
            self.forget()
        else:
            self._see_regions(frame, now_s, stands_for, is_alone=is_alone)
        focus = {each.region: each.focus for each in self.regions.values()}
        self.last_seen = SeenFrame(frame, focus, self.is_blank, next(_FRAME_NUMBERS))

    def _see_regions(self, frame: Image.Image, now_s: float, stands_for: float, *, is_alone: bool) -> None:
        for region in self.regions.values():
            try:
                if region.see(frame, now_s, stands_for, is_alone=is_alone):
                    self.problem = ""
            except NoSpace as error:
                self.problem = f"new pictures are not kept: {error}"
        self._demand.advance(now_s)

    def reclassify(self) -> None:
        for region in self.regions.values():
            region.reclassify()

    @property
    def is_outdated(self) -> bool:
        """Whether `catch_up` has work."""
        return not (self._is_continuous or self.is_blank) and any(each.is_outdated for each in self.regions.values())

    def catch_up(self, frame: Image.Image, now_s: float) -> bool:
        """Apply new regions, models and classifiers to the last frame of a source whose next may be hours away."""
        if not self.is_outdated:
            return False
        self.see(at_full_size(frame), now_s)
        return True

    def forget(self) -> None:
        """Drop all frames from before an outage."""
        for region in self.regions.values():
            region.forget()

    @property
    def answers(self) -> dict[str, Answer | None]:
        return {name: region.answer for name, region in self.regions.items()}
