"""Devices on metered links fine-tune with sparse updates, and need no setting for it."""

from functools import partial

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.planner.bits import choice
from bitfleet.aggregator.storage.tables import Round, Update
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.architecture import Tensors

RIGHT = {"W8A8": (80, 85), "W4A4": (70,), "W1A4": (60,)}
METERED = {"metered_mb_per_month": 10_000.0}


@pytest.fixture(autouse=True)
def small_networks_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(choice, "LEAST_PARAMETERS", 0)


def fleet_of(open_fleet: Opener, metered: str, others: str, **job) -> Ladder:
    ladder = Ladder.of(open_fleet, RIGHT, others, **{"downlink": "delta:eden:2"} | job)
    for name in metered:
        ladder.join(name, **METERED)
    return ladder


def recipes(ladder: Ladder, name: str) -> set[str]:
    return {offer.recipe for offer in ladder.trainings(name)}


def downlinks(ladder: Ladder) -> set[str]:
    return {row.coding["down"].rpartition(":")[0] for row in ladder.fleet.rows(Round) if row.coding}


def shrink(tensors: Tensors) -> None:
    tensors.update({name: values / 1000 for name, values in tensors.items()})


@pytest.mark.smoke
def test_only_metered_devices_send_sparse_updates(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet, "a", "bc")
    ladder.rest()
    sparse = [Recipe.parse(offer.recipe) for offer in ladder.trainings("a")]
    assert {(each.quantizer, each.feedback) for each in sparse} == {("klt", "ef")}
    assert recipes(ladder, "b") == recipes(ladder, "c") == {"eden:1"}
    assert downlinks(ladder) == {"delta:klt"}
    assert ladder.released().trained


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("metered", "job"),
    [("", {}), ("a", {"recipe": "eden:2"}), ("a", {"downlink": "delta:eden:1"}), ("a", {"merge": "median"})],
)
def test_other_fleets_keep_their_coding(open_fleet: Opener, metered: str, job: dict) -> None:
    ladder = fleet_of(open_fleet, metered, "bc", **job)
    ladder.until_training()
    assert recipes(ladder, "") == {job.get("recipe", "eden:1")}
    assert not downlinks(ladder)


@pytest.mark.scenario
def test_a_small_network_keeps_one_bit(open_fleet: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(choice, "LEAST_PARAMETERS", 1 << 20)
    ladder = fleet_of(open_fleet, "a", "")
    ladder.until_training()
    assert recipes(ladder, "a") == {"eden:1"}


@pytest.mark.scenario
def test_the_smallest_learning_rate_still_gives_a_recipe(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet, "a", "", learning_rate=1e-12)
    ladder.until_training()
    assert recipes(ladder, "a") == {"ef+klt:0.00000001"}


@pytest.mark.scenario
def test_a_dense_update_is_no_outlier_among_sparse_ones(open_fleet: Opener) -> None:
    """At the end of a run, sparse updates leave out nearly everything."""
    ladder = fleet_of(open_fleet, "abcd", "e")
    for name in "abcd":
        device = ladder.fleet.devices[name]
        device.train = partial(device.train, spoil=shrink)
    ladder.rest()
    tasks = {offer.task for offer in ladder.trainings()}
    norms = {row.device: row.norm for row in ladder.fleet.rows(Update) if row.task in tasks}
    assert norms["e"] > 100 * norms["a"]
    assert not [row.doubt for row in ladder.fleet.rows(Update) if row.doubt]
