"""BF-120 to BF-124 in real rounds: only sums can be read, and nothing is lost while a helper is offline."""

from dataclasses import replace
from os import urandom

import numpy as np
import pytest
from support.fleets.fleet import JOB, TOPICS, Fleet, ScriptedDevice
from support.fleets.mask_helpers import add_up, answer, answer_all, helper_key, request_of, with_helpers
from support.inputs.strategies import random_tensors

from bitfleet.aggregator.health import reading
from bitfleet.aggregator.health.finding import find
from bitfleet.aggregator.jobs.checked import Private
from bitfleet.aggregator.problems import Kind, Problem
from bitfleet.aggregator.storage.tables import Round, Update
from bitfleet.aggregator.storage.uploads import MAX_FAILURES
from bitfleet.edge.agent.tasks import masked_vote, objection_to_helpers, vote
from bitfleet.protocol.codec.payload import decode
from bitfleet.protocol.model.architecture import Norm
from bitfleet.protocol.model.precision import parse_several
from bitfleet.protocol.networks import cnn4
from bitfleet.protocol.privacy.masks import SEED_BYTES
from bitfleet.protocol.privacy.sealing import SetRefused
from bitfleet.protocol.wire.membership import Identity
from bitfleet.protocol.wire.messages import Decline, DeclineReason, MaskRequest, Outcome, Status

NETWORK = cnn4(width=0.125, input_shape=(1, 8, 8), classes=3, norm=Norm.GROUP)
NAMES = ("a", "b", "c", "d")
PRIVATE = replace(
    JOB,
    architecture=NETWORK.spec,
    recipe="stosign",
    classes=("cat", "dog", "owl"),
    rounds=0,
    private=Private(epsilon=20.0, rounds=1, least=3),
)
HELPERS = ("hall", "library")
MASKED = replace(PRIVATE, helpers=HELPERS)
STATES = ["planned", "offered", "collecting", "unmasking", "merging", "validating", "committed", "announced"]


class Draws:
    """Votes that are the same in every fleet, so that sums can be compared; seeds of masks stay random."""

    def __init__(self) -> None:
        self.number = 0

    def __call__(self, size: int) -> bytes:
        if size == SEED_BYTES * len(HELPERS):
            return urandom(size)
        self.number += 1
        return np.random.default_rng(self.number).bytes(size)


@pytest.fixture(autouse=True)
def draws(monkeypatch: pytest.MonkeyPatch) -> Draws:
    made = Draws()
    monkeypatch.setattr("bitfleet.edge.agent.tasks.urandom", made)
    return made


def learned(offer):
    return random_tensors(NETWORK, *parse_several(offer.precision))


def send_masked(device: ScriptedDevice, **changes) -> None:
    offer = device.offer()
    assert not objection_to_helpers(offer, "test", [Identity(name, key_of(device.fleet, name)) for name in HELPERS])
    base = decode(device.fleet.shared.blobs.get(offer.base.hex())).tensors
    payload, seeds = masked_vote(offer, learned(offer), base, "test", device.name, device.key)
    device.upload(offer, payload, samples=1, loss=0.0, accuracy=0.0, **{"seeds": seeds} | changes)
    assert device.receipt().outcome is Outcome.ACCEPTED


def key_of(fleet: Fleet, name: str) -> bytes:
    return fleet.device(name).public_key


def until_unmasking(open_fleet, *answering: str, **changes) -> tuple[Fleet, list[ScriptedDevice]]:
    fleet = open_fleet(replace(MASKED, **changes))
    helpers = with_helpers(fleet, *HELPERS)
    fleet.connected(*NAMES)
    fleet.run()
    for name in answering or NAMES:
        send_masked(fleet.devices[name])
    fleet.run()
    return fleet, helpers


def model_bytes(fleet: Fleet) -> dict[str, bytes]:
    assert fleet.version() == 1
    return {name: tensor.tobytes() for name, tensor in fleet.model().shared.items()}


def plain_model(open_fleet, *answering: str, **changes) -> dict[str, bytes]:
    """The model of the same votes without masks."""
    fleet = open_fleet(replace(PRIVATE, **changes))
    fleet.connected(*NAMES)
    fleet.run()
    for name in answering:
        device = fleet.devices[name]
        offer = device.offer()
        device.upload(offer, vote(offer, learned(offer)), samples=1, loss=0.0, accuracy=0.0)
        assert device.receipt().outcome is Outcome.ACCEPTED
    fleet.clock.pass_(changes.get("deadline_s", PRIVATE.deadline_s) + 1)
    fleet.run()
    return model_bytes(fleet)


@pytest.mark.smoke
def test_masked_votes_make_the_same_model_in_every_bit(open_fleet, draws):
    fleet, helpers = until_unmasking(open_fleet)
    assert fleet.state() == "unmasking"
    for helper in helpers:
        request = request_of(helper)
        answer(helper, request, add_up(helper, request))
        assert helper.receipt().outcome is Outcome.ACCEPTED
    fleet.run()
    assert fleet.states() == STATES
    assert {update.seeds for update in fleet.rows(Update)} == {b""}
    draws.number = 0
    assert model_bytes(fleet) == plain_model(open_fleet, *NAMES)


@pytest.mark.scenario
def test_dropouts_do_not_affect_the_round(open_fleet, draws):
    fleet, helpers = until_unmasking(open_fleet, "a", "c", "d")
    assert fleet.state() == "collecting"
    fleet.clock.pass_(MASKED.deadline_s + 1)
    fleet.run()
    answer_all(helpers)
    fleet.run()
    draws.number = 0
    assert model_bytes(fleet) == plain_model(open_fleet, "a", "c", "d")


@pytest.mark.scenario
def test_an_offline_helper_is_awaited_across_restarts(open_fleet, draws):
    fleet, (hall, library) = until_unmasking(open_fleet)
    library.say_state(Status.OFFLINE)
    request = request_of(hall)
    answer(hall, request, add_up(hall, request))
    for _ in range(2):
        fleet.clock.pass_(86_400)
        fleet.restart()
        fleet.run()
        assert fleet.state() == "unmasking"
        (problem,) = [each for each in problems(fleet) if each.kind is Kind.HELPER]
        assert problem.summary == "Round 1 is waiting for helper library, which is offline"
    hall.connect()
    fleet.deliver()
    assert hall.take(MaskRequest) == [], "it has answered"
    library.connect()
    answer_all([library])
    fleet.run()
    assert not [each for each in problems(fleet) if each.kind is Kind.HELPER]
    draws.number = 0
    assert model_bytes(fleet) == plain_model(open_fleet, *NAMES)


def problems(fleet: Fleet) -> list[Problem]:
    with fleet.shared.store.of(None).reading() as session:
        return find(reading.read(session, fleet.shared))


def decline(helper: ScriptedDevice, request: MaskRequest, why: str, *devices: str) -> None:
    message = Decline(request.task, DeclineReason.UNSUPPORTED, why, 0.0, devices)
    helper.send(TOPICS.response(helper.name, request.task), message)


@pytest.mark.scenario
def test_a_device_that_a_helper_does_not_know_is_left_out(open_fleet, draws):
    fleet, helpers = until_unmasking(open_fleet)
    first = [request_of(helper) for helper in helpers]
    decline(helpers[0], first[0], "not on this helper's roster: b", "b")
    fleet.run()
    assert fleet.device("b").quarantined == "helper hall: not on this helper's roster: b"
    second = [request_of(helper) for helper in helpers]
    assert {request.devices for request in first}.isdisjoint(request.devices for request in second)
    answer(helpers[1], first[1], add_up(helpers[1], first[1]))
    assert helpers[1].receipt().refusal == "late"
    for helper, request in zip(helpers, second, strict=True):
        answer(helper, request, add_up(helper, request))
    fleet.run()
    draws.number = 0
    assert fleet.version() == 1


@pytest.mark.scenario
def test_a_round_whose_helper_rejects_it_is_aborted_and_says_why(open_fleet):
    fleet, (hall, _) = until_unmasking(open_fleet)
    decline(hall, request_of(hall), "the masks of round 1 were added up for other devices before")
    fleet.run()
    (row,) = fleet.rows(Round)
    assert row.state == "aborted"
    assert (
        row.note == "helper hall does not add up the masks: the masks of round 1 were added up for other devices before"
    )


@pytest.mark.scenario
def test_no_sum_is_made_if_a_helper_knows_too_few_devices(open_fleet):
    fleet, (hall, _) = until_unmasking(open_fleet)
    decline(hall, request_of(hall), "not on this helper's roster: a, b", "a", "b")
    fleet.run()
    assert fleet.state() == "aborted"


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("spoil", "refusal"),
    [
        ({"nonce": bytes(16)}, "unknown-task"),
        ({"base": bytes(32)}, "unknown-task"),
        ({"digest": bytes(32)}, "wrong-digest"),
    ],
)
def test_a_helpers_manifest_is_checked(open_fleet, spoil, refusal):
    fleet, (hall, _) = until_unmasking(open_fleet)
    request = request_of(hall)
    for _ in range(MAX_FAILURES):
        answer(hall, request, add_up(hall, request), **spoil)
    assert hall.receipt().refusal == refusal
    fleet.run()
    assert fleet.version() == 0


@pytest.mark.scenario
def test_an_invalid_sum_produces_no_model(open_fleet):
    """A sum of the wrong length is rejected. With wrong values, the counts exceed the number of devices."""
    fleet, (hall, library) = until_unmasking(open_fleet)
    answer_all([library])
    request = request_of(hall)
    answer(hall, request, add_up(hall, request)[::-1])
    assert hall.receipt().outcome is Outcome.ACCEPTED
    answer(hall, request, add_up(hall, request))
    assert hall.receipt().refusal == "late", "it has answered"
    fleet.run()
    (row,) = fleet.rows(Round)
    assert row.note.startswith("merging failed: counts of 0 to 7 for 4 devices")
    fleet, (hall, library) = until_unmasking(open_fleet)
    request = request_of(hall)
    answer(hall, request, add_up(hall, request)[:-8])
    assert hall.receipt().refusal == "malformed"
    fleet.run()
    assert fleet.state() == "aborted"


@pytest.mark.scenario
def test_an_update_without_masks_or_with_other_lanes_is_rejected(open_fleet):
    fleet = open_fleet(MASKED)
    with_helpers(fleet, *HELPERS)
    a, b, *_ = fleet.connected(*NAMES)
    fleet.run()
    offer = a.offer()
    a.upload(offer, vote(offer, learned(offer)))
    assert a.receipt().refusal == "incomplete"
    offer = b.offer()
    base = decode(fleet.shared.blobs.get(offer.base.hex())).tensors
    payload, seeds = masked_vote(offer, learned(offer), base, "test", b.name, b.key)
    b.upload(offer, payload, seeds=seeds[:-1])
    assert b.receipt().refusal == "malformed"


@pytest.mark.scenario
def test_no_round_opens_without_its_helpers(open_fleet):
    fleet = open_fleet(MASKED)
    with_helpers(fleet, "hall", least=5)
    fleet.connected(*NAMES)
    fleet.run()
    assert fleet.state() == "none"
    (problem,) = [each for each in problems(fleet) if each.kind is Kind.HELPER]
    assert problem.summary == (
        "Round 1 is waiting for helper hall, which requires at least 5 devices (helper_least), and the job accepts"
        " rounds of 3 and library, which is not a member of the fleet"
    )


@pytest.mark.scenario
def test_a_device_takes_no_offer_without_the_helpers_that_it_trusts(open_fleet):
    fleet = open_fleet(MASKED)
    with_helpers(fleet, *HELPERS)
    device, *_ = fleet.connected(*NAMES)
    fleet.run()
    offer, hall = device.offer(), Identity("hall", key_of(fleet, "hall"))
    assert not objection_to_helpers(offer, "test", [hall])
    assert "masked for cellar" in objection_to_helpers(offer, "test", [hall, Identity("cellar", hall.key)])
    assert "masked for hall" in objection_to_helpers(replace(offer, helpers=()), "test", [hall])
    for spoiled in ({"clip": 0.0}, {"lane_bits": 0}, {"round_id": b""}):
        assert "does not ask for masked votes" in objection_to_helpers(replace(offer, **spoiled), "test", [])
    other = replace(offer.helpers[0], seeds_key=helper_key("mallory").public)
    assert "not signed by" in objection_to_helpers(replace(offer, helpers=(other,)), "test", [])


@pytest.mark.scenario
def test_a_device_that_started_from_another_model_is_detected(open_fleet):
    """Otherwise an aggregator could single out a device by giving the others a model that they learn nothing from."""
    fleet = open_fleet(MASKED)
    helpers = with_helpers(fleet, *HELPERS)
    *others, victim = fleet.connected(*NAMES)
    fleet.run()
    for device in others:
        send_masked(device)
    offer = victim.offer()
    base = decode(fleet.shared.blobs.get(offer.base.hex())).tensors
    singled_out = {name: tensor + 1 for name, tensor in base.items()}
    payload, seeds = masked_vote(offer, learned(offer), singled_out, "test", victim.name, victim.key)
    victim.upload(offer, payload, seeds=seeds)
    fleet.run()
    with pytest.raises(SetRefused, match="not signed by device d, or for another update") as refused:
        add_up(helpers[0], request_of(helpers[0]))
    assert refused.value.devices == ("d",)


@pytest.mark.scenario
@pytest.mark.parametrize("states", [STATES[2::2], STATES[3::2]], ids="+".join)
def test_a_restart_in_any_state_makes_the_same_model(open_fleet, draws, states):
    """Restarts skip every other state, so that stale memory from one state can still affect the next."""
    fleet = open_fleet(MASKED)
    helpers = with_helpers(fleet, *HELPERS)
    devices = fleet.connected(*NAMES)
    fleet.run()
    for device in devices[:2]:
        send_masked(device)
    if "collecting" in states:
        fleet.restart()
    for device in devices[2:]:
        send_masked(device)
    for each in STATES[3:]:
        fleet.until(each)
        if each in states:
            fleet.restart()
            for device in (*devices, *helpers):
                device.connect()
        if each == "unmasking":
            answer_all(helpers)
    draws.number = 0
    assert model_bytes(fleet) == plain_model(open_fleet, *NAMES)


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"private": None, "recipe": "sign"}, "none without private"),
        ({"helpers": ("hall", "hall")}, "at most 4 devices, each once"),
        ({"helpers": tuple("abcde")}, "at most 4 devices, each once"),
        ({"downlink": "delta:eden:2"}, "all must start from the same one"),
        ({"private": replace(MASKED.private, layers="classifier")}, "all must start from the same one"),
        ({"max_staleness": 2}, "a late vote would count"),
        ({"merge": "median"}, "other rules compare single updates"),
    ],
)
def test_settings_that_conflict_with_helpers_are_rejected(changes, why):
    with pytest.raises(ValueError, match=f"^job .*{why}"):
        replace(MASKED, **changes)
    one_model = {"precisions": MASKED.precisions[:1], "downlink": "delta:eden:2"}
    assert replace(MASKED, **one_model).helpers == HELPERS


@pytest.mark.scenario
def test_a_device_has_one_masked_update_in_a_round(open_fleet):
    """A second update with other masks is rejected, and so is one for a finished round."""
    fleet = open_fleet(MASKED)
    helpers = with_helpers(fleet, *HELPERS)
    devices = fleet.connected(*NAMES)
    fleet.run()
    offers = [device.inbox[-1] for device in devices]
    for device in devices:
        send_masked(device)
    base = decode(fleet.shared.blobs.get(offers[0].base.hex())).tensors
    payload, seeds = masked_vote(offers[0], learned(offers[0]), base, "test", "a", devices[0].key)
    devices[0].upload(offers[0], payload, seeds=seeds)
    assert devices[0].receipt().refusal == "late"
    fleet.run()
    answer_all(helpers)
    fleet.run()
    devices[0].upload(offers[0], payload, seeds=seeds)
    assert devices[0].receipt().refusal == "late"
    assert fleet.version() == 1
