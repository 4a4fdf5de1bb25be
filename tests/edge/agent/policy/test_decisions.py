"""What a device accepts, pays for, pauses and ends."""

from dataclasses import replace

import pytest

from bitfleet.edge.agent.policy import (
    LONGEST_PAUSE_S,
    Admission,
    Course,
    Demand,
    Energy,
    Installed,
    Next,
    Payment,
    Ready,
    Run,
    Tasks,
    Turns,
    admit,
    energy_retry_s,
    labelled_in,
    next_work,
    payment_for_model,
    steer,
)
from bitfleet.edge.system.credit import Credit, Limit
from bitfleet.protocol.costs.budget import Budget
from bitfleet.protocol.wire.messages import Cost, EnergySource, ModelOffer, Offer, RoundState

SCRATCH = Offer("scratch", 5, "cnn4", "W8A8", "fp32", b"", 1, "s", b"", 1000.0, 1, 8, 0.1, 0)
TUNE = replace(SCRATCH, task="tune", method="oqfl+stored+tune", background=True)
BESIDE_RICHER = replace(TUNE, may_wait=True)
LABELS = replace(SCRATCH, task="labels", backbone=b"own")
OTHER_RUNG = replace(LABELS, task="other", backbone=b"other", may_wait=True)


def energy(percent: float, budget: str = "2400", **changes) -> Energy:
    return Energy(**changes).with_credit(Credit(Limit(Budget.parse(budget), 2400), percent))


@pytest.mark.parametrize(
    ("offer", "tasks", "left", "expected"),
    [
        (LABELS, Tasks(training=TUNE), energy(-999), Admission.ACCEPT),
        (replace(LABELS, is_setup=True), Tasks(), energy(-999), Admission.ACCEPT),
        (OTHER_RUNG, Tasks(), energy(5), Admission.NO_ENERGY),
        (OTHER_RUNG, Tasks(LABELS), energy(30), Admission.QUEUE),
        (TUNE, Tasks(), energy(20), Admission.ACCEPT),
        (BESIDE_RICHER, Tasks(), energy(55), Admission.NO_ENERGY),
        (BESIDE_RICHER, Tasks(), energy(65), Admission.ACCEPT),
        (TUNE, Tasks(), energy(-1), Admission.NO_ENERGY),
        (TUNE, Tasks(), energy(30, sleeps=True), Admission.NO_ENERGY),
        (TUNE, Tasks(), energy(0, training_budget_j=9), Admission.ACCEPT),
        (TUNE, Tasks(), Energy(training_budget_j=0), Admission.NO_ENERGY),
        (TUNE, Tasks(training=TUNE), energy(0), Admission.RENEW),
        (SCRATCH, Tasks(training=TUNE), Energy(), Admission.BUSY),
        (SCRATCH, Tasks(), energy(0), Admission.ACCEPT),
        (SCRATCH, Tasks(), energy(0, "70Wh"), Admission.NO_ENERGY),
    ],
)
def test_offers(offer: Offer, tasks: Tasks, left: Energy, expected: Admission) -> None:
    assert admit(offer, tasks, left, is_done=False, is_gated=False) is expected


@pytest.mark.parametrize(
    ("run", "left", "expected"),
    [
        ({}, energy(30), Course.GO_ON),
        ({}, energy(20), Course.HOLD),
        ({"progress": 1.0}, energy(20), Course.FINISH),
        ({"offer": BESIDE_RICHER}, energy(55), Course.GO_ON),
        ({"offer": BESIDE_RICHER}, energy(45), Course.FINISH),
        ({"is_held": True}, energy(30), Course.HOLD),
        ({"is_held": True}, energy(40), Course.GO_ON),
        ({"left_s": 100}, energy(40), Course.GO_ON),
        ({"left_s": 100, "was_held": True}, energy(40), Course.FINISH),
        ({}, energy(20, sleeps=True), Course.FINISH),
        ({}, energy(100, "2000"), Course.FINISH),
        ({"progress": 0}, energy(100, "2000"), Course.STOP),
        ({}, Energy(training_budget_j=2400, trained_j=2401), Course.FINISH),
        ({"offer": OTHER_RUNG}, energy(5), Course.STOP),
        ({"offer": OTHER_RUNG, "progress": 0}, energy(5), Course.GO_ON),
        ({"offer": LABELS}, energy(-999), Course.GO_ON),
    ],
)
def test_running_tasks(run: dict, left: Energy, expected: Course) -> None:
    assert steer(replace(Run(TUNE, 2400, progress=0.5, left_s=900), **run), left) is expected


@pytest.mark.parametrize(
    ("rung", "labelled", "expected"),
    [
        ("W4A4", 7, Payment.LEARNING),
        ("W4A4", 8, Payment.OVERDRAFT),
        ("W8A8", 0, Payment.LEARNING),
        ("W2A4", 0, Payment.OVERDRAFT),
        ("W1A4", 0, Payment.SETUP),
    ],
)
def test_models(rung: str, labelled: int, expected: Payment) -> None:
    costs = [Cost(name, 1, mj, EnergySource.MODELLED) for name, mj in (("W8A8", 9), ("W4A4", 5), ("W2A4", 3))]
    offer = ModelOffer(9, "cnn4", rung, b"", 1, "", held_out=b"classifiers")
    assert payment_for_model(offer, Installed(7, "W4A4"), costs, labelled) is expected


def test_a_device_in_debt_is_not_asked_to_train_until_it_could_have_saved_up() -> None:
    assert energy_retry_s(TUNE, energy(-200)) == pytest.approx(3 * 3600)
    assert energy_retry_s(OTHER_RUNG, energy(-200)) == 0
    assert energy_retry_s(BESIDE_RICHER, energy(-200)) == 0


def test_a_device_with_credit_may_be_asked_again_after_a_new_budget_has_ended_its_task() -> None:
    assert energy_retry_s(TUNE, energy(100)) == 0


def test_labels_that_miss_their_round_are_in_a_later_version() -> None:
    assert labelled_in(LABELS, RoundState(5, "collecting", 4), 0) == 5
    assert labelled_in(LABELS, RoundState(6, "announced", 6), 0) == 7
    assert labelled_in(OTHER_RUNG, RoundState(6, "announced", 6), 2) == 2


def test_models_are_timed_again_only_with_a_surplus() -> None:
    chosen = [next_work(Ready(timing=True), energy(percent), is_training=False) for percent in (30, 40)]
    assert chosen == [None, Next.TIMING]


def test_training_gets_half_of_the_time_however_many_labels_arrive() -> None:
    turns = Turns(0.0)
    paused = [(turns := turns.after(Demand.PRIORITY, float(second))).is_paused for second in range(1000)]
    assert all(paused[: int(LONGEST_PAUSE_S)])
    assert sum(paused[-500:]) == 250
    assert turns.after(Demand.EVERYTHING, 5000.0).is_paused
    assert not turns.after(Demand.NOTHING, 5001.0).is_paused
