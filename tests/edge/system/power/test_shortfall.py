"""A budget that the board exceeds without any work is reported, and so is a board whose sleep saves little."""

from pathlib import Path

import pytest
from support.commands.edge_command import edge

from bitfleet.edge.agent.power import Power
from bitfleet.edge.commands import camera
from bitfleet.edge.commands.doctor import examine
from bitfleet.edge.commands.findings import Verdict
from bitfleet.edge.settings.config import Config, parse_config
from bitfleet.edge.system.budget import write_offered
from bitfleet.edge.system.power import supply
from bitfleet.edge.system.power.supply import Battery, Halt, own_shortfall

BATTERY = "88Wh for 30 days"
WASTEFUL = Halt(1.4, problem="set the bootloader")
STAYS_ON = Halt(stays_on=True, problem="set sleep_command")


@pytest.fixture(autouse=True)
def pi_5(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supply, "HALT_FILE", tmp_path / "run/halt.json")
    monkeypatch.setattr(supply, "processor", lambda: "Raspberry Pi 5 Model B Rev 1.0")


def settings(folder: Path, **values: object) -> Config:
    return parse_config({"state_dir": folder, "battery": "none", "meter": "none", "budget": BATTERY} | values)


def publish(found: Halt) -> None:
    supply.HALT_FILE.parent.mkdir(exist_ok=True)
    supply.save_halt(supply.HALT_FILE, found)


@pytest.mark.parametrize("budget", ["75Wh", 5000, 0, "mains"])
def test_other_budgets_pass(tmp_path: Path, budget: str | int) -> None:
    assert own_shortfall(settings(tmp_path, budget=budget), has_timer=False) is None


def test_sleep_helps_only_if_something_switches_the_board_off(tmp_path: Path) -> None:
    config = settings(tmp_path, sleep_s=600)
    short = own_shortfall(config, has_timer=False)
    assert short.detail.endswith("74.4 Wh a day while idle, so the battery lasts at most 1.2 days")
    assert own_shortfall(config, has_timer=True) is None
    supply.HALT_FILE.parent.mkdir()  # as with the sleeper of an older package
    assert own_shortfall(config, has_timer=False) is None


def test_an_operators_budget_replaces_the_devices_own(tmp_path: Path) -> None:
    (tmp_path / "membership.json").touch()
    write_offered(tmp_path, "mains")
    assert own_shortfall(settings(tmp_path), has_timer=False) is None


@pytest.mark.parametrize(("found", "days"), [(WASTEFUL, "2.6 days"), (STAYS_ON, "1.2 days")])
def test_doctor_uses_what_the_sleeper_found(tmp_path: Path, found: Halt, days: str) -> None:
    publish(found)
    findings = {each.check: each for each in examine(settings(tmp_path, sleep_s=600))}
    assert findings["budget"].verdict is findings["sleep"].verdict is Verdict.WARN
    assert findings["budget"].detail.endswith(days)
    assert findings["budget"].advice.endswith(found.problem)


def test_a_measured_power_replaces_the_assumed_one(tmp_path: Path) -> None:
    publish(WASTEFUL)
    assert Battery(settings(tmp_path)).supply.off_w == 1.4
    assert Battery(settings(tmp_path, off_w=0.2)).supply.off_w == 0.2


def test_the_agent_announces_a_failed_sleep_until_it_is_solved(tmp_path: Path) -> None:
    faults: dict[str, str] = {}
    now_s = 0.0
    power = Power(settings(tmp_path, sleep_s=600), faults, monotonic=lambda: now_s)
    for found in (STAYS_ON, WASTEFUL, Halt()):
        publish(found)
        now_s += 60
        assert power.advance(0)
        assert faults["sleep"] == found.problem


@pytest.mark.processes
def test_power_takes_at_most_three_of_a_births_eight_faults(tmp_path: Path) -> None:
    faults: dict[str, str] = {}
    battery = {"battery_command": ["false"], "min_battery_percent": 50}
    Power(settings(tmp_path, sleep_s=600, off_w=1.2, metered_mb_per_month=1e-6, **battery), faults).advance(0)
    assert {part for part, reason in faults.items() if reason} == {"battery", "link", "sleep"}


@pytest.mark.processes
def test_run_warns_and_goes_on_to_join(tmp_path: Path) -> None:
    (file := tmp_path / "edge.toml").write_text(f'budget = "{BATTERY}"')
    for given in (("--config", file), ("--budget", BATTERY)):
        warning, *_, error = edge("run", "--state", tmp_path, *given, expect=78).stderr.splitlines()
        assert "sleep_s = 600" in warning
        assert "aggregator" in error


def test_camera_warns_and_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    started: list[object] = []
    monkeypatch.setattr(camera, "replace_process", started.append)
    camera.camera(state=tmp_path, budget=BATTERY)
    assert "cannot be kept" in capsys.readouterr().err
    assert started
