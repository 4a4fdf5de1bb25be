"""A camera on a budget: its sources, its answers, its learning, and who sets the limit."""

import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from camera_support import caught_up, fill, install, learner_in, picture
from cameras.network_camera import NetworkCamera
from support.servers.mqtt_client import eventually

from bitfleet.edge.camera import status
from bitfleet.edge.camera.accounting import Accountant, OwnLimit
from bitfleet.edge.camera.camera import FRAME_KNOWN_S, Camera, StatusReporter
from bitfleet.edge.camera.choices import Choices
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.pace import Demand, Pace
from bitfleet.edge.camera.view import CURRENT_S, View
from bitfleet.edge.camera.watching import Watcher
from bitfleet.edge.settings.camera import WHOLE, CameraConfig
from bitfleet.edge.storage.files import MEMBERSHIP_FILE
from bitfleet.edge.system.account import Account
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.budget import write_offered
from bitfleet.edge.system.credit import Limit
from bitfleet.edge.system.processor_time import ProcessAccount, Timesheet
from bitfleet.protocol.costs.budget import MAINS, Budget

COSTLY_SENSOR = """
import os, sys, time
with open(sys.argv[1], "a") as log:
    print(os.getpid(), file=log)
while time.process_time() < 0.2:
    pass
while True:
    os.write(1, os.urandom(3072))
    time.sleep(0.02)
"""


def taught(folder: Path) -> Learner:
    learner = learner_in(folder)
    fill(learner.library, labelled=True, red=4, blue=4)
    return caught_up(learner)


@contextmanager
def paced(folder: Path, **settings: object) -> Iterator[View]:
    pace = Pace()
    pace.is_paced = True
    with closing(View("", CameraConfig.parse({"every_s": 0.01, **settings}), taught(folder), pace)) as view:
        view.watcher.set_regions(WHOLE)
        yield view


def look(view: View) -> str | None:
    view.has_turn = True
    eventually(lambda: view.step(0.0) and not view.has_turn, "a look", 60)
    return view.answers[""] and view.answers[""].seen


def test_one_frame_of_a_stream_decides_until_it_is_too_old(tmp_path: Path) -> None:
    with NetworkCamera(picture("red")) as server, paced(tmp_path, source=server.stream) as view:
        assert look(view) == "red"
        server.show(picture("blue"))
        view.seen_at_s -= CURRENT_S + 1
        view.step(0.0)
        assert (view.answers[""], view.fault) == (None, "")
        assert look(view) == "blue"
        assert view._feed.arrivals == 2


def test_an_open_stream_is_closed_as_soon_as_the_credit_runs_low(tmp_path: Path) -> None:
    with NetworkCamera(picture("red")) as server, paced(tmp_path, source=server.stream) as view:
        view._pace.is_paced = False
        look(view)
        view._pace.is_paced = True
        assert view.next_step_s < 0, "the loop must not doze first"
        view.step(0.0)
        eventually(lambda: view._feed.is_resting, "the stream is closed", 60)


@pytest.mark.processes
def test_a_failure_uses_up_the_turn(tmp_path: Path) -> None:
    with paced(tmp_path, command=["false"], frames="32x32:rgb24") as view:
        assert look(view) is None
        assert view.fault
        assert not view.step(0.0)


@pytest.mark.scenario
def test_only_the_newest_picture_of_a_folder_waits_for_its_turn(tmp_path: Path) -> None:
    (share := tmp_path / "share").mkdir()
    picture("red").save(share / "0.png")
    with paced(tmp_path, source=str(share)) as view:
        assert look(view) == "red"
        for number, colour in enumerate(["red", "blue"], 1):
            picture(colour, number).save(share / f"{number}.png")
            eventually(lambda count=number: view._feed._frames.qsize() == count, "the picture", 60)
        view.step(0.0)
        assert view.answers[""] is None
        assert look(view) == "blue"


@pytest.mark.processes
def test_a_running_camera_pays_for_its_child_and_follows_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bitfleet.edge.camera.camera.DOZE_S", 0.05)
    monkeypatch.setattr("bitfleet.edge.camera.accounting.READ_EVERY_S", 0.0)
    (tmp_path / MEMBERSHIP_FILE).touch()
    log = tmp_path / "starts"
    table = {"command": [sys.executable, "-Sc", COSTLY_SENSOR, str(log)], "frames": "32x32:rgb24", "every_s": 0.01}
    choices = Choices(tmp_path / "choices.json", CameraConfig.parse(table | {"sensor_w": 0, "warm_up_s": 0}))
    agent = Account(tmp_path)
    agent.keep(Limit(Budget(0), 0))
    process = ProcessAccount(Account(tmp_path), Timesheet())
    stopping = threading.Event()
    with closing(Camera("door", "", tmp_path, learner_in(tmp_path), choices)) as camera:
        accountant = Accountant(camera, process, OwnLimit(tmp_path, Budget.parse(MAINS)))
        thread = threading.Thread(target=camera.run, args=(stopping, bool, accountant.tick))
        thread.start()
        try:
            assert not camera.do(lambda: camera.was_looking)
            agent.keep(Limit(Budget(0.01), 0.01))
            eventually(lambda: camera.pace.looks and camera.do(lambda: not camera.was_looking), "a pause", 60)
            assert not Path("/proc", log.read_text().strip()).exists()
            assert process.account.totals().answers_mj >= work_mj(0.18)
            assert camera.saves_energy
            reporter = StatusReporter(tmp_path, "")
            reporter.report(camera, 0)
            reporter.report(camera, FRAME_KNOWN_S)
            assert status.read(tmp_path).frame_mj > 0
            agent.keep(None)
            eventually(lambda: camera.pace.looks > 10 and not camera.saves_energy, "full speed", 60)
            assert len(log.read_text().split()) == 2
        finally:
            stopping.set()
            thread.join()


@pytest.mark.processes
def test_a_sensor_is_paid_for_while_it_is_on(tmp_path: Path) -> None:
    """Its power is far above a core's, so that processor time explains none of the figures."""
    command = [sys.executable, "-Sc", COSTLY_SENSOR, str(tmp_path / "starts")]
    table = {"command": command, "frames": "32x32:rgb24", "every_s": 0.01, "sensor_w": 100, "warm_up_s": 0.5}
    choices = Choices(tmp_path / "choices.json", CameraConfig.parse(table))
    process = ProcessAccount(Account(tmp_path), Timesheet())
    stopping = threading.Event()
    with closing(Camera("door", "", tmp_path, taught(tmp_path), choices)) as camera:
        accountant = Accountant(camera, process, OwnLimit(tmp_path, Budget(1200)))
        thread = threading.Thread(target=camera.run, args=(stopping, bool, accountant.tick))
        thread.start()
        try:
            eventually(lambda: camera.pace.looks and camera.do(lambda: not camera.was_looking), "a pause", 60)
        finally:
            stopping.set()
            thread.join()
        reporter = StatusReporter(tmp_path, "")
        reporter.report(camera, 0)
        reporter.report(camera, FRAME_KNOWN_S)
        assert camera.views[""].take_sensor_j() == 0, "it is off"
    assert camera.pace.pause_s > 3000, "an hour earns the 50 J of one warm-up"
    assert process.account.totals().answers_mj > 50_000
    assert process.account.credit().left_j < 0
    assert status.read(tmp_path).frame_mj >= 50_000


@pytest.mark.processes
@pytest.mark.parametrize(
    ("script", "warm_up_s", "seen"),
    [
        ("cat red; while sleep 0.02; do cat blue; done", 0.3, "blue"),
        ("cat red; sleep 60", 0, "red"),
        ("cat red blue", 30, "blue"),
    ],
)
def test_a_command_warms_up_for_each_look_unless_it_exits(
    tmp_path: Path, script: str, warm_up_s: float, seen: str
) -> None:
    for colour in ("red", "blue"):
        (tmp_path / colour).write_bytes(picture(colour).resize((32, 32)).tobytes())
    command = ["sh", "-c", f'cd "$0"; {script}', str(tmp_path)]
    with paced(tmp_path, command=command, frames="32x32:rgb24", warm_up_s=warm_up_s) as view:
        assert look(view) == seen


@pytest.mark.parametrize(("colours", "per_day"), [(["red", "blue"], 86_400), (["red"], 1440)])
def test_the_demand_is_that_of_full_speed(tmp_path: Path, colours: list[str], per_day: int) -> None:
    demand = Demand()
    watcher = Watcher(learner_in(tmp_path), WHOLE, demand)
    for number in range(6):
        watcher.see(picture(colours[number % len(colours)]), 200.0 * number, 200 if number else 1)
    assert demand.per_day == pytest.approx(per_day, rel=0.15)


@pytest.mark.scenario
def test_a_new_backbone_waits_for_energy_but_a_new_label_does_not(tmp_path: Path) -> None:
    learner = taught(tmp_path)
    install(tmp_path, "blue", "red", "green", "grey")
    caught_up(learner).has_energy = False
    install(tmp_path, "blue", "red", "green", "grey", seed=1)
    assert caught_up(learner).of().classifier is not None
    assert len(learner.features.missing(learner.library.labelled())) == 8
    fill(learner.library, labelled=True, green=1)
    assert not caught_up(learner).features.missing(learner.library.labelled())


def started_with(state: Path, budget: object, **battery: object) -> float | None:
    """Start a camera with this budget of its own, and return the device's limit."""
    OwnLimit(state, Budget.parse(budget), battery).apply(Account(state), 0)
    credit = Account(state).credit()
    return credit and credit.limit.j_per_day


def test_in_a_fleet_its_own_budget_applies_only_where_there_is_no_other(tmp_path: Path) -> None:
    (tmp_path / MEMBERSHIP_FILE).touch()
    assert [started_with(tmp_path, each) for each in (50, 60, MAINS, 50)] == [50, 60, None, 50]
    write_offered(tmp_path, MAINS)
    assert started_with(tmp_path, 50) is None
    write_offered(tmp_path, "")
    Account(tmp_path).keep(Limit(Budget(7), 7))
    assert [started_with(tmp_path, each) for each in (50, MAINS)] == [7, 7]
    (tmp_path / MEMBERSHIP_FILE).unlink()
    assert started_with(tmp_path, MAINS) is None


@pytest.mark.processes
def test_without_a_fleet_a_low_battery_lowers_the_limit(tmp_path: Path) -> None:
    assert started_with(tmp_path, 1000, battery_command=["echo", "90"]) == 1000
    assert started_with(tmp_path, 1000, battery_command=["echo", "22"]) < 500
