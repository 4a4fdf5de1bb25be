"""The fleet calculator: its arithmetic, and that it uses the measured costs."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from support.commands.in_process import app
from typer.testing import CliRunner

from bitfleet.aggregator.commands.fleet_needs import (
    COSTS,
    INGEST,
    MEMBER,
    MERGE,
    PEAK,
    SOLVED_COSTS,
    TELEMETRY,
    Cost,
    PlannedFleet,
    needs_of,
)
from bitfleet.aggregator.jobs.job import Job

ROOT = Path(__file__).parents[3]
FLEET = PlannedFleet(
    devices=10_000,
    asked=1_000,
    hours=2.0,
    architecture="cnn4:width=0.25,input=1x8x8,classes=10",
    update_bytes=1_429_982,
    base_bytes=2_000_000,
    model_bytes=10_000_000,
)


@pytest.mark.parametrize("cost", dict.fromkeys(COSTS + SOLVED_COSTS), ids=lambda cost: cost.figure)
def test_costs_match_the_recorded_results(cost: Cost) -> None:
    figures = json.loads((ROOT / cost.source).read_text())["figures"]
    (value,) = (figure["value"] for figure in figures if figure["name"] == cost.figure)
    assert cost.value == pytest.approx(value, rel=0.01)


def test_a_fleets_needs_are_the_sum_of_its_parts() -> None:
    needs = needs_of(FLEET)
    round_s = 2 * 3600
    update_ms = INGEST.value + MERGE.value
    busy_ms = 10_000 * MEMBER.value + 1_000 * update_ms
    assert needs.aggregators == 1
    assert needs.up_bytes == 1_429_982_000
    assert needs.down_bytes == 1_000 * 2_000_000 + 10_000 * 10_000_000 // 5
    assert needs.cores == pytest.approx(busy_ms / 1e3 / round_s + 100 * TELEMETRY.value / 1e3)
    assert needs.machines == 1


def test_a_hundred_times_the_devices_take_a_hundred_times_as_much() -> None:
    one, hundred = needs_of(FLEET), needs_of(replace(FLEET, devices=1_000_000, asked=100_000))
    assert hundred.aggregators == 100
    for name in ("cores", "up_bytes", "down_bytes", "devices_j", "aggregators_j"):
        assert getattr(hundred, name) == pytest.approx(100 * getattr(one, name)), name


def test_the_network_limits_fast_rounds_and_memory_limits_slow_ones() -> None:
    large = replace(FLEET, devices=1_000_000, asked=100_000)
    seldom, often = needs_of(replace(large, hours=48.0)), needs_of(replace(large, hours=0.5))
    assert (seldom.bound_by, often.bound_by) == ("memory", "network")
    assert often.machines == -(-(2.2e12 / 1800) // (125e6 / 2)), "half of each link"


def test_a_plan_follows_the_settings_file(tmp_path: Path) -> None:
    def planned(settings: str) -> dict[str, float]:
        file = tmp_path / "fleet.toml"
        file.write_text(f'state_dir = "{tmp_path}"\n[job]\narchitecture = "{FLEET.architecture}"\n{settings}')
        result = CliRunner().invoke(app, ["plan", "--devices", "20", "--config", str(file), "--json"])
        return dict(json.loads(result.stdout)["fleet"])

    usual, other = planned(""), planned('recipe = "fp32"\nper_round = 5\nrounds_per_day = 4')
    assert (usual["asked"], other["asked"], other["hours"]) == (20, 5, 6)
    assert other["update_bytes"] > 5 * usual["update_bytes"]


def test_a_solved_classifier_needs_no_base_model_and_less_energy() -> None:
    trained, solved = (
        PlannedFleet.of_job(20, 20, 1.0, Job(FLEET.architecture, classifier=how)) for how in ("trained", "solved")
    )
    assert solved.base_bytes == 0 < trained.base_bytes
    assert needs_of(replace(solved, update_bytes=1)).devices_j < needs_of(replace(trained, update_bytes=1)).devices_j


def test_the_default_fleet_is_planned_with_its_patches_and_its_memory() -> None:
    plan = json.loads(CliRunner().invoke(app, ["plan", "--devices", "10000", "--json"]).stdout)
    assert (plan["needs"]["aggregators"], plan["needs"]["machines"]) == (1, 1)
    assert plan["needs"]["down_bytes"] < 10_000 * 200_000
    assert plan["needs"]["memory_mb"] == PEAK.value
