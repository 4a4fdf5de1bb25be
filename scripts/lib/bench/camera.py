"""Measure how many clicks labelling takes, how good a camera's answers are, and what the camera process costs.

    scripts/bench/camera                   every part, about fifteen minutes
    scripts/bench/camera --part hour       one part; may be given several times
    scripts/bench/camera --json docs/results/bench/camera.json

It needs Debian's opencv-doc, and the packages that the tests use (.ci/run). --trail names the frames of a real camera
trap. The other parts paste photographs of animals into the frames of a fixed camera (scripts/lib/cameras/scenes.py),
which is easier than real visitors. All parts use the default network at W8A8.

    groups    how well Ward's method groups 200 pictures, by the network's features and by colour histograms
    unknown   a class is left out of the labels
    trail     the camera trap's rows, and the answers in its later months
    story     its frames in a browser: alone, two questions, corrections and history, then a fleet and a second home
    alone     the memory of two cameras with four questions about its frames, and the time until the page is there
    hour      an hour at one frame a second, with twelve visits
    homes     a second home at a street with people, with few labels or none
    keep      an hour of changing light and noise, and a day of visitors with little space
    sources   the time from the start of the process to its first answer, for each kind of source
    video     the processor time of a still 1080p stream, compared with decoding all its frames
    journey   real processes: a stream, a browser that labels 200 pictures, a round, and a second home without labels
"""

import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from statistics import mean
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import psutil
from cameras import scenes
from cameras.home import PHONE, Home
from cameras.journey import Journey
from cameras.network_camera import NetworkCamera, rtsp_camera
from cameras.scenes import ANIMALS, NOBODY, Scene, Scenes
from evidence import Bound, Figure, at_least, at_most, measured
from PIL import Image
from playwright.sync_api import sync_playwright

from bench import camera_trail, video
from bench.harness import finish, limited, options, progress, scratch
from bitfleet.camera_network import new_network
from bitfleet.datasets.fit import fit_picture
from bitfleet.datasets.groups import Groups
from bitfleet.edge.camera.classifier import Classifier, Labelled, fit
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.library import Library
from bitfleet.edge.camera.model import Model
from bitfleet.edge.camera.page.views import PER_ROW
from bitfleet.edge.camera.similarity import appearance, groups
from bitfleet.edge.camera.visits import WINDOW, Smoother
from bitfleet.edge.camera.watching import SIDE, Watcher
from bitfleet.edge.settings.camera import WHOLE
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.classifier.feature_sums import FOLDS, Int64
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.model.precision import Float32
from bitfleet.provisioning import machine
from bitfleet.simulation.local.photo_fleet import PhotoFleet, infer
from bitfleet.simulation.local.processes import Children, cpu_s

PICTURES: Final = 200
SEEDS: Final = range(3)
HOURS: Final = 20
HOUR_S: Final = 3600
VISITS: Final = 12
JOB: Final = {"precisions": ["W8A8"], "training_share": 0.0}
FEW: Final = (10, 30)
ON_TRAIL: Final = frozenset({"trail", "story", "alone"})
QUOTA: Final = 2_000_000
LEAST_UNKNOWN: Final = {"dog": 90, "badger": 85, "rabbit": 83, "bird": 75, "fox": 65}
"""The percent of an unlabelled animal's pictures that must be unknown."""
NONE: Final = Bound("==", 0)
KINDS: Final = {
    "birds": ("animals/birds",),
    "fruit": ("food/fruit", "food/vegetables"),
    "flowers": ("plants/flowers",),
    "cattle": ("animals/mammals/bovines", "animals/mammals/equines"),
    "insects": ("animals/insects", "animals/shellfish"),
}
"""Classes in which nearly every picture shows another thing."""


def main() -> None:
    parser = options(__doc__, quick="the first part alone, no limits")
    parser.add_argument("--film", type=Path, default=scenes.FILM, metavar="FILE", help="vtest.avi of opencv-doc")
    parser.add_argument(
        "--trail", type=Path, metavar="FOLDER", help="consecutive frames, named NUMBER_dayDAY_CLASS.jpg"
    )
    parser.add_argument("--part", choices=PARTS, action="append", help="measure this part (all)")
    arguments = parser.parse_args()
    if not (arguments.film.is_file() and scenes.STAMPS.is_dir()):
        sys.exit("the pictures are missing: apt install opencv-doc tuxpaint-stamps-default")
    trail = sorted(arguments.trail.glob("*.jpg")) if arguments.trail else []
    trial = Trial(trail, *(scenes.film(arguments.film, box) for box in (scenes.LAWN, scenes.BESIDE, scenes.SQUARE)))
    parts = (
        arguments.part or [part for part in PARTS if trail or part not in ON_TRAIL][: 1 if arguments.quick else None]
    )
    if not trail and set(parts) & ON_TRAIL:
        sys.exit("this part needs the frames of a camera trap: give --trail")
    figures = [figure for part in progress(parts, "measuring") for figure in PARTS[part](trial)]
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime", "av"))


class Pictures(NamedTuple):
    """The features of pictures, and their classes."""

    x_NI: Float32
    names_N: npt.NDArray[np.str_]
    roots: int = 0


@dataclass
class Trial:
    """The frames of a camera trap, the backgrounds of three homes, and what several parts need."""

    trail: list[Path]
    lawn: list[Image.Image]
    beside: list[Image.Image]
    square: list[Image.Image]

    @cached_property
    def model(self) -> Model:
        """The network that a camera gets from a new fleet."""
        (file := _new_folder() / "network.onnx").write_bytes(new_network())
        return Model(file).load()

    def features(self, shown: Iterable[Scene]) -> Pictures:
        names, pictures = zip(*shown, strict=True)
        inputs = (fit_picture(each.resize((SIDE, SIDE)), self.model.input_shape) for each in pictures)
        x_NI = np.stack([self.model.run(each).features_I for each in inputs])
        return Pictures(x_NI, np.array(names), self.model.roots)

    def fitted(
        self, pictures: Pictures, rows_M: Int64, classes: Sequence[str] = (), fleet: HeldOut | None = None
    ) -> Classifier:
        """Learn from some of the pictures, each of which is a visit of its own."""
        records = np.zeros(len(rows_M), self.model.record)
        records["values"] = self.model.stored(pictures.x_NI[rows_M])
        labelled = Labelled(records, pictures.names_N[rows_M].tolist(), Groups(rows_M, rows_M % FOLDS))
        classifier = fit(self.model, labelled, classes, fleet).best
        assert classifier is not None
        return classifier

    @cached_property
    def near(self) -> list[Pictures]:
        return [self.features(Scenes(self.lawn, seed).many(PICTURES)) for seed in SEEDS]


def _new_folder() -> Path:
    return Path(tempfile.mkdtemp(dir=scratch()))


def _averaged(name: str, values: Sequence[float], unit: str, bound: Bound | None = None, note: str = "") -> Figure:
    return measured(name, mean(values), unit, bound, note, values=values, digits=1)


def _groups(trial: Trial) -> Iterator[Figure]:
    things = {name: scenes.stamps_in(*folders) for name, folders in KINDS.items()}
    evenly = dict.fromkeys(KINDS, 1 / len(KINDS))
    sets = {
        "near": trial.near,
        "near_by_colour": [_histograms(Scenes(trial.lawn, seed).many(PICTURES)) for seed in SEEDS],
        "far": [trial.features(Scenes(trial.lawn, seed, scenes.FAR).many(PICTURES)) for seed in SEEDS],
        "things": [
            trial.features(Scenes(trial.lawn, seed, (0.3, 0.5), things).many(PICTURES, evenly)) for seed in SEEDS
        ],
    }
    for name, seeds in sets.items():
        wrong = [{count: _wrong(each, count) for count in range(2, PICTURES + 1)} for each in seeds]
        right = [100 - 100 * each[PICTURES // PER_ROW] / PICTURES for each in wrong]
        fewest = [min(count for count, left in each.items() if left <= 0.05 * PICTURES) for each in wrong]
        clicks = [min(count + 2 * left for count, left in each.items()) for each in wrong]
        yield _averaged(f"{name}.right", right, "%", note="if 20 groups are named")
        yield _averaged(f"{name}.groups", fewest, "groups", note="to name for 95 % accuracy")
        yield _averaged(f"{name}.clicks", clicks, "clicks", note="until all are correct; two for each wrong picture")


def _wrong(pictures: Pictures, count: int) -> int:
    """Count the pictures that get a wrong label if each group is named after its most common class."""
    found = groups(appearance(pictures.x_NI, pictures.roots), count)
    classes = (Counter(pictures.names_N[rows].tolist()) for rows in found)
    return sum(each.total() - max(each.values()) for each in classes)


def _histograms(shown: Iterable[Scene]) -> Pictures:
    names, pictures = zip(*shown, strict=True)
    bins = (np.asarray(each.convert("HSV")).reshape(-1, 3) // 32 @ (64, 8, 1) for each in pictures)
    x_NI = np.sqrt([np.bincount(each, minlength=512) for each in bins]).astype(np.float32)
    return Pictures(x_NI, np.array(names))


def _unknown(trial: Trial) -> Iterator[Figure]:
    alarms = []
    for stranger in ANIMALS:
        found = []
        for labelled, new in zip(trial.near, [*trial.near[1:], trial.near[0]], strict=True):
            classifier = trial.fitted(labelled, np.flatnonzero(labelled.names_N != stranger))
            unknown_N = classifier.classify_features(new.x_NI)[:, -1]
            found.append(100 * float(unknown_N[new.names_N == stranger].mean()))
            alarms.append(100 * float(unknown_N[new.names_N != stranger].mean()))
        bound = at_least(LEAST_UNKNOWN[stranger])
        yield _averaged(f"unknown.{stranger}", found, "%", bound, "of its pictures, if it has no label")
    yield _averaged("unknown.false", alarms, "%", at_most(7), "of the pictures of labelled classes")


def _hour(trial: Trial) -> Iterator[Figure]:
    classifier = trial.fitted(trial.near[0], np.arange(PICTURES))
    names_N = np.concatenate([each.names_N for each in trial.near[1:]])
    p_NK = classifier.classify_features(np.concatenate([each.x_NI for each in trial.near[1:]]))
    for name, window, bound in (("hour.single_frames", 1, None), ("hour", WINDOW, NONE)):
        hours = [_one_hour(classifier.answers, p_NK, names_N.tolist(), window, seed) for seed in range(HOURS)]
        wrong, noticed, unknown = zip(*hours, strict=True)
        yield measured(f"{name}.wrong", mean(wrong), "visitors", bound, "announced in an hour", values=wrong)
        yield _averaged(f"{name}.noticed", noticed, "visits", note=f"of {VISITS}")
        yield _averaged(f"{name}.unknown", unknown, "times", note="an hour")


def _one_hour(answers: Sequence[str], p_NK: Float32, names: list[str], window: int, seed: int) -> tuple[int, int, int]:
    """Count wrong visitors, noticed visits and changes to unknown. Each frame is drawn independently."""
    rng = np.random.default_rng(seed)
    truth = [NOBODY] * HOUR_S
    smoother = Smoother(window)
    starts = rng.choice(np.arange(30, HOUR_S - 100, 120), VISITS, replace=False).tolist()
    for start in starts:
        length = int(rng.integers(6, 26))
        truth[start : start + length] = [rng.choice(list(ANIMALS))] * length
    rows = {name: np.flatnonzero(np.array(names) == name) for name in set(names)}
    found = (smoother.add(answers, p_NK[rng.choice(rows[name])]) for name in truth)
    seen = [answer.seen if answer else NOBODY for answer in found]
    changes = [(at, seen[at]) for at in range(1, HOUR_S) if seen[at] != seen[at - 1]]
    wrong = sum(name in ANIMALS and name not in truth[max(0, at - WINDOW) : at + 1] for at, name in changes)
    noticed = sum(truth[start] in seen[start : start + 30] for start in starts)
    return wrong, noticed, sum(name == UNKNOWN for _, name in changes)


def _homes(trial: Trial) -> Iterator[Figure]:
    new = trial.features(Scenes(trial.square, 99).many(PICTURES))
    right = defaultdict[str, list[float]](list)
    for seed, first in zip(SEEDS, trial.near, strict=True):
        fleet = trial.fitted(first, np.arange(PICTURES))
        own = trial.features(Scenes(trial.square, seed).many(max(FEW)))
        assert fleet.layer_KJ is not None
        layers_FKJ = np.stack([fleet.layer_KJ * (FOLDS - 1) / FOLDS] * FOLDS).astype(np.float32)
        held_out = HeldOut(np.arange(len(fleet.classes)), layers_FKJ)
        candidates = {"0": fleet}
        for count in FEW:
            candidates[f"{count}"] = trial.fitted(own, np.arange(count), fleet.classes, held_out)
            candidates[f"{count}.alone"] = trial.fitted(own, np.arange(count))
        for name, classifier in candidates.items():
            best_N = replace(classifier, familiar=None).classify_features(new.x_NI).argmax(axis=1)
            right[name].append(100 * float(np.mean(np.array(classifier.answers)[best_N] == new.names_N)))
    for name, values in right.items():
        yield _averaged(f"homes.labels_{name}", values, "%", note="the most likely class is correct")


def _keep(trial: Trial) -> Iterator[Figure]:
    folder = _new_folder()
    light = Scenes(trial.lawn, 0)
    learner = Learner(Library(folder / "pictures", 10**9), folder, trial.model.path)
    learner.step(0)
    watcher = Watcher(learner, WHOLE)
    empty = Image.fromarray(np.median(np.array(trial.lawn), axis=0).astype(np.uint8))
    for now_s in range(HOUR_S):
        watcher.see(light.lit(empty, 1 + 0.4 * np.sin(2 * np.pi * now_s / HOUR_S)), now_s)
    yield measured("keep.in_vain", len(learner.library.all()) - 1, "pictures", NONE, "besides the hourly one")
    learner = Learner(Library(folder / "day", QUOTA), folder, trial.model.path)
    most = 0
    learner.step(0)
    watcher = Watcher(learner, WHOLE)
    for minute, (_, picture) in enumerate(light.many(24 * 60)):
        watcher.see(picture, 60 * minute)
        most = max(most, sum(file.stat().st_size for file in learner.library.folder.rglob("*.jpg")))
    yield measured("keep.space", 100 * most / QUOTA, "%", at_most(100), "of keep_bytes, at most", digits=1)


def _sources(trial: Trial) -> Iterator[Figure]:
    folder = _new_folder()
    lawn = Scenes(trial.lawn, 0)
    (folder / "ftp").mkdir()
    lawn.one(NOBODY).save(folder / "ftp" / "1.jpg")
    pipe = ["sh", "-c", "while head -c 921600 /dev/urandom; do sleep 0.2; done"]
    with Children(folder) as children, NetworkCamera(lawn.one(NOBODY)) as camera, rtsp_camera() as (_, rtsp):
        urls = {"snapshot": camera.snapshot, "stream": camera.stream, "rtsp": rtsp, "folder": str(folder / "ftp")}
        for name, table in (
            {"pipe": {"command": pipe}} | {name: {"source": url} for name, url in urls.items()}
        ).items():
            _save(lawn.many(20), folder / "pictures" / name)
            began_s = time.monotonic()
            home = Home(children, folder, name, table, "--model", str(trial.model.path))
            home.until(home.seen, "there is an answer")
            yield measured(f"first_answer.{name}", time.monotonic() - began_s, "s", at_most(10), digits=1)
            home.process.stop()


def _save(shown: Iterable[Scene], folder: Path) -> None:
    for number, (name, picture) in enumerate(shown):
        (folder / name).mkdir(parents=True, exist_ok=True)
        picture.resize((SIDE, SIDE)).save(folder / name / f"{number}.jpg", quality=85)


def _journey(trial: Trial) -> Iterator[Figure]:
    lawn = Scenes(trial.lawn, 10)
    with Journey(_new_folder(), JOB) as fleet, sync_playwright() as playwright:
        door, camera = fleet.move_in("door", lawn, "stream")
        yard, _ = fleet.move_in("yard", Scenes(trial.beside, 11), "snapshot", every_s=1.0)
        door.play(camera, lawn.many(9 * PICTURES, night=0), round(PICTURES * (1 - scenes.NIGHT)))
        door.play(camera, lawn.many(9 * PICTURES, night=1), PICTURES)
        browser = playwright.chromium.launch(executable_path=machine.find_program("chromium-headless-shell"))
        (page := browser.new_page(viewport=PHONE)).goto(door.link)
        clicks = door.label_all(page)
        clicked_s = time.monotonic()
        labelled = door.labelled()
        right = sum(door.truth(file) == file.parent.name for file in labelled)
        yield measured("journey.clicks", clicks, "clicks", at_most(30), f"for {PICTURES} pictures, on a phone")
        yield measured("journey.labels", 100 * right / PICTURES, "%", at_least(95), "of them have the correct label")
        fleet.learned(len(labelled))
        yield measured("journey.wait", time.monotonic() - clicked_s, "s", at_most(600), "for the model", digits=0)
        yield measured("journey.right", _right(fleet, door, lawn), "%", at_least(93), f"of {PICTURES} new pictures")
        other = _right(fleet, yard, Scenes(trial.beside, 12))
        yield measured("journey.second_home", other, "%", note="another part of the lawn, without labels")
        yield from _timings(door, camera)
        yield measured("journey.leaks", len(fleet.leaks()), "places", NONE, "at the aggregator with part of a picture")
        yield measured("memory.stream", door.peak_mb(), "MB", at_most(160), "peak", digits=1)
        _save(Scenes(trial.beside, 13).many(PICTURES), yard.pictures)
        fleet.learned(len(labelled) + PICTURES)
        browser.new_page().goto(yard.link, wait_until="load")
        time.sleep(10)
        yield measured(
            "memory.snapshots", yard.peak_mb(), "MB", at_most(120), f"peak, with {PICTURES} labels", digits=1
        )
        process = psutil.Process(yard.process.pid)
        before_s = cpu_s(process)
        time.sleep(30)
        yield measured("idle", 100 * (cpu_s(process) - before_s) / 30, "% of a core", note="a frame a second", digits=1)


def _right(fleet: PhotoFleet, home: Home, new: Scenes) -> float:
    """Return the accuracy of the model that a home has installed."""
    folder = fleet.folder / f"new-{home.state.name}"
    _save(new.many(PICTURES), folder)
    return 100 * float(infer(folder, "--state", home.state)[-1]["summary"]["accuracy"]["right"]) / PICTURES


def _timings(home: Home, camera: NetworkCamera) -> Iterator[Figure]:
    def seconds(condition: Callable[[], object], name: str, limit_s: int, note: str) -> Figure:
        began_s = time.monotonic()
        home.until(condition, name)
        return measured(name, time.monotonic() - began_s, "s", at_most(limit_s), note, digits=1)

    home.until(home.seen, "there is an answer")
    camera.is_frozen = True
    yield seconds(lambda: home.now()["problems"] and not home.seen(), "stall.reported", 10, "after the stream froze")
    time.sleep(20)
    camera.is_frozen = False
    yield seconds(home.seen, "stall.recovered", 15, "after it plays again")


PARTS: Final[dict[str, Callable[[Trial], Iterator[Figure]]]] = {
    "groups": _groups,
    "unknown": _unknown,
    "trail": lambda trial: camera_trail.trail(trial.trail, trial.model.path, _new_folder()),
    "story": lambda trial: camera_trail.story(trial.trail, _new_folder(), JOB),
    "alone": lambda trial: camera_trail.alone(trial.trail, trial.model.path, _new_folder()),
    "hour": _hour,
    "homes": _homes,
    "keep": _keep,
    "sources": _sources,
    "video": lambda trial: video.figures(trial.lawn[0]),
    "journey": _journey,
}
