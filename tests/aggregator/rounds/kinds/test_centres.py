"""Fine-tuning that trains only the centres of filters: when a fleet does so, and what its rounds then accept."""

from dataclasses import replace
from hashlib import sha256

import numpy as np
import pytest
from support.fleets.fleet import ONE_CHUNK, Opener
from support.fleets.ladder_fleet import LADDER, Ladder

from bitfleet.aggregator.jobs import shared_job
from bitfleet.aggregator.jobs.presets import PRESETS
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models.backbone import trainable
from bitfleet.aggregator.planner.bits import choice
from bitfleet.aggregator.scheduler.ladder import fine_tuning
from bitfleet.aggregator.storage.tables import Model, Round
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Content, Header, decode, encode
from bitfleet.protocol.model.base_model import apply_step, cheapest
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.method import CENTRES_CAPABILITY, Method, centres_of
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.weights import coded_weight
from bitfleet.protocol.wire.messages import Offer

RIGHT = {"W8A8": (80, 85, 90), "W4A4": (70, 80), "W1A4": (60,)}
RESNET = "resnet18:width=0.0625,stem=3x3,input=1x8x8,classes=12"
DEFAULT = replace(LADDER, architecture=RESNET, downlink="delta:eden:2")
CENTRES = {"method": "oqfl+centres", "downlink": "delta:eden:2"}


def join_current(ladder: Ladder, name: str, **birth) -> None:
    """Add a device whose agent supports centres."""
    device = ladder.join(name, **birth)
    device.say_birth(codecs=(*device.birth["codecs"], CENTRES_CAPABILITY))


def fleet_of(open_fleet: Opener, current: str, older: str = "", **job) -> Ladder:
    ladder = Ladder.of(open_fleet, RIGHT, older, **CENTRES | job)
    for name in current:
        join_current(ladder, name)
    return ladder


def trained_centres(ladder: Ladder, name: str) -> list[bool]:
    return [Method.parse(offer.method).centres for offer in ladder.trainings(name)]


def start_of_round(ladder: Ladder) -> GlobalModel:
    return ladder.fleet.context.models.read(ladder.fleet.rows(Round)[-1].terms["start"])


def follow_steps(ladder: Ladder, offer: Offer, held: dict[bytes, bytes]) -> None:
    """Reach an offer's base as a device would that has the states `held`."""
    steps = cheapest(offer.steps, offer.base, offer.base_bytes, held)
    state = held.get(steps[0].before, b"")
    for step in steps:
        state = apply_step(state, ladder.fleet.shared.blobs.get(step.digest.hex()))
    assert sha256(state).digest() == offer.base
    held[offer.base] = state


def test_centres_are_a_seventh_of_the_default_network() -> None:
    """BF-300."""
    whole = networks.resnet18_layout(stem="7x7", input_shape=(3, 96, 96))
    centres = centres_of(whole.spec)
    assert centres.spec == f"{whole.spec},filters=centres"
    assert centres.by_name["layer2.0.conv1"].weight_shape == (128, 64, 1, 1)
    assert [layer.out_shape for layer in centres.layers] == [layer.out_shape for layer in whole.layers]
    assert whole.parameters // centres.parameters == 7


@pytest.mark.parametrize(
    ("changes", "rung", "is_constrained", "expected"),
    [
        ({}, "W4A4", False, True),
        ({}, "W8A8", False, False),
        ({}, "W1A4", False, False),
        ({}, "W8A8", True, True),
        ({"method": "mqat"}, "W8A8", True, True),
        ({"merge": "median"}, "W4A4", False, True),
        ({"method": "oqfl+centres", "recipe": "sign"}, "W8A8", False, True),
        ({"method": "oqfl+all"}, "W4A4", True, False),
        ({"method": "qat"}, "W4A4", True, False),
        ({"method": "oqfl+kure"}, "W4A4", True, False),
        ({"recipe": "plugin:ternary"}, "W4A4", True, False),
        ({"architecture": LADDER.architecture}, "W4A4", True, False),
    ],
)
def test_which_rungs_train_only_centres(changes: dict, rung: str, is_constrained: bool, expected: bool) -> None:
    assert choice.wants_centres(replace(DEFAULT, **changes), rung, is_constrained=is_constrained) == expected


@pytest.mark.parametrize("name", PRESETS)
def test_presets_train_all_weights(name: str) -> None:
    job = replace(DEFAULT, method=PRESETS[name].pretrained_job["method"])
    assert not choice.wants_centres(job, "W4A4", is_constrained=True)
    assert "+all" not in shared_job.to_plain(job)["method"], "older leaves would reject it"


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"classifier": "trained"}, "only for a pretrained fleet"),
        ({"rates": "fedaq:60%"}, "rates = 'fedaq:60%'"),
        ({"architecture": f"{RESNET},norm=group"}, "norm=group"),
        ({"architecture": networks.mobilenetv2_layout(input_shape=(3, 64, 64)).spec}, "freeze no weights"),
    ],
)
def test_centres_are_rejected_where_they_cannot_work(changes: dict, why: str) -> None:
    with pytest.raises(ValueError, match=rf"no \+centres, which .*{why}"):
        replace(DEFAULT, method="oqfl+centres", **changes)


@pytest.mark.smoke
@pytest.mark.parametrize("job", [{}, {"merge": "median"}, {"optimizer": "fedavgm:0.5"}, {"recipe": "stosign"}])
def test_only_centres_change(open_fleet: Opener, job: dict) -> None:
    """BF-301. The scripted updates have changes for the steps of weights too."""
    ladder = fleet_of(open_fleet, "abc", **job)
    ladder.until_training()
    before = start_of_round(ladder)
    while len(ladder.trainings("a")) < 3:
        assert ladder.step()
    after = start_of_round(ladder)
    ladder.rest()
    assert ladder.released().trained
    assert {offer.method for _, offer in ladder.offers} == {"oqfl", "oqfl+stored+tune+centres"}
    name = [layer.name for layer in before.network.layers if layer.kernel == 3][1]
    has_changed_KK = (after.shared[f"{name}.weight"] != before.shared[f"{name}.weight"]).any(axis=(0, 1))
    assert has_changed_KK.tolist() == [[False] * 3, [False, True, False], [False] * 3]
    step = f"{name}.weight_log_step"
    assert np.array_equal(after.profiles["W8A8"][step], before.profiles["W8A8"][step])


@pytest.mark.parametrize("name", ["W4A4", "W1A4"])
def test_devices_get_the_codes_of_frozen_weights(name: str) -> None:
    """A few weights far outside the grid would make the eight bits of a base model too coarse."""
    network = networks.parse(RESNET)
    precision = Precision.parse(name)
    layer = network.by_name["layer4.0.conv2"]
    tensors = initial_tensors(network, precision, 0)
    tensors[f"{layer.name}.weight"][:, 0, 0, 0] *= 20
    codes_OX = coded_weight(network, layer, precision, tensors).codes_OX
    header = Header(RESNET, str(fine_tuning.FIRST_STEP_RECIPE), name, Content.WEIGHTS, 0)

    def wrong_share(*, centres: bool) -> float:
        sent = encode(header, trainable(network, precision, tensors, centres=centres), np.random.default_rng(0))
        return np.mean(coded_weight(network, layer, precision, decode(sent).tensors).codes_OX != codes_OX)

    assert wrong_share(centres=True) < 0.003 < wrong_share(centres=False)


@pytest.mark.scenario
def test_an_update_of_all_weights_is_rejected(open_fleet: Opener) -> None:
    """BF-301."""
    ladder = fleet_of(open_fleet, "a")
    ladder.until_training()
    ladder.fleet.run_and_quantize()
    device = ladder.fleet.devices["a"]
    offer = device.offer()
    device.upload(offer, device.train(replace(offer, method="oqfl+stored+tune")), chunk_bytes=ONE_CHUNK)
    assert device.receipt().refusal == "wrong-shape"


@pytest.mark.scenario
def test_a_device_that_missed_steps_catches_up(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet, "a")
    ladder.rest()
    first, _, _, last = ladder.trainings()[:4]
    held = {}
    follow_steps(ladder, first, held)
    follow_steps(ladder, last, held)
    assert len(cheapest(last.steps, last.base, last.base_bytes, {first.base})) == 3


@pytest.mark.scenario
def test_an_older_agent_that_joins_makes_the_run_train_all_weights(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet, "a")
    ladder.until_training()
    ladder.join("old")
    ladder.rest()
    assert trained_centres(ladder, "a")[0]
    assert set(trained_centres(ladder, "old")) == {False}
    assert [step.before for step in ladder.trainings("old")[0].steps] == [b""], "it cannot follow steps of centres"
    assert ladder.released().trained


@pytest.mark.scenario
def test_an_upgrade_takes_effect_with_the_next_run(open_fleet: Opener) -> None:
    """The second run begins from a backbone whose weights were all fine-tuned."""
    ladder = fleet_of(open_fleet, "", "a", passes_per_picture=3.0, training_share=1.0)
    ladder.right = {"W8A8": (60, 90, 95)}
    ladder.until_training()
    device = ladder.fleet.devices["a"]
    device.say_birth(codecs=(*device.birth["codecs"], CENTRES_CAPABILITY))
    ladder.rest()
    assert trained_centres(ladder, "a")[:8] == 4 * [False] + 4 * [True]
    assert max(row.trained for row in ladder.fleet.rows(Model) if row.released) >= 8


@pytest.mark.scenario
@pytest.mark.parametrize("birth", [{}, {"metered_mb_per_month": 10_000.0}, {"training_budget_j_per_day": 1e6}])
def test_a_metered_link_or_a_budget_freezes_the_weights_of_the_top_rung(open_fleet: Opener, birth: dict) -> None:
    ladder = fleet_of(open_fleet, "a", method="oqfl", architecture=RESNET)
    join_current(ladder, "b", **birth)
    ladder.until_training()
    assert {(Method.parse(offer.method).centres, offer.recipe) for offer in ladder.trainings()} == {
        (bool(birth), "eden:1")
    }


@pytest.mark.scenario
def test_centres_of_one_bit_are_offered_the_usual_rate(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet, "ab")
    ladder.budget("a", 25)
    ladder.rest()
    first = {each.precision: each for each in reversed(ladder.trainings())}
    assert Method.parse(first["W1A4"].method).centres
    assert first["W1A4"].learning_rate == first["W8A8"].learning_rate
