"""Simulated attacks: their syntax, which devices attack, what they send, and how the aggregator's checks react."""

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import asdict, replace
from functools import partial

import numpy as np
import pytest
from support.inputs.strategies import SMALL, random_tensors

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.datasets import Dataset
from bitfleet.edge.training.task import TrainerError
from bitfleet.protocol.codec.payload import Content, Header, decode, encode
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.precision import FP32
from bitfleet.simulation.attack import Attack
from bitfleet.simulation.device import Answer, Update, added, merged
from bitfleet.simulation.setup import Setup, SimulationError, attackers

SETUP = Setup(SMALL.spec, devices=10, sampled=10)
BASE = GlobalModel.fresh(SMALL.spec, 0)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", Attack()),
        ("sign-flip:0.3", Attack("sign-flip", 1.0, 0.3)),
        ("sign-flip:4:0.3", Attack("sign-flip", 4.0, 0.3)),
        ("scale:10:0.2", Attack("scale", 10.0, 0.2)),
        ("gaussian:0.1:0.5", Attack("gaussian", 0.1, 0.5)),
        ("label-flip:0.3", Attack("label-flip", 0.0, 0.3)),
        ("nan:0.1", Attack("nan", 0.0, 0.1)),
    ],
)
def test_an_attack_is_read(text: str, expected: Attack) -> None:
    assert Attack.parse(text) == expected
    assert replace(SETUP, attack=text).attack == text


@pytest.mark.parametrize(
    "text",
    ["scale:0.3", "nan", "nan:1", "nan:0", "nan:2:0.1", "label-flip:3:0.1", "theft:0.1", "scale:x:0.1", "scale:-1:0.1"],
)
def test_other_spellings_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"setup attack .* expected sign-flip\[:FACTOR\]:SHARE"):
        replace(SETUP, attack=text)


def test_a_smaller_share_is_among_a_larger_one_and_follows_from_the_seed() -> None:
    shares = [attackers(Attack.parse(f"nan:{share}").share, 5, 10) for share in (0.1, 0.2, 0.3)]
    assert [len(each) for each in shares] == [1, 2, 3]
    assert shares[0] < shares[1] < shares[2] == attackers(Attack.parse("scale:9:0.3").share, 5, 10)
    assert len({attackers(Attack.parse("nan:0.3").share, seed, 10) for seed in range(5)}) > 1
    liars = attackers(Attack.parse("nan:0.3").share, SETUP.seed, 10)
    lying = replace(SETUP, attack="nan:0.3")
    assert {index for index in range(10) if lying.attack_of(index).kind} == liars


def test_attacks_affect_moments_too_and_a_variance_stays_valid() -> None:
    honest = random_tensors(SMALL, FP32)
    for text, factor in (("sign-flip:4:0.3", -4.0), ("scale:10:0.3", 10.0)):
        lies = Attack.parse(text).tensors(honest, np.random.default_rng(0))
        for name, values in honest.items():
            sign = abs(factor) if name.endswith(".variance") else factor
            np.testing.assert_allclose(lies[name], sign * values, rtol=1e-6)
    noise = Attack.parse("gaussian:2:0.3").tensors(honest, np.random.default_rng(0))["layer4.1.conv2.weight"]
    assert noise.std() == pytest.approx(2, rel=0.1)


def test_labels_are_flipped_and_pictures_stay() -> None:
    honest = Dataset(np.zeros((4, 1, 8, 8), np.uint8), np.array([0, 1, 2, 2]), ("a", "b", "c"))
    lie = Attack.parse("label-flip:0.3").pictures(honest, 3)
    assert lie.labels_N.tolist() == [2, 1, 0, 0]
    assert Attack.parse("nan:0.3").pictures(honest, 3) is honest


@pytest.mark.parametrize("recipe", ["fp32", "sign", "eden:1", "uniform:4"])
def test_a_non_finite_number_is_rejected_when_it_is_read(recipe: str) -> None:
    data = payload(0, recipe)
    decode(data)
    with pytest.raises(RemoteProtocolError) as refusal:
        decode(Attack.parse("nan:0.3").payload(data))
    assert refusal.value.refusal == "not-finite"


def payload(seed: int, recipe: str = "fp32") -> bytes:
    header = Header(SMALL.spec, recipe, "fp32", Content.DELTA, 0)
    tensors = random_tensors(SMALL, FP32, seed=seed)
    return encode(header, {spec.name: tensors[spec.name] for spec in header.specs}, np.random.default_rng(0))


def answers(setup: Setup, *results: bytes | Exception, together: int = 1) -> list["Future[Answer]"]:
    """Return the workers' answers for these deliveries, in groups of this size."""

    def deliver(result: bytes | Exception) -> Update:
        if isinstance(result, Exception):
            raise result
        return Update(result, 10, 1.0, {})

    deliveries = [(index, partial(deliver, result)) for index, result in enumerate(results)]
    made = []
    for start in range(0, len(deliveries), together):
        future: Future[Answer] = Future()
        future.set_result(added(setup, 1, deliveries[start : start + together]))
        made.append(future)
    return made


def spoilt() -> bytes:
    return Attack.parse("nan:0.3").payload(payload(9))


@pytest.mark.parametrize("fault", [spoilt, lambda: TrainerError("the loss is not finite")])
def test_a_rejected_update_is_left_out_under_attack_and_otherwise_ends_the_run(
    fault: Callable[[], bytes | Exception],
) -> None:
    setup = replace(SETUP, attack="nan:0.3", merge="median")
    model, _, reports = merged(setup, BASE, answers(setup, payload(0), fault(), payload(1), payload(2)), 1)
    assert [report.device for report in reports] == [0, 2, 3]
    clean, _, _ = merged(setup, BASE, answers(setup, payload(2), payload(0), payload(1), together=2), 1)
    assert model.to_bytes() == clean.to_bytes()
    with pytest.raises(SimulationError, match="round 1, device 1"):
        answers(SETUP, payload(0), fault())


@pytest.mark.parametrize("merge", ["mean", "clip:median", "median"])
def test_groups_of_any_size_give_the_same_model(merge: str) -> None:
    setup, sent = replace(SETUP, merge=merge), [payload(seed) for seed in range(5)]
    models = {merged(setup, BASE, answers(setup, *sent, together=size), 1)[0].to_bytes() for size in (1, 2, 5)}
    assert len(models) == 1


def test_a_round_in_which_nobody_delivers_leaves_the_model() -> None:
    setup = replace(SETUP, attack="nan:0.3")
    model, _, reports = merged(setup, BASE, answers(setup, spoilt()), 1)
    assert model is BASE
    assert not reports


def test_a_rule_without_enough_updates_ends_the_run() -> None:
    setup = replace(SETUP, merge="krum:1")
    sent = answers(setup, *map(payload, range(4)))
    with pytest.raises(SimulationError, match="round 3: krum of 4 updates: expected at least 5"):
        merged(setup, BASE, sent, 3)


def test_runs_stored_before_attacks_existed_keep_their_names() -> None:
    """Their digests must not change."""
    assert "merge" in asdict(SETUP)
    assert SETUP.digest == "5b69975272f4"
    assert len({SETUP.digest, replace(SETUP, merge="median").digest, replace(SETUP, attack="nan:0.3").digest}) == 3


@pytest.mark.parametrize(
    ("merge", "other"), [("median", {"vote": True, "recipe": "sign"}), ("trimmed:0.2", {"recipe": "stc:0.1"})]
)
def test_conflicting_options_are_reported(merge: str, other: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="setup merge"):
        replace(SETUP, merge=merge, **other)
