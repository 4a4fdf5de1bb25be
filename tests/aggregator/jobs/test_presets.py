"""Presets in a pretrained fleet: with conflicting settings, budgets, sleeping devices and earlier agents."""

from pathlib import Path
from typing import Any

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.config import ConfigError, load, usual_job
from bitfleet.aggregator.planner.bits import choice
from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.aggregator.storage.tables import Pause, Round
from bitfleet.protocol.model.method import TUNE

BETTER = {"W8A8": (90, 94), "W4A4": (86, 92), "W1A4": (50, 90)}


def with_preset(open_fleet: Opener, preset: str, names: str) -> Ladder:
    job = usual_job({"preset": preset})
    ways = {name: getattr(job, name) for name in ("method", "recipe", "rates", "downlink")}
    return Ladder.of(open_fleet, BETTER, names, **ways)


@pytest.mark.parametrize(
    ("preset", "changed"),
    [
        ("fbq", {"recipe", "precisions"}),
        ("qrfl", {"method", "precisions"}),
        ("oqfl", {"precisions"}),
        ("fedaq", {"rates", "downlink"}),
        ("fedzip", {"recipe"}),
    ],
)
def test_a_preset_changes_only_what_its_system_is_about(preset: str, changed: set[str]) -> None:
    usual = vars(usual_job({}))
    job = usual_job({"preset": preset})
    assert job.method.endswith("+all")
    settings = vars(job) | {"method": job.common_method}
    assert {name for name, value in settings.items() if value != usual[name]} == changed


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("job", "why"),
    [
        ({"preset": "fbq", "training_share": 0.0}, "'fbq': it applies to fine-tuning, which training_share = 0"),
        ({"preset": "oqfl", "helpers": ["a"], "min_devices": 2}, "'oqfl': .* a fleet with helpers"),
        ({"preset": "fedaq", "recipe": "sign"}, "'fedaq': it chooses the recipe and the downlink"),
        ({"preset": "fedaq", "rates": "fedaq:5%"}, "percent 12.5 to 100"),
        ({"preset": "qrfl", "precisions": ["W8A8", "W1A8"]}, "'qrfl': it fine-tunes several rungs together"),
        ({"preset": "fedzip", "merge": "median", "min_devices": 3}, "job merge = .* mean, a clip or Krum: "),
    ],
)
def test_a_preset_that_cannot_work_is_rejected(job: dict[str, Any], why: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=why):
        load(environment={}, overrides={"state_dir": tmp_path, "job": job})


@pytest.mark.slow
@pytest.mark.parametrize("preset", ["fbq", "qrfl", "fedaq", "fedzip"])
def test_a_preset_trains_beside_a_budget_a_sleeper_and_an_earlier_agent(open_fleet: Opener, preset: str) -> None:
    ladder = with_preset(open_fleet, preset, "a")
    ladder.join("poor", training_budget_j_per_day=1.0)
    old = ladder.join("old")
    old.say_birth(codecs=tuple(each for each in old.birth["codecs"] if each != TUNE))
    ladder.until_training()
    ladder.fleet.run()
    ladder.sleep("a")
    for _ in range(5):
        ladder.rest()
    ladder.wake("a")
    ladder.rest()
    assert ladder.trainings() == ladder.trainings("a")
    assert ladder.rung("W8A8").trained
    assert ladder.models["old"][-1].version == ladder.models["poor"][-1].version == ladder.released().version
    assert not ladder.fleet.rows(Pause)


@pytest.mark.slow
def test_fedaq_plans_each_training_by_itself(open_fleet: Opener) -> None:
    ladder = with_preset(open_fleet, "fedaq", "ab")
    ladder.budget("a", 60)
    ladder.rest()
    left = [int(row.coding["reason"].split()[-2]) for row in ladder.fleet.rows(Round) if row.coding]
    assert left == 2 * list(range(ROUNDS, 0, -1))


def test_a_budget_must_cover_the_most_bits_that_fedaq_may_choose() -> None:
    assert choice.choices(usual_job({"preset": "fedaq"})) == [(8, 8)]
