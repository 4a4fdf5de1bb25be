"""Measure the accuracy that a fleet reaches with a few photographs, and the traffic and CPU time that it needs.

    scripts/bench/photographs --data FOLDER                   every part, about half an hour
    scripts/bench/photographs --data FOLDER --part fleet      one part; may be given several times
    scripts/bench/photographs --data FOLDER --json docs/results/bench/photographs.json

FOLDER has `train` and `test` with a folder for each class. The published figures use M. Klasson's Grocery Store Dataset
(WACV 2019): goods, photographed by phone in shops, ten kinds with 30 pictures of each in `train` and 20 in `test`.

Every part starts fleets of real processes, which solve the classifier and do not train (see `ladder`):

    fleet     three devices with disjoint classes, one of them without PyTorch
    equal     one device with all photographs, whose classifier has to be the same to the last bit
    forget    a fourth device that is forgotten, after which the classifier has to be the same again
    traffic   one device with 1,000 pictures: what it sends, and its processor time
    class     a class whose photographs come after the first round
    labels    ten devices, one of them with shuffled labels
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final

import numpy as np
import psutil
from evidence import Bound, Figure, at_least, at_most, measured
from PIL import Image, ImageOps

from bench.harness import console, finish, limited, options, scratch
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.common.terminal import shown
from bitfleet.simulation.local.photo_fleet import Json, PhotoFleet, Photographs, found_in, percent, tested
from bitfleet.simulation.local.processes import Child, cpu_s

BEST: Final = "W8A8"
MIN_RIGHT: Final = at_least(88)
MAX_LOST_BY_ONE: Final = Bound("<", 2)
MAX_KB: Final = at_most(1_500)
MAX_CPU_MS: Final = at_most(100)
YES: Final = Bound("==", 1)
DEVICES: Final = 3
MANY_DEVICES: Final = 10
PICTURES: Final = 1_000
GUEST_PICTURES: Final = 60
CROP: Final = 0.8
"""The size of a crop, as a fraction of each side."""


def main() -> None:
    parser = options(__doc__, quick="the first part alone, no limits")
    parser.add_argument("--data", type=Path, required=True, metavar="FOLDER", help="photographs, in train and test")
    parser.add_argument("--part", choices=PARTS, action="append", help="measure this part (all)")
    arguments = parser.parse_args()
    parts = arguments.part or list(PARTS)[: 1 if arguments.quick else None]
    trial = Trial(scratch(), found_in(arguments.data / "train"), arguments.data / "test")
    figures = [figure for part in parts for figure in PARTS[part](trial)]
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime"))


@dataclass(frozen=True)
class Learned:
    """What a fleet has learned.

    Attributes:
        right: what `infer` says of the test photographs.
        layer: the bits of the classifier, by class.
    """

    right: Json
    layer: Mapping[str, bytes]

    def percent(self) -> float:
        return percent(self.right)

    def equal_part(self, other: "Learned") -> float:
        """The fraction of classes whose weights have the same bits in both."""
        return sum(other.layer[name] == bits for name, bits in self.layer.items()) / len(self.layer)


@dataclass(frozen=True)
class Trial:
    """Photographs, and a folder for the fleets that learn from them."""

    folder: Path
    train: Photographs
    test: Path

    @property
    def pictures(self) -> int:
        return sum(map(len, self.train.values()))

    @contextmanager
    def fleet(self, name: str) -> Iterator[PhotoFleet]:
        job = {"training_share": 0.0}
        with (
            console.status("") as status,
            PhotoFleet(self.folder / name, lambda doing: status.update(shown(f"{name}: {doing}")), job) as fleet,
        ):
            yield fleet

    def learned(self, fleet: PhotoFleet, pictures: int) -> Learned:
        """Wait until the fleet has learned from this many pictures, then test its model."""
        version = fleet.learned(pictures)
        right = tested(self.test, fleet.file(version["version"], BEST))
        model = GlobalModel.from_bytes(fleet.api.blob(version["digest"]))
        weight, bias = (model.shared[f"{model.network.layers[-1].name}.{part}"] for part in ("weight", "bias"))
        names = fleet.api.get("/api/v1/classes")["names"]
        return Learned(right, {name: weight[at].tobytes() + bias[at].tobytes() for at, name in enumerate(names)})

    def share(self, fleet: PhotoFleet) -> None:
        """Start devices with disjoint classes, the first one without PyTorch."""
        for index in range(DEVICES):
            own = {name: self.train[name] for name in list(self.train)[index::DEVICES]}
            fleet.join(f"device-{index}", own, torch=index > 0)

    @cached_property
    def usual(self) -> tuple[Learned, float]:
        """The result of three devices with disjoint classes, and the seconds until the first one runs a model."""
        began_s = time.monotonic()
        with self.fleet("fleet") as fleet:
            self.share(fleet)
            fleet.wait(lambda: bool(fleet.running(1)), "a device runs a model")
            first_s = time.monotonic() - began_s
            return self.learned(fleet, self.pictures), first_s


def _fleet(trial: Trial) -> Iterator[Figure]:
    learned, first_s = trial.usual
    of = learned.right["pictures"]
    note = f"of the test photographs, after the first round on {trial.pictures} others"
    yield measured(f"{BEST}.right", learned.percent(), "%", MIN_RIGHT, note, of=of)
    yield measured("first.model", first_s, "s", note="from the start of the aggregator to a device that runs a model")


def _equal(trial: Trial) -> Iterator[Figure]:
    with trial.fleet("equal") as fleet:
        fleet.join("alone", trial.train)
        alone = trial.learned(fleet, trial.pictures)
    same = alone.equal_part(trial.usual[0])
    yield measured("equal.classes", same, "fraction", YES, "with the same bits as if one device had all photographs")


def _forget(trial: Trial) -> Iterator[Figure]:
    extra = varied(trial.train, GUEST_PICTURES, trial.folder / "guest")
    with trial.fleet("forget") as fleet:
        trial.share(fleet)
        fleet.join("guest", extra)
        before = fleet.learned(trial.pictures + GUEST_PICTURES)["version"]
        fleet.forget("guest")
        fleet.wait(lambda: fleet.newest()["version"] > before, "a version omits the forgotten device")
        after = trial.learned(fleet, trial.pictures)
    note = "with the same bits as in a fleet that never had the forgotten device"
    yield measured("forget.classes", after.equal_part(trial.usual[0]), "fraction", YES, note)


def _traffic(trial: Trial) -> Iterator[Figure]:
    with trial.fleet("traffic") as fleet:
        device = fleet.join("device", varied(trial.train, PICTURES, trial.folder / "varied"))
        fleet.wait(lambda: bool(fleet.api.get("/api/v1/updates")), "the sums arrive")
        spent_s = _with_children_s(device)
        fleet.learned(PICTURES)
        (row,) = fleet.api.get("/api/v1/devices")
    note = f"by a device for its first {PICTURES:,} pictures: crops of the photographs, half of them mirrored"
    yield measured("sent", row["sent_bytes"] / 1e3, "kB", MAX_KB, note)
    note = f"a picture, from the agent's start until the sums of {PICTURES:,} are sent"
    yield measured("cpu", 1e3 * spent_s / PICTURES, "ms", MAX_CPU_MS, note)


def _class(trial: Trial) -> Iterator[Figure]:
    *first, last = trial.train
    with trial.fleet("class") as fleet:
        fleet.join("device", {name: trial.train[name] for name in first})
        fleet.learned(trial.pictures - len(trial.train[last]))
        fleet.add("device", {last: trial.train[last]})
        learned = trial.learned(fleet, trial.pictures)
    (found,) = (each for each in learned.right["classes"] if each["name"] == last)
    note = f"of the test photographs of {last!r}, which came after the first round"
    yield measured("class.right", 100 * found["right"] / found["pictures"], "%", note=note, of=found["pictures"])
    yield measured("class.all.right", learned.percent(), "%", MIN_RIGHT, "of all classes then")


def _labels(trial: Trial) -> Iterator[Figure]:
    shuffled = "device-0"
    with trial.fleet("labels") as fleet:
        for index in range(MANY_DEVICES):
            own = {name: files[index::MANY_DEVICES] for name, files in trial.train.items()}
            fleet.join(f"device-{index}", _shuffled(own) if index == 0 else own)
        wrong = sum(len(files[::MANY_DEVICES]) for files in trial.train.values())
        learned = trial.learned(fleet, trial.pictures - wrong)
        problems = fleet.api.get("/api/v1/problems")["problems"]
    named = [problem["devices"] for problem in problems if problem["kind"] == "contradicting-labels"]
    lost = trial.usual[0].percent() - learned.percent()
    yield measured(
        "labels.lost", lost, "points", MAX_LOST_BY_ONE, f"by shuffled labels on one of {MANY_DEVICES} devices"
    )
    yield measured("labels.named", named == [[shuffled]], "fraction", YES, "that device, and no other")


def _shuffled(photographs: Photographs) -> dict[str, list[Path]]:
    files = [file for some in photographs.values() for file in some]
    order = np.random.default_rng(0).permutation(len(files))
    parts = np.array_split(order, len(photographs))
    return {name: [files[at] for at in part] for name, part in zip(photographs, parts, strict=True)}


def varied(photographs: Photographs, wanted: int, folder: Path) -> dict[str, list[Path]]:
    """Make `wanted` distinct pictures from the photographs: random crops, half of them mirrored."""
    rng = np.random.default_rng(0)
    made = dict[str, list[Path]]()
    folder.mkdir()
    pairs = [(name, file) for name, files in photographs.items() for file in files]
    for number in range(wanted):
        name, file = pairs[number % len(pairs)]
        with Image.open(file) as picture:
            width, height = (round(side * CROP) for side in picture.size)
            left, top = (int(rng.integers(0, room)) for room in (picture.width - width, picture.height - height))
            crop = picture.convert("RGB").crop((left, top, left + width, top + height))
        path = folder / f"{number}.png"
        (ImageOps.mirror(crop) if number // len(pairs) % 2 else crop).save(path)
        made.setdefault(name, []).append(path)
    return made


def _with_children_s(child: Child) -> float:
    """Processor time of a process and all that it started."""
    agent = psutil.Process(child.pid)
    ended = agent.cpu_times()
    return sum(map(cpu_s, [agent, *agent.children(recursive=True)])) + ended.children_user + ended.children_system


PARTS: Final[Mapping[str, Callable[[Trial], Iterator[Figure]]]] = {
    "fleet": _fleet,
    "equal": _equal,
    "forget": _forget,
    "traffic": _traffic,
    "class": _class,
    "labels": _labels,
}
"""What several parts need is an attribute of `Trial`."""
