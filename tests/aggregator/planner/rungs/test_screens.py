"""Decisions and warnings about budgets can be read, and every screen gives a device's day the same total."""

import io
import re
from dataclasses import replace
from itertools import product

import pytest
from rich.console import Console
from support.fleets.fleet import TOPICS, Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.web_page import drawn

from bitfleet.aggregator import health
from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.api.queries.devices import device_detail, live_views
from bitfleet.aggregator.api.views.changes import SetBudget, SetRung
from bitfleet.aggregator.api.views.devices import planned_against_limit
from bitfleet.aggregator.commands.devices import explanation
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.planner.budgets import budget_of
from bitfleet.aggregator.planner.rungs.reasons import FLEET_ENERGY, FLEET_UPLINK, NEVER_TRAINED, Code, Reason, describe
from bitfleet.protocol.costs.budget import DAY_S, MAINS_J_PER_DAY
from bitfleet.protocol.costs.limits import DOWNLOADS, ENERGY, LATENCY, MEMORY
from bitfleet.protocol.wire.messages import FrameCost, Telemetry
from bitfleet.protocol.wire.spending import BudgetUse, Spending

RIGHT = {"W8A8": (96,), "W4A4": (92,), "W1A4": (70,)}
NAME = re.compile(r"W\dA\d(@\d+)?")
FIGURE = re.compile(r"\d[\d,.]*(?:–[\d,.]+)?")


def assert_readable(text: str) -> None:
    for sentence in re.split(r"(?<=\.) (?=[A-Z])", text):
        assert len(sentence.split()) <= 30, sentence
        assert len(FIGURE.findall(NAME.sub("", sentence))) <= 3, sentence


@pytest.mark.parametrize("code", Code)
def test_every_decision_is_one_short_sentence(code: Code) -> None:
    alone = [(limit,) for limit in (ENERGY, LATENCY, MEMORY, DOWNLOADS, FLEET_ENERGY, FLEET_UPLINK)]
    usual = Reason(code, "W4A4@128", (), 21_300, 18_500, is_predicted=True, count=1440, detail=str(NEVER_TRAINED))
    for limits in [(), *alone, (ENERGY, LATENCY, MEMORY)]:
        text = describe(replace(usual, limits=limits, detail=usual.detail if code is Code.NOT_OFFERED else "about"))
        assert "{" not in text
        assert ". " not in text
        assert_readable(f"water1 runs W4A4@96: {text}.")


def report(ladder: Ladder, name: str, used_j: float, account: Spending, seconds: float = DAY_S) -> None:
    use = BudgetUse(str(budget_of(ladder.fleet.device(name))), used_j, seconds, 500.0)
    telemetry = Telemetry("idle", "", 0.0, 0, 0, 0, 0.0, budget_use=use, account=account)
    ladder.fleet.devices[name].send(TOPICS.device(name, "tele"), telemetry)


@pytest.mark.scenario
@pytest.mark.parametrize("birth", [{}, {"camera": "http://a.local/"}, {"budget_share": 0.25}, {"sync_s": 3600.0}])
def test_every_warning_about_a_budget_can_be_read(open_fleet: Opener, birth: dict) -> None:
    ladder = Ladder.of(open_fleet, dict(RIGHT), "", training_share=0.0)
    for name, pictures in [("a", 100_000), ("b", 90_000)]:
        ladder.join_on_budget(name, 1e6, waiting_j=500, inferences_per_day=pictures, frame_mj=45.0, **birth)
    ladder.join("older", inferences_per_day=100_000)
    ladder.rest()
    budgets = [10_000, 7500, 3000, 0, 400, "5Wh", "243Wh", "2000Wh for 8 days", MAINS_J_PER_DAY]
    changes = [SetBudget(action="set_budget", joules_per_day=each) for each in budgets]
    changes += [SetRung(action="set_rung", rung="W8A8"), changes[1], SetRung(action="set_rung", rung=None)]
    kinds = set()
    for change, names in product(changes, [["a"], ["a", "b", "older"]]):
        answer = device_changes.apply(ladder.fleet.shared, names, change)
        texts = [*answer.summary, *answer.warnings]
        for used_j in (0, 1e6):
            report(ladder, "a", used_j, Spending(60, pictures=100, answers_mj=1e3 * used_j))
            with ladder.fleet.context.store.reading() as session:
                problems = health.current(session, ladder.fleet.shared)
                device = device_detail(session, ladder.fleet.shared, "a")
            texts += [device.reason, *device.notes, device.day.basis]
            texts += [text for each in problems for text in (each.summary, each.remedy)]
            kinds |= {each.kind for each in problems}
            ladder.rest()
        for text in texts:
            assert_readable(text)
    assert kinds >= {Kind.BUDGET, Kind.OVER_BUDGET, Kind.OLD_AGENT}


def printed(renderable) -> str:
    console = Console(file=io.StringIO(), width=120)
    console.print(renderable)
    return "\n".join(line.rstrip() for line in console.file.getvalue().splitlines())


@pytest.mark.scenario
def test_every_screen_has_the_same_day(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, dict(RIGHT), "", training_share=0.0)
    ladder.join_on_budget("a", 9000, waiting_j=500, inferences_per_day=100_000, frame_costs=(FrameCost(8, 30.0),))
    ladder.rest()
    report(ladder, "a", 0, Spending(60), 0.0)
    hour = Spending(3600, pictures=4000, answers_mj=300_000, learning_mj=40_000)
    report(ladder, "a", 300 + 500 / 24 + 40, Spending(60) + hour, 3600.0)
    with ladder.fleet.context.store.reading() as session:
        device = device_detail(session, ladder.fleet.shared, "a")
        (live,) = live_views(session, ladder.fleet.context)
    assert live.planned_j_per_day == device.planned_j_per_day == device.day.planned_j == 7500
    assert live.used_j_per_day == device.used_j_per_day == device.day.used_j == pytest.approx(7740)
    assert printed(explanation(device)).startswith(
        """\
a runs W4A4@8: the most accurate model within its budget of 9,000 J a day, while W8A8@8 needs 13,500 J.
"""
    )
    rows = [line.split() for line in printed(explanation(device)).splitlines()]
    assert ["reading", "pictures", "3,000", "3,360"] in rows
    assert ["total", "7,500", "7,740", "of", "9,000"] in rows
    assert ["W8A8@8", "96%", "13,500", "over", "the", "budget"] in rows
    assert planned_against_limit(live) == "7,500 of 9,000"
    page = drawn(ladder.fleet, "/devices/a")
    assert {"Planned: 7,500 J a day", "Used: 7,740 J a day"} <= set(page.attributes("aria-label"))
    assert "budget 9,000 J" in page.text
