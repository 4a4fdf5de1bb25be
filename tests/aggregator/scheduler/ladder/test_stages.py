"""The stages of versions, and the top rung's name in stored data."""

from itertools import groupby

import pytest
from sqlalchemy import text
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.api.queries.models import model_view
from bitfleet.aggregator.model_states import Stage
from bitfleet.aggregator.scheduler.ladder import stages
from bitfleet.aggregator.storage.tables import Model


@pytest.mark.smoke
def test_a_training_goes_through_its_stages_and_the_top_rung_is_stored_as_before(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90)})
    seen = []
    while not ladder.released().trained:
        ladder.fleet.clock.pass_(5)
        ladder.step()
        seen.append(ladder.activity().stage)
    assert [stage for stage, _ in groupby(seen)] == ["released", "training", "made", "solved", "released"]
    top = ladder.released()
    assert top.rung == "W8A8"
    with ladder.fleet.context.store.reading() as session:
        assert set(session.scalars(text("SELECT rung FROM models"))) == {""}
        assert model_view(session, ladder.fleet.context, top.version).rung == ""


@pytest.mark.parametrize(
    ("stage", "columns"),
    [
        (Stage.RETIRED, {"backbone": "b", "held_out": "h", "is_approved": True}),
        (Stage.TRAINING, {"on_trial": True}),
        (Stage.MADE, {"on_trial": True, "backbone": "b"}),
    ],
)
def test_a_dropped_or_unmeasured_version_cannot_be_released(stage: Stage, columns: dict) -> None:
    with pytest.raises(stages.IllegalStage, match=f"version 7 is {stage}: it cannot become released"):
        stages.require_move(Model(version=7, released=False, **columns), Stage.RELEASED)
