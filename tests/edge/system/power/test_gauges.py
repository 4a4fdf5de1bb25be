"""The charge from the kernel, from NUT and from a command, and what is believed when a gauge misbehaves."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from getpass import getuser
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from support.servers.mqtt_client import eventually
from support.servers.programs import needs

from bitfleet.aggregator import ports
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import parse_config
from bitfleet.edge.system.power import gauges
from bitfleet.edge.system.power.gauges import GaugeError, Reading
from bitfleet.edge.system.power.policy import CAUTIOUS_PERCENT, SURPLUS_PERCENT
from bitfleet.edge.system.power.supply import BATTERY_FILE, Battery

LOW = {"type": "Battery", "capacity": "5", "status": "Discharging"}
MOUSE = {"type": "Battery", "scope": "Device", "capacity": "80", "status": "Discharging"}


def write_supplies(folder: Path, **supplies: dict[str, str]) -> Path:
    for name, files in supplies.items():
        (folder / name).mkdir(parents=True)
        for file, text in files.items():
            (folder / name / file).write_text(f"{text}\n")
    return folder


@pytest.mark.parametrize(
    ("supplies", "expected"),
    [
        ({}, None),
        ({"hidpp_battery_0": MOUSE}, None),
        ({"BAT0": LOW | {"present": "0"}}, None),
        ({"BAT0": LOW | {"capacity": "unknown"}}, None),
        ({"BAT0": LOW, "AC0": {"type": "Mains", "online": "1"}}, Reading(5, is_discharging=True)),
        ({"BAT0": LOW | {"status": "Charging"}}, Reading(5, is_charging=True)),
        ({"max17040": {"type": "Battery", "energy_now": "30", "energy_full": "120"}}, Reading(25)),
    ],
)
def test_only_the_boards_own_battery_counts(tmp_path: Path, supplies: dict, expected: Reading | None) -> None:
    assert gauges.read("auto", supplies=write_supplies(tmp_path, **supplies)) == expected


@pytest.mark.processes
def test_a_gauge_of_any_name_is_found_in_sysfs(tmp_path: Path) -> None:
    write_supplies(tmp_path / "sys/class/power_supply", **{"bq27441-0": LOW, "hidpp_battery_0": MOUSE})
    code = "from bitfleet.edge.system.power.gauges import read; print(read('auto').percent)"
    command = needs("umockdev-wrapper"), sys.executable, "-c", code
    assert subprocess.check_output(command, env=os.environ | {"UMOCKDEV_DIR": str(tmp_path)}) == b"5.0\n"


@contextmanager
def nut(folder: Path, port: int) -> Iterator[None]:
    """Run `upsd` with a battery called `hat`."""
    files = {
        "ups.conf": "[hat]\ndriver=dummy-ups\nport=hat.dev\n",
        "upsd.conf": f"LISTEN 127.0.0.1 {port}\n",
        "upsd.users": "",
        "hat.dev": "battery.charge: 22.8\nups.status: OB DISCHRG\n",
    }
    for name, text in files.items():
        (folder / name).write_text(text)
    environment = os.environ | dict.fromkeys(("NUT_CONFPATH", "NUT_STATEPATH", "NUT_ALTPIDPATH"), str(folder))
    with ExitStack() as stack:
        for command in (["/lib/nut/dummy-ups", "-a", "hat"], ["/lib/nut/upsd"]):  # Debian's wrapper needs a mode
            child = stack.enter_context(subprocess.Popen([*command, "-u", getuser(), "-F"], env=environment))
            stack.callback(child.kill)
            eventually((folder / "dummy-ups-hat").exists, "the driver's socket")
        yield


@pytest.mark.processes
def test_the_charge_comes_from_nut_for_as_long_as_it_runs() -> None:
    needs("upsd")
    url = f"nut://127.0.0.1:{(port := ports.free_port('127.0.0.1'))}"

    def has_read_the_file() -> bool:
        with suppress(GaugeError):
            return gauges.read(f"{url}/hat") == Reading(22.8, is_discharging=True)
        return False

    with TemporaryDirectory() as folder, nut(Path(folder), port):  # the path of a socket must be short
        eventually(has_read_the_file, "the charge", within_s=60)
        with pytest.raises(GaugeError, match="UNKNOWN-UPS"):
            gauges.read(f"{url}/other")
    with pytest.raises(GaugeError, match="refused"):
        gauges.read(f"{url}/hat")


@pytest.mark.processes
@pytest.mark.parametrize("said", ["63.5", "battery: 63.5", "63.5 %"])
def test_a_command_prints_the_charge(said: str) -> None:
    assert gauges.read("auto", ["echo", said]) == Reading(63.5, is_discharging=True)


@pytest.mark.processes
@pytest.mark.parametrize("script", ["echo I2C error 5", "echo 255", "echo -30", "true", "echo 50; exit 1"])
def test_other_output_is_no_charge(script: str) -> None:
    with pytest.raises(GaugeError, match="battery_command"):
        gauges.read("auto", ["sh", "-c", script])


@pytest.mark.parametrize("values", [{"battery": "../../etc"}, {"battery": "nut://host"}, {"sleep_s": 5}])
def test_unusable_settings_are_rejected(tmp_path: Path, values: dict) -> None:
    with pytest.raises(ConfigError, match="expected"):
        parse_config({"state_dir": tmp_path} | values)


@dataclass
class Board:
    """Each look at the gauge is a new start."""

    folder: Path
    now: float = 1.8e9

    def wake(self, percent: float | None, after_s: float = 600) -> Battery:
        self.now += after_s
        command = ["false"] if percent is None else ["echo", str(percent)]
        config = parse_config({"state_dir": self.folder, "battery_command": command, "sleep_s": 600})
        battery = Battery(config, lambda: self.now)
        battery.look()
        return battery


@pytest.mark.processes
def test_a_gauge_that_vanishes_is_reported_and_makes_the_device_cautious(tmp_path: Path) -> None:
    board = Board(tmp_path)
    assert board.wake(95).next_sleep_s == 600
    silent = board.wake(None)
    assert (silent.percent, silent.next_sleep_s) == (CAUTIOUS_PERCENT, 1200)
    assert "battery_command exited with status 1" in silent.problem
    assert board.wake(10).is_low
    assert board.wake(None).is_low
    assert not board.wake(12).problem


@pytest.mark.processes
def test_a_jump_of_the_gauge_or_the_clock_makes_no_surplus(tmp_path: Path) -> None:
    board = Board(tmp_path)
    board.wake(30)
    assert board.wake(100, after_s=1e8).percent == 40
    assert board.wake(30, after_s=-1e8).percent == 30
    assert [board.wake(100).percent >= SURPLUS_PERCENT for _ in range(6)] == [False] * 5 + [True]


@pytest.mark.processes
def test_a_gauge_that_sticks_is_not_believed_until_it_moves(tmp_path: Path) -> None:
    board = Board(tmp_path)
    assert [board.wake(95, after_s=86_400).percent for _ in range(4)] == [95, 95, 95, CAUTIOUS_PERCENT]
    assert "has not moved" in board.wake(95).problem
    assert board.wake(94).percent == 94


@pytest.mark.processes
@pytest.mark.parametrize("damage", ["", "[]", '{"percent": "x"}', '{"percent": NaN, "gauge_percent": 1, "at": 1}'])
def test_a_damaged_record_is_replaced(tmp_path: Path, damage: str) -> None:
    (tmp_path / BATTERY_FILE).write_text(damage)
    assert Board(tmp_path).wake(70).percent == 70


@pytest.mark.processes
@pytest.mark.parametrize(("said", "percent"), [("104", 100), ("-3", 0)])
def test_a_gauge_may_overshoot(tmp_path: Path, said: str, percent: float) -> None:
    assert gauges.read("auto", ["echo", f"Battery: {said}.4%"]).percent == percent
    assert gauges.read("auto", supplies=write_supplies(tmp_path, BAT0=LOW | {"capacity": said})).percent == percent
