"""The end of the default ladder, at a quarter of its sizes: who gets which rung, also after an upgrade."""

from dataclasses import replace

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.planner.rungs.traffic import MODELS_SHARE
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.storage.tables import MAIN, Model, Round, RoundCode
from bitfleet.protocol.model import rungs
from bitfleet.protocol.model.rungs import parse_rung

pytestmark = pytest.mark.scenario

NETWORK = "resnet18-8:width=0.0625,stem=3x3,input=1x32x32,classes=12"
ENERGY_MJ = {"W8A8": 100.0, "W4A4@24": 20.0, "W4A4@16": 12.0, "W1A4@24": 16.0, "W1A4@16": 9.0}
EARLIER = ("W8A8", "W4A4@24", "W1A4@24")
RIGHT = {"W8A8": (96,), "W4A4@24": (90,), "W4A4@16": (68, 88), "W1A4@24": (60, 80), "W1A4@16": (56, 70, 74)}


def fleet_of(open_fleet: Opener, names=tuple(ENERGY_MJ), right=RIGHT, **job) -> Ladder:
    return Ladder.of(open_fleet, right, "", architecture=NETWORK, precisions=tuple(map(parse_rung, names)), **job)


def join(ladder: Ladder, j_per_day: float, **birth) -> None:
    ladder.join("a", energy_mj=ENERGY_MJ, **birth)
    ladder.budget("a", j_per_day)
    ladder.rest()


def upgrade(ladder: Ladder) -> list[int]:
    """Restart with the longer ladder, and return the accuracy of each model that the device gets from then on."""
    offered = len(ladder.models["a"])
    ladder.fleet.jobs[MAIN] = replace(ladder.fleet.job, precisions=tuple(map(parse_rung, ENERGY_MJ)))
    ladder.fleet.restart()
    ladder.wake("a")
    ladder.rest()
    versions = {row.version: row for row in ladder.fleet.rows(Model)}
    return [ladder.percent_right(versions[offer.version]) for offer in ladder.models["a"][offered:]]


def made(ladder: Ladder) -> set[str]:
    return {row.rung for row in ladder.fleet.rows(Model)} - {"W8A8"}


@pytest.mark.parametrize(("j_per_day", "rung"), [(25, "W4A4@24"), (18, "W4A4@16"), (10.5, "W1A4@16")])
def test_only_the_best_rung_that_fits_is_made(open_fleet: Opener, j_per_day: float, rung: str) -> None:
    ladder = fleet_of(open_fleet)
    join(ladder, j_per_day)
    assert (ladder.runs("a"), made(ladder)) == (rung, {rung})


def test_one_bit_does_not_wait_for_a_teacher_of_another_size(open_fleet: Opener) -> None:
    right = RIGHT | {"W4A4@24": (80, 90)}
    ladder = fleet_of(open_fleet, right=right, passes_per_picture=3.0, batch=8, training_share=0.001)
    ladder.join("b", energy_mj=ENERGY_MJ)
    ladder.budget("b", 25)
    join(ladder, 10.5)
    assert ladder.activity("W4A4@24").code == ladder.activity("W1A4@16").code == Why.RESTING

    ladder.fleet.clock.pass_(ladder.waits(Why.RESTING).seconds)
    ladder.rest()
    runs = [terms_of(row) for row in ladder.fleet.rows(Round) if row.kind == RoundCode.TUNE]
    assert any(terms.rung == "W1A4@16" and terms.is_second_run for terms in runs)
    assert made(ladder) == {"W4A4@24", "W1A4@16"}


@pytest.mark.parametrize(("four_bits", "rung"), [((68, 88), "W4A4@16"), ((60, 70), "W1A4@24")])
def test_an_upgrade_moves_a_device_only_to_a_better_model(open_fleet: Opener, four_bits: tuple, rung: str) -> None:
    ladder = fleet_of(open_fleet, EARLIER, RIGHT | {"W4A4@16": four_bits})
    join(ladder, 18)
    assert ladder.runs("a") == "W1A4@24"
    assert min(upgrade(ladder), default=80) >= 80
    assert ladder.runs("a") == rung
    assert "W1A4@16" not in made(ladder)


def test_an_upgrade_leaves_a_metered_device_its_small_file(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet, EARLIER)
    join(ladder, 18, metered_mb_per_month=1000.0)
    monthly_bytes = ladder.fleet.device("a").choice.alternative("W1A4@24").download_bytes
    ladder.fleet.devices["a"].say_birth(metered_mb_per_month=1.01 * monthly_bytes / MODELS_SHARE / 1e6)
    ladder.rest()
    upgrade(ladder)
    assert (ladder.runs("a"), made(ladder)) == ("W1A4@24", {"W1A4@24"})


def test_nothing_is_made_for_an_agent_that_knows_no_input_sizes(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet)
    device = ladder.join("a", energy_mj={"W8A8": 100.0})
    device.say_birth(codecs=tuple(name for name in device.birth["codecs"] if name != rungs.CAPABILITY))
    ladder.budget("a", 10.5)
    ladder.rest()
    assert (ladder.runs("a"), made(ladder)) == ("W8A8", set())
