"""Which frames are kept, and how frames become answers."""

import io
from math import inf
from pathlib import Path

import numpy as np
import pytest
from camera_support import caught_up, fill, install, learner_in, model_bytes, picture
from cameras.scenes import Scenes
from PIL import Image, ImageDraw
from support.inputs.photographs import park, photographs

from bitfleet.edge.camera.changes import Changes, Zoom, is_blank
from bitfleet.edge.camera.frames import IS_OLD
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.library import Library
from bitfleet.edge.camera.visits import Answer, Smoother
from bitfleet.edge.camera.watching import RETRY_S, Watcher
from bitfleet.edge.settings.camera import WHOLE, Region
from bitfleet.protocol.classifier import thresholds
from bitfleet.protocol.wire.spending import Use

GARDEN = park().resize((128, 96))


@pytest.mark.scenario
def test_light_and_noise_are_no_change_but_a_small_visitor_is() -> None:
    visitors = {name: photographs(name) for name in ("flower", "parcel", "person")}
    scenes = Scenes([GARDEN], 0, (0.02, 0.02), visitors)
    changes = Changes()
    lights = 1 + 0.4 * np.sin(np.arange(300) / 300 * 2 * np.pi)
    assert sum(changes.has_changed(scenes.lit(GARDEN, 0.7 * light), 0) for light in lights) == 1
    assert all(changes.has_changed(scenes.one(name, night=0), 0) for name in visitors)


def test_changed_and_hourly_pictures_are_kept_but_no_repeats(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    watcher, kept = Watcher(learner, WHOLE), []
    for now_s, colour in ((0, "red"), (1, "red"), (2, "blue"), (3, "red"), (4, "blue"), (3601, "blue"), (3602, "blue")):
        noise = 2 if now_s > 3600 else 0  # a file with the same bytes is never kept twice
        watcher.see(picture(colour).point(lambda level, noise=noise: level + noise), now_s)
        kept.append(len(learner.library.waiting()))
    assert kept == [1, 1, 2, 2, 2, 2, 3]
    assert (Use.ANSWERS, 5) in [(use, pictures) for use, _, pictures in learner.timesheet.take()]


def test_the_old_picture_that_each_start_shows_is_kept_only_once(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    frame = picture("red")
    frame.info[IS_OLD] = True
    for started_s in (0, 10, 4000):
        Watcher(learner, WHOLE, is_continuous=False).see(frame, started_s)
    assert len(learner.library.waiting()) == 1


@pytest.mark.parametrize(("is_continuous", "kept"), [(False, 3), (True, 2)])
def test_pictures_are_kept_before_the_network_is_there(is_continuous: bool, kept: int, tmp_path: Path) -> None:
    (tmp_path / "camera").mkdir()
    learner = caught_up(Learner(Library(tmp_path / "pictures", 10**9), tmp_path))
    watcher = Watcher(learner, WHOLE, is_continuous=is_continuous)
    for now_s, colour in ((0, "red"), (20, "red"), (40, "blue"), (41, "green")):
        watcher.see(picture(colour), now_s)
    assert len(learner.library.waiting()) == kept
    install(tmp_path)
    known, _ = caught_up(learner).features.of(learner.library.waiting())
    assert len(known) == kept


def test_the_warning_about_a_full_disk_ends_although_the_scene_does_not_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    watcher = Watcher(learner_in(tmp_path), WHOLE)
    watcher.see(picture("red"), 0)
    with monkeypatch.context() as patch:
        patch.setattr("bitfleet.edge.camera.library.FREE_BYTES", inf)
        patch.setattr("bitfleet.edge.camera.library.FREE_SHARE", 1.0)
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
    watcher = Watcher(caught_up(learner), {"left": Region((0, 0, 0.5, 1)), "right": Region((0.5, 0, 1, 1))})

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


@pytest.mark.parametrize("colour", [(3, 3, 3), (128, 128, 128), (0, 135, 0), (0, 0, 255), (252, 252, 252)])
def test_a_picture_without_content_is_blank_even_with_noise_and_a_clock(colour: tuple[int, int, int]) -> None:
    frame = Scenes([GARDEN], 0).lit(Image.new("RGB", (640, 480), colour), 1.0)
    ImageDraw.Draw(frame).text((10, 10), "2026-01-01 03:00:00", "white", font_size=40)
    assert is_blank(frame)
    assert not any(is_blank(Scenes([GARDEN], 0).lit(GARDEN, light)) for light in (0.1, 1.0, 2.0))


def test_a_grey_card_with_text_is_blank_but_a_grey_wall_with_a_visitor_is_not() -> None:
    card = Image.new("RGB", (640, 480), (128, 128, 128))
    wall = Scenes([GARDEN], 0).lit(card, 1.0)
    for frame in (card, wall):
        ImageDraw.Draw(frame).text((40, 220), "NO CAMERA SINCE 07:12\nNOW 07:15:31", "white", font_size=24)
    card.save(file := io.BytesIO(), "JPEG", quality=70)
    assert is_blank(Image.open(file))
    assert not is_blank(wall)
    ImageDraw.Draw(card).ellipse((300, 300, 350, 340), "black")
    assert not is_blank(card)


def test_a_blank_picture_gets_no_class_and_is_not_kept(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    fill(learner.library, labelled=True, red=3, blue=3)
    watcher, seen = Watcher(caught_up(learner), WHOLE, is_continuous=False), []
    for now_s, frame in enumerate((picture("red"), Image.new("RGB", (160, 120)), picture("blue"))):
        watcher.see(frame, now_s)
        watcher.catch_up(frame, now_s)
        seen.append(watcher.answers[""] and watcher.answers[""].seen)
    assert seen == ["red", None, "blue"]
    assert all(np.mean(Image.open(learner.library.folder / each.name)) > 50 for each in learner.library.waiting())


@pytest.mark.parametrize("corner", [(10, 20), (190, 60), (100, 200)])
def test_the_zoom_finds_a_small_visitor_in_other_light(corner: tuple[int, int]) -> None:
    zoom, scenes, empty = Zoom(), Scenes([GARDEN], 0), park().resize((256, 256))
    for light in (1.0, 0.5, 0.8):
        zoom.focus(scenes.lit(empty, light))
    empty.paste(picture("red").resize((24, 24)), corner)
    left, top, right, bottom = (256 * edge for edge in zoom.focus(scenes.lit(empty, 0.6)))
    assert left <= corner[0] <= right - 24
    assert top <= corner[1] <= bottom - 24
    assert right - left < 128


@pytest.mark.scenario
def test_a_class_below_the_files_threshold_is_unknown(tmp_path: Path) -> None:
    (tmp_path / "camera").mkdir()
    library = Library(tmp_path / "pictures", 10**9)
    fill(library, labelled=True, red=15, blue=15)

    def seen(**least: float) -> list[Answer]:
        (file := tmp_path / "model.onnx").write_bytes(
            thresholds.replaced_in(model_bytes("red", "blue", "green", "grey"), least)
        )
        watcher = Watcher(caught_up(Learner(library, tmp_path, file)), WHOLE, is_continuous=False)
        found = []
        for number, colour in enumerate(("red", "blue")):
            watcher.see(picture(colour, 2), 20 * number)
            found += watcher.answers.values()
        return found

    red, blue = seen()
    assert (red.seen, blue.seen) == ("red", "blue")
    assert seen(red=red.confidence) == [red, blue]
    assert seen(red=np.nextafter(red.confidence, 1)) == [Answer("unknown", 0.0), blue]
