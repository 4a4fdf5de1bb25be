"""The pause between two versions grows with the fleet. Here, one device counts as much as a large fleet."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.model_states import Stage
from bitfleet.aggregator.scheduler.ladder import stages, wanted_sums
from bitfleet.aggregator.scheduler.ladder.requests import request_rung
from bitfleet.aggregator.storage.tables import Model
from bitfleet.protocol.model.rungs import parse_rung

pytestmark = pytest.mark.scenario

PACE_S = 1000.0


def is_paced(ladder: Ladder) -> bool:
    context = ladder.fleet.context
    with context.store.reading() as session:
        return wanted_sums.last_turn(session, context, ladder.released())[1]


def test_versions_wait_longer_during_a_run(open_fleet: Opener, monkeypatch) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (100,)}, "a", precisions=(parse_rung("W8A8"),))
    ladder.rest()
    monkeypatch.setattr(wanted_sums, "DEVICE_PACE_S", PACE_S)
    assert is_paced(ladder)
    ladder.fleet.clock.pass_(PACE_S)
    assert not is_paced(ladder)
    request_rung(ladder.fleet.context, "W8A8", train=True)
    while Stage.TRAINING not in map(stages.of, ladder.fleet.rows(Model)):
        assert ladder.step()
    assert is_paced(ladder)
    ladder.fleet.clock.pass_((wanted_sums.TRAINING_PACES - 1) * PACE_S)
    assert not is_paced(ladder)
