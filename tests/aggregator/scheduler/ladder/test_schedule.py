"""A training is as long as its pictures need, goes on unless it does harm, and slows down if it diverges."""

import pytest
from sqlalchemy import select
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import LADDER, Ladder

from bitfleet.aggregator.api.control import device_changes, fleet_commands
from bitfleet.aggregator.api.queries.progress import progress_view
from bitfleet.aggregator.config import load
from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.aggregator.planner.waits import Ending, Why
from bitfleet.aggregator.rounds.moves import summary
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.storage.tables import Round

LEVEL = {"W8A8": (90, 90)}
MANY = {"ant": range(500), "bee": range(500)}
RUINOUS = 5.0


def fleet_of(open_fleet: Opener, right=LEVEL, names="abc", **job) -> Ladder:
    ladder = Ladder.of(open_fleet, right, "", passes_per_picture=3.0, batch=8, **job)
    for name in names:
        ladder.join(name, MANY)
    return ladder


def passes(ladder: Ladder, name: str = "") -> list[int]:
    return [each.most_steps * each.batch for each in ladder.trainings(name)]


def first_rates(ladder: Ladder) -> list[float]:
    """Return the rate with which each training began, relative to the first."""
    rows = [row for row in ladder.fleet.rows(Round) if row.kind == "tune" and not row.terms["rounds_done"]]
    return [round(row.terms["learning_rate"] / rows[0].terms["learning_rate"], 2) for row in rows]


@pytest.mark.smoke
def test_few_pictures_get_the_usual_length_however_much_they_gain(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (60, 80, 95)}, "abc", passes_per_picture=3.0, batch=8)
    ladder.rest()
    assert sum(passes(ladder)) == LADDER.training_passes


@pytest.mark.scenario
def test_many_pictures_get_more_rounds_and_one_falling_rate(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet)
    ladder.rest()
    rates = [each.learning_rate for each in ladder.trainings("a")]
    assert (len(rates), sum(passes(ladder))) == (12, pytest.approx(3 * 3000, rel=0.02))
    assert rates == sorted(set(rates), reverse=True)
    assert ladder.released().trained == 12


@pytest.mark.scenario
def test_rounds_get_longer_only_if_every_device_can_afford_that(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet, training_passes=1440)
    ladder.until_training()
    device_changes.set_training_budget(ladder.fleet.shared, "a", 120.0)
    while len(ladder.trainings("b")) < 3:
        ladder.step()
    assert passes(ladder, "a")[::2] == passes(ladder, "b")[::2] == [248, 120]


def small_fleet(open_fleet: Opener, *right: int) -> Ladder:
    return Ladder.of(open_fleet, {"W8A8": right}, "ab", passes_per_picture=3.0, batch=8, training_share=1.0)


def lengths(ladder: Ladder) -> list[int]:
    """Return the length of each round, relative to the first."""
    return [each // passes(ladder, "a")[0] for each in passes(ladder, "a")]


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("right", "kept"), [((90, 91, 92, 99), 0.92), ((60, 80, 95, 99), 0.95), ((90, 100, 100), 1), ((90, 92, 91), 0.92)]
)
def test_one_longer_run_follows_the_first_and_the_better_result_stays(open_fleet: Opener, right, kept) -> None:
    ladder = small_fleet(open_fleet, *right)
    for _ in range(2):
        ladder.rest()
    assert lengths(ladder) == [1] * ROUNDS + [2] * ROUNDS
    assert ladder.rung("W8A8").accuracy == kept


@pytest.mark.scenario
def test_pictures_that_arrive_during_a_run_get_another(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90, 91, 92)}, training_share=1.0)
    while len(ladder.trainings()) < 2:
        ladder.step()
    ladder.label("a", ant=range(200))
    for _ in range(2):
        ladder.rest()
    assert first_rates(ladder) == [1, 1]


@pytest.mark.scenario
def test_the_second_run_is_named_and_expected_to_take_twice_as_long(open_fleet: Opener) -> None:
    ladder = small_fleet(open_fleet, 90, 91, 92)
    fleet = ladder.fleet
    while not any(row.terms.get("length") == 2 for row in fleet.rows(Round)):
        fleet.clock.pass_(20)
        ladder.step()
        fleet.run_and_quantize()
    with fleet.context.store.reading() as session:
        now = progress_view(session, fleet.context)
    assert (now.step, now.left_s) == ("Second run, step 1 of 4.", pytest.approx(ROUNDS * 2 * 20, abs=1))
    first, *_, second = (summary(row) for row in fleet.rows(Round) if row.kind == "tune")
    assert (first, second) == ("fine-tuned W8A8, step 1 of 4", "fine-tuning W8A8, second run, step 1 of 4")


@pytest.mark.scenario
def test_no_run_follows_one_that_was_worse(open_fleet: Opener) -> None:
    ladder = small_fleet(open_fleet, 90, 80, 99)
    for _ in range(2):
        ladder.rest()
    assert (lengths(ladder), ladder.released().trained) == ([1] * ROUNDS, 0)


@pytest.mark.scenario
@pytest.mark.parametrize(("metered_mb", "second_run"), [(0.0, [2] * ROUNDS), (10_000.0, [])])
def test_the_second_run_rests_and_survives_a_restart_but_not_a_metered_link(open_fleet, metered_mb, second_run):
    ladder = Ladder.of(open_fleet, {"W8A8": (90, 91, 92)}, "ab", passes_per_picture=3.0, batch=8)
    ladder.rest()
    assert "before a second run of fine-tuning W8A8" in str(ladder.waits(Why.RESTING))
    ladder.fleet.restart()
    ladder.fleet.devices["b"].say_birth(metered_mb_per_month=metered_mb)
    ladder.fleet.clock.pass_(86_400)
    ladder.rest()
    assert lengths(ladder) == [1] * ROUNDS + second_run


@pytest.mark.scenario
def test_the_second_run_follows_although_the_trainer_with_ample_energy_is_away_at_first(open_fleet) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90, 91, 92)}, "b", passes_per_picture=3.0, batch=8)
    ladder.join_on_budget("a", 10_000.0)
    ladder.rest()
    ladder.sleep("b")
    ladder.fleet.clock.pass_(86_400)
    before = len(ladder.trainings("a"))
    while len(ladder.trainings("a")) == before:
        assert ladder.step()
    ladder.wake("b")
    ladder.rest()
    assert [row.terms["length"] for row in ladder.fleet.rows(Round) if row.kind == "tune"][ROUNDS:] == [2] * ROUNDS


@pytest.mark.scenario
def test_a_long_training_is_not_repeated_after_the_operator_has_gone_back(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet, {"W8A8": (70, 80, 85)})
    ladder.rest()
    assert ladder.waits(Why.RESTING)
    fleet_commands.go_back(ladder.fleet.context, 1)
    ladder.fleet.clock.pass_(86_400)
    ladder.rest()
    assert (first_rates(ladder), ladder.released().trained) == ([1], 0)


@pytest.mark.parametrize(("given", "expected"), [({}, 3), ({"training_passes": 500}, 0)])
def test_a_length_that_is_set_holds_in_a_new_fleet(tmp_path, given, expected) -> None:
    assert load(environment={}, overrides={"state_dir": tmp_path, "job": given}).job.passes_per_picture == expected


@pytest.mark.scenario
def test_a_training_that_diverges_twice_is_stopped_twice_and_then_works(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90, 94)}, "ab", training_share=1.0)
    ladder.loss_of = lambda *_: RUINOUS if len(first_rates(ladder)) < 3 else 0.5
    for _ in range(3):
        ladder.rest()
    assert first_rates(ladder) == [1, 0.33, 0.11]
    assert len(ladder.trainings("a")) == 2 + ROUNDS
    assert [row.ending for row in ladder.fleet.rows(Round) if row.ending] == 2 * [Ending.DIVERGED]
    with ladder.fleet.context.store.reading() as session:
        assert [each.state for each in recent(session, ladder.fleet.context)] == ["in-use", "diverged", "diverged"]
    assert ladder.rung("W8A8").accuracy == 0.94


@pytest.mark.scenario
def test_a_training_that_diverges_half_way_begins_again_from_the_version_in_use(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90, 94)}, training_share=1.0)
    ladder.loss_of = lambda *_: RUINOUS if len(ladder.trainings()) == 3 else 0.5
    for _ in range(2):
        ladder.rest()
    assert (first_rates(ladder), ladder.released().trained) == ([1, 0.33], ROUNDS)


@pytest.mark.scenario
@pytest.mark.parametrize(("bad_rounds", "rates"), [({1}, [1]), ({1, 3}, [1]), ({1, 2}, [1, 0.33])])
def test_a_loss_slightly_above_guessing_stops_a_training_only_if_it_lasts(
    open_fleet: Opener, bad_rounds: set[int], rates: list[float]
) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90, 94)}, training_share=1.0)
    ladder.loss_of = lambda *_: 1.3 if len(ladder.trainings()) in bad_rounds else 0.5
    for _ in range(2):
        ladder.rest()
    assert (first_rates(ladder), ladder.released().trained) == (rates, ROUNDS)


@pytest.mark.scenario
def test_a_ruined_result_is_tried_at_lower_rates_and_then_left_alone(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90, 50)}, training_share=1.0)
    for _ in range(5):
        ladder.rest()
    assert first_rates(ladder) == [1, 0.33, 0.11]
    assert not ladder.released().trained


@pytest.mark.scenario
def test_one_device_with_a_high_loss_does_not_stop_the_others(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90, 94)}, "abc")
    ladder.loss_of = lambda name, _: 1e4 if name == "a" else 0.5
    ladder.rest()
    assert (first_rates(ladder), ladder.released().trained) == ([1], ROUNDS)


@pytest.mark.scenario
def test_a_training_of_an_earlier_release_is_finished(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90, 94)})
    while len(ladder.trainings()) < 2:
        ladder.step()
    new = {"rounds", "rounds_done", "rate_share", "round_passes", "outcome", "rungs", "length", "goes_on", "run"}
    with ladder.fleet.context.store.transaction() as session:
        for row in session.scalars(select(Round)):
            row.terms = {key: value for key, value in row.terms.items() if key not in new}
    ladder.fleet.upgrade()
    ladder.rest()
    assert (len(ladder.trainings()), ladder.released().trained) == (ROUNDS, ROUNDS)
