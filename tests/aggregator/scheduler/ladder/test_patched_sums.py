"""BF-292: whatever happens to either side, the aggregator stores what a whole upload would have given it."""

import shutil
from collections import Counter
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from support.fleets.fleet import ONE_CHUNK, Fleet
from support.fleets.solved_fleet import INPUTS, SOLVED, joined, ready

from bitfleet.aggregator.scheduler.ladder import wanted_sums
from bitfleet.aggregator.storage.tables import DeviceSums, Model
from bitfleet.edge.inference.classifier import sums
from bitfleet.edge.inference.classifier.sums import encode_upload
from bitfleet.protocol.classifier import feature_sums, flips, sums_patch
from bitfleet.protocol.classifier.feature_sums import FOLDS, header_of
from bitfleet.protocol.classifier.sums_patch import SumsUpload, is_patch
from bitfleet.protocol.wire.messages import Offer, Receipt, StoredSums

pytestmark = pytest.mark.scenario


class Sender:
    """A scripted device with the agent's own encoder. A picture is a number, a label and a fold; number 0 is blank."""

    def __init__(self, fleet: Fleet, folder: Path) -> None:
        self.fleet = fleet
        self.folder = folder
        self.pictures = [(number, number % 2, number % FOLDS) for number in range(1, 41)]
        self.orientations = 2
        self.payload = b""
        self._changes = 0
        folder.mkdir()
        device = joined(fleet, "a", ant=range(1), bee=range(1))
        device.birth["codecs"] += (sums_patch.CAPABILITY, flips.CAPABILITY)

    @property
    def device(self):
        return self.fleet.devices["a"]

    def add(self) -> None:
        self.pictures.append((100 + self._changes, 0, 0))

    def next_offer(self) -> Offer:
        self._changes += 1
        self.device.samples = len(self.pictures)
        self.device.birth["source"] = sha256(b"%d" % self._changes).digest()
        self.device.connect()
        for _ in range(3):
            self.fleet.clock.pass_(wanted_sums.PACE_S + 1)
            self.fleet.run()
            if self.device.has_offer:
                break
        return self.device.offer()

    def encode(self, offer: Offer, folder: Path | None = None) -> SumsUpload:
        numbers_N, labels_N, folds_N = np.array(self.pictures).T
        codes = [np.random.default_rng(number).integers(0, 256 if number else 1, (4, INPUTS)) for number in numbers_N]
        codes_VNI = np.stack(codes, axis=1).astype(np.uint8)
        both = [flips.sums_of(codes_VNI[:count], labels_N, folds_N) for count in sorted({self.orientations, 1})[::-1]]
        sections = [(header_of(sums, offer.backbone, self.device.birth["source"]), sums) for sums in both]
        return encode_upload((folder or self.folder) / "cache.features", *offer.stored_sums, *sections)

    def upload(self, offer: Offer, upload: SumsUpload) -> Receipt:
        self.payload = upload.to_bytes()
        self.device.upload(offer, self.payload, chunk_bytes=ONE_CHUNK)
        return self.device.receipt()

    def send(self) -> str:
        """Upload the present sums, and check what is stored. Return a rejection's code, or how they travelled."""
        offer = self.next_offer()
        upload = self.encode(offer)
        if refusal := self.upload(offer, upload).refusal:
            return refusal
        whole = self.encode(replace(offer, stored_sums=(StoredSums(needs_whole=True),)), self.folder / "missing")
        (row,) = self.fleet.rows(DeviceSums)
        assert self.fleet.shared.blobs.get(row.digest) == whole.labelled
        assert not whole.plain or self.fleet.shared.blobs.get(row.plain_digest) == whole.plain
        assert len(self.payload) <= len(whole.to_bytes())
        self.fleet.run()
        return "patch" if all(is_patch(each) for each in upload.sums if each) else "whole"

    def label(self) -> str:
        self.add()
        return self.send()


@pytest.fixture
def sender(open_fleet, tmp_path, monkeypatch) -> Sender:
    monkeypatch.setattr(sums, "PRODUCTS_PER_BYTE", 1)  # with so few features, headers make up most of a patch
    monkeypatch.setattr(sums, "MOST_FILES", 4)
    made = Sender(ready(open_fleet(replace(SOLVED, training_share=0.0))), tmp_path / "work")
    assert made.send() == "whole"
    return made


@pytest.mark.smoke
def test_labels_travel_as_patches_and_the_device_keeps_few_files(sender):
    assert {sender.label() for _ in range(6)} == {"patch"}
    assert sender.fleet.rows(Model)[-1].pictures == 46
    assert len(list(sender.folder.iterdir())) == 2 * 3


def test_a_deleted_picture_leaves_the_files_of_the_device(sender):
    sender.label()
    del sender.pictures[0]
    assert sender.send() == "patch"
    assert [feature_sums.read(path.read_bytes())[1].count for path in sender.folder.iterdir()] == [40, 40]


def test_few_pictures_are_stored_in_a_fraction_of_their_whole_sums(tmp_path):
    codes_NI = np.random.default_rng(0).integers(0, 256, (31, 512), np.uint8)

    def send(pictures, base):
        sums = feature_sums.FeatureSums.of(codes_NI[pictures], pictures % 2, pictures % FOLDS)
        header = header_of(sums, bytes(32), bytes(32))
        upload = encode_upload(tmp_path / "cache.features", StoredSums(plain=base), (header, sums))
        return sums_patch.read(upload.labelled), feature_sums.encode_with_header(header, sums)

    first, _ = send(np.arange(30), b"")
    deletion, whole = send(np.arange(1, 30), first.header.digest)
    (file,) = tmp_path.iterdir()
    assert sums_patch.read(file.read_bytes()).rank == 29
    assert 4 * file.stat().st_size < len(whole)
    label, _ = send(np.arange(1, 31), deletion.header.digest)
    assert (deletion.rank, label.rank) == (1, 1)


def test_a_correction_can_be_undone(sender):
    for label in (0, 1, 0):
        sender.pictures[0] = 1, label, 1
        assert sender.send() == "patch"


def test_a_lost_receipt_is_repeated_after_a_restart_and_the_patch_is_applied_once(sender):
    sender.add()
    offer = sender.next_offer()
    upload = sender.encode(offer)
    first = sender.upload(offer, upload)
    sender.fleet.restart()
    assert sender.upload(offer, upload) == first
    assert sender.label() == "patch"


def test_a_patch_that_never_arrived_is_not_a_base(sender):
    sender.add()
    sender.encode(sender.next_offer())
    sender.fleet.restart()
    assert sender.label() == "patch"


def test_a_restored_aggregator_gets_a_patch_of_its_older_sums(sender, tmp_path):
    restored = sender.fleet.copied(tmp_path / "backup")
    sender.fleet.restart()
    sender.label()
    sender.label()
    sender.fleet = restored
    assert sender.label() == "patch"
    restored.context.store.close()


def test_an_older_copy_of_the_card_sends_whole_sums_once(sender, tmp_path):
    copy = shutil.copytree(sender.folder, tmp_path / "copy")
    sender.label()
    sender.folder = copy
    assert [sender.label(), sender.label()] == ["whole", "patch"]


def test_a_base_that_is_damaged_at_the_aggregator_is_replaced(sender):
    sender.add()
    offer = sender.next_offer()
    sender.fleet.shared.blobs.path(sender.fleet.rows(DeviceSums)[0].digest).write_bytes(b"?")
    assert sender.upload(offer, sender.encode(offer)).refusal == "wrong-base"
    assert [sender.send(), sender.label()] == ["whole", "patch"]


@pytest.mark.parametrize(
    ("change", "refusal"),
    [
        ({12: bytes(32)}, "wrong-digest"),
        ({21: [0, 0]}, "malformed"),
        ({3: 4096, 20: b"", 21: list(range(512))}, "malformed"),
        ({4: [{1: 9999, 2: 0, 3: 1}]}, "malformed"),
    ],
)
def test_whole_sums_follow_a_rejected_patch_even_if_their_first_try_fails(sender, change, refusal):
    sender.add()
    offer = sender.next_offer()
    upload = sender.encode(offer)
    head, stream = feature_sums.read_start(upload.labelled, sums_patch.MAGIC, 1000)
    wrong = feature_sums.start(sums_patch.MAGIC, head | change) + stream.rest()
    assert sender.upload(offer, replace(upload, labelled=wrong)).refusal == refusal
    sender.device.decline(sender.next_offer())
    sender.fleet.restart()
    assert [sender.send(), sender.label()] == ["whole", "patch"]


def change_at_random(sender: Sender, rng: np.random.Generator) -> None:
    pictures = sender.pictures
    at = rng.integers(2, len(pictures))  # the first two keep both classes
    number, label, fold = pictures[at]
    match rng.choice(["add", "copy", "blank", "delete", "correct", "day", "flips", "kill", "damage"]):
        case "add":
            pictures.append((rng.integers(1, 1 << 30), label, fold))
        case "copy":
            pictures.append(pictures[at])
        case "blank":
            pictures[at] = 0, label, fold
        case "delete" if len(pictures) > 20:
            del pictures[at : at + rng.integers(1, 4)]
        case "correct":
            pictures[at] = number, 1 - label, fold
        case "day":
            pictures[at:] = [(*picture[:2], rng.integers(FOLDS)) for picture in pictures[at:]]
        case "flips":
            sender.orientations = int(rng.integers(1, 5))
        case "kill":
            sender.encode(sender.next_offer())
            sender.fleet.restart()
        case "damage":
            path = rng.choice(sorted(sender.folder.iterdir()))
            path.write_bytes(path.read_bytes()[: rng.integers(200)])


@pytest.mark.parametrize("histories", [5, pytest.param(30, marks=pytest.mark.slow)])
def test_the_stored_sums_equal_a_whole_upload_bit_for_bit_in_random_histories(sender, histories):
    """Each history continues from the last one's state."""
    ways = Counter[str]()
    for seed in range(histories):
        rng = np.random.default_rng(seed)
        for changes in (1, 2, 3):
            for _ in range(changes):
                change_at_random(sender, rng)
            ways[sender.send()] += 1
    assert ways.keys() <= {"patch", "whole"}
    assert ways["patch"] > ways["whole"]
