"""A job's setting `thresholds` reaches the files of all its rungs."""

from dataclasses import replace

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import LADDER, Ladder
from support.fleets.solved_fleet import problems

from bitfleet.aggregator.jobs import shared_job
from bitfleet.aggregator.models.classes import change_class
from bitfleet.aggregator.problems import Kind
from bitfleet.protocol.classifier import thresholds
from bitfleet.protocol.classifier.metadata import facts_in


def offered(ladder: Ladder, device: str) -> dict[str, float]:
    ladder.rest()
    return thresholds.parse(facts_in(ladder.fleet.shared.blobs.get(ladder.models[device][-1].digest.hex())))


def restart_with(ladder: Ladder, wanted: dict[str, float]) -> None:
    fleet = ladder.fleet
    fleet.job = fleet.jobs["main"] = replace(fleet.job, thresholds=wanted)
    fleet.restart()
    for device in fleet.devices.values():
        device.connect()


@pytest.mark.smoke
def test_a_change_makes_one_version_of_each_rung_in_use(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90,), "W4A4": (85,)}, "ab", training_share=0.0)
    ladder.budget("b", 50)
    assert offered(ladder, "a") == offered(ladder, "b") == {}
    assert (ladder.runs("a"), ladder.runs("b")) == ("W8A8", "W4A4")

    restart_with(ladder, {"Ant": 0.9, "bee": 0, "wasp": 0.5})
    assert offered(ladder, "a") == offered(ladder, "b") == {"ant": 0.9}
    assert problems(ladder.fleet)[Kind.UNUSED_THRESHOLD].summary.endswith("does not have: 'wasp'")
    version = ladder.released().version
    restart_with(ladder, {"wasp": 0.5, "Ant": 0.9})
    ladder.rest()
    assert ladder.released().version == version

    restart_with(ladder, {})
    assert offered(ladder, "a") == offered(ladder, "b") == {}


@pytest.mark.scenario
def test_they_follow_a_class_that_is_renamed_or_merged(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {}, training_share=0.0, thresholds={"ant": 0.6, "cat": 0.8})
    ladder.label("a", cat=range(50))
    assert offered(ladder, "a") == {"ant": 0.6, "cat": 0.8}
    change_class(ladder.fleet.context, "ant", new_name="emmet")
    assert offered(ladder, "a") == {"emmet": 0.6, "cat": 0.8}
    change_class(ladder.fleet.context, "cat", same_as="emmet")
    assert offered(ladder, "a") == {"emmet": 0.8}
    assert Kind.UNUSED_THRESHOLD not in problems(ladder.fleet)


@pytest.mark.parametrize("wrong", [0.9, ["cat"], {"cat": 95}, {"cat": True}, {"cat": {"dog": 0.5}}])
def test_a_wrong_setting_is_named(wrong) -> None:
    with pytest.raises(ValueError, match=r"job thresholds = .*: expected a confidence"):
        replace(LADDER, thresholds=wrong)


def test_neither_leaves_nor_added_jobs_take_them() -> None:
    job = replace(LADDER, thresholds={"cat": 0.9})
    assert shared_job.from_plain(shared_job.to_plain(job)).thresholds == ()
    assert shared_job.inherit(LADDER, job).thresholds == ()
