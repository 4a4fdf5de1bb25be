"""A training's loss, gain and cost, and the words for its rounds, are the same in the commands and on the page."""

import pytest
from support.fleets.api_contexts import api_context_of, client_of, run_command
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.web_page import drawn

from bitfleet.aggregator.api.queries.audit import accuracy_by_rung
from bitfleet.aggregator.api.views.rounds import training_facts
from bitfleet.aggregator.model_states import TrainingView
from bitfleet.aggregator.models import scores
from bitfleet.aggregator.models.scores import DeviceScore
from bitfleet.aggregator.models.versions import released
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.scheduler.ladder.wanted_sums import PACE_S
from bitfleet.aggregator.storage import history
from bitfleet.aggregator.storage.tables import Round, Update
from bitfleet.protocol.classifier.held_out import Score
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.wire.tasks import VALIDATION_ACCURACY


def trainings(ladder: Ladder) -> list[TrainingView]:
    with ladder.fleet.context.store.reading() as session:
        return recent(session, ladder.fleet.context)


@pytest.mark.smoke
def test_a_paused_training_has_one_story(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 84)}, "ab")
    ladder.loss_of = lambda name, _: {"a": 0.6, "b": 0.2}[name] / len(ladder.trainings(name))
    ladder.reported = {"fetched_bytes": 1000}
    ladder.until_training()
    ladder.silent.add("a")
    ladder.step()
    ladder.label("b", ant=range(1, 51))
    ladder.fleet.clock.pass_(PACE_S)
    while not any(row.ending for row in ladder.fleet.rows(Round)):
        assert ladder.step()
    assert [(each.state, len(each.steps), each.ended_at) for each in trainings(ladder)] == [("running", 1, None)]
    ladder.silent.clear()
    ladder.rest()

    (found,) = trainings(ladder)
    assert [step.loss for step in found.steps] == pytest.approx([0.4, 0.2, 0.4 / 3, 0.1])
    updates = [row for row in ladder.fleet.rows(Update) if row.round in found.rounds]
    assert len(updates) == 2 * (4 + 2), "four steps, then sums and scores"
    assert found.cost.sent_bytes == sum(row.payload_bytes for row in updates)
    assert found.cost.energy_mj == pytest.approx(sum(row.energy_mj for row in updates))
    broadcast = sum(offer.newest.payload_bytes for offer in ladder.trainings() if offer.broadcast)
    assert found.cost.received_bytes == broadcast + 8 * 1000
    with client_of(api_context_of(ladder.fleet)) as http:
        told = " ".join(run_command(http, "rounds").split())
    for words in ("fine-tuning carried over", "fine-tuned W8A8@8, step 4 of 4", "fitted the classifier", ": in use"):
        assert words in told
    assert [words for words in ("aborted", "is being", "goes on") if words in told] == []
    for text in (told, drawn(ladder.fleet, "/models").text):
        assert "80% → 84% on validation pictures: too few to tell" in text
        assert "0.40, 0.20, 0.13, 0.10" in text

    with ladder.fleet.context.store.transaction() as session:  # as an earlier release has stored it
        history.remove_totals(session, session.job, found.rounds)
    assert list(training_facts(trainings(ladder)[0])) == ["Time", "Cost"]


@pytest.mark.scenario
def test_a_lower_rung_is_charted_and_compared_on_the_same_pictures(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (100,), "W4A4": (92, 96)})
    ladder.validation_accuracy = {100: 1.0, 92: 0.0, 96: 0.96}
    device = ladder.fleet.devices["a"]
    device.say_birth(codecs=(*device.birth["codecs"], VALIDATION_ACCURACY))
    ladder.budget("a", 60)
    ladder.rest()
    (result,) = trainings(ladder)[0].results
    assert (result.rung, result.before, result.after, result.pictures_before) == ("W4A4", 0.0, 0.96, 25)
    with ladder.fleet.context.store.reading() as session:
        series, applies_to = accuracy_by_rung(session, ladder.fleet.context)
    assert [accuracy for _, accuracy in series["W4A4@8"]] == [result.accuracy_before.value, 0.96] == [0.92, 0.96]
    assert applies_to == "on validation pictures"


@pytest.mark.scenario
def test_mains_power_keeps_a_fine_tuned_rung_that_wins_on_the_same_pictures(open_fleet: Opener) -> None:
    """BF-155. The validation pictures are the hard ones, so the top rung only seems more accurate."""
    ladder = Ladder.of(open_fleet, {"W8A8": (64,), "W4A4": (60,)}, training_share=0.0)
    ladder.budget("a", 60)
    ladder.rest()
    with ladder.fleet.context.store.transaction() as session:
        top, lower = (released(session)[name] for name in ("W8A8", "W4A4"))
        scores._store_scores(session, top.backbone, {"a": DeviceScore(Score(100, 64, 25, 20.0), top.version, "", 0.48)})
        scores._store_scores(
            session, lower.backbone, {"a": DeviceScore(Score(25, 15, 25, 28.0), lower.version, "", 0.6)}
        )
        lower.trained = 4
    ladder.budget("a", MAINS_J_PER_DAY)
    assert ladder.fleet.device("a").precision == "W4A4"
