"""Which devices a round selects: they take turns, and a few extra ones are added."""

from dataclasses import replace

import pytest
from support.fleets.fleet import JOB, Opener

from bitfleet.aggregator.planner import selection
from bitfleet.aggregator.planner.selection import History, choose_by_weight, deadline_s
from bitfleet.aggregator.scheduler import view
from bitfleet.aggregator.storage.tables import Device

NOBODY_KNOWN: dict[str, History] = {}


def rows(*names: str) -> list[Device]:
    return [Device(id=name, public_key=b"", joined_at=0.0) for name in names]


def names_of(chosen: list[Device]) -> str:
    return "".join(device.id for device in chosen)


DRAW = {name: index for index, name in enumerate("badce")}


def test_all_devices_are_selected_if_no_number_is_set() -> None:
    assert names_of(choose_by_weight(rows(*"abcde"), 0, NOBODY_KNOWN, DRAW, 99)) == "abcde"
    assert names_of(choose_by_weight(rows(*"abcde"), 0, NOBODY_KNOWN, DRAW, 2)) == "ab", "the first two that are drawn"


def test_devices_that_took_part_least_are_next() -> None:
    known = {"a": History(2, 2), "b": History(1, 1), "c": History(2, 2)}
    assert names_of(choose_by_weight(rows(*"abc"), 1, known, DRAW, 99)) == "b"
    assert names_of(choose_by_weight(rows(*"abcd"), 2, known, DRAW, 99)) == "bd"


def test_extra_devices_make_up_for_dropouts_up_to_twice_the_number() -> None:
    half = dict.fromkeys("abcde", History(0, 1))
    assert History(1, 2).reliability == pytest.approx(0.6)
    assert len(choose_by_weight(rows(*"abcde"), 1, {name: History(1, 2) for name in "abcde"}, DRAW, 99)) == 2
    assert len(choose_by_weight(rows(*"abcde"), 2, half, DRAW, 99)) == 4
    assert len(choose_by_weight(rows(*"abcde"), 2, NOBODY_KNOWN, DRAW, 99)) == 2


def test_the_deadline_follows_from_earlier_response_times() -> None:
    known = {
        name: History(3, 3, (part_s, part_s, 900.0)) for name, part_s in zip("abcde", (10, 20, 30, 40, 50), strict=True)
    }
    assert deadline_s(rows(*"abcde"), known, 2.0, 3600.0) == 80.0
    assert deadline_s(rows(*"abcde"), known, 2.0, 60.0) == 60.0, "never later than the job's"
    assert deadline_s(rows(*"abcde"), known, 0.0, 3600.0) == 3600.0
    assert deadline_s(rows(*"axyz"), known, 2.0, 3600.0) == 3600.0, "most are not known"
    assert deadline_s(rows("a"), known, 0.1, 3600.0) == selection.SHORTEST_S


@pytest.mark.scenario
def test_a_round_ends_when_it_has_enough_updates(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=3, per_round=1))
    fleet.connected("a", "b", "c")
    for _ in range(3):
        fleet.complete()
    assert fleet.accepted() == ["a", "b", "c"], "each had a turn"
    assert fleet.version() == 3


def test_a_device_that_drops_out_gets_a_lower_weight(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=2, per_round=1, quorum=0.5, deadline_s=10.0))
    fleet.connected("a", "b")
    fleet.run()
    silent = next(iter(fleet.tasks()))
    fleet.clock.pass_(11.0)
    fleet.run()
    with fleet.context.store.reading() as session:
        assert fleet.tasks()[silent] in {"offered", "missed"}
        assert view.read_histories(session, 3).get(silent, selection.NEW).answered == 0
