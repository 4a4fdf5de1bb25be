"""On a metered link, a device runs a rung that it can keep up to date (BF-222)."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import LADDER, Ladder
from support.fleets.shared_starts import built_once
from support.fleets.solved_fleet import INPUTS

from bitfleet.aggregator import health
from bitfleet.aggregator.planner.rungs.traffic import MODELS_SHARE, TRAINED_SHARE, Month, monthly_bytes
from bitfleet.aggregator.storage.tables import Model
from bitfleet.protocol.classifier import sums_patch
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.costs.energy import backbone_bytes
from bitfleet.protocol.costs.traffic import LabelTraffic
from bitfleet.protocol.model import weight_patch

RIGHT = {"W8A8": (90, 92), "W4A4": (86, 90), "W1A4": (50, 88)}
FILE_BYTES = {str(rung): backbone_bytes(LADDER.network, rung) for rung in LADDER.precisions}
SUMS_BYTES = LabelTraffic(INPUTS, 2).sums_bytes(100)
"""What the device sends for a rung after its fine-tuning."""


@pytest.fixture
@built_once
def ladder(open_fleet: Opener) -> Ladder:
    """One device without our kernels, on which fewer bits are predicted to save no time."""
    made = Ladder.of(open_fleet, RIGHT, "")
    made.join("a", energy_mj={"W8A8": 100.0}, metered_mb_per_month=1000.0)
    made.rest()
    return made


def forecast(ladder: Ladder, rung: str) -> int:
    return ladder.fleet.device("a").choice.alternative(rung).download_bytes


def leave_for_models(ladder: Ladder, monthly: float) -> None:
    ladder.fleet.devices["a"].say_birth(metered_mb_per_month=monthly / MODELS_SHARE / 1e6)
    ladder.rest()


@pytest.mark.scenario
@pytest.mark.parametrize("rung", ["W4A4", "W1A4"])
def test_a_small_limit_gets_fewer_bits_even_if_they_save_no_time(ladder: Ladder, rung: str) -> None:
    """BF-222."""
    assert ladder.runs("a") == "W8A8"
    leave_for_models(ladder, 1.01 * forecast(ladder, rung))
    assert ladder.runs("a") == rung
    assert "within its metered link's limit of" in ladder.fleet.device("a").reason
    leave_for_models(ladder, 0)
    assert (ladder.runs("a"), forecast(ladder, rung)) == ("W8A8", None)


@pytest.mark.scenario
def test_a_device_near_its_limit_does_not_move_back(ladder: Ladder) -> None:
    needed = forecast(ladder, "W8A8")
    for share in (0.99, 1.01):
        leave_for_models(ladder, share * needed)
        assert ladder.runs("a") == "W4A4"


@pytest.mark.scenario
def test_the_files_for_the_sums_of_other_devices_rungs_count(ladder: Ladder) -> None:
    assert forecast(ladder, "W1A4") == 2 * FILE_BYTES["W1A4"] + SUMS_BYTES
    ladder.join("b", pictures={})
    leave_for_models(ladder, 1e9)
    assert forecast(ladder, "W1A4") == 2 * FILE_BYTES["W1A4"] + FILE_BYTES["W8A8"] + 2 * SUMS_BYTES
    assert forecast(ladder, "W8A8") == 2 * FILE_BYTES["W8A8"] + SUMS_BYTES


@pytest.mark.scenario
def test_an_agent_with_weight_patches_needs_a_part_of_each_file_once(ladder: Ladder) -> None:
    """BF-260."""
    ladder.join("b", pictures={})
    ladder.fleet.devices["a"].say_birth(codecs=(*ladder.fleet.device("a").info.codecs, weight_patch.CAPABILITY))
    leave_for_models(ladder, 1e9)
    assert forecast(ladder, "W8A8") == round(TRAINED_SHARE * FILE_BYTES["W8A8"]) + SUMS_BYTES
    assert forecast(ladder, "W1A4") == round(TRAINED_SHARE * (FILE_BYTES["W1A4"] + FILE_BYTES["W8A8"])) + 2 * SUMS_BYTES


@pytest.mark.scenario
def test_the_forecast_follows_the_last_month(ladder: Ladder) -> None:
    quiet = forecast(ladder, "W8A8")
    ladder.label("a", ant=range(51))
    ladder.rest()
    assert forecast(ladder, "W8A8") > quiet
    ladder.fleet.clock.pass_(31 * DAY_S)
    ladder.label("a", ant=range(52))
    ladder.rest()
    assert forecast(ladder, "W8A8") == quiet


@pytest.mark.scenario
@pytest.mark.parametrize("codecs", [(), (sums_patch.CAPABILITY,)])
def test_new_labels_count_in_both_directions_at_the_sizes_of_the_agent(ladder: Ladder, codecs: tuple[str]) -> None:
    ladder.fleet.devices["a"].say_birth(codecs=(*ladder.fleet.device("a").info.codecs, *codecs))
    quiet = forecast(ladder, "W8A8")
    ladder.label("a", ant=range(53))
    ladder.rest()
    sizes = LabelTraffic(INPUTS, 2, has_patches=bool(codecs))
    sent_bytes = sizes.sums_bytes(3)
    assert forecast(ladder, "W8A8") == quiet + sent_bytes + sizes.model_bytes + sizes.held_out_bytes


def test_without_fine_tuning_a_device_keeps_the_file_that_it_has(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT, training_share=0.0)
    ladder.rest()
    leave_for_models(ladder, FILE_BYTES["W4A4"])
    assert {row.rung for row in ladder.fleet.rows(Model)} == {"W8A8"}


@pytest.mark.scenario
def test_status_names_a_limit_that_no_rung_fits(ladder: Ladder) -> None:
    leave_for_models(ladder, 10)
    assert "nothing fits its metered link's limit of" in ladder.fleet.device("a").reason
    with ladder.fleet.context.store.reading() as session:
        assert any("metered_mb_per_month" in each.remedy for each in health.current(session, ladder.fleet.shared))


def test_labels_count_once_a_day_at_most() -> None:
    assert (
        monthly_bytes(Month(trainings=2, labels=500, classes=10), 1_000_000, 0, 1.0, 170_000)
        == 2_000_000 + 30 * 170_000
    )
