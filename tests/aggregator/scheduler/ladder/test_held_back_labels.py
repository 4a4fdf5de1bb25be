"""One device's mistake does not reach the others' model. `status` names it, and the owner has the last word."""

from dataclasses import replace

import numpy as np
import pytest
from sqlalchemy import update
from support.fleets.api_contexts import NO_TOKEN, api_context_of, client_of, run_command
from support.fleets.fleet import Fleet
from support.fleets.solved_fleet import SOLVED, has, joined, layer, ready, right, round_of

from bitfleet.aggregator import health
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.control.fleet_commands import accept_labels
from bitfleet.aggregator.context import HoldOut
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.health.maintenance import repair
from bitfleet.aggregator.models import scores, test_pictures
from bitfleet.aggregator.scheduler.ladder import label_check
from bitfleet.aggregator.storage.tables import Audit, DeviceSums, Model
from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums
from bitfleet.protocol.wire.messages import ModelOffer

pytestmark = pytest.mark.scenario
SWAPPED = {"ant": "bee", "bee": "ant"}
PROBE = {"ant": range(900, 940), "bee": range(900, 940)}


@pytest.fixture
def fleet(open_fleet) -> Fleet:
    return ready(open_fleet(replace(SOLVED, training_share=0.0)))


def pictures(at: int, count: int = 20) -> dict[str, range]:
    return dict.fromkeys(("ant", "bee", "cat", "dog"), range(100 * at, 100 * at + count))


def held_back(fleet: Fleet) -> list[str]:
    return sorted(row.device for row in fleet.rows(DeviceSums) if row.doubt)


def problems(fleet: Fleet) -> list[health.Problem]:
    with fleet.shared.store.reading() as session:
        return [each for each in health.current(session, fleet.shared) if each.kind is Kind.LABELS]


def summaries(fleet: Fleet) -> list[str]:
    return [each.summary for each in problems(fleet)]


@pytest.fixture
def pair(fleet) -> Fleet:
    """A second device has joined with three times the pictures, and two swapped folders."""
    joined(fleet, "a", **pictures(0))
    round_of(fleet)
    joined(fleet, "b", SWAPPED, **pictures(1, 60))
    round_of(fleet)
    return fleet


@pytest.mark.smoke
def test_two_swapped_folders_of_the_largest_device_are_held_back_until_they_are_corrected(fleet):
    joined(fleet, "a", **pictures(0))
    joined(fleet, "b", **pictures(1))
    large = joined(fleet, "c", SWAPPED, **pictures(2, 60))
    round_of(fleet)
    (problem,) = problems(fleet)
    assert problem.summary == "The labels of c are held back: its folders 'ant' and 'bee' seem to be swapped"
    assert (problem.devices, problem.command) == (("c",), "bitfleet model accept --device c")
    assert right(fleet, **PROBE) > 0.95
    has(large, **pictures(2, 60))
    round_of(fleet)
    assert (held_back(fleet), summaries(fleet)) == ([], [])


def test_the_newer_of_two_devices_waits_whoever_adds_pictures_and_across_a_restart(pair):
    pair.restart()
    for changed in ("a", "b", "ab"):
        for name in changed:
            called, count = (SWAPPED, 60) if name == "b" else (None, 20)
            has(pair.devices[name], called, **pictures(pair.version() + (name == "b"), count))
        round_of(pair)
        assert summaries(pair) == ["b and a disagree about 'ant' and 'bee': the labels of b are held back"]
        assert right(pair, **PROBE) > 0.95
    assert pair.version() == 5


def test_two_devices_that_begin_together_are_only_told_that_they_disagree(fleet):
    first = joined(fleet, "a", **pictures(0))
    joined(fleet, "b", SWAPPED, **pictures(1))
    round_of(fleet)
    has(first, **pictures(0, 21))
    round_of(fleet)
    assert summaries(fleet) == ["a and b disagree about 'ant' and 'bee': both are learned from"]
    assert (held_back(fleet), problems(fleet)[0].devices) == ([], ("a", "b"))
    accept_labels(fleet.context, "a")
    round_of(fleet)
    assert (held_back(fleet), summaries(fleet)) == ([], [])


def test_the_owner_accepts_a_device_that_is_right(pair):
    with client_of(api_context_of(pair)) as http:
        assert "bitfleet model accept --device b" in run_command(http, "status")
        assert http.post("/api/v1/labels/b/accept", headers=NO_TOKEN).status_code == 401
        assert "learns from the labels of b" in run_command(http, "accept", "--device", "b")
    assert (pair.rows(Audit)[-1].action, pair.rows(Audit)[-1].object) == ("accept_labels", "b")
    pair.restart()
    round_of(pair)
    assert right(pair, **PROBE) < 0.05
    has(pair.devices["b"], SWAPPED, **pictures(1, 61))
    round_of(pair)
    assert (held_back(pair), summaries(pair)) == ([], [])
    with pytest.raises(CommandRefused, match="does not object to the labels of 'b'"):
        accept_labels(pair.context, "b")


def test_an_acceptance_during_the_solve_is_not_overwritten(pair):
    has(pair.devices["b"], SWAPPED, **pictures(1, 61))
    note_verdicts = label_check.note_verdicts
    with pytest.MonkeyPatch.context() as patch:

        def accept_first(session, *rest):
            patch.undo()
            label_check.accept(session, "b")
            note_verdicts(session, *rest)

        patch.setattr(label_check, "note_verdicts", accept_first)
        round_of(pair)
    round_of(pair)
    assert held_back(pair) == []


def test_an_acceptance_does_not_excuse_a_later_mistake(pair):
    accept_labels(pair.context, "b")
    round_of(pair)
    for called in (None, SWAPPED):
        has(pair.devices["b"], called, **pictures(1, 60))
        round_of(pair)
    assert held_back(pair) == ["b"]


def test_a_correction_wins_once_most_devices_have_it(fleet):
    devices = [joined(fleet, name, SWAPPED, **pictures(at)) for at, name in enumerate("abc")]
    round_of(fleet)
    for at, expected in enumerate((["a"], ["c"], [])):
        has(devices[at], **pictures(at))
        round_of(fleet)
        assert held_back(fleet) == expected
        assert (right(fleet, **PROBE) > 0.95) == (at > 0)


def test_the_same_mistake_on_half_of_the_devices_does_not_win(fleet):
    for at, called in enumerate((None, None, SWAPPED, SWAPPED)):
        joined(fleet, f"d{at}", called, **pictures(at))
        round_of(fleet)
    assert held_back(fleet) == ["d2", "d3"]


def test_a_device_that_remains_alone_is_followed(pair):
    fleet_commands.forget(pair.shared, "a")
    del pair.devices["a"]
    round_of(pair)
    assert (held_back(pair), summaries(pair)) == ([], [])
    assert right(pair, **PROBE) < 0.05


def test_pictures_that_are_deleted_together_with_a_mistake_leave_the_model(fleet, open_fleet):
    alone = ready(open_fleet(SOLVED))
    for each in (alone, fleet):
        joined(each, "a", **pictures(0))
    second = joined(fleet, "b", **pictures(1))
    round_of(fleet)
    has(second, SWAPPED, **pictures(1, 15))
    for each in (alone, fleet):
        round_of(each)
    assert layer(fleet) == layer(alone)


@pytest.fixture
def with_elks(fleet) -> Fleet:
    """Only the second of two devices has pictures of one class."""
    joined(fleet, "a", **pictures(0))
    joined(fleet, "b", **pictures(1), elk=range(20))
    round_of(fleet)
    return fleet


def change_second(fleet: Fleet, called: dict[str, str] | None, elks: range) -> None:
    has(fleet.devices["b"], called, **pictures(1), elk=elks)
    round_of(fleet)


def test_the_accepted_sums_count_until_the_mistake_is_corrected(with_elks):
    """BF-294."""
    before = layer(with_elks)
    for count in (20, 23):
        change_second(with_elks, SWAPPED, range(count))
        assert summaries(with_elks) == ["b and a disagree about 'ant' and 'bee': the labels of b are held back"]
        assert layer(with_elks) == before
        assert [each.take(ModelOffer)[-1].labels_held_back for each in with_elks.devices.values()] == [False, True]
        with_elks.restart()
        fleet_commands.prune(with_elks.shared)
    change_second(with_elks, None, range(23))
    assert with_elks.rows(Model)[-1].coverage["elk"] == 23
    assert not with_elks.devices["b"].take(ModelOffer)[-1].labels_held_back
    assert not any(row.accepted_digest for row in with_elks.rows(DeviceSums))


@pytest.mark.parametrize("elks", [range(19), range(1, 21), range(1, 30), range(1, 90)])
def test_a_deletion_ends_the_accepted_sums_however_many_pictures_come_and_status_names_the_class(with_elks, elks):
    change_second(with_elks, SWAPPED, range(20))
    change_second(with_elks, SWAPPED, elks)
    assert with_elks.rows(Model)[-1].pictures == 80
    assert summaries(with_elks)[0].endswith("held back. Meanwhile, the model does not know 'elk'")
    assert not any(row.accepted_digest for row in with_elks.rows(DeviceSums))


def test_forgetting_a_device_deletes_its_accepted_sums(with_elks):
    change_second(with_elks, SWAPPED, range(20))
    accepted = max(row.accepted_digest for row in with_elks.rows(DeviceSums))
    fleet_commands.forget(with_elks.shared, "b")
    assert accepted not in with_elks.shared.blobs


@pytest.mark.parametrize("is_scrubbed", [False, True])
def test_damaged_accepted_sums_do_not_stop_the_fleet(with_elks, is_scrubbed):
    change_second(with_elks, SWAPPED, range(20))
    with_elks.shared.blobs.path(max(row.accepted_digest for row in with_elks.rows(DeviceSums))).write_bytes(b"?")
    if is_scrubbed:
        repair.Scrubber(with_elks.shared).run()
        with_elks.run()
        assert not with_elks.shared.blobs.damaged
    has(with_elks.devices["a"], **pictures(0, 21))
    round_of(with_elks)
    assert with_elks.rows(Model)[-1].pictures == 84
    assert "does not know 'elk'" in summaries(with_elks)[0]


def test_accepted_sums_do_not_count_against_a_majority_that_has_corrected_its_folders(fleet):
    devices = [joined(fleet, name, SWAPPED, **pictures(at)) for at, name in enumerate("abc")]
    round_of(fleet)
    has(devices[0], **pictures(0))
    has(devices[1], **pictures(1))
    has(devices[2], SWAPPED, **pictures(2, 21))
    round_of(fleet)
    assert (held_back(fleet), fleet.rows(Model)[-1].pictures) == (["c"], 160)


def test_forgetting_a_device_that_is_held_back_ends_the_problem(pair):
    fleet_commands.forget(pair.shared, "b")
    assert summaries(pair) == []


def test_a_misnamed_folder_is_named(fleet):
    joined(fleet, "a", **pictures(0))
    joined(fleet, "b", **pictures(1))
    joined(fleet, "c", {"ant": "bee"}, ant=range(200, 260), cat=range(200, 220))
    round_of(fleet)
    assert summaries(fleet) == ["The labels of c are held back: its folder 'bee' seems to have pictures of 'ant'"]


def test_an_unsorted_folder_of_any_name_is_held_back(fleet):
    for at, name in enumerate("ab"):
        joined(fleet, name, ant=range(10 * at, 10 * at + 10), bee=range(10 * at, 10 * at + 10))
    round_of(fleet)
    joined(fleet, "c", {"ant": "holiday", "bee": "holiday"}, ant=range(100, 150), bee=range(100, 150))
    round_of(fleet)
    assert summaries(fleet) == [
        "The labels of c are held back: its class 'holiday' outweighs the others, and no other device has it"
    ]
    assert right(fleet, **PROBE) > 0.95


def test_a_large_class_that_really_differs_is_learned_with_a_warning(fleet):
    joined(fleet, "a", ant=range(20), bee=range(20))
    joined(fleet, "b", cat=range(100))
    round_of(fleet)
    assert summaries(fleet) == [
        "The labels of b may harm the model: its class 'cat' outweighs the others, and no other device has it"
    ]
    assert right(fleet, cat=range(900, 940)) > 0.95
    accept_labels(fleet.context, "b")
    assert summaries(fleet) == []


def test_the_verdict_of_an_earlier_release_is_reached_again(fleet):
    first, *_ = (joined(fleet, f"d{at}", **pictures(at, 8)) for at in range(6))
    round_of(fleet)
    with fleet.context.store.transaction() as session:
        session.execute(update(DeviceSums).where(DeviceSums.device == "d5").values(doubt=label_check.CONTRADICTS))
    assert [each.devices for each in problems(fleet)] == [("d5",)]
    has(first, **pictures(0, 9))
    round_of(fleet)
    assert held_back(fleet) == []


def test_test_pictures_decide_between_two_devices_that_begin_together(open_fleet):
    labels_N = np.arange(80) % 2
    pictures_NCHW = np.random.default_rng(0).integers(0, 60, (80, 1, 8, 8)) + 190 * labels_N[:, None, None, None]
    fleet = ready(open_fleet(replace(SOLVED, gate_points=10.0), hold_out=HoldOut(pictures_NCHW.astype("u1"), labels_N)))
    codes_NI, _ = test_pictures.features_for_version(fleet.context, fleet.rows(Model)[-1])
    for name, count, own_N in (("right", 20, labels_N), ("wrong", 80, 1 - labels_N)):
        device = joined(fleet, name, ant=range(count // 2), bee=range(count // 2))
        sums = FeatureSums.of(codes_NI[:count], own_N[:count], np.arange(count) % FOLDS)
        source = device.birth["source"]
        device.add_up = lambda offer, sums=sums, source=source: feature_sums.encode(sums, offer.backbone, source)
    round_of(fleet)
    assert summaries(fleet) == [
        "The labels of wrong are held back: they lower the accuracy on the test pictures of 'ant' and 'bee'"
    ]
    assert scores.tested_accuracy(fleet.rows(Model)[-1]).value == 1
    accept_labels(fleet.context, "wrong")
    round_of(fleet)
    assert scores.tested_accuracy(fleet.rows(Model)[-1]).value < 0.5


def test_a_masked_fleet_says_that_it_cannot_compare_labels(open_fleet):
    fleet = ready(open_fleet(replace(SOLVED, helpers=("hall", "library"), min_devices=3)))
    joined(fleet, "a", **pictures(0))
    with client_of(api_context_of(fleet)) as http:
        assert "Labels are not compared between devices" in run_command(http, "status", "--verbose")
