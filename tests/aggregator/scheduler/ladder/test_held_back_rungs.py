"""A device's accepted sums exist only for the backbones of their time. That loses no class, and blocks no rung."""

import pytest
from support.fleets.ladder_fleet import PICTURES, Ladder
from support.fleets.solved_fleet import has, problems

from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.storage.tables import Model

pytestmark = pytest.mark.scenario
RIGHT = {"W8A8": (80, 95), "W4A4": (78, 93), "W1A4": (50, 88)}
WITH_CATS = PICTURES | {"cat": range(50)}


def swap_folders(ladder: Ladder) -> None:
    device = ladder.fleet.devices["c"]
    has(device, {"ant": "bee", "bee": "ant"}, device.birth["codecs"], **WITH_CATS)


@pytest.mark.parametrize("is_trained", [False, True])
def test_fine_tuned_layers_that_would_lack_a_class_wait_for_the_correction(open_fleet, is_trained):
    ladder = Ladder.of(open_fleet, RIGHT, "ab")
    ladder.join("c", WITH_CATS)
    ladder.until_training()
    while is_trained and not any(row.trained and row.backbone for row in ladder.fleet.rows(Model)):
        ladder.step()
        ladder.fleet.run()
    swap_folders(ladder)
    ladder.rest()
    assert (ladder.released().coverage["cat"], ladder.released().trained) == (50, 0)
    assert "would lack cat, and wait until the labels of c" in str(ladder.waits(Why.HELD_BACK_LABELS))
    ladder.label("c", **WITH_CATS)
    ladder.rest()
    assert ladder.released().trained
    assert ladder.released().coverage["cat"] == 50


def test_a_budget_still_gets_its_rung_and_status_names_the_class_that_it_lacks(open_fleet):
    ladder = Ladder.of(open_fleet, RIGHT, "ab", training_share=0.0)
    ladder.join("c", WITH_CATS)
    ladder.rest()
    swap_folders(ladder)
    ladder.rest()
    ladder.budget("a", 50.0)
    ladder.rest()
    assert ladder.runs("a") == "W4A4"
    assert ladder.released().coverage["cat"] == 50
    assert problems(ladder.fleet)[Kind.LABELS].summary.endswith("Meanwhile, W4A4@8 does not know 'cat'")
