"""A device is left out only if its labels harm the others. Every set of sums is checked, and only once."""

import threading
from dataclasses import replace

import pytest
from support.fleets.fleet import Fleet
from support.fleets.solved_fleet import SOLVED, has, joined, ready, round_of

from bitfleet.aggregator.rounds.kinds import solve
from bitfleet.aggregator.storage.tables import DeviceSums
from bitfleet.protocol.classifier.conflicts import Sides

pytestmark = pytest.mark.quick
SHUFFLED = {"ant": "bee", "bee": "cat", "cat": "ant"}


@pytest.fixture
def fleet(open_fleet) -> Fleet:
    return ready(open_fleet(replace(SOLVED, training_share=0.0)))


@pytest.fixture
def checked(monkeypatch) -> list[str]:
    """The devices whose labels were checked."""
    names, decide = [], Sides.decide

    def noted(sides, suspects):
        names.extend(part.device for part in suspects)
        return decide(sides, suspects)

    monkeypatch.setattr(Sides, "decide", noted)
    return names


def pictures(at: int) -> dict[str, range]:
    return dict.fromkeys(("ant", "bee", "cat"), range(20 * at, 20 * at + 20))


def left_out(fleet: Fleet) -> list[str]:
    return [row.device for row in fleet.rows(DeviceSums) if row.doubt]


@pytest.mark.smoke
def test_a_catch_all_class_may_differ_between_devices(fleet):
    for at, kind in enumerate(("cat", "dog", "elk")):
        joined(fleet, kind, {kind: "other"}, ant=range(20 * at, 20 * at + 20), **{kind: range(40)})
    round_of(fleet)
    assert (fleet.version(), left_out(fleet)) == (1, [])


@pytest.mark.scenario
def test_sums_that_arrive_between_two_rounds_are_checked(fleet):
    punctual = [joined(fleet, f"d{at}", **pictures(at)) for at in range(8)]
    slow = joined(fleet, "slow", SHUFFLED, **pictures(8))
    fleet.run()
    for device in punctual:
        device.deliver_update()
    fleet.clock.pass_(solve.WAIT_S + 1)
    fleet.run()
    slow.deliver_update()
    round_of(fleet)
    assert left_out(fleet) == ["slow"]


@pytest.mark.scenario
def test_a_verdict_holds_across_a_restart_until_the_sums_change(fleet, checked):
    first, *_ = (joined(fleet, f"d{at}", **pictures(at)) for at in range(9))
    wrong = joined(fleet, "wrong", SHUFFLED, **pictures(9))
    round_of(fleet)
    fleet.restart()
    checked.clear()
    has(first, **pictures(10))
    round_of(fleet)
    assert (fleet.version(), checked, left_out(fleet)) == (2, ["d0"], ["wrong"])
    has(wrong, **pictures(9))
    round_of(fleet)
    assert left_out(fleet) == []


def test_messages_are_handled_during_the_check(fleet, monkeypatch):
    may_end, has_ended, check = threading.Event(), threading.Event(), Sides.decide
    monkeypatch.setattr(Sides, "decide", lambda *arguments: may_end.wait(60) and check(*arguments))
    fleet.shared.has_background, fleet.shared.wake = True, has_ended.set
    joined(fleet, "a", **pictures(0))
    round_of(fleet)
    joined(fleet, "b", **pictures(1))
    fleet.run()
    assert (fleet.state(), fleet.device("b").status) == ("merging", "online")
    may_end.set()
    while not fleet.version():
        assert has_ended.wait(60)
        has_ended.clear()
        fleet.run()
    assert fleet.version() == 1
