"""Follows one update through the system, in one process with real bytes. docs/architecture.md has the same steps.

It traces one tensor, the weight of `layer1.0.conv1`, from the device's training to the model that the device runs.
"""

from hashlib import sha256
from math import prod
from pathlib import Path

import numpy as np
from fleet import Fleet
from pictures import load_digits

from aggregator import rounds
from aggregator.settings.job import Job
from aggregator.storage.tables import Device, Export, Update
from edge.data import Dataset
from edge.inference.runtime import ModelSlot, Runtime
from edge.storage.outbox import Entry, Outbox
from edge.training.reference.trainer import train
from edge.training.task import TrainingTask
from export.reference import IntegerNetwork
from protocol import networks
from protocol.chunks import chunk_count
from protocol.codec.payload import Content, Header, decode, encode_with_feedback
from protocol.messages import ModelOffer, Outcome
from protocol.precision import Precision

NAME = "layer1.0.conv1.weight"
NETWORK = networks.resnet18(width=0.0625, input_shape=(1, 8, 8), classes=10)


def digits() -> Dataset:
    """Forty real pictures at their original 8×8."""
    data = load_digits()
    pictures = (data.images[:40, None] * (255 / 16)).astype(np.uint8)
    return Dataset(pictures, data.target[:40].astype(np.int64), tuple(map(str, range(10))), ())


def test_a_trained_tensor_reaches_the_model_that_the_device_runs(tmp_path: Path) -> None:
    """Touches BF-020 to BF-026, each of which has its own test elsewhere."""
    # The tensor's shape follows from the table of layers, protocol/architecture.py.
    spec = next(spec for spec in NETWORK.tensors(Precision.parse("W4A8")) if spec.name == NAME)
    assert spec.shape == (4, 4, 3, 3)

    # 1. aggregator/rounds/opening.py: a round opens, and the device gets an offer.
    fleet = Fleet(tmp_path, Job(architecture=NETWORK.spec, rounds=1, precisions=(Precision.parse("W4A8"),)))
    (device,) = fleet.connected("pi-07", samples=40)
    fleet.run()
    offer = device.offer()
    before = fleet.model().shared[NAME]

    # 2. training.
    base = decode(fleet.shared.blobs.get(offer.base.hex()))
    assert (base.tensors[NAME] == before).all()
    task = TrainingTask(offer.architecture, offer.precision, 1, 8, offer.learning_rate, offer.seed, held_out=0.0)
    result = train(task, base.tensors, digits(), lambda _: None)
    delta = result.tensors[NAME]
    assert delta.dtype == np.float32
    assert np.abs(delta).max() > 0

    # 3. protocol/codec: one bit a value, and what was dropped is the next residual.
    header = Header(offer.architecture, offer.recipe, offer.precision, Content.DELTA, result.report.samples)
    payload, residual = encode_with_feedback(header, result.tensors, {}, np.random.default_rng(offer.seed))
    sent = decode(payload).tensors[NAME]
    assert len(np.unique(np.abs(sent))) == 1
    assert np.allclose(sent + residual[NAME], delta, atol=1e-7)
    values = sum(prod(spec.shape) for spec in NETWORK.tensors(Precision.parse("W4A8")))
    assert len(payload) < 4 * values / 10

    # 4. edge/storage/outbox.py: on disk before it is sent. A manifest names the whole, chunks carry it.
    manifest = device.manifest(offer, payload, samples=result.report.samples)
    assert manifest.digest == sha256(payload).digest()
    assert chunk_count(len(payload), manifest.chunk_bytes) > 1
    outbox = Outbox(tmp_path / "outbox", quota_bytes=1 << 20)
    outbox.put(Entry(offer.shard, manifest, payload))
    (entry,) = outbox.pending()
    assert entry.payload == payload

    # 5. aggregator/uplink/ingest.py: checked, stored, confirmed by a receipt. A function call replaces the broker.
    device.upload(offer, entry.payload, samples=result.report.samples)
    receipt = device.receipt()
    assert (receipt.outcome, receipt.digest) == (Outcome.ACCEPTED, manifest.digest)
    outbox.remove(receipt.task)
    assert list(outbox.pending()) == []
    (journalled,) = fleet.rows(Update)
    assert fleet.shared.blobs.get(journalled.digest) == payload

    # 6. aggregator/rounds/closing.py: the round closes, and its updates make the next version.
    while rounds.advance(fleet.context):
        fleet.deliver()
    fleet.deliver()
    after = fleet.model().shared[NAME]
    assert np.allclose(after, before + sent, atol=2.0**-30)

    # 7. aggregator/allocation: the device's precision, and why.
    (member,) = fleet.rows(Device)
    assert (member.precision, "W4A8" in member.reason) == ("W4A8", True)

    # 8. export: integers at that precision. The file is kept only if it equals the reference in every bit.
    (export,) = fleet.rows(Export)
    (model_offer,) = device.take(ModelOffer)
    assert model_offer.digest.hex() == export.digest

    # 9. edge/inference/runtime.py: verified, tested and installed. Its output matches the weights.
    runtime = Runtime(tmp_path / "models")
    slot = ModelSlot(export.digest, export.version, offer.architecture, export.precision)
    runtime.install(fleet.shared.blobs.get(export.digest), slot)
    precision = Precision.parse(export.precision)
    reference = IntegerNetwork.of(NETWORK, precision, fleet.model().tensors(precision))
    pictures = digits().pictures_NCHW
    assert (runtime.infer(pictures) == reference.logits(pictures)).all()
    fleet.context.store.close()
