"""Three of ten devices attack a real aggregator with flipped signs, scaled updates, wrong labels and NaNs."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.fleets.fleet import JOB, Fleet, Opener
from support.inputs.strategies import SHALLOW

from bitfleet.aggregator import rounds
from bitfleet.aggregator.merge import PartialSum
from bitfleet.aggregator.merge.global_model import GlobalModel, base_payload
from bitfleet.aggregator.storage.tables import Round, Update
from bitfleet.datasets import Dataset
from bitfleet.edge.training.engine.trainer import train
from bitfleet.edge.training.task import TrainingTask
from bitfleet.protocol.codec.payload import Content, Header, encode, read
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES
from bitfleet.protocol.wire.messages import Offer
from bitfleet.simulation.attack import Attack
from bitfleet.simulation.samples import load_digits

W8A8 = Precision(8, 8)
HONEST, LIARS = 7, 3
NAMES = [f"d{index}" for index in range(HONEST + LIARS)]
PICTURES = 50


DIGITS = load_digits(n_class=3)


def device_pictures(*devices: int) -> Dataset:
    """Pictures of the digits 0, 1 and 2, different for every device."""
    mine = np.concatenate([np.arange(PICTURES * index, PICTURES * (index + 1)) for index in devices])
    pictures = (DIGITS.images[mine, None] * 15.9).astype(np.uint8)
    return Dataset(pictures, DIGITS.target[mine].astype(np.int64), ("0", "1", "2"))


def learned(base: GlobalModel, pictures: Dataset, epochs: int, seed: int) -> Tensors:
    """What a device really learns."""
    fresh = not base.profiles
    task = TrainingTask(SHALLOW.spec, str(W8A8), epochs, 10, learning_rate=0.02, seed=seed, calibrate_steps=fresh)
    return dict(train(task, base.tensors(W8A8), pictures, lambda _: None).tensors)


@dataclass(frozen=True)
class Lesson:
    """A partly trained model, the honest updates of ten devices, and the updates of three with wrong labels."""

    base: GlobalModel
    honest: list[Tensors]
    flipped: list[Tensors]

    def of(self, attack: Attack) -> list[Tensors]:
        """Return all ten updates, optionally with wrong labels for the last three."""
        return self.honest[:HONEST] + (self.flipped if attack.kind == "label-flip" else self.honest[HONEST:])


@pytest.fixture(scope="module")
def lesson() -> Lesson:
    fresh = GlobalModel.fresh(SHALLOW.spec, JOB.seed)
    first = learned(fresh, device_pictures(*range(HONEST)), 4, 0)
    total = PartialSum(SHALLOW.spec)
    header = Header(SHALLOW.spec, "fp32", str(W8A8), Content.DELTA, PICTURES)
    total.add(read(encode(header, first, np.random.default_rng(0))), 1)
    base = total.finish(fresh)
    flip = Attack("label-flip")
    pictures = [device_pictures(index) for index in range(HONEST + LIARS)]
    honest = [learned(base, each, 2, seed) for seed, each in enumerate(pictures)]
    wrong = [
        learned(base, flip.pictures(each, SHALLOW.classes), 2, seed) for seed, each in enumerate(pictures[HONEST:])
    ]
    return Lesson(base, honest, wrong)


def sent(lesson: Lesson, attack: Attack, index: int, offer: Offer) -> bytes:
    """The payload of one device."""
    header = Header(offer.architecture, offer.recipe, offer.precision, Content.DELTA, PICTURES, offer.codec_seed)
    rng, tensors = np.random.default_rng(index), lesson.of(attack)[index]
    if index < HONEST:
        return encode(header, tensors, rng)
    return attack.payload(encode(header, attack.tensors(tensors, rng), rng))


def opened(open_fleet: Opener, lesson: Lesson, folder: Path, **job: Any) -> Fleet:
    """A fleet that starts from the lesson's model, its first round open."""
    start = folder / "start.bf"
    start.write_bytes(base_payload(lesson.base, [W8A8], "fp32", seed=0))
    fleet = open_fleet(replace(JOB, recipe="fp32", precisions=(W8A8,), **job), start=start)
    fleet.connected(*NAMES, samples=PICTURES)
    fleet.run()
    return fleet


def attacked(open_fleet: Opener, lesson: Lesson, folder: Path, attack: Attack, **job: Any) -> Fleet:
    """A fleet whose first round is merged."""
    fleet = opened(open_fleet, lesson, folder, **job)
    for index, phone in enumerate(fleet.devices.values()):
        offer = phone.offer()
        phone.upload(offer, sent(lesson, attack, index, offer), chunk_bytes=DEFAULT_CHUNK_BYTES)
    fleet.run()
    assert fleet.state() == "announced"
    return fleet


def pull(fleet: Fleet, lesson: Lesson, attack: Attack) -> float:
    """Measure how far the model moved from the honest result towards the attackers'. The plain mean gives 0.3."""
    told = lesson.of(attack)
    lies = [attack.tensors(each, np.random.default_rng(0)) for each in told[HONEST:]]
    along = whole = 0.0
    for name, values in fleet.model().shared.items():
        honest = np.mean([update[name] for update in told[:HONEST]], axis=0)
        lie = np.mean([update[name] for update in lies], axis=0) - honest
        along += float(((values - lesson.base.shared[name] - honest) * lie).sum())
        whole += float(np.square(lie).sum())
    return along / whole


BOTH = ("clip:median+trimmed:0.3", "multi-krum:0.3")


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("text", "ways", "most"),
    [
        ("sign-flip:4:0.3", BOTH, 0.15),
        ("scale:10:0.3", BOTH, 0.1),
        ("label-flip:0.3", BOTH[1:], 0.15),  # value by value, updates from wrong labels look normal
    ],
)
def test_attackers_shift_the_mean_but_hardly_a_robust_rule(
    text: str, ways: tuple[str, ...], most: float, lesson: Lesson, open_fleet: Opener, tmp_path: Path
) -> None:
    attack = Attack.parse(text)
    plain = attacked(open_fleet, lesson, tmp_path, attack)
    assert pull(plain, lesson, attack) == pytest.approx(0.3, abs=1e-4)
    for way in ways:
        drawn = pull(attacked(open_fleet, lesson, tmp_path, attack, merge=way), lesson, attack)
        assert abs(drawn) < most, way


@pytest.mark.scenario
@pytest.mark.parametrize("way", ["mean", "multi-krum:0.3"])
def test_non_finite_numbers_are_rejected_on_arrival(
    way: str, lesson: Lesson, open_fleet: Opener, tmp_path: Path
) -> None:
    fleet = attacked(open_fleet, lesson, tmp_path, Attack.parse("nan:0.3"), merge=way)
    assert fleet.accepted() == NAMES[:HONEST]
    assert {row.refusal for row in fleet.rows(Update) if not row.accepted} == {"not-finite"}
    assert all(np.isfinite(values).all() for values in fleet.model().shared.values())


@pytest.mark.scenario
def test_attackers_are_marked_as_outliers_and_honest_devices_are_not(
    lesson: Lesson, open_fleet: Opener, tmp_path: Path
) -> None:
    fleet = attacked(open_fleet, lesson, tmp_path, Attack.parse("sign-flip:4:0.3"), merge="multi-krum:0.3")
    doubts = {row.device: row.doubt for row in fleet.rows(Update)}
    assert {device for device, doubt in doubts.items() if doubt} == set(NAMES[HONEST:])
    assert doubts[NAMES[-1]] == "its update is larger than the others"
    assert all(row.norm > 0 for row in fleet.rows(Update))


@pytest.mark.scenario
def test_a_kill_while_merging_changes_no_bit_and_leaves_nothing(
    lesson: Lesson, open_fleet: Opener, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attack = Attack.parse("sign-flip:4:0.3")
    whole = attacked(open_fleet, lesson, tmp_path, attack, merge="trimmed:0.3").model().to_bytes()
    fleet = opened(open_fleet, lesson, tmp_path, merge="trimmed:0.3")
    for index, phone in reversed(list(enumerate(fleet.devices.values()))):  # another order, too
        offer = phone.offer()
        phone.upload(offer, sent(lesson, attack, index, offer), chunk_bytes=DEFAULT_CHUNK_BYTES)
    fleet.until("merging")
    files = _files(fleet.folder)

    def killed(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as broken:
        broken.setattr("bitfleet.aggregator.merge.robust.split_tensors", killed)
        with pytest.raises(KeyboardInterrupt):
            rounds.advance(fleet.context)
    assert _files(fleet.folder) == files
    fleet.restart()
    fleet.run()
    assert fleet.model().to_bytes() == whole


def _files(folder: Path) -> list[Path]:
    return sorted(path for path in folder.rglob("*") if path.is_file())


def test_too_few_updates_for_krum_abort_the_round_and_say_so(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, merge="krum:1", min_devices=5, quorum=0.5))
    phones = fleet.connected(*"abcde")
    fleet.run()
    for phone in phones[:3]:
        phone.deliver_update()
    fleet.clock.pass_(101.0)
    fleet.run()
    (row,) = fleet.rows(Round)
    assert row.state == "aborted"
    assert "krum of 3 updates: expected at least 5" in row.note
