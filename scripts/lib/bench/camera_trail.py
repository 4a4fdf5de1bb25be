"""The camera on real frames: months of one camera trap, in files named NUMBER_dayDAY_CLASS.jpg."""

import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import numpy as np
from cameras.films import encoded
from cameras.home import PHONE, Home
from cameras.journey import Journey
from cameras.network_camera import NetworkCamera
from cameras.story import Frame, play
from evidence import Figure, at_least, at_most, measured
from PIL import Image
from playwright.sync_api import sync_playwright

from bench import video
from bitfleet.datasets.captures import DAY_S
from bitfleet.edge.camera.learning import MAX_LEARNED, RELOAD_S, Learner
from bitfleet.edge.camera.library import Library
from bitfleet.edge.camera.model import NETWORK_FOLDER
from bitfleet.edge.camera.page.views import rows_of
from bitfleet.edge.camera.watching import Watcher
from bitfleet.edge.settings.camera import Region
from bitfleet.edge.storage.files import CAMERA_FOLDER
from bitfleet.protocol.classifier.class_names import qualified_name
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.provisioning import machine
from bitfleet.simulation.local.processes import Children

EARLY: Final = 600
"""The owner labels what is kept of this many frames."""
LEAST_PICTURES: Final = 15
"""A rarer animal gets no label."""
LEAST_STRANGERS: Final = 20
STORY: Final = ("bobcat", "elk", "empty")
DAYLIGHT: Final = 60
QUESTIONS: Final = {"one": "", "two": "", "three": "garden", "four": "garden"}
"""Each with its camera."""
MOST_JPEG_MB: Final = 150
MOST_MB: Final = {480: 160, 1080: 200}
"""By the height of the frames, several of which a video decoder keeps."""


def class_of(file: Path) -> str:
    return file.stem.split("_")[-1]


def trail(files: Sequence[Path], model: Path, folder: Path) -> Iterator[Figure]:
    for name, region in (("trail", Region()), ("trail.zoom", Region(zoom=True))):
        yield from (replace(each, name=f"{name}.{each.name}") for each in _replay(files, model, folder / name, region))


def _replay(files: Sequence[Path], model: Path, folder: Path, region: Region) -> Iterator[Figure]:
    """Show the frames as a folder's pictures. The early ones are labelled, and the later ones are answered."""
    learner = Learner(Library(folder / "pictures", 10**9), folder, model)
    _catch_up(learner, 0)
    watcher = Watcher(learner, {"": region}, is_continuous=False)
    truth = dict[str, str]()
    for number, file in enumerate(files[:EARLY]):
        watcher.see(_frame(file), number)
        if (newest := learner.library.waiting()[-1]).name not in truth:
            truth[newest.name] = class_of(file)
            day_s = time.time() - DAY_S * (1000 - int(file.stem.split("_")[1].removeprefix("day")))
            os.utime(learner.library.folder / newest.name, (day_s, day_s))
    rows = [Counter(truth[each.name] for each in row.pictures) for row in rows_of(learner)]
    pure = 100 * sum(max(row.values()) for row in rows) / sum(row.total() for row in rows)
    yield measured("rows", pure, "%", at_least(77), f"get the correct label if {len(rows)} rows are named", digits=1)
    common = [name for name, count in Counter(truth.values()).items() if count >= LEAST_PICTURES]
    for name in common:
        learner.library.label([key for key, each in truth.items() if each == name], name)
    _catch_up(learner, RELOAD_S)
    answers = []
    for number, file in enumerate(files[EARLY:], EARLY):
        watcher.see(_frame(file), number)
        answers.append(answer.seen if (answer := watcher.answers[""]) else UNKNOWN)
    answers_N = np.array(answers)
    names_N = np.array([class_of(file) for file in files[EARLY:]])
    is_known_N = np.isin(names_N, common)
    right = 100 * float((answers_N == names_N)[is_known_N].mean())
    note = "of later frames of labelled classes"
    yield measured("right", right, "%", at_least(74 if region.zoom else 67), note, of=int(is_known_N.sum()), digits=1)
    yield _percent("false", answers_N[is_known_N] == UNKNOWN, "of them are unknown")
    for name, count in sorted(Counter(names_N[~is_known_N].tolist()).items()):
        if count >= LEAST_STRANGERS:
            yield _percent(f"unlabelled.{name}", answers_N[names_N == name] == UNKNOWN, "are unknown")


def story(files: Sequence[Path], folder: Path, job: Mapping[str, Any]) -> Iterator[Figure]:
    """The visitors are those of `STORY`. The second home gets the first one's later frames, since there is one site."""
    frames = [_story_frame(file) for file in files[: 2 * EARLY] if class_of(file) in STORY]
    early = frames[: len(frames) // 2 : 2]
    later = frames[len(frames) // 2 :: 5]
    with Journey(folder, job) as fleet, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=machine.find_program("chromium-headless-shell"))
        found = play(fleet, browser.new_page(viewport=PHONE), early, later)
        leaks = len(fleet.leaks())
    yield measured("story.clicks", found.clicks, "clicks", note=f"for two questions about {len(early)} frames")
    yield measured("story.alone", 100 * found.right_alone, "%", note="of later frames", of=len(later), digits=1)
    yield measured("story.second_home", 100 * found.right_in_second_home, "%", note="without labels", digits=1)
    yield measured("story.leaks", leaks, "places", at_most(0), "at the aggregator with part of a picture")


def _story_frame(file: Path) -> Frame:
    picture = _frame(file)
    return Frame(class_of(file), "day" if np.asarray(picture).mean() > DAYLIGHT else "night", picture)


def alone(files: Sequence[Path], model: Path, folder: Path) -> Iterator[Figure]:
    """Two streams of Motion JPEG or H.264, and four questions with as many labels as a camera learns from."""
    (network := folder / "door" / CAMERA_FOLDER / NETWORK_FOLDER).mkdir(parents=True)
    shutil.copy(model, network / f"{sha256(model.read_bytes()).hexdigest()}.onnx")
    for number, question in enumerate(QUESTIONS):
        for file in files[number :: len(QUESTIONS)][:MAX_LEARNED]:
            (place := folder / "pictures" / "door" / qualified_name(question, class_of(file))).mkdir(
                parents=True, exist_ok=True
            )
            shutil.copy(file, place)
    shown = [_frame(file).resize((640, 480)) for file in files[::30]]
    with NetworkCamera(shown[0]) as camera:
        yield from _watch("alone", folder, camera.stream, MOST_JPEG_MB, lambda at: camera.show(shown[at % len(shown)]))
    for size in ((640, 480), (1920, 1080)):
        pictures = (each for picture in shown[:4] for each in [picture.resize(size)] * video.RATE)
        with video.streaming(encoded(pictures, "h264", video.RATE, video.KEY_EVERY)) as url:
            yield from _watch(f"alone.h264_{size[1]}", folder, url, MOST_MB[size[1]])


def _watch(
    name: str, folder: Path, url: str, most_mb: int, change: Callable[[int], None] = lambda _: None
) -> Iterator[Figure]:
    """Read the stream as two cameras, while the page is in use."""
    regions = {each: {"question": each, "camera": camera, "zoom": True} for each, camera in QUESTIONS.items()}
    with Children(folder) as children:
        began_s = time.monotonic()
        home = Home(children, folder, "door", {"source": url, "more": {"garden": {"source": url}}, "region": regions})
        home.now()
        yield measured(f"{name}.page", time.monotonic() - began_s, "s", at_most(4), "with its link", digits=1)
        home.until(lambda: all(map(home.seen, range(len(QUESTIONS)))), "all questions have answers", 600)
        for number in range(60):
            change(number)
            for path in ("now", "rows", "accuracy", "history"):
                home.ask(path)
            time.sleep(0.5)
        yield measured(f"{name}.memory", home.peak_mb(), "MB", at_most(most_mb), "peak", digits=1)
        home.process.stop()


def _frame(file: Path) -> Image.Image:
    with Image.open(file) as picture:
        return picture.convert("RGB")


def _catch_up(learner: Learner, now_s: float) -> None:
    while learner.step(now_s):
        pass


def _percent(name: str, is_so_N: np.ndarray, note: str) -> Figure:
    return measured(name, 100 * float(is_so_N.mean()), "%", note=note, of=len(is_so_N), digits=1)
