"""Which frames are kept, and how frames become answers."""

from math import inf
from pathlib import Path

import numpy as np
import pytest
from camera_support import caught_up, fill, learner_in, picture
from cameras.scenes import Scenes
from PIL import Image
from support.inputs.photographs import park

from edge.camera.changes import Changes
from edge.camera.keeping import RETRY_S
from edge.camera.smoothing import Smoother
from edge.camera.watching import Watcher
from edge.camera_config import WHOLE

GARDEN = park().resize((128, 96))


def test_light_and_noise_are_no_change_but_a_small_visitor_is() -> None:
    scenes, changes = Scenes([GARDEN], 0, (0.02, 0.02)), Changes()
    lights = 1 + 0.4 * np.sin(np.arange(300) / 300 * 2 * np.pi)
    assert sum(changes.has_changed(scenes.lit(GARDEN, 0.7 * light), 0) for light in lights) == 1
    assert all(changes.has_changed(scenes.one(name, night=0), 0) for name in ("bird", "dog", "fox"))


def test_changed_and_hourly_pictures_are_kept_but_no_repeats(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    watcher, kept = Watcher(learner, WHOLE), []
    for now_s, colour in ((0, "red"), (1, "red"), (2, "blue"), (3, "red"), (4, "blue"), (3601, "blue"), (3602, "blue")):
        watcher.see(picture(colour), now_s)
        kept.append(len(learner.library.waiting()))
    assert kept == [1, 1, 2, 2, 2, 2, 3]


def test_the_warning_about_a_full_disk_ends_although_the_scene_does_not_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    watcher = Watcher(learner_in(tmp_path), WHOLE)
    watcher.see(picture("red"), 0)
    with monkeypatch.context() as patch:
        patch.setattr("edge.camera.library.FREE_BYTES", inf)
        patch.setattr("edge.camera.library.FREE_SHARE", 1.0)
        watcher.see(picture("blue"), 1)
        watcher.see(picture("blue"), 1 + RETRY_S)
    assert "almost full" in watcher.problem
    watcher.see(picture("blue"), 1 + 2 * RETRY_S)
    assert watcher.problem == ""


def test_nothing_is_kept_while_the_camera_switches_to_infrared(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    watcher, kept = Watcher(learner, WHOLE), []
    night = [picture("red", number).convert("L").convert("RGB") for number in (3, 9)]
    for now_s, frame in ((0, picture("red")), (1, night[0]), (3, night[1]), (6, night[1]), (7, night[1])):
        watcher.see(frame, now_s)
        kept.append(len(learner.library.waiting()))
    assert kept == [1, 1, 1, 2, 2]


def test_each_region_has_its_own_answer_and_a_stranger_is_kept(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=True, red=15, blue=15)
    watcher = Watcher(caught_up(learner), {"left": (0, 0, 0.5, 1), "right": (0.5, 0, 1, 1)})

    def seen(left: str, right: str, start_s: int) -> list[str]:
        frame = Image.fromarray(np.hstack([picture(left, 2), picture(right, 2)]))
        for now_s in range(start_s, start_s + 4):
            watcher.see(frame, now_s)
        return [answer.seen for answer in watcher.answers.values()]

    assert seen("red", "blue", 0) == ["red", "blue"]
    before = len(learner.library.waiting())
    assert seen("red", "green", 20) == ["red", "unknown"]
    assert len(learner.library.waiting()) == before + 1


@pytest.mark.parametrize(
    ("frames", "expected"),
    [("aaaabaabbaaa", "---aaaaaaaaa"), ("aaaabbbbaaa", "---aaabbbba"), ("aaaabcbcbc", "---aaaa???")],
)
def test_single_frames_do_not_change_the_answer(frames: str, expected: str) -> None:
    smoother = Smoother()
    found = [smoother.add((*"abc", "unknown"), np.eye(4)["abc".index(frame)]) for frame in frames]
    assert "".join(answer.seen.replace("unknown", "?") if answer else "-" for answer in found) == expected
