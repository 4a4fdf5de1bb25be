"""Advice to move to another network, for scripted devices and networks of their real sizes."""

from dataclasses import replace

import pytest
from support.fleets.api_contexts import ADMIN, api_context_of, client_of
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator import config, devices, health
from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.api.queries.devices import device_detail
from bitfleet.aggregator.api.views.changes import SetBudget
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.problems import Kind
from bitfleet.protocol.model.rungs import LISTED_FAMILIES


@pytest.fixture
def ladder(open_fleet) -> Ladder:
    """Only the job's settings have the real network, so that nothing is downloaded or quantized."""
    ladder = Ladder.of(open_fleet, {}, "")
    ladder.fleet.context.job = replace(config.usual_job({}), precisions=(TOP,))
    return ladder


def advice(ladder: Ladder, name: str = "a") -> str:
    with ladder.fleet.context.store.reading() as session:
        return device_detail(session, ladder.fleet.shared, name).network_advice


def test_a_budget_that_only_the_other_network_fits(ladder: Ladder) -> None:
    device = ladder.join("a")

    def warnings(joules: float) -> list[str]:
        change = SetBudget(action="set_budget", joules_per_day=joules)
        return device_changes.apply(ladder.fleet.shared, ["a"], change).warnings

    for joules in (200.0, 0.01):
        assert "MobileNetV2" not in " ".join(warnings(joules)) + advice(ladder)
    assert warnings(50.0)[-1] == advice(ladder)
    assert "MobileNetV2 is predicted to fit a, at W8A8@" in advice(ladder)
    assert "update the agents, then restart the aggregator as 'bitfleet serve --network mobilenetv2'" in advice(ladder)
    device.say_birth(codecs=(*device.birth["codecs"], *LISTED_FAMILIES))
    assert "To move the job, restart" in advice(ladder)


def test_a_change_in_turns_gets_the_same_advice(ladder: Ladder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(devices, "PER_TURN", 1)
    ladder.join("a")
    ladder.join("b", inferences_per_day=1)
    body = {"devices": ["a", "b"], "change": {"action": "set_budget", "joules_per_day": 50.0}}
    with client_of(api_context_of(ladder.fleet)) as http:
        warnings = http.post("/api/v1/bulk/change", json=body, headers=ADMIN).json()["warnings"]
    assert "MobileNetV2 is predicted to fit a," in warnings[-1]


def test_a_time_limit_counts_but_not_a_budget_that_waiting_exceeds(ladder: Ladder) -> None:
    ladder.join("a", max_latency_ms=50.0)
    ladder.join_on_budget("b", 20.0, waiting_j=800)
    assert "MobileNetV2 is predicted to fit a" in advice(ladder)
    assert advice(ladder, "b") == ""


def test_boards_that_are_too_small_to_fine_tune(ladder: Ladder) -> None:
    ladder.join("a", memory_bytes=350 << 20)
    assert "MobileNetV2 needs less, and a could fine-tune it" in advice(ladder)
    ladder.join("b", memory_bytes=4 << 30)
    assert advice(ladder) == ""


def test_a_fixed_rung_gets_the_advice_of_the_problem_and_no_other_network(ladder: Ladder) -> None:
    ladder.join("a")
    device_changes.set_budget(ladder.fleet.shared, "a", 50.0)
    assert "MobileNetV2" in advice(ladder)
    device_changes.set_rung(ladder.fleet.shared, "a", "W8A8")
    with ladder.fleet.context.store.reading() as session:
        device = device_detail(session, ladder.fleet.shared, "a")
        (problem,) = [each for each in health.current(session, ladder.fleet.shared) if each.kind is Kind.BUDGET]
    assert device.network_advice == ""
    assert device.notes[-1] == problem.remedy
    assert problem.remedy.endswith("device rung a auto")
