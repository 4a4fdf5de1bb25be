"""Which pictures begin a visit, and the history of visits."""

import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from camera_support import caught_up, confirmed, fill, learner_in, picture
from cameras.scenes import jpeg
from support.servers.mqtt_client import eventually

from bitfleet.edge.camera import editing, view, visits
from bitfleet.edge.camera.camera import Camera
from bitfleet.edge.camera.choices import Choices
from bitfleet.edge.camera.visits import Answer, Subject, Visits, advanced
from bitfleet.edge.settings.camera import ALL, CameraConfig
from bitfleet.protocol.costs.budget import DAY_S

NOW = 1.8e9


def add(history: Visits, seen: str | None, now: float = NOW, *, is_first: bool = False) -> None:
    state = advanced(None, Subject(), seen and Answer(seen, 0.9), 0)
    history.add(replace(state, picture=bytes(1000) if seen else b""), ALL, now, is_first=is_first)


def seen(history: Visits) -> list[str | None]:
    return [each.seen for each in reversed(history.newest_first())]


def test_the_history_survives_a_restart_and_damage(tmp_path: Path) -> None:
    history = Visits(tmp_path, 14, 10**9, bool)
    for name in ("cat", "dog", "fox", "cat", "cat"):
        add(history, name)
    _, cut, emptied, *_ = sorted(tmp_path.iterdir())
    cut.write_bytes(cut.read_bytes()[:-1])
    emptied.write_bytes(b"")
    again = Visits(tmp_path, 14, 10**9, bool)
    add(again, "cat", is_first=True)
    add(again, None)
    assert seen(again) == ["cat", "cat", "cat", None]
    assert again.picture(again.newest_first()[1]) == bytes(1000)


def test_the_history_keeps_to_its_limits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    history = Visits(tmp_path, 2, int(3500 / visits.HISTORY_SHARE), bool)
    for number in range(5):
        add(history, str(number), NOW + number)
    assert seen(history) == [*"234"]
    history.expire(NOW + 2 * DAY_S + 3)
    assert (seen(history), len(list(tmp_path.iterdir()))) == (["4"], 1)
    assert (seen(Visits(tmp_path, 0, 10**9, bool)), list(tmp_path.iterdir())) == ([], [])
    monkeypatch.setattr(visits, "MAX_VISITS", 2)
    full = Visits(tmp_path, 2, 10**9, lambda _: False)
    for name in "abc":
        add(full, name)
    assert (seen(full), list(tmp_path.iterdir())) == ([*"bc"], [])


@pytest.mark.scenario
def test_only_a_new_picture_after_a_pause_is_a_new_visit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    learner, share, stopping, states = learner_in(tmp_path), tmp_path / "share", threading.Event(), []
    fill(learner.library, labelled=True, red=4, blue=4)
    share.mkdir()
    (share / "last-week.jpg").write_bytes(jpeg(picture("red")))
    choices = Choices(tmp_path / "camera" / "choices.json", CameraConfig(source=str(share)))

    def upload(colour: str, width: int) -> None:
        (share / f"{width}.jpg").write_bytes(jpeg(picture(colour, width).resize((width, 120))))
        eventually(lambda: (frame := camera.views[""].frame) and frame.width == width, "the picture")
        camera.do(bool)

    with closing(Camera("door", "", tmp_path / "camera", caught_up(learner), choices)) as camera:
        thread = threading.Thread(target=camera.run, args=(stopping, states.append, bool))
        thread.start()
        try:
            eventually(lambda: states, "an answer for the old picture")
            upload("red", 161)
            upload("red", 162)
            camera.views[""]._new_at_s -= view.VISIT_GAP_S
            upload("red", 163)
            share.rename(tmp_path / "away")
            eventually(lambda: states[-1].seen is None, "the outage")
            (tmp_path / "away").rename(share)
            eventually(lambda: states[-1].seen, "the return")
            camera.do(lambda: confirmed(editing.rename_class, camera, "", "red", "rot"))
            eventually(lambda: states[-1].seen == "rot", "the new name")
        finally:
            stopping.set()
            thread.join()
    assert [each.seen for each in states if each.seen and not each.is_old] == ["red", "red"]
    assert list(filter(None, seen(camera.visits))) == ["rot", "rot"]
