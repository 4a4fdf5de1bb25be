"""What the aggregator plans, advises and shows for agents that keep their budgets."""

from typing import Any

import pytest
from support.fleets.fleet import TOPICS, Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.shared_starts import built_once
from support.fleets.web_page import drawn

from bitfleet.aggregator import health
from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.api.queries.devices import device_detail, live_views
from bitfleet.aggregator.api.queries.energy import account_views
from bitfleet.aggregator.api.queries.state_folder import limit_warnings
from bitfleet.aggregator.api.views.changes import ChangeAnswer, SetBudget
from bitfleet.aggregator.health import Kind, Problem, Severity
from bitfleet.aggregator.health.differences import GRACE_S
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.budgets import used_day
from bitfleet.aggregator.planner.rungs import advice
from bitfleet.aggregator.planner.waits import Wait, Why
from bitfleet.aggregator.server.home_assistant import state_of
from bitfleet.aggregator.server.metrics import Metrics
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.costs.budget import DAY_S, HOUR_S
from bitfleet.protocol.wire.messages import Telemetry
from bitfleet.protocol.wire.spending import BudgetUse, Spending
from bitfleet.protocol.wire.tasks import KEEPS_BUDGET

RIGHT = {"W8A8": (90, 90), "W4A4": (86, 86), "W1A4": (50, 50)}
CAMERA = {"camera": "http://a.local/", "frame_mj": 60.0, "inferences_per_day": 20_000}


@pytest.fixture
@built_once
def ladder(open_fleet: Opener) -> Ladder:
    """A PC whose 1,000 answers take 100 J at W8A8, and 40 J at W4A4."""
    made = Ladder.of(open_fleet, dict(RIGHT), "a", training_share=0.0)
    announce(made, codecs=(*made.fleet.device("a").info.codecs, KEEPS_BUDGET))
    made.rest()
    return made


def announce(ladder: Ladder, **birth: Any) -> None:
    ladder.fleet.devices["a"].say_birth(**birth)


def set_budget(ladder: Ladder, typed: float | str) -> ChangeAnswer:
    return device_changes.apply(ladder.fleet.shared, ["a"], SetBudget(action="set_budget", joules_per_day=typed))


def report(ladder: Ladder, used_j: float = 0.0, waiting_j: float = 0.0, seconds: float = HOUR_S, **more: Any) -> None:
    use = BudgetUse(str(budgets.budget_of(ladder.fleet.device("a"))), used_j, seconds, waiting_j)
    telemetry = Telemetry("idle", "", 0.0, 0, 0, 0, 0.0, budget_use=use, **more)
    ladder.fleet.devices["a"].send(TOPICS.device("a", "tele"), telemetry)


def problems(ladder: Ladder) -> list[Problem]:
    with ladder.fleet.context.store.reading() as session:
        return health.current(session, ladder.fleet.shared)


def alarms(ladder: Ladder) -> list[Problem]:
    return [each for each in problems(ladder) if each.needs_attention]


def used_everywhere(ladder: Ladder) -> set[float | None]:
    fleet = ladder.fleet
    with fleet.context.store.reading() as session:
        row = session.get_one(Device, "a")
        views = [
            device_detail(session, fleet.shared, "a"),
            *live_views(session, fleet.context),
            *account_views(session, [row], fleet.clock.wall()),
        ]
        percent = state_of(session, row, fleet.clock.wall())["budget_used"]
    return {percent and percent / 100, *(each.budget_used for each in views)}


@pytest.mark.smoke
def test_the_smallest_budget_covers_waiting_even_if_a_rung_fits_the_answers(ladder: Ladder) -> None:
    (warning,) = set_budget(ladder, 60).warnings
    advised = "smallest budget that works is 1050 J/day (predicted, with a margin)"
    assert warning.endswith(f"The idle agent is predicted to take 800 J/day. The {advised}.")
    assert advice.clauses(ladder.fleet.device("a")) == [f"The {advised}."]
    assert not set_budget(ladder, 1050).warnings
    report(ladder, waiting_j=360)
    (warning,) = set_budget(ladder, 499).warnings
    assert warning.endswith("The idle agent takes 360 J/day. The smallest budget that works is 500 J/day.")
    assert not set_budget(ladder, 500).warnings
    assert set_budget(ladder, "240.1Wh").warnings[0].endswith("241 Wh a day.")


@pytest.mark.scenario
def test_export_warns_of_a_file_over_the_budget_although_the_fleet_raises_no_alarm(ladder: Ladder) -> None:
    announce(ladder, **CAMERA)
    set_budget(ladder, 1700)
    assert ladder.fleet.device("a").choice.feasible
    with ladder.fleet.context.store.reading() as session:
        assert limit_warnings(session)["a"].startswith("its file does not fit")


@pytest.mark.scenario
def test_measured_waiting_lowers_the_rung_and_its_noise_does_not_raise_it_again(ladder: Ladder) -> None:
    report(ladder, waiting_j=100)
    set_budget(ladder, 600)
    assert budgets.spare_j(ladder.fleet.device("a")) == 400
    for waiting_j in (480, 520, 470, 530, 0, 480):
        report(ladder, waiting_j=waiting_j)
        ladder.rest()
    precisions = [offer.precision for offer in ladder.models["a"]]
    assert set(precisions[precisions.index("W4A4") :]) == {"W4A4"}
    assert budgets.spare_j(ladder.fleet.device("a")) == 600 - 520 - 40
    report(ladder, waiting_j=400)
    assert ladder.fleet.device("a").precision == "W8A8"


@pytest.mark.scenario
def test_the_forecast_counts_the_idle_agent_and_so_names_the_rung_that_comes(ladder: Ladder) -> None:
    change = SetBudget(action="set_budget", joules_per_day=860)
    (effect,) = device_changes.preview(ladder.fleet.shared, ["a"], change).effects
    assert (effect.waiting_j_per_day, effect.awaited.precision) == (800, "W4A4")
    set_budget(ladder, 860)
    ladder.rest()
    assert ladder.runs("a") == "W4A4"
    report(ladder, waiting_j=800)
    ladder.rest()
    assert ladder.runs("a") == "W4A4"


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("birth", "rung"),
    [
        ({"inferences_per_day": 10}, "W8A8"),
        ({"inferences_per_day": 10_000}, "W4A4"),
        (CAMERA | {"frame_mj": 2500.0}, "W8A8"),
        (CAMERA | {"frame_mj": 250.0}, "W4A4"),
    ],
)
def test_if_nothing_fits_only_a_real_saving_lowers_the_rung(ladder: Ladder, birth: dict[str, Any], rung: str) -> None:
    announce(ladder, **birth)
    report(ladder, waiting_j=1500)
    assert set_budget(ladder, 1500).warnings
    ladder.rest()
    assert ladder.runs("a") == rung
    assert [each.kind for each in alarms(ladder)] == [Kind.BUDGET]


@pytest.mark.scenario
def test_a_camera_needs_one_look_a_minute_and_pays_for_its_frames(ladder: Ladder) -> None:
    announce(ladder, **CAMERA)
    assert set_budget(ladder, 0).effects[0].needs_j_per_day == pytest.approx((1200 + 144) / 0.8)
    report(ladder, waiting_j=1000)
    ladder.rest()
    answer = set_budget(ladder, 2000)
    assert not answer.warnings
    assert answer.effects[0].pictures_per_day == 9500
    assert not alarms(ladder), "it looks less often, as planned"
    set_budget(ladder, 4000)
    assert ladder.fleet.device("a").precision == "W4A4", "without its frames, W8A8 would fit"


@pytest.mark.scenario
def test_used_is_the_devices_own_figure_while_that_is_recent_and_for_this_budget(ladder: Ladder) -> None:
    set_budget(ladder, 2000)
    report(ladder, 500, 100, DAY_S, account=Spending(60, learning_mj=9e6))
    assert used_everywhere(ladder) == {0.25}
    metrics = Metrics(ladder.fleet.shared, connected=lambda: True, waiting=lambda: 0, lag_s=lambda: 0.0).registry
    assert metrics.get_sample_value("bitfleet_highest_budget_used_ratio") == 0.25
    set_budget(ladder, 200)
    assert used_everywhere(ladder) == {None}
    assert Kind.OVER_BUDGET not in {each.kind for each in alarms(ladder)}
    report(ladder, 100, 100, DAY_S)
    assert used_everywhere(ladder) == {0.5}
    ladder.fleet.clock.pass_(HOUR_S + 1)
    assert used_everywhere(ladder) == {None}


@pytest.mark.scenario
def test_used_is_a_rate_for_pictures_but_not_for_a_burst_of_training(ladder: Ladder) -> None:
    set_budget(ladder, 2400)
    report(ladder, 0, 240, 0.0, account=Spending(HOUR_S, answers_mj=9e6))
    ten_minutes = Spending(600, pictures=100, overhead_mj=1667, answers_mj=31_667)
    account = Spending(HOUR_S, answers_mj=9e6) + ten_minutes
    report(ladder, 33.3, 240, 600.0, account=account)
    assert {round(each, 2) for each in used_everywhere(ladder)} == {2.0}
    report(ladder, 66.7 + 72, 240, 1200.0, account=account + ten_minutes + Spending(training_mj=72_000))
    assert {round(each, 2) for each in used_everywhere(ladder)} == {2.03}


@pytest.mark.scenario
def test_used_holds_steady_while_a_program_saves_its_pictures_every_ten_minutes(ladder: Ladder) -> None:
    seen = []
    for minute in range(1, 40):
        if minute == 14:
            set_budget(ladder, 2400)
        batches = Spending(pictures=100, answers_mj=15_000) * (minute // 10)
        report(ladder, 0, 240, 60.0 * max(0, minute - 14), account=Spending(60 * minute) + batches)
        seen += used_everywhere(ladder)
    assert {each and round(each, 2) for each in seen} == {None, 1.0}


@pytest.mark.scenario
def test_used_forgets_the_rung_that_a_new_budget_has_replaced(ladder: Ladder) -> None:
    report(ladder, waiting_j=100)
    set_budget(ladder, 160)
    account = Spending(60)
    for minute, picture_mj in enumerate([100, 100, 100, 40]):
        if minute == 2:
            ladder.rest()
        account += Spending(864, pictures=10, answers_mj=10 * picture_mj)
        report(ladder, 0, 100, 864.0 * minute, account=account)
    assert (ladder.runs("a"), used_day(ladder.fleet.device("a")).total_j) == ("W4A4", pytest.approx(140))


@pytest.mark.scenario
def test_after_a_day_the_used_parts_follow_the_last_24_hours(ladder: Ladder) -> None:
    set_budget(ladder, 5000)
    account = Spending(60)
    for hour in range(60):
        answers_j = 200 if hour < 30 else 50
        account += Spending(HOUR_S, pictures=100, answers_mj=1000 * answers_j)
        ladder.fleet.clock.pass_(HOUR_S)
        report(ladder, 24 * answers_j + 100, 100, DAY_S, account=account)
    used = used_day(ladder.fleet.device("a"))
    assert (used.pictures_j, used.total_j) == (pytest.approx(1200, rel=0.01), pytest.approx(1300, rel=0.01))


@pytest.mark.scenario
def test_the_whole_account_is_compared_with_the_budget(ladder: Ladder) -> None:
    set_budget(ladder, 2000)
    report(ladder, 2200, 500)
    assert not alarms(ladder)
    report(ladder, 2400, 500, account=Spending(60, learning_mj=2e6, idle_mj=9e6))
    (problem,) = alarms(ladder)
    assert problem.summary.endswith("it has used 2,400 J, mainly for labels and new models")
    assert problem.remedy.endswith("a budget of 3000 J/day works.")


@pytest.mark.scenario
def test_an_idle_agent_above_the_budget_is_one_problem_whether_predicted_or_measured(ladder: Ladder) -> None:
    set_budget(ladder, 200)
    report(ladder)
    (problem,) = alarms(ladder)
    assert "this model needs 900" in problem.summary
    report(ladder, 5, 360)
    assert alarms(ladder)[0].remedy == "Raise the budget.", "a cheaper rung is being prepared"
    ladder.rest()
    (problem,) = alarms(ladder)
    assert "the idle agent alone takes 360 J a day" in problem.summary
    assert problem.remedy.endswith("a budget of 500 J/day works.")


@pytest.mark.scenario
def test_a_budget_of_zero_is_one_problem_and_has_no_share(ladder: Ladder) -> None:
    set_budget(ladder, 0)
    report(ladder, 5)
    (problem,) = alarms(ladder)
    assert "it still waits" in problem.summary
    assert used_everywhere(ladder) == {None}


@pytest.mark.scenario
@pytest.mark.parametrize(("idle_w", "stays_on"), [(10.0, True), (0.1, False)])
def test_idle_power_is_a_problem_unless_the_board_really_sleeps(ladder: Ladder, idle_w: float, stays_on: bool) -> None:
    announce(ladder, budget="88 Wh for 30 days", budget_j_per_day=528.0)
    (problem,) = alarms(ladder)
    assert problem.summary.endswith("idle power alone takes about 240 Wh a day")
    assert "--sleep" in problem.remedy
    announce(ladder, sync_s=HOUR_S)
    assert not alarms(ladder)
    ladder.fleet.clock.pass_(2 * HOUR_S)
    report(ladder, account=Spending(2 * HOUR_S, idle_mj=2e3 * HOUR_S * idle_w))
    assert bool(alarms(ladder)) == stays_on
    assert set_budget(ladder, "88Wh for 30 days").effects[0].is_below_idle == stays_on


@pytest.mark.scenario
def test_an_older_agent_is_a_problem_only_with_a_budget(ladder: Ladder) -> None:
    announce(ladder, codecs=tuple(each for each in ladder.fleet.device("a").info.codecs if each != KEEPS_BUDGET))
    assert not alarms(ladder)
    assert not set_budget(ladder, 200).warnings
    assert [(each.kind, each.devices) for each in alarms(ladder)] == [(Kind.OLD_AGENT, ("a",))]


@pytest.mark.scenario
def test_a_rung_that_is_being_prepared_is_only_a_notice_but_not_all_is_well(ladder: Ladder) -> None:
    set_budget(ladder, 860)
    while ladder.runs("a") != "W4A4":
        assert [(each.kind, each.severity) for each in alarms(ladder)] == [(Kind.AWAITS_RUNG, Severity.INFO)]
        ladder.step()
    assert not alarms(ladder)


@pytest.mark.scenario
def test_a_rung_that_nobody_can_measure_is_an_alarm(ladder: Ladder) -> None:
    set_budget(ladder, 860)
    ladder.fleet.context.waits = (Wait(Why.NO_SCORER, "W4A4"),)
    assert [each.kind for each in alarms(ladder)] == [Kind.BUDGET]


@pytest.mark.scenario
def test_a_training_budget_that_is_used_up_is_no_alarm(ladder: Ladder) -> None:
    device_changes.set_training_budget(ladder.fleet.shared, "a", 1e-6)
    with ladder.fleet.context.store.transaction() as session:
        session.get_one(Device, "a").train_retry_at = ladder.fleet.clock.wall() + 600
    assert not alarms(ladder)


@pytest.mark.scenario
def test_a_device_that_lacks_energy_is_not_out_of_date(ladder: Ladder) -> None:
    def kinds_after(seconds: float) -> set[Kind]:
        ladder.fleet.clock.pass_(seconds)
        return {each.kind for each in problems(ladder) if each.devices == ("a",)} - {Kind.OLD_AGENT}

    announce(ladder, model_digest=bytes(32), lacks_energy=True)
    for seconds in (health.CHECK_EVERY_S, 1, 2 * GRACE_S):
        assert kinds_after(seconds) == {Kind.WAITS_FOR_ENERGY}
    assert not alarms(ladder)
    announce(ladder, lacks_energy=False)
    assert not kinds_after(health.CHECK_EVERY_S), "it gets time to catch up"
    assert kinds_after(2 * GRACE_S) == {Kind.OUT_OF_DATE}


@pytest.mark.scenario
def test_the_fleets_ledger_is_compared_with_its_limit(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, dict(RIGHT), "a", training_share=0.0, fleet_j_per_day=1000.0)
    ladder.rest()
    report(ladder, account=Spending(60, training_mj=9e5, idle_mj=9e6))
    assert not alarms(ladder)
    report(ladder, account=Spending(120, training_mj=2e6, idle_mj=9e6))
    (problem,) = alarms(ladder)
    assert problem.summary.startswith("The fleet exceeds its limit of 1,000 J a day")


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("budget", "used_j", "text"), [(3000, 90, "90 J a day 3%"), ("300Wh", 54e4, "150.00 Wh a day 50%")]
)
def test_the_energy_page_shows_only_what_counts_against_a_budget(
    ladder: Ladder, budget: float | str, used_j: float, text: str
) -> None:
    set_budget(ladder, budget)
    report(ladder, used_j, 50, DAY_S, account=Spending(60, idle_mj=9e6))
    assert text in drawn(ladder.fleet, "/energy").text
