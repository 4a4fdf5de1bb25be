"""Announced codec steps: devices receive them, use them, and may not change them."""

from dataclasses import replace

import numpy as np
import pytest
from support.fleets.fleet import JOB, SHALLOW, Fleet, Opener, refused

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.rounds.merging import STOSIGN_REACH, announced_steps
from bitfleet.protocol.codec.payload import Content, Header, decode, encode, read
from bitfleet.protocol.errors import LocalProtocolError
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.wire.messages import Offer

STOSIGN = replace(JOB, recipe="stosign", rounds=0)
WEIGHTS = [spec.name for spec in SHALLOW.tensors(JOB.precisions[0]) if spec.role is Role.WEIGHT]


def test_a_step_is_four_times_the_last_move_and_absent_if_nothing_moved() -> None:
    before = GlobalModel.fresh(SHALLOW.spec, 0)
    moved = {name: values + np.float32(0.5) for name, values in before.shared.items()}
    assert announced_steps(before, replace(before, shared=moved)) == pytest.approx(
        [0.5 * STOSIGN_REACH] * len(WEIGHTS), rel=1e-5
    )
    assert announced_steps(before, before) == ()
    stuck = moved | {WEIGHTS[2]: before.shared[WEIGHTS[2]]}
    assert announced_steps(before, replace(before, shared=stuck)) == ()


def upload(fleet: Fleet, offer: Offer, steps: tuple[float, ...]) -> bytes:
    """Upload an update that uses these steps."""
    device = fleet.devices["a"]
    usual = decode(device.train(offer))
    header: Header = usual.header
    return encode(header, usual.tensors, np.random.default_rng(offer.seed), steps)


def test_the_second_round_announces_what_the_first_moved(open_fleet: Opener) -> None:
    """BF-057: the first round has no history. After it, every update uses exactly the steps in its offer."""
    fleet = open_fleet(STOSIGN)
    (a,) = fleet.connected("a")
    fleet.run()
    offer = a.offer()
    assert offer.codec_steps == ()
    a.upload(offer, a.train(offer))
    fleet.run()
    offer = a.offer()
    assert len(offer.codec_steps) == len(WEIGHTS)
    payload = upload(fleet, offer, offer.codec_steps)
    sent = decode(payload).tensors
    for name, step in zip(WEIGHTS, offer.codec_steps, strict=True):
        assert set(np.abs(sent[name]).ravel()) == {np.float32(step)}
    a.upload(offer, payload)
    assert a.receipt().outcome == "accepted"


def test_steps_other_than_the_announced_ones_are_rejected(open_fleet: Opener) -> None:
    """BF-057."""
    fleet = open_fleet(STOSIGN)
    (a,) = fleet.connected("a")
    fleet.run()
    offer = a.offer()
    a.upload(offer, a.train(offer))
    fleet.run()
    offer = a.offer()
    a.upload(offer, upload(fleet, offer, (*offer.codec_steps[:-1], 2 * offer.codec_steps[-1])))
    assert WEIGHTS[-1] in refused(a, "wrong-recipe").reason


def test_a_recipe_without_steps_announces_none(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, recipe="sign", rounds=0))
    (a,) = fleet.connected("a")
    fleet.run()
    a.deliver_update()
    fleet.run()
    assert a.offer().codec_steps == ()


def test_steps_are_not_enforced_for_a_recipe_that_may_double_them(
    open_fleet: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    """BF-077: the payload records which step each tensor used."""
    announced_steps = tuple(number / 1024 for number in range(1, 1 + len(WEIGHTS)))
    monkeypatch.setattr("bitfleet.aggregator.rounds.kinds.train._codec_steps", lambda *_: announced_steps)
    fleet = open_fleet(replace(JOB, recipe="step:0.002+rc", rounds=0))
    (a,) = fleet.connected("a")
    fleet.run()
    offer = a.offer()
    assert offer.codec_steps == announced_steps
    payload = upload(fleet, offer, offer.codec_steps)
    for name, coded in read(payload).weights.items():
        size = np.float32(announced_steps[WEIGHTS.index(name)])
        assert not (coded.values() / size % 1).any()
    a.upload(offer, payload)
    assert a.receipt().outcome == "accepted"


def test_a_calibration_has_no_weights_to_take_steps() -> None:
    header = Header(SHALLOW.spec, "stosign", "fp32", Content.PROFILES, 10)
    tensors = {spec.name: np.zeros(spec.shape, dtype=np.float32) for spec in header.specs}
    assert encode(header, tensors, np.random.default_rng(0), [1.0] * len(WEIGHTS))


def test_as_many_steps_as_weights() -> None:
    header = Header(SHALLOW.spec, "stosign", "fp32", Content.DELTA, 10)
    tensors = {spec.name: np.zeros(spec.shape, dtype=np.float32) for spec in header.specs}
    with pytest.raises(LocalProtocolError, match=f"1 steps for {len(WEIGHTS)} weights"):
        encode(header, tensors, np.random.default_rng(0), [1.0])
