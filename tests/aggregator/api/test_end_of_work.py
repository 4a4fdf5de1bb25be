"""A fleet is up to date only when nothing is queued, and says until then when its work will end."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.web_page import drawn

from bitfleet.aggregator import rounds
from bitfleet.aggregator.api.queries.progress import progress_view
from bitfleet.aggregator.api.views.fleet import Progress
from bitfleet.aggregator.planner.backlog import TimedRun, time_left
from bitfleet.aggregator.storage.tables import Round

STEP_S = 30


def now(ladder: Ladder) -> Progress:
    with ladder.fleet.context.store.reading() as session:
        return progress_view(session, ladder.fleet.context)


def test_runs_wait_for_the_rests_of_all_earlier_ones() -> None:
    first, second = TimedRun(100, 10, waits_for_rest=False), TimedRun(200, 10, waits_for_rest=True)
    assert time_left([first, first], owed_s=50, training_share=0.5) == (220, 0)
    assert time_left([first, first, second, second], owed_s=50, training_share=0.5) == (640, 50 + 90 + 90 + 190)
    assert time_left([first, second], owed_s=0, training_share=1) == (320, 0)


@pytest.mark.scenario
def test_it_is_not_up_to_date_between_two_steps(open_fleet: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90), "W4A4": (70, 86), "W1A4": (50,)}, "ab")
    ladder.budget("a", 60)
    advance = rounds.advance
    idle_after = []

    def watched(context) -> bool:
        has_moved = advance(context)
        if now(ladder).is_idle:
            idle_after.append(len(ladder.fleet.rows(Round)))
        return has_moved

    monkeypatch.setattr(rounds, "advance", watched)
    ladder.rest()
    assert set(idle_after) == {len(ladder.fleet.rows(Round))}


@pytest.mark.scenario
def test_it_is_not_up_to_date_until_new_labels_are_learned_and_installed(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (80,)}, "ab", training_share=0.0)
    ladder.rest()
    ladder.label("a", ant=range(51))
    ladder.step()
    ladder.fleet.run()
    assert now(ladder).title == "Delivering a version"
    ladder.step()
    ladder.fleet.run()
    assert now(ladder).is_idle
    ladder.label("a", ant=range(52))  # too soon for another version
    ladder.fleet.run()
    assert not now(ladder).is_idle
    assert "waits for its turn" in ladder.says()
    ladder.rest()
    assert now(ladder).is_idle
    assert ladder.says() == "The next version is made when pictures, classes or devices change."


@pytest.mark.scenario
@pytest.mark.parametrize("share", [0.25, 0.7])
def test_the_end_of_all_runs_and_rests_is_foreseen(open_fleet: Opener, share: float) -> None:
    """With short rests, the lower rung's second run interrupts the top rung's first."""
    right = {"W8A8": (80, 85, 86), "W4A4": (70, 76, 77), "W1A4": (50,)}
    ladder = Ladder.of(open_fleet, right, "ab", passes_per_picture=3.0, batch=8, training_share=share)
    ladder.budget("a", 60)
    fleet = ladder.fleet
    ends = []
    while not (progress := now(ladder)).is_idle:
        if progress.work_left and progress.work_left.left_s is not None:
            ends.append(fleet.shared.clock() + progress.work_left.left_s)
            if len(ends) == 1:
                assert "4 runs of fine-tuning, and " in drawn(fleet, "/").text
        is_training = progress.title.startswith("Fine-tuning")
        fleet.clock.pass_(STEP_S * fleet.rows(Round)[-1].terms["length"] if is_training else 0)
        if not ladder.step():
            fleet.clock.pass_(STEP_S)
        fleet.run_and_quantize()
    assert ends == pytest.approx([fleet.shared.clock()] * len(ends), abs=2 * STEP_S)
    assert len(ends) > 20
