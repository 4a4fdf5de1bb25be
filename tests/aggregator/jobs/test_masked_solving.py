"""BF-136, BF-137 in real rounds: the classifier is the same as without masks, but only the total is revealed."""

from dataclasses import replace

import pytest
from support.fleets.fleet import Fleet, Opener, ScriptedDevice, refused
from support.fleets.mask_helpers import add_up, answer, answer_all, request_of, with_helpers
from support.fleets.solved_fleet import SOLVED, has, joined, layer, ready, right, round_of

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.queries.models import classes_view
from bitfleet.aggregator.health import breakdowns
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.rounds import new_features
from bitfleet.aggregator.rounds.kinds import solve
from bitfleet.aggregator.scheduler.ladder import wanted_sums
from bitfleet.aggregator.storage.tables import MAIN, DeviceSums, Model, Round, Update
from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.model import rungs
from bitfleet.protocol.privacy import masked_payloads
from bitfleet.protocol.wire.messages import MaskRequest, ModelOffer, Offer, Status

HELPERS = ("hall", "library")
MASKED = replace(SOLVED, helpers=HELPERS, min_devices=3)
STATES = ["planned", "offered", "collecting", "unmasking", "merging", "validating", "committed", "announced"]
PICTURES = {
    "a": {"ant": range(20), "bee": range(7)},
    "b": {"bee": range(7, 20)},
    "c": {"cat": range(20)},
    "d": {"ant": range(30, 40), "dog": range(5)},
}


@pytest.fixture
def fleet(open_fleet: Opener) -> Fleet:
    made = ready(open_fleet(MASKED))
    with_helpers(made, *HELPERS)
    for name, pictures in PICTURES.items():
        joined(made, name, **pictures)
    return made


def helpers_of(fleet: Fleet) -> list[ScriptedDevice]:
    return [fleet.devices[name] for name in HELPERS]


def masked_round(fleet: Fleet) -> None:
    """Run one round, in which every selected device answers."""
    round_of(fleet)
    assert fleet.state() == "unmasking"
    answer_all(helpers_of(fleet))
    fleet.run()


def plain_layer(open_fleet: Opener, devices: dict[str, dict[str, range]]) -> dict[str, bytes]:
    """The classifier for the same pictures without masks."""
    fleet = ready(open_fleet(SOLVED))
    for name, pictures in devices.items():
        joined(fleet, name, **pictures)
    round_of(fleet)
    return layer(fleet)


@pytest.mark.smoke
def test_the_classifier_equals_the_unmasked_one_and_no_sums_are_kept(fleet: Fleet, open_fleet: Opener) -> None:
    round_of(fleet)
    sent = [update.digest for update in fleet.rows(Update)]
    assert len(sent) == len(PICTURES)
    assert all(digest in fleet.shared.blobs for digest in sent)
    answer_all(helpers_of(fleet))
    fleet.run()
    assert fleet.states() == STATES
    assert layer(fleet) == plain_layer(open_fleet, PICTURES)
    (row,) = fleet.rows(Round)
    assert not any(digest in fleet.shared.blobs for digest in [*sent, row.device_set])
    assert {update.samples for update in fleet.rows(Update)} == {1}
    with fleet.context.store.reading() as session:
        pictures = {view.name: view.pictures for view in classes_view(session, fleet.context).classes}
    assert pictures == {"ant": 30, "bee": 20, "cat": 20, "dog": 5}
    fleet.clock.pass_(3600)
    fleet.run()
    assert fleet.states(2) == [], "there is nothing new to learn"


@pytest.mark.scenario
def test_a_masked_fleet_moves_to_another_network(fleet: Fleet) -> None:
    for device in map(fleet.devices.get, PICTURES):
        device.say_birth(codecs=(*device.birth["codecs"], rungs.CAPABILITY))
    masked_round(fleet)
    other = "cnn4:width=0.25,input=1x16x16,classes=12"
    fleet.context.job = fleet.jobs[MAIN] = replace(fleet.job, architecture=other)
    new_features._begin_move(fleet.context, GlobalModel.fresh(other, 0), "the fleet moves")
    fleet.run_and_quantize()
    masked_round(fleet)
    assert fleet.context.job.architecture == other
    assert fleet.devices["a"].take(ModelOffer)[-1].architecture == other


@pytest.mark.scenario
def test_a_restart_in_any_state_makes_the_same_layer(fleet: Fleet, open_fleet: Opener) -> None:
    fleet.run()
    for name in PICTURES:
        fleet.devices[name].deliver_update()
    for state in STATES[2:]:
        fleet.until(state)
        fleet.restart()
        for device in fleet.devices.values():
            device.connect()
        if state == "unmasking":
            answer_all(helpers_of(fleet))
    assert fleet.states() == STATES
    assert layer(fleet) == plain_layer(open_fleet, PICTURES)


@pytest.mark.scenario
def test_new_pictures_on_one_device_make_all_devices_send_again(fleet: Fleet, open_fleet: Opener) -> None:
    masked_round(fleet)
    has(fleet.devices["b"], bee=range(7, 20), fox=range(9))
    masked_round(fleet)
    changed = PICTURES | {"b": {"bee": range(7, 20), "fox": range(9)}}
    assert layer(fleet) == plain_layer(open_fleet, changed)
    joined(fleet, "e", elk=range(9))
    masked_round(fleet)
    assert layer(fleet) == plain_layer(open_fleet, changed | {"e": {"elk": range(9)}})


@pytest.mark.scenario
def test_the_next_version_is_made_without_a_forgotten_device(fleet: Fleet, open_fleet: Opener) -> None:
    masked_round(fleet)
    assert fleet_commands.forget(fleet.shared, "b").pictures == 13
    del fleet.devices["b"]
    masked_round(fleet)
    assert layer(fleet) == plain_layer(open_fleet, {name: PICTURES[name] for name in "acd"})
    fleet.clock.pass_(3600)
    fleet.run()
    assert fleet.version() == 2


@pytest.mark.scenario
def test_a_device_forgotten_during_summing_enters_no_version(fleet: Fleet) -> None:
    round_of(fleet)
    fleet_commands.forget(fleet.shared, "d")
    del fleet.devices["d"]
    answer_all(helpers_of(fleet))
    fleet.run()
    masked_round(fleet)
    assert {row.device for row in fleet.rows(DeviceSums)} == {"a", "b", "c"}
    assert [row.version for row in fleet.rows(Model)] == [0, 2]


@pytest.mark.scenario
def test_a_device_that_leaves_blocks_nobody_and_counts_again_later(fleet: Fleet, open_fleet: Opener) -> None:
    fleet.run()
    for name in "abc":
        fleet.devices[name].deliver_update()
    fleet.run()
    assert fleet.state() == "collecting"
    fleet.clock.pass_(solve.WAIT_S + 1)
    fleet.run()
    answer_all(helpers_of(fleet))
    fleet.run()
    without = plain_layer(open_fleet, {name: PICTURES[name] for name in "abc"})
    assert without.items() < layer(fleet).items(), "there are dogs, but no pictures of them"
    late = fleet.devices["d"]
    fleet.clock.pass_(wanted_sums.PACE_S + 1)
    fleet.run()
    assert fleet.states(2) == [], "it is still at work, as far as anybody knows"
    assert late.deliver_update().refusal == "late"
    masked_round(fleet)
    assert layer(fleet) == plain_layer(open_fleet, PICTURES)


@pytest.mark.scenario
@pytest.mark.parametrize("returns", [True, False])
def test_the_lost_class_of_an_absent_device_is_reported_until_it_returns_or_is_forgotten(fleet, returns):
    def reported():
        with fleet.context.store.reading() as session:
            return [problem.summary for problem in breakdowns.problems(session, fleet.context)]

    masked_round(fleet)
    fleet.devices["c"].say_state(Status.OFFLINE)
    for count in (21, 22):
        has(fleet.devices["b"], bee=range(7, count))
        masked_round(fleet)
        assert reported() == ["New models lack 20 pictures of c, and do not know cat"]
    if returns:
        fleet.devices["c"].connect()
        masked_round(fleet)
    else:
        fleet_commands.forget(fleet.shared, "c")
    assert reported() == []


@pytest.mark.scenario
def test_too_few_devices_make_no_version(fleet: Fleet) -> None:
    fleet.run()
    for name in "ab":
        fleet.devices[name].deliver_update()
    for seconds in (solve.WAIT_S, MASKED.extension_s):
        fleet.clock.pass_(seconds + 1)
        fleet.run()
    (row,) = fleet.rows(Round)
    assert row.note == "2 devices sent sums over pictures, which are too few to hide each device"
    for name in "cd":
        assert fleet.devices[name].deliver_update().refusal == "late"
    fleet.clock.pass_(MASKED.extension_s + 1)
    masked_round(fleet)
    assert fleet.version() == 2


@pytest.mark.scenario
def test_no_round_begins_while_most_devices_are_away(fleet: Fleet) -> None:
    for name in ("e", "f", "g", "h"):
        joined(fleet, name, elk=range(9))
    masked_round(fleet)
    for name in ("a", "b", "c", "d", "e"):
        fleet.devices[name].say_state(Status.SLEEPING)
    has(fleet.devices["f"], fox=range(9))
    fleet.clock.pass_(3600)
    fleet.run()
    assert fleet.states(2) == []
    fleet.devices["a"].connect()
    masked_round(fleet)
    assert right(fleet, fox=range(99, 140)) > 0.9


@pytest.mark.scenario
def test_a_round_without_new_pictures_makes_no_version(fleet: Fleet) -> None:
    """This happens if the only device with new pictures cannot answer."""
    masked_round(fleet)
    has(fleet.devices["a"], ant=range(3))
    fleet.clock.pass_(wanted_sums.PACE_S + 1)
    fleet.run()
    fleet.devices["a"].decline(fleet.devices["a"].offer())
    for name in "bcd":
        fleet.devices[name].deliver_update()
    fleet.run()
    assert fleet.state() == "aborted"
    assert fleet.version() == 1


@pytest.mark.scenario
def test_masks_can_be_turned_on_and_off(fleet: Fleet) -> None:
    """Masked and unmasked sums are tracked separately."""
    masked_round(fleet)
    for number, job in ((2, replace(MASKED, helpers=())), (3, MASKED)):
        fleet.jobs["main"] = job
        fleet.restart()
        round_of(fleet) if number == 2 else masked_round(fleet)
        assert fleet.version() == number
    versions = {row.digest for row in fleet.rows(Model) if row.version}
    assert len(versions) == 1, "the same pictures make the same model"
    fleet.clock.pass_(wanted_sums.PACE_S + 1)
    fleet.run()
    files = [fleet.shared.blobs.get(digest)[:4] for digest in fleet.shared.blobs.sizes()]
    assert not {feature_sums.MAGIC, masked_payloads.SUMS_MAGIC} & set(files)


@pytest.mark.scenario
def test_an_offer_from_before_masks_were_turned_on_is_not_repeated(open_fleet: Opener) -> None:
    fleet = ready(open_fleet(replace(MASKED, helpers=(), min_devices=1)))
    quick, slow = joined(fleet, "a", ant=range(20), bee=range(20)), joined(fleet, "b", cat=range(20))
    fleet.run()
    quick.deliver_update()
    fleet.clock.pass_(solve.WAIT_S + 1)
    fleet.run()
    assert fleet.version() == 1
    fleet.jobs["main"] = MASKED
    fleet.restart()
    slow.inbox.clear()
    slow.connect()
    fleet.run()
    assert not slow.take(Offer)


def test_sums_without_masks_are_rejected(fleet: Fleet) -> None:
    fleet.run()
    device = fleet.devices["a"]
    offer = device.offer()
    device.upload(offer, device.add_up(offer), loss=0.0, accuracy=0.0)
    assert "expected 42464d53" in refused(device, "malformed").reason


@pytest.mark.scenario
def test_wrong_numbers_make_no_version(fleet: Fleet) -> None:
    round_of(fleet)
    hall, library = helpers_of(fleet)
    answer_all([hall])
    request = request_of(library)
    answer(library, request, add_up(library, request)[::-1])
    fleet.run()
    (row,) = fleet.rows(Round)
    assert row.note.startswith("the classifier could not be fitted: masked sums over ")
    assert not any(update.digest in fleet.shared.blobs for update in fleet.rows(Update))
    assert fleet.version() == 0


def test_helpers_and_devices_with_older_agents_take_no_part(fleet: Fleet) -> None:
    for name in ("a", "hall"):
        device = fleet.devices[name]
        device.say_birth(codecs=device.birth["codecs"][:-1])
    fleet.run()
    assert fleet.state() == "none", "hall adds up masks of votes alone"
    hall = fleet.devices["hall"]
    hall.say_birth(codecs=(*hall.birth["codecs"], "masked-sums"))
    fleet.run()
    assert not fleet.devices["a"].take(Offer)
    assert fleet.devices["b"].take(Offer)
    assert not hall.take(MaskRequest)


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"classifier": "trained"}, "none without private, whose votes they add up, or classifier = 'solved'"),
        ({"min_devices": 1}, "2 or more with helpers, to hide each device"),
        ({"helpers": ("hall", "hall")}, "at most 4 devices, each once"),
    ],
)
def test_settings_that_conflict_with_helpers_are_rejected(changes: dict, why: str) -> None:
    with pytest.raises(ValueError, match=f"^job .*{why}"):
        replace(MASKED, **changes)


@pytest.mark.scenario
def test_a_class_that_returns_during_a_round_is_learned_in_the_next(fleet: Fleet) -> None:
    masked_round(fleet)
    has(fleet.devices["d"], ant=range(30, 40))
    masked_round(fleet)
    has(fleet.devices["d"], ant=range(30, 41))
    fleet.clock.pass_(wanted_sums.PACE_S + 1)
    fleet.run()
    has(fleet.devices["d"], **PICTURES["d"])
    masked_round(fleet)
    assert "dog" not in fleet.rows(Model)[-1].coverage
    masked_round(fleet)
    assert fleet.rows(Model)[-1].coverage["dog"] == 5
