"""Devices train the rungs in use at their own precision, and the result is released unless it is worse."""

import numpy as np
import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import ENERGY_MJ, LADDER, PICTURES, Ladder
from support.fleets.solved_fleet import joined, problems

from bitfleet.aggregator.api.control import device_changes, fleet_commands
from bitfleet.aggregator.api.queries.devices import device_views
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.health.maintenance import retention
from bitfleet.aggregator.models.backbone import trainable
from bitfleet.aggregator.planner.judging import Comparison, Judgement
from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.aggregator.planner.waits import Ending, Why
from bitfleet.aggregator.rounds.kinds.score import _objection
from bitfleet.aggregator.scheduler.ladder import wanted_sums
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.storage import uploads
from bitfleet.aggregator.storage.blobs import Keep
from bitfleet.aggregator.storage.tables import Model, Round, Update
from bitfleet.aggregator.transport.mqtt.presence import GRACE_S
from bitfleet.export.calibration import synthetic
from bitfleet.export.calibration.calibrate import calibrated
from bitfleet.export.reference import reference_of
from bitfleet.export.weights import Weights
from bitfleet.protocol.classifier.held_out import Score
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.networks import resnet18_layout
from bitfleet.protocol.wire.messages import Need, Offer
from bitfleet.protocol.wire.tasks import BACKGROUND

BETTER = {"W8A8": (90, 94), "W4A4": (86, 92), "W1A4": (50, 90)}


def notes(ladder: Ladder) -> str:
    return "\n".join(row.note for row in ladder.fleet.rows(Round))


@pytest.mark.scenario
def test_training_starts_by_itself_and_ends_with_a_better_model(open_fleet: Opener) -> None:
    """BF-157."""
    ladder = Ladder.of(open_fleet, BETTER, "abc")
    ladder.rest()
    offers = ladder.trainings("a")
    assert [(each.precision, each.recipe, each.method) for each in offers] == 4 * [
        ("W8A8", "eden:1", "oqfl+stored+tune")
    ]
    assert sum(each.most_steps * each.batch for each in ladder.trainings()) <= LADDER.training_passes
    assert [each.learning_rate for each in offers] == sorted((each.learning_rate for each in offers), reverse=True)
    assert (ladder.rung("W8A8").trained, ladder.rung("W8A8").accuracy) == (True, 0.94)
    assert len({offer.version for offer in ladder.models["a"]}) == 2, "no device runs a version between the two"


@pytest.mark.smoke
def test_a_rung_that_training_makes_worse_stays_as_it_was(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90, 80)})
    ladder.rest()
    assert len(ladder.trainings()) == ROUNDS
    assert "fine-tuned W8A8@8 was worse on 25 validation pictures" in notes(ladder)
    with ladder.fleet.context.store.reading() as session:
        assert {each.state for each in recent(session, ladder.fleet.context)} == {"rejected"}
    assert {offer.version for offer in ladder.models["a"]} == {1}
    ladder.fleet.shared.keep = Keep(rounds=1, mb=0)
    retention.remove_old(ladder.fleet.shared)
    released = ladder.fleet.rows(Model)[1]
    assert released.digest in ladder.fleet.shared.blobs
    assert released.held_out in ladder.fleet.shared.blobs


def test_a_loss_that_the_rounded_scores_hide_is_called_slight() -> None:
    comparison = Comparison(Score(25, 22, 25, 44.1), Score(25, 22, 25, 44.0), tolerated_sigmas=0)
    assert _objection("W4A4@96", Judgement.NO_BETTER, comparison) == (
        "fine-tuned W4A4@96 was slightly worse on 25 validation pictures: validation score 1.76, before 1.76"
    )


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("required", "after", "devices", "is_used"),
    [(0, 80, "a", False), (0, 88, "a", True), (2, 88, "a", False), (-1, 80, "a", True), (2, 80, "abcd", True)],
)
def test_a_small_fleet_requires_a_gain_at_eight_bits(open_fleet: Opener, required, after, devices, is_used) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (80, after)}, devices, required_gain=required)
    ladder.rest()
    assert bool(ladder.released().trained) == is_used
    assert ("fine-tuned W8A8@8 gained too little on 25 validation pictures" in notes(ladder)) != is_used
    with ladder.fleet.context.store.reading() as session:
        assert (recent(session, ladder.fleet.context)[0].state == "rejected") != is_used


@pytest.mark.scenario
def test_fewer_bits_need_no_gain(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER | {"W4A4": (86, 86)}, required_gain=2)
    ladder.budget("a", ENERGY_MJ["W4A4"] + 5)
    ladder.rest()
    assert ladder.rung("W4A4").trained


@pytest.mark.scenario
def test_one_bit_weights_are_offered_once_mains_devices_have_trained_them(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER | {"W8A8": (90, 80)}, "ab")
    ladder.budget("a", 25)
    device_changes.set_training_budget(ladder.fleet.shared, "a", 1.0)
    ladder.rest()
    assert ladder.runs("a") == "W1A4"
    assert not ladder.trainings("a")
    assert [each.precision for each in ladder.trainings("b")].count("W1A4") == ROUNDS
    trained = {row.version for row in ladder.fleet.rows(Model) if row.trained}
    assert {offer.version for offer in ladder.models["a"] if offer.precision == "W1A4"} <= trained


@pytest.mark.scenario
def test_a_budget_that_changes_in_mid_round_is_followed(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER, "ab")
    ladder.until_training()
    ladder.budget("a", 60)
    ladder.rest()
    assert (ladder.runs("a"), ladder.rung("W4A4").trained, ladder.rung("W8A8").trained) == ("W4A4", True, True)


@pytest.mark.scenario
def test_a_paused_round_that_nobody_needs_does_not_wait_for_its_devices(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER | {"W8A8": (100, 100), "W4A4": (96, 99)}, "a")
    device_changes.set_training_budget(ladder.fleet.shared, "a", MAINS_J_PER_DAY)
    ladder.budget("a", 60)
    ladder.until_training()
    ladder.fleet.run()  # the next round is offered
    ladder.sleep("a")
    for _ in range(5):
        ladder.rest()
    assert ladder.fleet.rows(Round)[-1].ending == Ending.PAUSED
    ladder.budget("a", MAINS_J_PER_DAY)
    ladder.rest()
    assert ladder.fleet.rows(Round)[-1].note == "no device needed W4A4@8 any more"


@pytest.mark.slow
def test_a_restart_after_every_step_changes_nothing(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER, "ab")
    ladder.budget("a", 60)
    for _ in range(30):
        ladder.step()
        ladder.fleet.restart()
    ladder.rest()
    assert (ladder.runs("a"), ladder.rung("W4A4").trained, ladder.rung("W8A8").trained) == ("W4A4", True, True)
    assert len(ladder.trainings("a")) == 2 * ROUNDS


@pytest.mark.scenario
@pytest.mark.parametrize("rule", ["median", "trimmed:0.25", "krum:1"])
def test_robust_rules_merge_the_training(open_fleet: Opener, rule: str) -> None:
    ladder = Ladder.of(open_fleet, BETTER, "abcde", merge=rule, min_devices=5)
    ladder.rest()
    assert ladder.rung("W8A8").trained


@pytest.mark.scenario
def test_a_fleet_with_only_a_low_precision_moves_there_after_training(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER, precisions=(Precision(1, 4),))
    ladder.rest()
    assert [offer.precision for offer in ladder.models["a"]] == ["W8A8", "W1A4"]


@pytest.mark.scenario
@pytest.mark.parametrize("leave", ["offline", "revoked"])
def test_training_goes_on_without_a_device_that_has_few_pictures(open_fleet: Opener, leave: str) -> None:
    ladder = Ladder.of(open_fleet, BETTER, "ab")
    ladder.join("c", {"ant": range(5), "bee": range(5)})
    ladder.step()
    ladder.silent.add("c")
    if leave == "offline":
        ladder.fleet.devices["c"].say_state("offline")
    else:
        fleet_commands.revoke(ladder.fleet.shared, "c")
    ladder.rest()
    assert ladder.rung("W8A8").trained
    assert ladder.released().missing == {"c": 10}
    assert problems(ladder.fleet)[Kind.MISSING_PICTURES].devices == ("c",)


@pytest.mark.scenario
def test_trained_layers_wait_for_the_only_device_with_a_class(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER)
    ladder.join("away", {"cat": range(30)})
    ladder.step()
    ladder.sleep("away")
    ladder.rest()
    assert not ladder.rung("W8A8").trained
    assert ladder.waits(Why.ABSENT_SUMS).names == ("away",)
    assert "bitfleet device forget away" in ladder.says()
    ladder.wake("away")
    ladder.rest()
    assert (ladder.rung("W8A8").trained, len(ladder.trainings())) == (True, ROUNDS)
    assert ladder.released().coverage == {"ant": 50, "bee": 50, "cat": 30}


@pytest.mark.scenario
def test_a_board_too_small_to_train_is_named(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER, "")
    ladder.join("small", memory_bytes=1 << 20)
    ladder.rest()
    assert ladder.runs("small") == "W8A8"
    assert "small cannot, because" in ladder.says()
    assert "memory" in ladder.says()


@pytest.mark.scenario
def test_too_few_pictures_are_not_trained_on(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER, "")
    ladder.join("a", {"ant": range(9), "bee": range(1)})
    ladder.rest()
    assert not ladder.trainings()
    assert "needs about 32 pictures" in ladder.says()


@pytest.mark.scenario
def test_nothing_is_trained_if_all_is_correct(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (100, 100)})
    ladder.rest()
    assert not ladder.trainings()


@pytest.mark.scenario
def test_a_device_with_contradicting_labels_does_not_train(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER, "ab")
    wrong = joined(ladder.fleet, "wrong", {"ant": "bee", "bee": "ant"}, ant=range(80, 90), bee=range(80, 90))
    wrong.say_birth(codecs=ladder.fleet.devices["a"].birth["codecs"])
    ladder.rest()
    assert ladder.trainings("a")
    assert not ladder.trainings("wrong")


@pytest.mark.scenario
def test_training_pauses_after_rounds_have_failed(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER)
    ladder.step()
    ladder.step()
    device, declined = ladder.fleet.devices["a"], 0
    for _ in range(6):
        ladder.fleet.run()
        for offer in device.take(Offer):
            device.decline(offer)
            declined += 1
        ladder.fleet.run()
        ladder.fleet.clock.pass_(10 * wanted_sums.PACE_S)
    assert declined == 3
    assert "Fine-tuning pauses for a day" in ladder.says()


@pytest.mark.scenario
def test_labels_do_not_wait_for_training_and_no_training_is_lost(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER, "ab")
    ladder.until_training()
    ladder.silent.add("a")
    for count in range(1, ROUNDS):
        ladder.fleet.run()
        ladder.label("b", cat=range(10 * count))
        ladder.fleet.clock.pass_(wanted_sums.PACE_S)
        while ladder.released().coverage.get("cat") != 10 * count:
            assert ladder.step() or ladder.released().coverage.get("cat") == 10 * count
        assert not ladder.released().trained
        while ladder.fleet.devices["a"].has_offer:
            ladder.answer(ladder.fleet.devices["a"])
    ladder.silent.clear()
    ladder.rest()
    assert ladder.released().trained_in
    assert Ending.PAUSED in {row.ending for row in ladder.fleet.rows(Round)}
    tuned = {row.number for row in ladder.fleet.rows(Round) if row.kind == "tune"}
    assert all(row.merged for row in ladder.fleet.rows(Update) if row.round in tuned)


@pytest.mark.scenario
def test_updates_are_requested_a_few_at_a_time_and_sums_do_not_wait_for_them(open_fleet: Opener, monkeypatch) -> None:
    monkeypatch.setattr(uploads, "BURST_BYTES", 1)
    ladder = Ladder.of(open_fleet, BETTER, "abc")
    fleet = ladder.fleet
    a, b, c = fleet.devices.values()
    while not any(isinstance(each, Offer) and each.epochs for each in a.inbox):
        for device in (a, b, c):
            if device.has_offer:
                ladder.answer(device)
        fleet.run()
    fleet.clock.pass_(wanted_sums.PACE_S)
    for device in (a, b, c):
        device.take(Need)  # those of the first sums
    for device in (a, b):
        offer = device.offer()
        device.announce(device.manifest(offer, device.train(offer)))
    ladder.label("c", ant=range(51))
    fleet.run()
    offer = c.take(Offer)[-1]
    c.announce(c.manifest(offer, c.add_up(offer)))
    fleet.deliver()
    assert [device.name for device in (a, b, c) if device.take(Need)] == ["a", "c"]


@pytest.mark.scenario
def test_paused_training_waits_for_a_device_that_restarts(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER, "ab")
    ladder.until_training()
    ladder.silent.add("a")
    ladder.step()
    number = ladder.fleet.rows(Round)[-1].number

    def merged_after(seconds: float) -> dict[str, bool]:
        ladder.fleet.clock.pass_(seconds)
        for _ in range(3):
            ladder.step()
        return {row.device: bool(row.merged) for row in ladder.fleet.rows(Update) if row.round == number}

    ladder.label("b", cat=range(10))
    assert merged_after(wanted_sums.PACE_S) == {"b": False}
    assert ladder.fleet.rows(Round)[number - 1].ending == Ending.PAUSED
    ladder.sleep("a")
    ladder.fleet.run()
    assert merged_after(GRACE_S / 2) == {"b": False}
    assert merged_after(GRACE_S) == {"b": True}


@pytest.mark.scenario
def test_an_agent_of_an_earlier_release_finishes_its_round_first(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER)
    device = ladder.fleet.devices["a"]
    device.say_birth(codecs=tuple(each for each in device.birth["codecs"] if each != BACKGROUND))
    ladder.until_training()
    ladder.fleet.run()
    ladder.fleet.clock.pass_(wanted_sums.PACE_S)
    ladder.join("b", PICTURES | {"cat": range(20)})
    ladder.fleet.run()
    assert (ladder.fleet.rows(Round)[-1].kind, device.offer().background) == ("tune", False)


@pytest.mark.scenario
def test_a_killed_trainer_does_not_hold_up_labels(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER)
    ladder.until_training()
    ladder.fleet.run()
    device = ladder.fleet.devices["a"]
    device.decline(device.offer(), retry_after_s=600)
    ladder.label("a", cat=range(20))
    ladder.rest()
    assert "cat" in ladder.released().coverage
    assert len(ladder.trainings()) == 1


@pytest.mark.scenario
def test_one_bit_training_must_not_lose_to_the_untrained_rung(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (100, 100), "W4A4": (100, 100), "W1A4": (99, 91)})
    ladder.budget("a", 25)
    ladder.rest()
    assert "fine-tuned W1A4@8 was worse" in notes(ladder)
    assert not ladder.rung("W1A4").trained
    assert ladder.runs("a") == "W1A4"


@pytest.mark.scenario
def test_all_weights_of_one_bit_are_offered_a_higher_rate(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER, "ab")
    ladder.budget("a", 25)
    ladder.rest()
    first = {each.precision: each.learning_rate for each in reversed(ladder.trainings())}
    assert first["W1A4"] == pytest.approx(2.5 * first["W8A8"])


@pytest.mark.scenario
def test_one_bit_training_that_diverges_stops_in_its_first_round(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER | {"W8A8": (100, 100), "W4A4": (100, 100)})
    ladder.loss_of = lambda _device, _offer: 7.5
    ladder.budget("a", 25)
    ladder.until_training()
    for _ in range(3):  # W4A4 is made meanwhile, since W1A4 only guesses
        ladder.step()
    assert "fine-tuning of W1A4@8 has diverged" in notes(ladder)
    assert not any(row.trained for row in ladder.fleet.rows(Model))


def test_a_device_is_listed_between_joining_and_connecting(open_fleet: Opener) -> None:
    fleet = Ladder.of(open_fleet, BETTER).fleet
    fleet.join("new")
    with fleet.context.store.reading() as session:
        assert [view.id for view in device_views(session, fleet.shared).rows] == ["a", "new"]


@pytest.mark.scenario
@pytest.mark.parametrize("name", ["W8A8", "W4A4", "W1A4"])
def test_preparing_a_network_for_training_does_not_change_its_answers(name: str) -> None:
    network, precision = resnet18_layout(width=0.125, input_shape=(3, 16, 16), classes=4), Precision.parse(name)
    pictures = synthetic.pictures(48, network.input_shape)
    tensors = calibrated(Weights(network, (FP32,), initial_tensors(network, FP32, 0)), precision, pictures)
    prepared = trainable(network, precision, tensors)
    before, after = (reference_of(network, precision, each).logits(pictures) for each in (tensors, prepared))
    assert np.abs(after - before).mean() < 0.02 * np.abs(before).mean()
    assert not np.array_equal(prepared["layer1.0.conv1.weight"], tensors["layer1.0.conv1.weight"])


@pytest.mark.scenario
def test_devices_take_turns_if_a_round_cannot_merge_all(open_fleet: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bitfleet.aggregator.scheduler.trainers.MAX_UPDATES", 1)
    ladder = Ladder.of(open_fleet, BETTER, "abc")
    ladder.rest()
    assert len(ladder.trainings()) == 4
    assert sum(bool(ladder.trainings(name)) for name in "abc") > 1
