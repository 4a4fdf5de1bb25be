"""While most files are missing, nothing is repaired or removed, and the owner is told."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from support.fleets.fleet import JOB, Fleet, Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.solved_fleet import problems

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.health import Kind, Severity
from bitfleet.aggregator.health.maintenance import repair, retention
from bitfleet.aggregator.models import backbone
from bitfleet.aggregator.storage.state_dir import BLOBS, REPAIR_ANYWAY


@pytest.fixture
def ladder(open_fleet: Opener) -> Ladder:
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 94)})
    ladder.rest()
    assert ladder.released().trained
    return ladder


def check_files(fleet: Fleet) -> None:
    fleet.clock.pass_(repair.RETRY_S)
    repair.Scrubber(fleet.shared).run()
    fleet.run()


@pytest.mark.scenario
def test_fine_tuning_survives_files_that_come_back_one_by_one(ladder: Ladder, tmp_path: Path) -> None:
    fleet, before = ladder.fleet, ladder.released()
    in_use = [fleet.shared.blobs.file(digest) for digest in retention.all_in_use(fleet.shared)]
    away = (fleet.folder / BLOBS).rename(tmp_path / "away")
    check_files(fleet)
    assert problems(fleet)[Kind.DAMAGED].severity is Severity.CRITICAL
    fleet.restart()
    for path in in_use:
        check_files(fleet)
        assert REPAIR_ANYWAY in problems(fleet)[Kind.DAMAGED].remedy
        path.parent.mkdir(exist_ok=True)
        shutil.copy(away / path.parent.name / path.name, path)
    check_files(fleet)
    ladder.rest()
    assert (ladder.released().version, ladder.released().trained_in) == (before.version, before.trained_in)
    assert not problems(fleet).keys() & {Kind.DAMAGED, Kind.FAILING}


@pytest.mark.scenario
def test_the_owner_can_allow_a_repair_once(ladder: Ladder) -> None:
    fleet = ladder.fleet
    blobs = fleet.shared.blobs
    with fleet.context.store.reading() as session:
        pretrained = backbone.origin(session).digest  # made up for this test, so it could not be read again
    blobs.remove(blobs.digests() - {pretrained})
    check_files(fleet)
    assert REPAIR_ANYWAY in problems(fleet)[Kind.DAMAGED].remedy
    (fleet.folder / REPAIR_ANYWAY).touch()
    for _ in range(3):
        check_files(fleet)
        fleet.run_and_quantize()
        ladder.rest()
    assert not problems(fleet).keys() & {Kind.DAMAGED, Kind.FAILING}
    assert blobs.get(ladder.models["a"][-1].digest.hex())
    assert not (fleet.folder / REPAIR_ANYWAY).exists()


def test_unknown_files_stay_while_most_known_ones_are_missing(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=1))
    fleet.connected("a")
    fleet.complete()
    fleet.shared.blobs.remove(fleet.shared.blobs.digests())
    unknown = fleet.shared.blobs.put(b"a model that a newer database knows")
    fleet.restart()
    fleet.run()
    with pytest.raises(CommandRefused, match="suspended"):
        fleet_commands.prune(fleet.shared)
    assert unknown in fleet.shared.blobs
