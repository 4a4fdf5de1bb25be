"""Label a picture every 15 s in a default fleet that trains, and time each label's way to the other devices.

    scripts/bench/labels --data FOLDER                  until trained models of two precisions are released
    scripts/bench/labels --data FOLDER --minutes 10     give up sooner
    scripts/bench/labels --data FOLDER --json docs/results/bench/labels.json

FOLDER has `train` and `test` with a folder for each class. Three agents share `train`, and one of them has a budget of
half its energy. The new labels are the pictures of `test`; devices and classes take turns. A label's delay lasts from
the arrival of its file until both other devices run a version that has it.
"""

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from itertools import cycle, zip_longest
from pathlib import Path
from statistics import median
from typing import Final

from evidence import Figure, at_least, at_most, measured
from sqlalchemy import Select, select

from bench.harness import console, finish, limited, options, scratch
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.store import StoreReader
from bitfleet.aggregator.storage.tables import MAIN, Model, Round, RoundCode, Task, TaskState, Update
from bitfleet.common.terminal import shown
from bitfleet.simulation.local.photo_fleet import POLL_S, PhotoFleet, Photographs, found_in, need_of

DEVICES: Final = ("a", "b", "c")
BUDGET_SHARE: Final = 0.5
INFERENCES: Final = 86_400
LABEL_EVERY_S: Final = 15.0
MAX_DELAY_S: Final = 40
GIVE_UP_S: Final = 60
"""A label that takes longer counts as missing."""
PRECISIONS: Final = 2
QUICK_MINUTES: Final = 1.0


@dataclass
class Label:
    """A new picture of class `name` on `device`."""

    device: str
    name: str
    pictures: int
    """The fleet's pictures of this class, including this one."""
    added_s: float
    reached: set[str] = field(default_factory=set)
    delay_s: float = 0.0
    """The time until it has reached the other devices, or the time so far."""

    @property
    def has_arrived(self) -> bool:
        return self.reached >= set(DEVICES) - {self.device}


def main() -> None:
    parser = options(__doc__, quick="labels for one minute, no limits")
    parser.add_argument("--data", type=Path, required=True, metavar="FOLDER", help="pictures, in train and test")
    parser.add_argument("--minutes", type=float, default=45.0, help="the longest time to add labels (45)")
    arguments = parser.parse_args()
    minutes = QUICK_MINUTES if arguments.quick else arguments.minutes
    with (
        console.status("") as status,
        PhotoFleet(scratch() / "fleet", lambda doing: status.update(shown(doing))) as fleet,
        closing(StoreReader(fleet.state / DATABASE)) as store,
    ):
        trial = _Trial(fleet, store)
        trial.begin(found_in(arguments.data / "train"))
        trial.label(found_in(arguments.data / "test"), 60 * minutes)
        figures = list(trial.figures())
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime"))


def _in_turns(photographs: Photographs) -> Iterator[tuple[str, Path]]:
    """Yield a picture of each class in turn, so that the count of a class identifies a recent label."""
    for files in zip_longest(*photographs.values()):
        yield from ((name, file) for name, file in zip(photographs, files, strict=True) if file)


class _Trial:
    def __init__(self, fleet: PhotoFleet, store: StoreReader) -> None:
        self._fleet = fleet
        self._store = store
        self._pictures = Counter[str]()
        self._labels: list[Label] = []
        self._activity = ""

    def begin(self, photographs: Photographs) -> None:
        """Start the devices, wait until they run a model of all pictures, and give the last one its budget."""
        for index, device in enumerate(DEVICES):
            own = {name: files[index :: len(DEVICES)] for name, files in photographs.items()}
            self._fleet.join(device, own, inferences_per_day=INFERENCES)
        self._pictures.update({name: len(files) for name, files in photographs.items()})
        self._fleet.wait(self._runs_all_pictures, "all devices run a model of all pictures")
        need = need_of(self._fleet.api.get(f"/api/v1/devices/{DEVICES[-1]}"))
        self._fleet.set_budget(DEVICES[-1], BUDGET_SHARE * need.j_per_day)

    def label(self, photographs: Photographs, within_s: float) -> None:
        """Add labels until the trained models are released, and then wait for the last labels to arrive."""
        give_up_s = time.monotonic() + within_s
        for device, (name, file) in zip(cycle(DEVICES), _in_turns(photographs), strict=False):
            if time.monotonic() >= give_up_s or len(self._trained_precisions()) >= PRECISIONS:
                break
            self._pictures[name] += 1
            self._fleet.add(device, {name: [file]})
            self._labels.append(Label(device, name, self._pictures[name], time.monotonic()))
            while time.monotonic() < self._labels[-1].added_s + LABEL_EVERY_S:
                self._watch()
        while any(not each.has_arrived and each.delay_s <= GIVE_UP_S for each in self._labels):
            self._watch()

    def figures(self) -> Iterator[Figure]:
        delays_s = [each.delay_s for each in self._labels]
        missing = sum(not each.has_arrived for each in self._labels)
        note = "from a new file until both other devices run a version that has it"
        yield measured("delay.median", median(delays_s), "s", note=note, of=len(delays_s), digits=1)
        yield measured("delay.worst", max(delays_s), "s", at_most(MAX_DELAY_S), of=len(delays_s), digits=1)
        yield measured("labels.missing", missing, "labels", at_most(0), "had not arrived at the end", digits=0)
        trained = sorted(self._trained_precisions())
        note = f"released after training: {', '.join(trained) or 'none'}"
        yield measured("trained.precisions", len(trained), "precisions", at_least(PRECISIONS), note, digits=0)
        for name, (query, note) in _counts().items():
            with self._store.of(MAIN).reading() as session:
                count = len(session.execute(query).all())
            yield measured(name, count, "", note=note, digits=0)

    def _watch(self) -> None:
        time.sleep(POLL_S)
        running = self._running()
        for label in [each for each in self._labels if not each.has_arrived]:
            label.reached |= {device for device, has in running.items() if has.get(label.name, 0) >= label.pictures}
            label.delay_s = time.monotonic() - label.added_s
            if label.has_arrived:
                console.print(shown(f"a label of {label.device} has arrived after {label.delay_s:.0f} s"))
        activity, _, _ = self._fleet.api.get("/api/v1/status")["activity"].partition(". ")  # without the countdown
        if activity != self._activity:
            self._activity = activity
            console.print(shown(f"{time.monotonic() - self._labels[0].added_s:.0f} s: {activity}"))

    def _running(self) -> dict[str, Mapping[str, int]]:
        """Return the pictures by class behind the version that each device runs."""
        devices = self._fleet.api.every("/api/v1/devices")
        with self._store.of(MAIN).reading() as session:
            coverage = {row.version: row.coverage for row in session.execute(select(Model.version, Model.coverage))}
        return {each["id"]: coverage.get(each["model_version"], {}) for each in devices}

    def _runs_all_pictures(self) -> bool:
        running = self._running()
        return all(running.get(device) == dict(self._pictures) for device in DEVICES)

    def _trained_precisions(self) -> set[str]:
        with self._store.of(MAIN).reading() as session:
            rungs = session.scalars(select(Model.rung).where(Model.released, Model.trained > 0))
            return set(rungs)


def _counts() -> dict[str, tuple[Select[int] | Select[str], str]]:
    """The rows to count for each figure, and its note."""
    training = select(Round.number).where(Round.kind == RoundCode.TUNE)
    updates = select(Update.task).where(Update.round.in_(training))
    cancelled = select(Task.id).where(Task.round.in_(training), Task.state == TaskState.MISSED)
    return {
        "training.merged": (training.where(Round.number.in_(select(Model.version))), "rounds of training"),
        "training.paused": (training.where(Round.ending == Ending.PAUSED), "rounds that paused for other work"),
        "training.rejected": (select(Round.number).where(Round.ending == Ending.NO_BETTER), "trials, as worse"),
        "updates.merged": (updates.where(Update.merged.is_not(None)), "trained updates"),
        "updates.unmerged": (updates.where(Update.merged.is_(None)), "rejected, or still waiting at the end"),
        "updates.cancelled": (cancelled, "training tasks that ended without an update"),
    }
