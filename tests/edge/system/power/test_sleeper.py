"""A board switches itself off only if it will wake again, and if nothing keeps it awake."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext
from datetime import datetime
from pathlib import Path

import pytest

from bitfleet.edge.settings.config import parse_config
from bitfleet.edge.storage import files
from bitfleet.edge.system.power import sleeper, supply
from bitfleet.edge.system.power.bootloader import WAKES_SINCE
from bitfleet.edge.system.power.sleeper import AGENT, AWAKE_S, CAMERA, WAKE_S, Board, Sleep, Sleeper, is_owners_boot

HOUR_S = 3600


class StillOn(Exception):
    """The board has been on for an hour."""


class ScriptedBoard(Board):
    """Its services take `work_s` for a wake. Time passes only while the sleeper waits."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.now_s = self.started_s = 0.0
        self.work_s = 5.0
        self.is_crashing = False
        self.modes: list[str] = []
        self.meanwhile: Callable[[], object] = lambda: None
        for folder in ("run/bitfleet-edge", "run/bitfleet-sleep", "var/lib/bitfleet-sleep", "state/camera"):
            (root / folder).mkdir(parents=True)
        (root / "state/membership.json").touch()
        files.save_numbers(root / "var/lib/bitfleet-sleep/sleep.json", Sleep(time.time() - 600, time.time()))

    def monotonic(self) -> float:
        return self.now_s

    def wait(self, seconds: float) -> None:
        self.now_s += seconds
        if self.now_s > HOUR_S:
            raise StillOn
        self.meanwhile()
        if self.mode == "once" and self.now_s >= self.started_s + self.work_s and not self.is_crashing:
            for unit in (AGENT, CAMERA):
                (self.root / f"run/bitfleet-edge/{unit}.done").touch()

    @property
    def mode(self) -> str:
        return "once" if (self.root / "run/bitfleet-sleep/once").exists() else "awake"

    def systemctl(self, *words: str) -> bool:
        if "--check-inhibitors=yes" in words and any(self.path("/run/systemd/sessions").glob("*")):
            return False
        if words[0] == "restart":
            self.started_s = self.now_s
            self.modes.append(self.mode)
        elif words[0] == "poweroff":
            self.modes.append("off")
        elif words[0] == "reboot":
            self.modes.append("reboot")
        return not (words[0] == "is-active" and self.is_crashing)

    def boot(self, **settings: object) -> None:
        command = ["sh", "-c", f'echo "$BITFLEET_SLEEP_S $BITFLEET_WAKE_AT" > {self.root}/alarm']
        usual = {"state_dir": self.root / "state", "sleep_s": 600, "sleep_command": command, "camera": {}}
        Sleeper(parse_config(usual | {"battery": "none"} | settings), self).run()

    @property
    def published(self) -> supply.Halt:
        return supply.Halt(**json.loads(self.path(supply.HALT_FILE).read_bytes()))

    def touch(self, path: str) -> Path:
        (file := self.root / path).parent.mkdir(parents=True, exist_ok=True)
        file.touch()
        return file


@pytest.fixture
def board(tmp_path: Path) -> ScriptedBoard:
    return ScriptedBoard(tmp_path)


def test_a_wake_sets_the_alarm_that_the_charge_allows_and_switches_off(board: ScriptedBoard) -> None:
    board.boot(battery_command=["echo", "40"])
    seconds, when = (board.root / "alarm").read_text().split()
    assert (board.modes, seconds, round(board.now_s)) == (["off"], "1200", 5)
    assert datetime.fromisoformat(when).timestamp() == pytest.approx(time.time() + 1200, abs=100)
    assert not (board.root / "state/battery.json").exists()


@pytest.mark.parametrize("command", [[], ["false"], ["no-such-program"]])
def test_without_an_alarm_the_board_stays_on_and_works(board: ScriptedBoard, command: list[str]) -> None:
    with pytest.raises(StillOn):
        board.boot(sleep_command=command)
    assert board.modes[:3] == ["awake", "once", "awake"]
    assert "off" not in board.modes
    assert board.published.stays_on
    assert "sleep_command" in board.published.problem


def test_a_clock_that_does_not_keep_its_alarm_is_noticed(board: ScriptedBoard) -> None:
    with pytest.raises(sleeper.AlarmError, match="did not keep"):
        sleeper.set_alarm(600, clock=board.touch("rtc0/wakealarm").parent)


def test_a_long_update_is_waited_for(board: ScriptedBoard) -> None:
    board.work_s = 1500
    board.boot()
    assert board.now_s >= 1500


def test_services_that_crash_do_not_drain_the_battery(board: ScriptedBoard) -> None:
    board.is_crashing = True
    board.boot()
    assert WAKE_S < board.now_s < 2 * WAKE_S


@pytest.mark.parametrize("path", ["boot/firmware/bitfleet-awake.txt", "run/systemd/sessions/3"])
def test_the_owner_can_interrupt_a_wake_and_keep_the_board_on(board: ScriptedBoard, path: str) -> None:
    board.meanwhile = lambda: board.touch(path) if board.now_s < 2000 else board.touch(path).unlink()
    board.boot()
    assert board.modes == ["awake", "once", "off"]
    assert board.now_s > 2000


@pytest.mark.processes
def test_the_board_stays_on_while_packages_are_installed(board: ScriptedBoard) -> None:
    code = "import fcntl, sys; file = open(sys.argv[1], 'w'); fcntl.lockf(file, fcntl.LOCK_EX); print(); input()"
    command = sys.executable, "-Suc", code, board.touch("var/lib/dpkg/lock-frontend")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as dpkg:
        dpkg.stdout.readline()
        assert "packages" in board.why_awake()
        dpkg.communicate(b"\n")
    assert board.why_awake() == ""


def test_a_board_that_the_owner_switches_on_stays_awake_while_its_page_is_used(board: ScriptedBoard) -> None:
    (board.root / "var/lib/bitfleet-sleep/sleep.json").unlink()
    board.meanwhile = lambda: board.now_s == 500 and board.touch("state/camera/visited")
    board.boot()
    assert (board.modes, board.started_s) == (["once", "off"], 500 + AWAKE_S)


def test_neither_a_stopped_clock_nor_a_power_cut_looks_like_the_owner() -> None:
    last = Sleep(began_at=1000, alarm_at=1600)
    assert [is_owners_boot(last, booted_at) for booted_at in (0, 1005, 1300, 1600, 9999)] == [0, 0, 1, 0, 0]


@pytest.mark.parametrize("session", ["CLASS=manager", "CLASS=background", "CLASS=greeter", "CLASS=user\nSTATE=closing"])
def test_not_every_session_is_a_login(board: ScriptedBoard, session: str) -> None:
    board.touch("run/systemd/sessions/1").write_text(session)
    assert not board.why_awake()
    board.touch("run/systemd/sessions/2").write_text("STATE=active\nCLASS=user\n")
    assert board.why_awake() == "somebody is logged in"


@pytest.mark.parametrize(
    ("inhibitor", "stays_on"),
    [("WHAT=shutdown:sleep\nMODE=block", True), ("WHAT=shutdown\nMODE=delay", False), ("WHAT=idle\nMODE=block", False)],
)
def test_an_inhibitor_prevents_sleep_but_a_leftover_login_does_not(
    board: ScriptedBoard, inhibitor: str, *, stays_on: bool
) -> None:
    board.touch("run/systemd/sessions/1").write_text("CLASS=user\nSTATE=closing")
    board.touch("run/systemd/inhibit/4").write_text(f"{inhibitor}\nWHO=backup")
    os.mkfifo(board.root / "run/systemd/inhibit/4.ref")
    with pytest.raises(StillOn) if stays_on else nullcontext():
        board.boot()
    assert ("off" not in board.modes) == stays_on
    assert ("backup inhibits the shutdown" in board.published.problem) == stays_on


BUILT_AT = "proc/device-tree/chosen/bootloader/build-timestamp"
BOOT_MODE = "proc/device-tree/chosen/bootloader/boot-mode"
FACTORY = "[all]\nPOWER_OFF_ON_HALT=0\nBOOT_ORDER=0xf461\n"


@pytest.fixture
def pi_5(board: ScriptedBoard, monkeypatch: pytest.MonkeyPatch) -> ScriptedBoard:
    """At its first boot. The bootloader's settings are in `eeprom`, and changed ones go to `pending`."""
    board.touch("var/lib/bitfleet-sleep/sleep.json").unlink()
    board.touch("proc/device-tree/model").write_text("Raspberry Pi 5 Model B Rev 1.0\0")
    board.touch(BUILT_AT).write_bytes(WAKES_SINCE.to_bytes(4))
    board.touch(BOOT_MODE).write_bytes(b"\0\0\0\1")
    board.touch("eeprom").write_text(FACTORY)
    board.touch("image").write_text(f"\0BUILD_TIMESTAMP={WAKES_SINCE}\0")
    programs = {
        "rpi-eeprom-config": 'if [ "$1" = --apply ]; then [ "$RPI_EEPROM_IMMEDIATE_UPDATE" = 0 ] &&'
        ' [ ! -e locked ] && cp "$2" pending; else cat eeprom; fi',
        "rpi-eeprom-update": "echo $PWD/image",
    }
    for name, script in programs.items():
        (program := board.touch(f"bin/{name}")).write_text(f"#!/bin/sh\ncd {board.root}\n{script}\n")
        program.chmod(0o755)
    monkeypatch.setenv("PATH", str(board.root / "bin"), prepend=os.pathsep)
    board.touch("sys/class/rtc/rtc0/since_epoch").write_text("0")
    board.touch("sys/class/rtc/rtc0/wakealarm")
    monkeypatch.setattr(sleeper, "read_text", lambda file: file.read_text().removeprefix("+"))  # as the kernel does
    return board


@pytest.mark.parametrize(("takes_effect", "off_w"), [(True, 0.015), (False, 1.4)])
def test_a_pi_5_changes_its_bootloader_once(pi_5: ScriptedBoard, off_w: float, *, takes_effect: bool) -> None:
    pi_5.boot(sleep_command=[])
    assert (pi_5.root / "pending").read_text() == "[all]\nBOOT_ORDER=0xf461\n[all]\nPOWER_OFF_ON_HALT=1\n"
    if takes_effect:
        (pi_5.root / "pending").replace(pi_5.root / "eeprom")
    pi_5.boot(sleep_command=[])
    assert pi_5.modes == ["once", "reboot", "once", "off"]
    assert pi_5.published.off_w == off_w


@pytest.mark.parametrize(
    ("file", "text", "why"),
    [
        ("proc/device-tree/hat/product", "Sense HAT", "a HAT"),
        ("eeprom", FACTORY + "FREEZE_VERSION=1", "FREEZE_VERSION"),
        ("eeprom", FACTORY + "WAIT_FOR_POWER_BUTTON=1", "WAIT_FOR_POWER_BUTTON"),
        ("eeprom", "", "cannot be read"),
        (BOOT_MODE, "\0\0\0\6", "boots from its card"),
        ("image", "BUILD_TIMESTAMP=1700000000", "older version"),
        ("locked", "", "status 1"),
        ("var/lib/bitfleet-sleep/sleep.json", '{"began_at": 0, "alarm_at": 600}', "by hand"),
    ],
)
def test_otherwise_it_reports_and_plans_with_the_true_power(
    pi_5: ScriptedBoard, file: str, text: str, why: str
) -> None:
    pi_5.touch(file).write_text(text)
    pi_5.boot(sleep_command=[], budget="36Wh", wake_j=200, sync_s=604_800)
    assert pi_5.modes[-1] == "off"
    assert not (pi_5.root / "pending").exists()
    assert why in pi_5.published.problem
    sleep_s = int((pi_5.path(sleeper.CLOCK) / "wakealarm").read_text())
    assert sleep_s == pytest.approx(200 / (1.5 - 1.4), rel=0.01)


def test_a_pi_5_that_might_not_wake_stays_on(pi_5: ScriptedBoard) -> None:
    pi_5.touch("proc/device-tree/hat/product")
    pi_5.touch(BUILT_AT).write_bytes((WAKES_SINCE - 1).to_bytes(4))
    with pytest.raises(StillOn):
        pi_5.boot(sleep_command=[])
    assert pi_5.published.stays_on


@pytest.mark.parametrize("settings", [{}, {"sleep_command": [], "off_w": 0.5}])
def test_an_add_on_or_a_measured_power_leaves_the_bootloader_alone(pi_5: ScriptedBoard, settings: dict) -> None:
    pi_5.boot(**settings)
    assert pi_5.modes == ["once", "off"]
