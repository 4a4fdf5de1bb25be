"""The pictures that a device learns from: counted when its agent starts, and again whenever they change."""

import logging
import os
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Final

import numpy as np

from bitfleet.common.spelling import spell
from bitfleet.common.threads import call_in_thread
from bitfleet.datasets import DataError
from bitfleet.datasets.class_folders import pictures_of, split_column
from bitfleet.datasets.dataset import AbsentPictures, EmptyTable, NoLabels, OnlyTestPictures
from bitfleet.datasets.source_layout import unlabelled_files
from bitfleet.edge.camera import status
from bitfleet.edge.measure.pictures import time_reading
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Journal
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.stopwatch import MS_PER_S
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.class_names import listed, same_names
from bitfleet.protocol.costs.picture_price import USUAL_SIDES
from bitfleet.protocol.model.architecture import Shape
from bitfleet.protocol.wire.messages import NO_PICTURES, FrameCost

if TYPE_CHECKING:
    from bitfleet.datasets.source_levels import LabelledFile, LevelsFinder
    from bitfleet.edge.agent.listing import Listing

log = logging.getLogger(__name__)

TRY_S: Final = 2.0
"""The time spent looking for unreadable pictures. The trainer reports the rest."""
FAULT: Final = "pictures"
CLASSES_FAULT: Final = "classes"
"""Reported only without `FAULT`, because a birth has room for few faults."""
CAMERA_FAULT: Final = "camera"
NOT_MOUNTED: Final = "has no pictures, and is not the folder that had them. Is a share not mounted?"
NO_FOLDER: Final = (
    f"no folder is set for the pictures that this device had: give --data, or run '{spell('withdraw')}' to give them up"
)
READING_LASTS_S: Final = 3600.0
"""New pictures are timed at most this often. Otherwise each label would bring new noise into the choice of a rung."""
START_S: Final = 30.0
"""How long a starting agent waits for its first scan, so that its first birth has the pictures."""


class _NotMounted(DataError):
    """A class folder's share is away."""


@dataclass(frozen=True, slots=True)
class Scan:
    """The result of scanning the device's pictures.

    Attributes:
        state: changes with the pictures and their classes (`LabelledPictures.state`); `NO_PICTURES` if none has a
            usable label any more, and empty if they cannot be found.
        class_names: empty if the labels are only numbers.
        fault: why there are no pictures; empty if none are configured.
        skipped: a message for each unusable picture.
        took_s: how long it takes to check for changes.
        folder: identifies the folder, if it has pictures. `shares` is then as in `Record`.
        overview: the classes with their counts, and how the source was read.
        is_update: whether only the pictures that had changed were looked at.
        vanished: the classes that the device had, and whose pictures are still there.
        levels: the pictures' scale of brightness, as in `Birth`; None if there are no pictures.
        test_source: as in `Birth`. Without one, `why_untested` may explain it.
    """

    state: bytes = b""
    samples: int = 0
    class_names: tuple[str, ...] = ()
    fault: str = ""
    skipped: tuple[str, ...] = ()
    took_s: float = 0.0
    folder: str = ""
    shares: Mapping[str, str] = field(default_factory=dict)
    overview: tuple[str, ...] = ()
    is_update: bool = False
    vanished: tuple[str, ...] = ()
    levels: str | None = None
    test_source: str = ""
    why_untested: str = ""


def withdraw(journal: Journal) -> None:
    """Have the agent report its pictures as deleted, as long as it has no picture folder."""
    journal.change(source=NO_PICTURES.hex(), samples=0, folder="", shares={})


def awaits_labels(config: Config, camera: status.Status | None, error: Exception) -> bool:
    """Whether the pictures failed to load only because nobody has labelled any on the camera's page yet."""
    if config.data is None or (config.camera is None and camera is None):
        return False
    return isinstance(error, NoLabels) or not os.path.lexists(config.data)  # the camera creates the folder


class OwnPictures:
    """The result of the latest scan. The picture count, classes and state are stored in the journal.

    Attributes:
        camera: the status of the camera that provides the pictures, if there is one.
        input_shape: that of the device's model, for which, and for the usual sides, a scan times the reading.
    """

    def __init__(self, config: Config, journal: Journal, faults: dict[str, str]) -> None:
        self._config = config
        self._journal = journal
        self._faults = faults
        self._last: Scan | None = None
        self._passed_N = np.empty(0, np.uint64)
        self._scan: Future[Scan] | None = None
        self._listed: tuple[Listing, Scan] | None = None
        self.camera = status.read(config.state_dir)
        self.input_shape: Shape | None = None
        self._timed_at_s = -inf
        self._levels_finder: LevelsFinder | None = None

    def count_at_start(self) -> None:
        """Count the pictures. If that takes long, `FolderWatch` takes over, and the journal's count applies so far."""
        if wait([self.start_scan()], START_S).done:
            self.keep(self.take_scan())

    @property
    def scan(self) -> Future[Scan] | None:
        """The scan whose result has not been taken yet."""
        return self._scan

    def can_update(self, changed: Path) -> bool:
        """Whether a change to this file can be counted without a scan."""
        last = self._listed
        return last is not None and last[0].covers(changed)

    def start_scan(self, changed: Collection[Path] | None = None) -> Future[Scan]:
        """Call `look`, or look only at the `changed` pictures.

        That runs on a thread of its own. Unlike that of a pool, it cannot keep the agent from exiting.
        """
        self._scan = call_in_thread("scan", self.look if changed is None else partial(self._update, changed))
        return self._scan

    def take_scan(self) -> Scan:
        assert self._scan is not None
        future = self._scan
        self._scan = None
        return future.result()

    def _update(self, changed: Collection[Path]) -> Scan:
        if self._listed is None:
            return self.look()
        listing, found = self._listed
        if not listing.update(sorted(changed), TRY_S):
            return self.look()
        skipped = (*listing.unreadable.values(), *listing.left_out)
        found = replace(found, state=listing.state(), samples=listing.samples, skipped=skipped)
        levels = self._levels_of(listing.files(), found.state)
        return replace(found, overview=listing.overview(), is_update=True, levels=levels)

    def _levels_of(self, files: Iterable["LabelledFile"], state: bytes) -> str:
        from bitfleet.datasets.source_levels import LevelsFinder  # noqa: PLC0415 (it loads Pillow)

        record = self._journal.record
        if record.levels is not None and record.source == state.hex():
            return record.levels
        self._levels_finder = self._levels_finder or LevelsFinder()
        return str(self._levels_finder.find(files) or "")

    @property
    def measured(self) -> int:
        """How many pictures the scans have opened for their brightness. A scan that adds to this does not hang."""
        return self._levels_finder.measured if self._levels_finder else 0

    def look(self) -> Scan:
        """Count the pictures if they have changed since the last scan. Safe to call from any thread.

        This blocks for as long as a network share does not respond.
        """
        config = self._config
        record = self._journal.record
        architecture = record.architecture
        if config.data is None:
            if record.source == NO_PICTURES.hex():
                return Scan(NO_PICTURES)
            return Scan(fault=NO_FOLDER if record.source or record.folder else "")
        classes = config.classes or (networks.parse(architecture).classes if architecture else None)
        state = b""
        began_s = time.monotonic()
        folder = _identity(config.data)
        from bitfleet.datasets.source import ScannedFiles, StoredFiles  # noqa: PLC0415
        from bitfleet.datasets.source_levels import files_of  # noqa: PLC0415
        from bitfleet.datasets.test_split import open_training, state_of_tests, why_untested  # noqa: PLC0415
        from bitfleet.edge.agent.listing import Listing, known_classes, vanished_classes  # noqa: PLC0415 (Pillow)

        listing = None
        try:
            self._check_shares(config.data)
            source = open_training(config.data, known_classes(record))
            test_source = state_of_tests(config.data, source)
            if isinstance(source.pictures, StoredFiles):
                source = replace(source, pictures=ScannedFiles(source.pictures.paths, self._passed_N))
            state = source.state(classes)
            took_s = time.monotonic() - began_s
            if self._last is not None and state == self._last.state:
                found = replace(self._last, took_s=took_s, is_update=False)
                if self._listed is not None and self._listed[0].state() == state:
                    listing = self._listed[0]
            else:
                pictures = source.counted(None if source.class_names else classes, TRY_S)
                found = Scan(state, len(pictures), tuple(source.class_names), "", pictures.skipped, took_s)
                found = replace(found, overview=(*source.overview(), *source.doubts))
                found = replace(found, levels=self._levels_of(files_of(source), state))
                if isinstance(source.pictures, ScannedFiles):
                    self._passed_N = np.delete(source.pictures.keys_N, list(source.pictures.failed))
                    if source.follows_folders and source.source == config.data:
                        failed = source.pictures.failed
                        listing = Listing(source, {source.pictures.name_of(at): failed[at] for at in failed})
            found = replace(found, vanished=vanished_classes(source, record), test_source=test_source)
            found = replace(found, why_untested="" if test_source else why_untested(source))
            if self.input_shape and isinstance(source.pictures, StoredFiles):
                self._time_reading(source.pictures.paths, state, self.input_shape)
        except (DataError, OSError) as error:
            found = self._failed(config.data, state, error)
            found = replace(found, took_s=time.monotonic() - began_s)
        if _identity(config.data) != folder:
            return self.look()  # it was mounted or unmounted meanwhile
        if found.samples:
            found = replace(found, folder=folder, shares=_shares_in(config.data))
        self._listed = None if listing is None else (listing, found)
        return found

    @property
    def needs_first_timing(self) -> bool:
        """Whether the price of a picture lacks its reading, which a scan would add."""
        return self.input_shape is not None and not self._journal.record.readings

    def _time_reading(self, files: Sequence[Path], state: bytes, shape: Shape) -> None:
        """This is a part of the scan, because nothing else may wait for a share."""
        record = self._journal.record
        channels, height, width = shape
        is_current = record.read_source == state.hex() and any(each.side == width for each in record.readings)
        if is_current or time.monotonic() < self._timed_at_s + READING_LASTS_S:
            return
        self._timed_at_s = time.monotonic()
        readings = []
        for side in sorted({width, *USUAL_SIDES}):
            reading_ms = time_reading(files, (channels, max(1, round(height * side / width)), side))
            readings.append(FrameCost(side, work_mj(reading_ms / MS_PER_S)))
        self._journal.note(readings=tuple(readings), read_source=state.hex())

    def _check_shares(self, data: Path) -> None:
        """Raise DataError for a class folder whose share is not mounted, which looks like the deletion of its class."""
        for name, identity in self._journal.record.shares.items():
            folder = data / name
            if os.path.lexists(folder) and _identity(folder) != identity and not any(pictures_of(folder)):
                raise _NotMounted(f"{folder}: {NOT_MOUNTED} If its pictures are gone for good, remove it")

    def _failed(self, folder: Path, state: bytes, error: Exception) -> Scan:
        from bitfleet.datasets.test_split import state_of_tests  # noqa: PLC0415

        is_another = self._journal.record.folder not in {"", _identity(folder)}
        if self._has_no_labels(folder, error, was_listed=bool(state)):
            state = NO_PICTURES
        elif isinstance(error, NoLabels) and is_another and not any(pictures_of(folder)):
            return Scan(fault=f"{folder}: {NOT_MOUNTED}")
        if isinstance(error, NoLabels | OnlyTestPictures) and (test_source := state_of_tests(folder, None)):
            return Scan(state, test_source=test_source)  # a site without labels can still be tested
        if isinstance(error, NoLabels) and self._config.personal and unlabelled_files(folder):
            return Scan(state)  # a new site, which adapts to these pictures until it has labels
        return Scan(state, fault="" if awaits_labels(self._config, self.camera, error) else str(error))

    def _has_no_labels(self, data: Path, error: Exception, *, was_listed: bool) -> bool:
        """Whether a scan has failed because no usable label is left, and not because something is out of reach."""
        if isinstance(error, OSError | _NotMounted):
            return False
        is_empty = was_listed or isinstance(error, NoLabels | EmptyTable)
        if split_column(data)[0].is_file():  # the pictures of a label file may be on any share
            return is_empty
        is_unlabelled = is_empty or isinstance(error, AbsentPictures)
        if is_unlabelled and self._journal.record.source == NO_PICTURES.hex():
            return True
        if not is_unlabelled and any(pictures_of(data)):
            return False  # the owner has to correct a label file, or choose one
        return self._is_in_reach(data)

    def _is_in_reach(self, data: Path) -> bool:
        errors = list[OSError]()
        files = list(pictures_of(data, errors.append))
        if errors or not all(os.access(file, os.R_OK) for file in files):
            return False
        is_same = self._journal.record.folder == _identity(data) != ""  # an unmounted share leaves another folder
        if not files:
            return is_same
        return is_same or self.camera is None  # a camera may write into the mount point

    def is_new(self, found: Scan) -> bool:
        return found.state.hex() != self._journal.record.source

    def keep_hanging(self) -> bool:
        """Report that the scan hangs, and keep what is known of the pictures. Returns whether that is new."""
        fault = f"{self._config.data}: does not respond; check the disk or the network share"
        if self._faults.get(FAULT) == fault:
            return False
        log.error("device %s: %s", self._config.device, fault)
        self._faults.update({FAULT: fault, CLASSES_FAULT: ""})
        return True

    def keep_camera(self, camera: status.Status | None) -> bool:
        """Store the camera's status. Returns whether the aggregator needs to be told."""
        before = self._of_camera
        problem = camera.problem if camera else ""
        self.camera, self._faults[CAMERA_FAULT] = camera, problem and f"camera: {problem}"
        return before != self._of_camera

    @property
    def _of_camera(self) -> tuple[str, str, int, float]:
        return self.camera_page, self._faults.get(CAMERA_FAULT, ""), self.inferences_per_day, self.frame_mj

    @property
    def frame_mj(self) -> float:
        return self.camera.frame_mj if self.camera else 0.0

    @property
    def inferences_per_day(self) -> int:
        """What the camera has counted, or else the device's setting."""
        return (self.camera.per_day if self.camera else 0) or self._config.inferences_per_day

    @property
    def camera_page(self) -> str:
        return self.camera.page if self.camera else ""

    def keep(self, found: Scan) -> bool:
        """Store a scan's result and log its problems. Returns whether the aggregator needs to be told."""
        record = self._journal.record
        last = self._last or Scan()
        device = self._config.device
        if found.fault and found.fault != last.fault:
            log.error("device %s: not training until this is fixed: %s", device, found.fault)
        for line in found.overview:
            if line not in last.overview:
                log.info("device %s: %s", device, line)
        if found.why_untested and found.why_untested != last.why_untested:
            log.warning("device %s: %s", device, found.why_untested)
        for reason in found.skipped:
            if reason not in last.skipped:
                log.warning("device %s: left out of training: %s", device, reason)
        reported = self._faults.get(FAULT, "")
        self._last, self._faults[FAULT] = found, found.fault
        has_new_fault = self._keep_vanished(found) or found.fault != reported
        source = found.state.hex()
        is_new = (found.samples, found.class_names, source) != (record.samples, record.own_classes, record.source)
        levels = record.levels if found.levels is None else found.levels  # a share that is away changes nothing
        is_new = is_new or (levels or "") != (record.levels or "")
        is_new = is_new or found.test_source != record.test_source
        place = found if found.folder else record
        if is_new or (place.folder, place.shares, levels) != (record.folder, record.shares, record.levels):
            self._journal.change(
                samples=found.samples,
                own_classes=found.class_names,
                source=source,
                levels=levels,
                test_source=found.test_source,
                folder=place.folder,
                shares=place.shares,
            )
        return is_new or has_new_fault

    def _keep_vanished(self, found: Scan) -> bool:
        """Remember the classes until the fleet has them again, or they are gone. Returns whether the fault is new."""
        record = self._journal.record
        back = same_names(record.vanished_classes, found.class_names)
        awaited = (name for name in back if not same_names((name,), record.classes))
        remembered = tuple(sorted({*found.vanished, *awaited}))
        if found.samples and remembered != record.vanished_classes:
            self._journal.change(vanished_classes=remembered)
        fault = f"{listed(found.vanished)} in {self._config.data}" if found.vanished else ""
        if fault == self._faults.get(CLASSES_FAULT, ""):
            return False
        if fault:
            log.error("device %s: no longer learned, although the pictures are there: %s", self._config.device, fault)
        self._faults[CLASSES_FAULT] = fault
        return True

    @property
    def fleet_classes(self) -> tuple[str, ...]:
        return self._journal.record.classes


def _shares_in(data: Path) -> dict[str, str]:
    """Identify the folders in `data` that are links or mount points, and have pictures."""
    with suppress(OSError), os.scandir(data) as entries:
        folders = [Path(entry) for entry in entries if entry.is_dir()]
        elsewhere = (each for each in folders if each.is_symlink() or each.is_mount())
        return {each.name: _identity(each) for each in elsewhere if any(pictures_of(each))}
    return {}


def _identity(folder: Path) -> str:
    try:
        found = folder.stat()
    except OSError:
        return ""
    return f"{found.st_dev}:{found.st_ino}"
