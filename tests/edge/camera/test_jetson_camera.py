"""A Jetson's camera is closed properly, and rarely. A program stands in for gst-launch-1.0."""

import os
import sys
from contextlib import closing, contextmanager

import pytest
from camera_support import caught_up, fill, learner_in
from support.servers.mqtt_client import eventually

from bitfleet.edge.camera import view as view_module
from bitfleet.edge.camera.connections import CameraError
from bitfleet.edge.camera.pace import Pace
from bitfleet.edge.camera.sources import choose, feed, program
from bitfleet.edge.camera.view import View
from bitfleet.edge.settings.camera import WHOLE, CameraConfig

pytestmark = pytest.mark.processes

GST_LAUNCH = """#!{python} -S
import os, signal, sys, time
def note(word):
    with open({log!r}, "a") as log:
        print(word, file=log)
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
signal.signal(signal.SIGINT, signal.SIG_DFL)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])  # like GStreamer, it first finishes a frame
note("opened")
with open(sys.argv[-1].removeprefix("location="), "wb") as out:
    while not signal.sigpending() or "HANGS" in os.environ:
        out.write(os.urandom(640 * 480 * 3 // 2))
        time.sleep(0.02)
time.sleep(0.2)
note("closed")
time.sleep(float(os.environ.get("LINGERS_S", 0)))
"""


@pytest.fixture
def events(tmp_path, monkeypatch):
    """A Jetson without a USB camera. Returns what its camera's program has done."""
    log, file = tmp_path / "log", tmp_path / "gst-launch-1.0"
    file.write_text(GST_LAUNCH.format(python=sys.executable, log=str(log)))
    file.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(choose, "ARGUS", file)
    monkeypatch.setattr(choose, "USB", tmp_path)
    return lambda: log.read_text().split()


@contextmanager
def watching(folder, *, is_paced, **settings):
    learner = learner_in(folder)
    fill(learner.library, labelled=True, red=4, blue=4)
    pace = Pace()
    pace.is_paced = is_paced
    config = CameraConfig.parse({"every_s": 0.1, "warm_up_s": 0, **settings})
    with closing(View("", config, caught_up(learner), pace)) as view:
        view.watcher.set_regions(WHOLE)
        yield view


def look(view):
    view.has_turn = True
    eventually(lambda: view.step(0.01) and not view.has_turn, "a look", 60)


@pytest.mark.parametrize("is_paced", [False, True])
@pytest.mark.parametrize("settings", [{}, {"command": list(program.JETSON), "frames": "640x480:yuv420p"}])
def test_it_stays_open_between_pictures_and_is_closed_at_the_end(events, tmp_path, monkeypatch, is_paced, settings):
    monkeypatch.setattr(view_module, "REST_S", 0.0)
    with watching(tmp_path, is_paced=is_paced, **settings) as view:
        view.saves_energy = True
        for _ in range(3):
            look(view)
            assert view._feed.is_resting
            assert (view.frame.size[0] > 0, view.fault) == (True, "")
        assert events() == ["opened"]
    assert events() == ["opened", "closed"]


def test_a_budget_that_allows_no_look_closes_it_in_the_end(events, tmp_path, monkeypatch):
    monkeypatch.setattr(feed, "LONGEST_OPEN_S", 0.1)
    monkeypatch.setenv("LINGERS_S", "0.5")  # the next look begins while the program is still ending
    with watching(tmp_path, is_paced=True) as view:
        look(view)
        eventually(lambda: events() == ["opened", "closed"], "the camera to close", 60)
        look(view)
        assert events()[:3] == ["opened", "closed", "opened"]


def test_a_program_that_does_not_close_is_killed(events, monkeypatch):
    monkeypatch.setenv("HANGS", "yes")
    monkeypatch.setattr(program, "CLOSING_S", 0.3)
    with closing(choose.source_of(CameraConfig(source="jetson", warm_up_s=0.0)).frames()) as frames:
        next(frames)
    assert events() == ["opened"]


@pytest.mark.usefixtures("events")
def test_a_camera_that_never_starts_gets_advice(tmp_path):
    (tmp_path / "gst-launch-1.0").write_text("#!/bin/sh\necho No cameras available >&2\n")
    with pytest.raises(CameraError, match=r"No cameras available.*cable.*jetson-io"):
        next(choose.source_of(CameraConfig()).frames())
