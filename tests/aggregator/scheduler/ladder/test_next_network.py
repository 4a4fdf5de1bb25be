"""Another network is a candidate: the old one learns and is handed out until it is replaced."""

from dataclasses import replace

import pytest
from support.fleets.fleet import Fleet, Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.shared_starts import built_once

from bitfleet.aggregator.health.maintenance import repair
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.jobs.stored_jobs import stored_jobs
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.rounds import new_features
from bitfleet.aggregator.scheduler import decisions
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.tables import MAIN, DeviceSums, Model, Round, RoundCode, RoundState

OTHER = "cnn4:width=0.25,input=1x16x16,classes=12"


def begin_move(fleet: Fleet) -> None:
    fleet.context.job = fleet.jobs[MAIN] = replace(fleet.job, architecture=OTHER, precisions=(TOP,))
    new_features._begin_move(fleet.context, GlobalModel.fresh(OTHER, 0), "the fleet moves")
    fleet.restart()


@pytest.fixture
@built_once
def ladder(open_fleet: Opener) -> Ladder:
    """A fleet with two rungs in use, and a device that is away."""
    ladder = Ladder.of(open_fleet, {"W8A8": (90,), "W4A4": (88,)}, "ab", training_share=0.0)
    ladder.label("a", cat=range(20))
    ladder.budget("a", 50)
    ladder.rest()
    ladder.sleep("b")
    return ladder


def networks_in_use(ladder: Ladder) -> set[str]:
    return {offers[-1].architecture for offers in ladder.models.values()}


def assert_old_network_works_until_all_are_back(ladder: Ladder) -> None:
    ladder.label("a", dog=range(20))
    ladder.join("c")
    ladder.rest()
    assert (ladder.runs("a"), ladder.runs("c")) == ("W4A4", "W8A8")
    assert ladder.released().coverage.keys() == ladder.released("W4A4").coverage.keys() == {"ant", "bee", "dog"}
    assert networks_in_use(ladder) == {ladder.fleet.job.architecture}
    assert ladder.waits(Why.ABSENT_SUMS).names == ("b",)
    assert stored_jobs(ladder.fleet.folder)[MAIN].architecture == OTHER
    ladder.wake("b")
    ladder.rest()
    assert networks_in_use(ladder) == {OTHER}
    assert ladder.released().pictures == 320
    assert {row.backbone for row in ladder.fleet.rows(DeviceSums)} == {ladder.released().backbone}


@pytest.mark.smoke
def test_the_old_rungs_learn_and_forget_while_a_move_waits(ladder: Ladder) -> None:
    begin_move(ladder.fleet)
    ladder.rest()
    assert_old_network_works_until_all_are_back(ladder)


@pytest.mark.scenario
def test_a_move_that_an_earlier_release_has_begun_does_the_same(ladder: Ladder) -> None:
    fleet = ladder.fleet
    model = GlobalModel.fresh(OTHER, 0)
    number = max(row.number for row in fleet.rows(Round)) + 1
    with fleet.context.store.transaction() as session:
        weights = {"digest": fleet.context.models.write(model), "backbone": backbone.key_of(model)}
        session.add(Round(number=number, kind=RoundCode.MAKE, state=RoundState.ANNOUNCED, base_version=0, opened_at=0))
        session.add(Model(version=number, made_at=0, precisions=["W8A8"], **weights))
        credit.note_move(session, number)
    fleet.jobs[MAIN] = replace(fleet.job, architecture=OTHER, precisions=(TOP,))
    fleet.upgrade()
    with fleet.context.store.reading() as session:
        assert not entries.UNCONVERTED.get(session)
    assert_old_network_works_until_all_are_back(ladder)


@pytest.mark.scenario
def test_the_old_settings_give_a_move_up(ladder: Ladder) -> None:
    version = ladder.released().version
    begin_move(ladder.fleet)
    ladder.rest()
    ladder.fleet.jobs[MAIN] = ladder.fleet.job
    ladder.fleet.restart()
    ladder.wake("b")
    ladder.rest()
    assert ladder.released().version == version
    assert not any(row.on_trial for row in ladder.fleet.rows(Model))


@pytest.mark.scenario
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_release_that_fails_leaves_the_old_network_and_is_repeated(ladder: Ladder, is_killed, monkeypatch) -> None:
    def fill_disk(*_) -> None:
        raise OSError("the disk is full")

    begin_move(ladder.fleet)
    ladder.wake("b")
    with monkeypatch.context() as patch:
        patch.setattr(decisions, "offer_rungs", fill_disk)
        with pytest.raises(OSError, match="full"):
            ladder.rest()
    if is_killed:
        ladder.fleet.restart()
    assert ladder.fleet.context.job == ladder.fleet.job
    ladder.rest()
    assert networks_in_use(ladder) == {OTHER}


@pytest.mark.scenario
def test_the_damaged_files_of_the_next_network_are_made_again(ladder: Ladder) -> None:
    fleet = ladder.fleet
    before = fleet.shared.blobs.sizes().keys()
    begin_move(fleet)
    ladder.rest()
    for digest in fleet.shared.blobs.sizes().keys() - before:
        fleet.shared.blobs.file(digest).write_bytes(b"damaged")
    repair.Scrubber(fleet.shared).run()
    ladder.wake("b")
    ladder.rest()
    assert networks_in_use(ladder) == {OTHER}
