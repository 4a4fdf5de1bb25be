"""Follows a photograph through the default fleet, with real bytes, as docs/development/architecture.md does."""

import json
import shutil
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support.fleets.fleet import Fleet
from support.fleets.ladder_fleet import Ladder
from support.fleets.solved_fleet import ready

from bitfleet.aggregator.jobs import defaults
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.storage.tables import Export, History, Model, Round
from bitfleet.datasets.load import open_source
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.agent.tasks import STEPS, Site
from bitfleet.edge.inference.runtime import ModelSlot, Runtime
from bitfleet.edge.storage.outbox import Entry, Outbox
from bitfleet.edge.training.task import read_result
from bitfleet.export.calibration import synthetic
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.codec.payload import decode
from bitfleet.protocol.wire.messages import ModelOffer, Outcome
from bitfleet.protocol.wire.tasks import TaskKind, kind_of
from bitfleet.simulation.samples import load_digits

pytestmark = pytest.mark.quick
NETWORK = networks.parse("resnet18-layout:width=0.125,stem=3x3,input=1x32x32,classes=10")
CLASSES = ("one", "seven", "zero")


def take_photographs(folder: Path) -> list[Path]:
    """Real handwriting, as the JPEG files of a camera."""
    digits, files = load_digits(), []
    for name, digit in zip(CLASSES, (1, 7, 0), strict=True):
        (folder / name).mkdir(parents=True)
        for number, picture in enumerate(digits.images[digits.target == digit][:41]):
            files.append(folder / name / f"{number}.jpg")
            Image.fromarray((picture * 255 / 16).astype(np.uint8)).resize((96, 96)).save(files[-1])
    return files


@pytest.mark.smoke
def test_a_photograph_reaches_the_model_that_the_device_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Touches BF-020 to BF-026, each of which has its own test elsewhere. Function calls replace broker and HTTP."""
    monkeypatch.setattr(synthetic, "ENOUGH", 8)
    settings = defaults.of_pretrained() | {
        "precisions": ["W8A8"],
        "gather_s": 0.0,
        "training_passes": 1,
    }
    fleet, pictures, work = (
        ready(Fleet(tmp_path, Job(NETWORK.spec, **settings))),
        tmp_path / "pictures",
        tmp_path / "work",
    )
    *files, unseen = take_photographs(pictures)
    unseen = unseen.rename(tmp_path / "photo.jpg")
    work.mkdir()

    # 1. edge/agent/birth.py: the device announces its classes, and the state of its pictures.
    source = open_source(pictures).state(NETWORK.classes)
    device = Ladder(fleet, {}).join("pi-07", {}, classes=CLASSES, source=source, samples=len(files))
    device.samples = len(files)

    def download(digest: bytes, _: int) -> Path:
        return Path(shutil.copy(fleet.shared.blobs.path(digest.hex()), work))

    blobs = download, lambda offer: fleet.shared.blobs.get(offer.base.hex()), lambda _: None
    site = Site("test", device.name, device.key, pictures, None, work, *blobs, lambda _: {})

    def do_task(kind: TaskKind) -> bytes:
        # 2. aggregator/rounds/opening.py: a round opens, and the device gets an offer.
        fleet.run()
        offer = device.offer()
        assert kind_of(offer) is kind

        # 3. edge/agent/tasks.py: the device fetches its files, its trainer computes, and it encodes the result.
        request = STEPS[kind].fetch(site, offer)
        import_module(request.module).answer(json.loads(request.to_json()), 1, lambda _: None)
        result = read_result(request.result)
        payload = STEPS[kind].encode(site, offer, result).payload

        # 4. edge/storage/outbox.py: on disk before it is sent. aggregator/server/ingest.py checks and confirms it.
        outbox = Outbox(tmp_path / "outbox", quota_bytes=1 << 22)
        outbox.put(Entry(offer.shard, device.manifest(offer, payload), payload))
        (entry,) = outbox.pending()
        device.upload(offer, entry.payload, samples=result.report.samples, accuracy=result.report.accuracy)
        receipt = device.receipt()
        assert receipt.outcome is Outcome.ACCEPTED, receipt.reason
        outbox.remove(receipt.task)
        fleet.run()
        return payload

    _, sums = feature_sums.read(do_task(TaskKind.SUM))
    assert [sums.of_label(label) for label in sums.labels] == [41, 41, 40]

    # 5. aggregator/rounds/kinds/solve.py: the classifier is solved, exported, and offered at the device's precision.
    (offered,), export = device.take(ModelOffer), fleet.rows(Export)[-1]
    assert (offered.digest.hex(), offered.precision) == (export.digest, "W8A8")

    # 6. edge/inference/runtime.py: verified, tested and installed, it answers for a new photograph.
    runtime = Runtime(tmp_path / "models")
    runtime.install(fleet.shared.blobs.get(export.digest), ModelSlot(export.digest, 1, offered.architecture, "W8A8"))
    assert CLASSES[runtime.infer(read_picture(unseen, NETWORK.input_shape)[None]).argmax()] == "zero"

    # 7. aggregator/rounds/kinds/score.py: the device measures it, with classifiers that have not seen each label.
    do_task(TaskKind.SCORE)
    score = fleet.rows(Model)[-1].scores[device.name]
    assert 0.9 * len(files) < score["right"] < score["pictures"] == len(files)

    # 8. aggregator/rounds/kinds/tune.py: it trains the quantized backbone, and sends about a bit for each weight.
    payload, name = do_task(TaskKind.TUNE), "layer2.0.conv1.weight"
    assert len(payload) < 1.5 * NETWORK.parameters / 8
    trained = fleet.rows(Round)[2]
    before, after = (
        fleet.context.models.read(digest).shared[name] for digest in (trained.terms["start"], trained.candidate)
    )
    assert np.abs(after - before).max() > 0
    assert np.allclose(after, before + decode(payload).tensors[name], atol=1e-6)
    assert not any(row.accuracy for row in fleet.rows(History) if row.device), "a mean with the sums' zeros misleads"
    fleet.context.store.close()
