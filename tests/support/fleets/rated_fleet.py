"""A fleet with a model that really recognizes digits, held-out pictures, and devices that can be faulty."""

from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from support.fleets.fleet import JOB, Fleet, Opener
from support.inputs.strategies import SHALLOW

from bitfleet.aggregator.context import HoldOut
from bitfleet.aggregator.merge import PartialSum
from bitfleet.aggregator.merge.global_model import GlobalModel, base_payload
from bitfleet.aggregator.storage.blobs import Keep
from bitfleet.aggregator.storage.tables import Export
from bitfleet.datasets import Dataset
from bitfleet.edge.training.engine.trainer import train
from bitfleet.edge.training.task import TrainingTask
from bitfleet.protocol.codec.payload import Content, Header, encode, read
from bitfleet.protocol.model.architecture import Role, Tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES
from bitfleet.protocol.wire.messages import ModelOffer, Offer
from bitfleet.simulation.samples import load_digits

W8A8 = Precision(8, 8)
DIGITS = load_digits(n_class=3)
PICTURES, LABELS = (DIGITS.images[:, None] * 15.9).astype(np.uint8), DIGITS.target.astype(np.int64)
RATED = replace(JOB, rounds=0, recipe="fp32", precisions=(W8A8,))
HELD_OUT = HoldOut(PICTURES[::9], LABELS[::9])
TRAINING = Dataset(PICTURES[1::3], LABELS[1::3], ("0", "1", "2"))


def learned(model: GlobalModel, epochs: int, rate: float) -> Tensors:
    task = TrainingTask(
        SHALLOW.spec, str(W8A8), epochs, 30, learning_rate=rate, seed=0, calibrate_steps=not model.profiles
    )
    return dict(train(task, model.tensors(W8A8), TRAINING, lambda _: None).tensors)


@cache
def _weights() -> bytes:
    fresh, total = GlobalModel.fresh(SHALLOW.spec, 0), PartialSum(SHALLOW.spec)
    header = Header(SHALLOW.spec, "fp32", str(W8A8), Content.DELTA, 100)
    total.add(read(encode(header, learned(fresh, 12, 0.05), np.random.default_rng(0))), 1)
    return base_payload(total.finish(fresh), [W8A8], "fp32", seed=0)


def after_one_round(
    open_fleet: Opener, folder: Path, devices: int, hold_out: HoldOut | None = HELD_OUT, **job: Any
) -> Fleet:
    """A fleet of devices d0, d1, … that has finished one honest round."""
    start = folder / "start.bf"
    start.write_bytes(_weights())
    fleet = open_fleet(replace(RATED, **job), start=start, hold_out=hold_out, keep=Keep(1, 0))
    fleet.connected(*(f"d{index}" for index in range(devices)))
    play(fleet)
    return fleet


def upload(fleet: Fleet, *faulty: str) -> None:
    """All devices answer; the faulty ones with random weights, far below `norm_limit`."""
    fleet.clock.pass_(JOB.extension_s + 1)
    fleet.run()
    offers = {name: found[-1] for name, device in fleet.devices.items() if (found := device.take(Offer))}
    newest = max(offers.values(), key=lambda offer: offer.round)
    honest, rng = learned(fleet.model(), newest.epochs, 0.001), np.random.default_rng(newest.round)
    weights = [spec for spec in SHALLOW.tensors(W8A8) if spec.role is Role.WEIGHT]
    random = {spec.name: rng.normal(0, len(offers), spec.shape).astype(np.float32) for spec in weights}
    for name, offer in offers.items():
        if offer.round == newest.round:
            content = Content.DELTA if offer.epochs else Content.PROFILES
            header = Header(SHALLOW.spec, offer.recipe, offer.precision, content, 100, offer.codec_seed)
            payload = encode(header, honest | random if name in faulty else honest, rng)
            fleet.devices[name].upload(offer, payload, chunk_bytes=DEFAULT_CHUNK_BYTES)
            assert fleet.devices[name].receipt().outcome == "accepted"


def install(fleet: Fleet) -> list[float]:
    """Let devices install the models that they were offered, and return the accuracy of each offer."""
    fleet.run()
    rated, found = {row.digest: row.accuracy for row in fleet.rows(Export)}, []
    for device in fleet.devices.values():
        for offer in device.take(ModelOffer):
            device.say_birth(model_digest=offer.digest)
            found.append(rated[offer.digest.hex()])
    fleet.deliver()
    for device in fleet.devices.values():
        device.take(ModelOffer)  # repeated for those that installed two in a row
    return found


def play(fleet: Fleet, *faulty: str) -> list[float]:
    upload(fleet, *faulty)
    return install(fleet)
