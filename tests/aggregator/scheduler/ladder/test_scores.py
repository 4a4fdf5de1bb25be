"""A score belongs to one version and one set of pictures."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.models import scores
from bitfleet.aggregator.scheduler.ladder import validation
from bitfleet.protocol.classifier.held_out import Score, encode_score

PERFECT = encode_score(Score(100, 100, 25, 50.0))


@pytest.fixture
def ladder(open_fleet: Opener) -> Ladder:
    """A fleet that needs no fine-tuning, and whose device has sent a score with its evaluation."""
    ladder = Ladder.of(open_fleet, {"W8A8": (100,)})
    ladder.rest()
    evaluate(ladder, PERFECT)
    ladder.label("a", ant=range(51))
    ladder.offers.clear()
    while ladder.step():
        pass
    return ladder


def evaluate(ladder: Ladder, score: bytes) -> None:
    ladder.fleet.devices["a"].say_birth(rated=ladder.models["a"][-1].held_out, score=score, validation_accuracy=1.0)


def score_tasks(ladder: Ladder) -> int:
    return sum(bool(offer.held_out) for _, offer in ladder.offers)


@pytest.mark.smoke
def test_a_version_has_no_score_until_its_device_has_evaluated_it_once(ladder: Ladder) -> None:
    """BF-242."""
    assert ladder.released().scores == {}
    evaluate(ladder, encode_score(Score(101, 101, 25, 50.0)))
    ladder.rest()
    assert scores.of_version(ladder.released())["a"].source == ladder.fleet.device("a").info.source
    assert (ladder.rung("W8A8").pictures, score_tasks(ladder)) == (101, 0)


@pytest.mark.scenario
@pytest.mark.parametrize("score", [None, b"", b"damaged", encode_score(Score(500, 500, 0, 0.0))])
def test_a_round_asks_for_a_score_that_is_missing_or_impossible(ladder: Ladder, score: bytes | None) -> None:
    if score is None:
        ladder.fleet.clock.pass_(validation.EVALUATION_S)
    else:
        evaluate(ladder, score)
    ladder.step()
    assert score_tasks(ladder) == 1


@pytest.mark.scenario
def test_fine_tuning_is_compared_with_the_version_in_use_on_the_same_pictures(open_fleet: Opener, monkeypatch) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (60, 70)})
    ladder.until_training()
    while len(ladder.trainings()) < 4:
        ladder.step()
    ladder.right = {"W8A8": (95, 70)}
    ladder.fleet.clock.pass_(10)
    ladder.label("a", ant=range(52))
    pairs = []
    pair_scores = validation.paired_scores
    monkeypatch.setattr(validation, "paired_scores", lambda *rows: pairs.append(pair_scores(*rows)) or pairs[-1])
    ladder.rest()
    before, after = next(pair for pair in pairs if pair[0])
    assert not ladder.released().trained
    assert (before["a"].version, before["a"].source) == (ladder.released().version, after["a"].source)
