"""A pretrained fleet deletes its old rounds, and keeps its totals and everything that its decisions read."""

import pytest
from sqlalchemy import event, func, select
from support.fleets.fleet import Fleet, Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.queries.energy import energy_totals
from bitfleet.aggregator.api.queries.rounds import update_bytes, update_counts
from bitfleet.aggregator.health.maintenance import pruning, retention
from bitfleet.aggregator.health.reading import last_updates
from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.storage.blobs import Keep
from bitfleet.aggregator.storage.tables import Base, Model, Round, Task, TaskState
from bitfleet.protocol.wire.messages import Offer

KEPT_ROUNDS = 2
HISTORY = {"history", "history_days"}
"""The coordinator thins these."""


@pytest.fixture(autouse=True)
def few_rounds_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pruning, "KEPT_ROUNDS", KEPT_ROUNDS)


def rested(open_fleet: Opener, right: dict[str, tuple[int, int]], keep: int) -> Ladder:
    ladder = Ladder.of(open_fleet, right, "ab")
    ladder.fleet.shared.keep = Keep(rounds=keep)
    ladder.rest()
    return ladder


def live(ladder: Ladder, months: range) -> None:
    """Device `a` replaces one picture a month."""
    for month in months:
        ladder.fleet.clock.pass_(pruning.KEPT_S + 1)
        for name in ladder.fleet.devices.keys() - ladder.silent:
            ladder.wake(name)
        ladder.label("a", ant=range(month, month + 50))
        ladder.rest()


def row_counts(fleet: Fleet) -> dict[str, int]:
    """Leave out the tables that have a bound of their own."""
    tables = (table for table in Base.metadata.sorted_tables if table.name not in {*HISTORY, "installations"})
    with fleet.shared.store.reading() as session:
        return {table.name: session.execute(select(func.count()).select_from(table)).scalar_one() for table in tables}


def idle_queries(fleet: Fleet) -> int:
    statements = []

    def note(*arguments: object) -> None:
        statements.append(arguments)

    event.listen(fleet.shared.store.engine, "before_cursor_execute", note)
    assert not fleet.advance()
    event.remove(fleet.shared.store.engine, "before_cursor_execute", note)
    return len(statements)


def totals(fleet: Fleet) -> dict[object, float]:
    with fleet.context.store.reading() as session:
        energy = {(each.purpose, each.source): each.energy_mj for each in energy_totals(session)}
        sizes = {(name, at): update_bytes(session, name)[at] for name in (None, "a", "b") for at in (0, 1)}
        return {**energy, **sizes, **update_counts(session), **last_updates(session, ["a", "b"])}


@pytest.mark.smoke
def test_the_database_stops_growing_and_still_knows_who_trained(open_fleet: Opener) -> None:
    ladder = rested(open_fleet, {"W8A8": (90, 94)}, keep=1)
    live(ladder, range(1, 4))
    rows = row_counts(ladder.fleet)
    queries = idle_queries(ladder.fleet)
    version = ladder.released().version
    live(ladder, range(4, 6))
    assert ladder.released().version >= version + 2 * KEPT_ROUNDS
    assert row_counts(ladder.fleet) == rows
    assert idle_queries(ladder.fleet) == queries
    assert fleet_commands.forget(ladder.fleet.shared, "b").rungs == ("W8A8",)


@pytest.mark.scenario
def test_a_training_that_did_not_help_displaces_no_model_and_is_not_repeated(open_fleet: Opener) -> None:
    ladder = rested(open_fleet, {"W8A8": (90, 80)}, keep=3)
    fleet = ladder.fleet
    numbers = [row.number for row in fleet.rows(Round)]
    assert numbers == list(range(1, len(numbers) + 1)), "recent rounds stay"
    live(ladder, range(1, 3))
    assert all(row.digest in fleet.shared.blobs for row in fleet.rows(Model) if row.released)
    assert not {row.number for row in fleet.rows(Round)}.issuperset(numbers)
    assert len(ladder.trainings("a")) == ROUNDS
    assert ladder.waits(Why.UP_TO_DATE)


@pytest.mark.scenario
def test_totals_stay_the_same_and_unanswered_tasks_end(open_fleet: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    ladder = rested(open_fleet, {"W8A8": (100, 100)}, keep=0)
    fleet = ladder.fleet
    ladder.silent.add("b")
    ladder.label("a", ant=range(1, 51))
    ladder.rest()
    (offer,) = fleet.devices["b"].take(Offer)
    ladder.sleep("b")
    live(ladder, range(2, 4))
    assert {task.id: task.state for task in fleet.rows(Task)}[offer.task] is TaskState.MISSED
    before = totals(fleet)
    fleet.shared.keep = Keep(rounds=1)
    monkeypatch.setattr(pruning, "AT_ONCE", 2)
    for _ in range(2):  # the second time adds to the totals of the first
        rounds = len(fleet.rows(Round))
        fleet.context.tidied_after = -1
        retention.tidy(fleet.context)
        assert len(fleet.rows(Round)) < rounds
        assert totals(fleet) == pytest.approx(before, rel=1e-12)
