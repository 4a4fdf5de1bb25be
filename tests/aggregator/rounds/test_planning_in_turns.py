"""A large round is planned in several turns. Here, three devices are many."""

from threading import Event
from unittest.mock import Mock

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.solved_fleet import SOLVED, joined, ready

from bitfleet.aggregator import devices, draft, rounds
from bitfleet.aggregator.health.maintenance import retention
from bitfleet.aggregator.models import base_models
from bitfleet.aggregator.rounds import eligibility
from bitfleet.aggregator.scheduler import balance, quarantine, snapshot
from bitfleet.aggregator.scheduler.ladder import wanted_sums
from bitfleet.aggregator.scheduler.ladder.requests import cancel_rung_request, request_rung
from bitfleet.aggregator.scheduler.trainers import has_enough_among_few
from bitfleet.aggregator.server import job_loop
from bitfleet.aggregator.server.job_loop import Step
from bitfleet.aggregator.storage.tables import BaseStep, Device, Round, RoundCode, Task
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.wire.messages import Status

pytestmark = pytest.mark.scenario

NAMES = list("abcd")


@pytest.fixture
def ladder(open_fleet: Opener, monkeypatch: pytest.MonkeyPatch) -> Ladder:
    """Its first turn of planning a training is over."""
    monkeypatch.setattr(devices, "PORTION", 2)
    monkeypatch.setattr(draft, "LONG_S", 0.0)
    made = Ladder.of(open_fleet, {"W8A8": (100,)}, "", precisions=(parse_rung("W8A8"),), downlink="delta:eden:4")
    for name in NAMES:
        made.join_on_budget(name, 1e6, energy_mj={"W8A8": 100.0})
    made.rest()
    request_rung(made.fleet.context, "W8A8", train=True)
    while made.fleet.context.draft is None:
        assert rounds.advance(made.fleet.context)
    assert not trainers(made)
    return made


def trainers(ladder: Ladder) -> list[str]:
    tuning = [row.number for row in ladder.fleet.rows(Round) if row.kind == RoundCode.TUNE]
    return sorted(task.device for task in ladder.fleet.rows(Task) if task.round in tuning)


def test_each_account_is_read_once_in_all_turns(ladder: Ladder, monkeypatch: pytest.MonkeyPatch) -> None:
    read = []
    original = balance.with_leftovers

    def counted(session, rows, now):
        read.extend(row.id for row in rows)
        return original(session, rows, now)

    monkeypatch.setattr(balance, "with_leftovers", counted)
    ladder.fleet.context.draft.answers.clear()
    while not trainers(ladder):
        assert rounds.advance(ladder.fleet.context)
    assert trainers(ladder) == sorted(read) == NAMES


def go_offline(ladder: Ladder, name: str) -> None:
    ladder.fleet.devices[name].say_state(Status.OFFLINE)


def shut_out(ladder: Ladder, name: str) -> None:
    context = ladder.fleet.context
    with context.store.transaction() as session:
        quarantine.shut_out(session, context, session.get_one(Device, name), "an operator has decided so")


@pytest.mark.parametrize("leave", [go_offline, shut_out])
@pytest.mark.parametrize("turns", range(5))
def test_a_device_that_leaves_between_two_turns_is_not_asked(ladder: Ladder, turns: int, leave) -> None:
    for _ in range(turns):
        rounds.advance(ladder.fleet.context)
    assert not trainers(ladder)
    leave(ladder, "b")
    ladder.until_training()
    assert trainers(ladder) == ["a", "c", "d"]


def test_no_round_opens_if_all_trainers_leave_between_two_turns(ladder: Ladder) -> None:
    before = len(ladder.fleet.rows(Round))
    for name in NAMES:
        ladder.sleep(name)
    ladder.fleet.run()
    assert len(ladder.fleet.rows(Round)) == before


def test_a_clean_up_between_two_turns_does_not_cost_the_round_its_start(ladder: Ladder) -> None:
    fleet = ladder.fleet
    while not trainers(ladder):
        retention.remove_old(fleet.shared)
        assert rounds.advance(fleet.context)
    assert fleet.rows(Round)[-1].terms["start"] in fleet.shared.blobs
    assert all(
        task.base in fleet.shared.blobs for task in fleet.rows(Task) if task.round == fleet.rows(Round)[-1].number
    )


def test_the_base_model_is_encoded_once_and_stored_only_with_its_round(
    ladder: Ladder, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet = ladder.fleet
    encode = Mock(wraps=base_models.next_step)
    monkeypatch.setattr(base_models, "next_step", encode)
    while not encode.called:
        assert rounds.advance(fleet.context)
    assert not fleet.rows(BaseStep)
    assert not trainers(ladder)
    assert rounds.advance(fleet.context)
    assert (encode.call_count, len(fleet.rows(BaseStep)), trainers(ladder)) == (1, 1, NAMES)


def test_an_old_decision_is_made_again(ladder: Ladder) -> None:
    cancel_rung_request(ladder.fleet.context, "W8A8")
    ladder.fleet.clock.pass_(draft.VALID_S)
    ladder.rest()
    assert not trainers(ladder)


def test_the_round_opens_even_if_its_answers_keep_expiring(ladder: Ladder) -> None:
    for _ in range(draft.MOST_TURNS):
        ladder.fleet.clock.pass_(draft.VALID_S)
        rounds.advance(ladder.fleet.context)
    assert not trainers(ladder), "the rest is not done in one long turn"
    for _ in range(50):
        if not trainers(ladder):
            ladder.fleet.clock.pass_(draft.VALID_S)
            rounds.advance(ladder.fleet.context)
    assert trainers(ladder) == NAMES


@pytest.mark.parametrize(("limit_j", "is_known"), [(1e9, True), (500.0, False)])
def test_a_few_devices_show_that_an_ample_limit_allows_a_round(
    open_fleet: Opener, monkeypatch: pytest.MonkeyPatch, limit_j: float, is_known: bool
) -> None:
    monkeypatch.setattr("bitfleet.aggregator.scheduler.trainers._FEW", 2)
    ladder = Ladder.of(open_fleet, {"W8A8": (100,)}, "abcd", precisions=(parse_rung("W8A8"),), fleet_j_per_day=limit_j)
    ladder.rest()
    context = ladder.fleet.context
    with context.store.reading() as session:
        assert has_enough_among_few(eligibility.fleet_view(session, context, 99), "W8A8") is is_known


def test_a_turn_reads_one_rung_and_no_rung_is_read_twice(ladder: Ladder, monkeypatch: pytest.MonkeyPatch) -> None:
    request_rung(ladder.fleet.context, "W4A4")
    read = Mock(wraps=snapshot._rung)
    monkeypatch.setattr(snapshot, "_rung", read)
    for _ in range(10):
        before = read.call_count
        rounds.advance(ladder.fleet.context)
        assert read.call_count - before <= 1
        if ladder.fleet.context.draft is None:
            break
    assert [call.args[1] for call in read.call_args_list] == ["W4A4", "W8A8"]


def test_a_plan_that_was_interrupted_for_long_asks_again() -> None:
    plan = draft.Draft(1, may_take_turns=True, turns=draft.MOST_TURNS)
    answers = []
    for now_s in (0.0, 2 * draft.VALID_S, draft.LONGEST_S):
        with draft.working_on(plan, now_s):
            answers.append(draft.once("time", Mock(return_value=now_s)))
    assert answers == [0.0, 0.0, draft.LONGEST_S]


def test_all_turns_of_a_plan_that_finds_nothing_count_as_looking(fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.context.draft = draft.Draft(1, may_take_turns=True)
    steps = [Step(has_moved=True, rounds_s=0.25), Step(has_moved=True, rounds_s=0.5), Step(False, rounds_s=0.125)]
    monkeypatch.setattr(job_loop, "step", Mock(side_effect=steps))
    monkeypatch.setattr(job_loop._Backoff, "rest", rest := Mock())
    job_loop.JobLoop(fleet.shared, Mock(), Mock(stopping=Event())).advance_due_jobs()
    rest.assert_called_once_with(0.875)


def test_a_large_round_of_sums_looks_for_its_senders_once_and_drops_those_that_leave(
    open_fleet: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(devices, "PORTION", 2)
    monkeypatch.setattr(draft, "LONG_S", 0.0)
    fleet = ready(open_fleet(SOLVED))
    for name in NAMES:
        joined(fleet, name, ant=range(20), bee=range(20))
    search = Mock(wraps=wanted_sums.without_current_sums)
    monkeypatch.setattr(wanted_sums, "without_current_sums", search)
    while not (fleet.context.draft and "the devices" in fleet.context.draft.passed):
        assert rounds.advance(fleet.context)
    search.reset_mock()
    fleet.devices["b"].say_state(Status.OFFLINE)
    while not fleet.rows(Task):
        assert rounds.advance(fleet.context)
    assert sorted(task.device for task in fleet.rows(Task)) == ["a", "c", "d"]
    search.assert_not_called()
