"""One device's message takes the same queries, and reads the same rows, in a fleet of any size."""

import secrets
from collections import Counter
from collections.abc import Callable
from unittest.mock import Mock

import pytest
from sqlalchemy import Engine, event, insert, select
from support.fleets.fleet import TOPICS, Opener
from support.fleets.ladder_fleet import ENERGY_MJ, Ladder

from bitfleet.aggregator.scheduler import balance
from bitfleet.aggregator.storage import stored_devices
from bitfleet.aggregator.storage.tables import Base, Device, DeviceSums
from bitfleet.protocol.classifier.held_out import Score, encode_score
from bitfleet.protocol.wire.messages import Cost, EnergySource, Status, Telemetry
from bitfleet.protocol.wire.spending import BudgetUse, Spending
from bitfleet.protocol.wire.testing import Answers

pytestmark = pytest.mark.scenario

SIZES = (20, 320)
AMPLE_LIMIT = {"training_share": 0.0, "fleet_j_per_day": 5000.0}
STEPS_IN_AN_INDEX = 30
"""SQLite's steps for each entry of a covering index. Only a limit for the whole fleet may add up such entries."""


def grow(ladder: Ladder, first: int, last: int) -> None:
    """Add copies of device `b`, each with its sums and a training budget."""
    with ladder.fleet.context.store.transaction() as session:
        row = dict(session.execute(select(Device.__table__).where(Device.id == "b")).mappings().one())
        copies = [row | {"id": f"z{number}", "public_key": secrets.token_bytes()} for number in range(first, last)]
        session.execute(insert(Device.__table__), copies)
        for sums in session.execute(select(DeviceSums.__table__).where(DeviceSums.device == "b")).mappings().all():
            session.execute(insert(DeviceSums.__table__), [dict(sums) | {"device": each["id"]} for each in copies])
        for each in copies:
            balance.set_training_limit(session, each["id"], 500.0)


def work_of(send: Callable[[], object]) -> Counter[str]:
    """Count queries, the objects that they load, and the steps of SQLite's virtual machine."""
    work = Counter()
    connections = set()

    def on_query(connection, *_) -> None:
        work["queries"] += 1
        connections.add(connection.connection.driver_connection)
        connection.connection.driver_connection.set_progress_handler(lambda: work.update(["steps"]), 1)

    def on_load(*_) -> None:
        work["objects"] += 1

    event.listen(Engine, "before_cursor_execute", on_query)
    event.listen(Base, "load", on_load, propagate=True)
    try:
        send()
    finally:
        event.remove(Engine, "before_cursor_execute", on_query)
        event.remove(Base, "load", on_load)
        for each in connections:
            each.set_progress_handler(None, 1)
    return work


def messages(ladder: Ladder, turn: int) -> dict[str, Callable[[], object]]:
    device = ladder.fleet.devices["a"]
    costs = tuple(Cost(rung, mj, mj * (1 + turn / 20), EnergySource.MEASURED) for rung, mj in ENERGY_MJ.items())
    use = BudgetUse("1000 J a day", 5.0, 60.0 * turn, 100.0 * turn)
    telemetry = Telemetry("idle", "", 0.0, 0, 0, 0, 0.0, budget_use=use, account=Spending(60.0 * turn, pictures=turn))
    rated = bytes.fromhex(ladder.released().held_out)

    def send_score() -> None:
        score = Score(100, 90 + turn, 25, 45.0)
        device.say_birth(rated=rated, score=encode_score(score), answers=(Answers(0, 0, 100),))
        assert ladder.released().scores["a"]["right"] == score.right

    return {
        "a score": send_score,
        "the same birth": device.say_birth,
        "a new price": lambda: device.say_birth(costs=costs),
        "telemetry": lambda: device.send(TOPICS.device("a", "tele"), telemetry),
        "leaving": lambda: device.say_state(Status.OFFLINE),
        "returning": device.connect,
    }


@pytest.mark.parametrize("job", [{}, {"fleet_j_per_day": 5e6}, {"fleet_uplink_bytes": 8_000_000}])
def test_a_message_costs_the_same_in_a_larger_fleet(open_fleet: Opener, job: dict) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (96,), "W4A4": (92,), "W1A4": (80,)}, "", training_share=0.0, **job)
    ladder.join_on_budget("a", 1000)
    ladder.join_on_budget("b", 60)
    ladder.rest()
    for send in messages(ladder, 1).values():
        send()
    found = []
    for turn, (first, last) in enumerate([(0, SIZES[0]), SIZES], 2):
        grow(ladder, first, last)
        found.append({kind: work_of(send) for kind, send in messages(ladder, turn).items()})
    added_steps = STEPS_IN_AN_INDEX * (SIZES[1] - SIZES[0]) if "fleet_j_per_day" in job else 0
    for kind, small in found[0].items():
        large = found[1][kind]
        assert (kind, large["queries"], large["objects"]) == (kind, small["queries"], small["objects"])
        assert large["steps"] <= 1.1 * small["steps"] + added_steps, kind


def test_a_batch_adds_up_the_fleets_plans_once_and_keeps_them_current(open_fleet: Opener, monkeypatch) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (96,), "W4A4": (92,), "W1A4": (80,)}, "abc", **AMPLE_LIMIT)
    ladder.rest()
    before_j = [row.planned_work_j for row in ladder.fleet.rows(Device)]
    plans = Mock(wraps=stored_devices.plans_by_rung)
    monkeypatch.setattr(stored_devices, "plans_by_rung", plans)
    with ladder.fleet.shared.store.together():
        for device in ladder.fleet.devices.values():
            device.say_birth(inferences_per_day=3000)
    assert plans.call_count == 1
    rows = ladder.fleet.rows(Device)
    for at, row in enumerate(rows):
        others_j = sum(each.planned_work_j for each in rows[:at]) + sum(before_j[at + 1 :])
        assert row.planned_work_j == pytest.approx(3 * before_j[at])
        assert row.choice.fleet["j_per_day"] == pytest.approx(AMPLE_LIMIT["fleet_j_per_day"] - others_j)
