"""What a device sends to a fleet with a solved classifier. The agent is a process, and the aggregator is scripted."""

import json
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pytest
from PIL import Image
from support.commands.edge_support import DEVICE, NETWORK, PICTURES, TOPICS, ScriptedAggregator, broker
from support.fleets.real_fleet import agent
from support.inputs.photographs import photographs
from support.servers.mqtt_client import eventually

from bitfleet.datasets import stored_folds
from bitfleet.datasets.class_folders import NEW_PICTURES
from bitfleet.datasets.dataset import Dataset
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source import in_fleet
from bitfleet.edge.agent.birth import fitting
from bitfleet.edge.agent.classes import open_question
from bitfleet.edge.inference.classifier.feature_cache import BLOCK
from bitfleet.edge.inference.classifier.feature_model import Extractor
from bitfleet.edge.inference.classifier.feature_tasks import answer
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.storage.journal import Journal
from bitfleet.edge.training.process import FeaturesRequest
from bitfleet.edge.training.task import read_result
from bitfleet.export.check import export_model
from bitfleet.protocol.classifier import held_out, model_labelled, ridge, site, sums_patch
from bitfleet.protocol.classifier.feature_sums import CAPABILITY, FeatureSums, SumsHeader, decode, model_labelled_in
from bitfleet.protocol.classifier.gain import stages_in
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.model import patch
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.privacy import masked_payloads
from bitfleet.protocol.privacy.masked_payloads import terms_of_sums
from bitfleet.protocol.privacy.masks import MaskedSum, sum_of_masks
from bitfleet.protocol.privacy.sealing import HelperKey, Origin, check_boxes, introduce
from bitfleet.protocol.wire.membership import Identity
from bitfleet.protocol.wire.messages import (
    MAX_ANSWERS,
    Birth,
    Classes,
    Decline,
    Manifest,
    ModelOffer,
    Offer,
    StageResult,
    StoredSums,
    Teacher,
    Telemetry,
)
from bitfleet.protocol.wire.schema import MAX_MAP_BYTES, to_map
from bitfleet.protocol.wire.signing import SigningKey, VerifyKey
from bitfleet.protocol.wire.tasks import PINS
from bitfleet.protocol.wire.testing import Answers

BACKBONE = sha256(b"layers").digest()
FLEET = ("flowers", "fruit", "birds")
KINDS = {"birds": "pagoda", "flowers": "flower", "fruit": "parcel"}
"""The subject whose photographs stand in for each class."""
W8A8 = Precision.parse("W8A8")
MANY = 2000
"""Enough pictures that evaluating a model takes seconds."""


def model_of(version: int, precision: str = "W8A8", backbone: bytes = BACKBONE, **more: str) -> bytes:
    """A model file of a fleet in which only the classifier changes."""
    parsed = Precision.parse(precision)
    tensors = initial_tensors(NETWORK, parsed, 0)
    facts = {"backbone": backbone.hex(), "round": str(version), **more}
    return export_model(NETWORK, parsed, tensors, pictures_NCHW=PICTURES, metadata=facts).model


@pytest.fixture
def aggregator(tmp_path: Path) -> Iterator[ScriptedAggregator]:
    with broker("auto", tmp_path / "broker") as url, ScriptedAggregator.running(url) as aggregator:
        aggregator.say_state(online=True)
        yield aggregator


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A device's folder with photographs of three classes."""
    for name, kind in KINDS.items():
        (tmp_path / "device" / "pictures" / name).mkdir(parents=True)
        for path in photographs(kind)[:5]:
            shutil.copy(path, tmp_path / "device" / "pictures" / name)
    return tmp_path / "device"


def options(folder: Path, aggregator: ScriptedAggregator) -> tuple[str | Path, ...]:
    return ("--aggregator", aggregator.url, "--device", DEVICE, "--data", folder / "pictures", "--token", "secret")


def ask(aggregator: ScriptedAggregator, model: bytes, task: str, *, is_there: bool = False, **changes: Any) -> Offer:
    """Request sums over features.

    The model is not served if the device should already have one with the same layers.
    """
    digest = sha256(model).digest() if is_there else aggregator.keep(model)
    fields = {"features": digest, "base": digest, "base_bytes": len(model), "backbone": BACKBONE, "classes": FLEET}
    return aggregator.offer(task, recipe="fp32", epochs=0, **fields | changes)


def take_sums(aggregator: ScriptedAggregator) -> tuple[Manifest, SumsHeader, FeatureSums]:
    manifest = aggregator.take_payload()
    aggregator.receipt(manifest)
    return manifest, *decode(aggregator.payload)


def dataset_of(folder: Path, fleet: tuple[str, ...] = FLEET) -> Dataset:
    return in_fleet(open_source(folder / "pictures"), None, fleet).grouped(folder).dataset(NETWORK.input_shape, fleet)


def expected(folder: Path, model: bytes, fleet: tuple[str, ...] = FLEET) -> FeatureSums:
    """Computed for all pictures in one batch."""
    dataset = dataset_of(folder, fleet)
    codes_NI = Extractor(model, NETWORK, W8A8).stored(dataset.pictures_NCHW)
    return FeatureSums.of(codes_NI, dataset.labels_N, dataset.folds_N)


def assert_equal(found: FeatureSums, other: FeatureSums) -> None:
    np.testing.assert_array_equal(found.products_II, other.products_II)
    assert found.pictures == other.pictures
    assert all(np.array_equal(found.labelled[kind], x_I) for kind, x_I in other.labelled.items())


@pytest.mark.processes
def test_a_device_sends_sums_over_its_pictures(folder: Path, aggregator: ScriptedAggregator) -> None:
    """BF-127, BF-131."""
    model = model_of(0)
    with agent(folder, *options(folder, aggregator)) as process:
        birth = aggregator.wait_for(Birth)
        assert CAPABILITY in birth.codecs
        offer = ask(aggregator, model, "first")
        manifest = aggregator.take_payload()
        process.kill()
    with agent(folder, *options(folder, aggregator)):
        assert aggregator.wait_for(Manifest).digest == manifest.digest, "it was in the outbox"
        header, sums = decode(aggregator.payload)
        assert_equal(sums, expected(folder, model))
        assert (header.backbone, header.source) == (BACKBONE, birth.source)
        assert (manifest.base, manifest.samples, manifest.loss, manifest.accuracy) == (offer.base, 15, 0, 0)
        assert manifest.energy_mj > 0
        aggregator.receipt(manifest)
        # A later version has the same layers in another file, which need not be fetched.
        (folder / "pictures" / "birds").rename(folder / "pictures" / "owls")
        ask(aggregator, model_of(1), "second", is_there=True, classes=(*FLEET[:2], "cats"))
        birth = aggregator.wait_for(Birth, lambda birth: "owls" in birth.classes)
        manifest, after, sums = take_sums(aggregator)
        assert (manifest.task, sums.labels, sums.count) == ("second", (0, 1), 10)
        assert header.source != after.source == birth.source, "nobody needs to ask again"
        ask(aggregator, model, "third", classes=("cats", "dogs"))
        declined = aggregator.wait_for(Decline)
        assert (declined.reason, declined.retry_after_s) == ("no-data", 60)
    assert "5 pictures of class 'owls', which the fleet does not have" in (folder / "agent.log").read_text()


@pytest.mark.smoke
@pytest.mark.parametrize("comes_back", [True, False])
def test_sums_cover_all_existing_pictures(tmp_path: Path, folder: Path, *, comes_back: bool) -> None:
    """This holds even if some disappear during the computation, as on a network share."""
    (tmp_path / "model.onnx").write_bytes(model_of(0))
    pictures, hidden = folder / "pictures" / "fruit", folder / "hidden"
    rng = np.random.default_rng(0)
    for number in range(BLOCK):
        values = rng.integers(0, 256, (32, 32), np.uint8)
        Image.fromarray(values).save(folder / "pictures" / "birds" / f"{number}.png")

    def send(said: dict[str, Any]) -> None:
        if said["event"] == "progress" and said["fraction"] < 1:
            pictures.rename(hidden)
        elif hidden.exists() and comes_back:
            hidden.rename(pictures)

    request = FeaturesRequest(tmp_path / "model.onnx", folder / "pictures", folder / "sums", None, FLEET, BACKBONE)
    answer(json.loads(request.to_json()), 1, send)
    header, sums = decode(read_result(folder / "sums").tensors["payload"].tobytes())
    assert_equal(sums, expected(folder, model_of(0)))
    assert sums.count == BLOCK + (15 if comes_back else 10)
    assert header.source == open_source(folder / "pictures").state(None)


@pytest.mark.processes
def test_bad_pictures_are_left_out_and_named(folder: Path, aggregator: ScriptedAggregator) -> None:
    pictures = folder / "pictures"
    one, other, *_ = sorted((pictures / "birds").iterdir())
    for path in sorted((pictures / "fruit").iterdir())[1:]:
        path.unlink()
    shutil.copy(one, pictures / "birds" / "again.png")
    shutil.copy(other, pictures / "flowers" / "bird.png")
    (pictures / "birds" / "cut off.png").write_bytes(one.read_bytes()[:-999])
    infrared = np.asarray(Image.open(one).convert("L")).astype(np.uint16) * 16
    Image.fromarray(infrared).save(pictures / "flowers" / "infrared.png")
    with agent(folder, *options(folder, aggregator)):
        assert not aggregator.wait_for(Birth).faults, "the others are enough"
        ask(aggregator, model_of(0), "sums")
        manifest, _, sums = take_sums(aggregator)
        counts = {label: sums.of_label(label) for label in sums.labels}
        assert (manifest.samples, counts) == (12, {0: 6, 1: 1, 2: 5})
    log = (folder / "agent.log").read_text()
    assert f"{other} and {pictures}/flowers/bird.png are the same picture in two classes" in log
    assert "cut off.png: damaged picture" in log


@pytest.mark.processes
def test_the_installed_model_computes_them_if_it_has_the_same_layers(
    folder: Path, aggregator: ScriptedAggregator
) -> None:
    with agent(folder, *options(folder, aggregator)):
        aggregator.wait_for(Birth)
        for version, precision in ((1, "W8A8"), (2, "W4A8")):
            installed = aggregator.offer_model(model_of(version, precision), version, precision)
            aggregator.wait_for(Birth, lambda birth, digest=installed.digest: birth.model_digest == digest)
            ask(aggregator, model_of(3), f"task-{version}", is_there=precision == "W8A8")
            manifest, _, sums = take_sums(aggregator)
            assert (manifest.task, sums.count) == (f"task-{version}", 15)
            assert_equal(sums, expected(folder, model_of(3)))


@pytest.mark.processes
def test_a_device_masks_its_sums_for_the_helpers_that_it_trusts(folder: Path, aggregator: ScriptedAggregator) -> None:
    """BF-136, BF-137. It also reveals nothing about the pictures of any class."""
    hall, seeds_key = SigningKey.generate(), HelperKey.generate()
    (folder / "edge.toml").write_text(f'helpers = ["{Identity("hall", hall.public.raw)}"]')
    with agent(folder, *options(folder, aggregator), "--config", folder / "edge.toml"):
        assert masked_payloads.MASKED_SUMS in aggregator.wait_for(Birth).codecs
        ask(aggregator, model_of(0), "plain")
        assert "its update would not be masked for hall" in aggregator.wait_for(Decline).detail
        helper = introduce(hall, TOPICS.fleet, "hall", seeds_key.public)
        offer = ask(aggregator, model_of(0), "masked", helpers=(helper,), round_id=bytes(16))
        manifest = aggregator.take_payload()
        aggregator.receipt(manifest)
        assert (manifest.samples, manifest.loss, manifest.accuracy) == (1, 0, 0)
        header, lanes = masked_payloads.read_masked_sums(aggregator.payload)
        of_update = DEVICE, offer.task, manifest.digest, terms_of_sums(offer)
        origin = Origin(
            TOPICS.fleet, offer.job, offer.round, offer.round_id, masked_payloads.SUMS_LANE_BITS, *of_update
        )
        (box,) = check_boxes(VerifyKey(aggregator.device_key), origin, manifest.seeds, 1)
        total = MaskedSum(header.lanes)
        total.add(lanes)
        total.subtract(sum_of_masks([seeds_key.open(box, origin)], header.lanes))
        sums = masked_payloads.sums_from_totals(total.totals(), header.inputs, len(FLEET))
        assert_equal(sums, expected(folder, model_of(0)))
        judges = held_out.decode(held_out.encode(ridge.solve(sums, 1.0).held_out))
        offered = offer_model(aggregator, judges, 1)
        first = aggregator.wait_for(Birth, lambda birth: birth.model_digest == offered.digest)
        eventually(lambda: "the model is correct for" in (folder / "agent.log").read_text(), "the evaluation")
    with agent(folder, *options(folder, aggregator), "--config", folder / "edge.toml"):
        assert not aggregator.wait_for(Birth, lambda birth: birth.answers or birth.session != first.session).answers


@pytest.mark.processes
def test_no_torch_is_loaded_for_it() -> None:
    code = "import bitfleet.edge.inference.classifier.feature_tasks, sys; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


# --- how good the model is, which devices tell without being asked (BF-133) ---


def offer_model(aggregator: ScriptedAggregator, judges: HeldOut, version: int, precision: str = "W8A8") -> ModelOffer:
    """Offer a model, and the classifiers that evaluate it."""
    data = held_out.encode(judges)
    blob = {"held_out": aggregator.keep(data), "held_out_bytes": len(data)}
    return aggregator.offer_model(model_of(version, precision), version, precision, **blob)


def expected_answers(folder: Path, judges: HeldOut, precision: str) -> set[Answers]:
    """Computed for all pictures in one batch."""
    dataset = dataset_of(folder)
    extractor = Extractor(model_of(0, precision), NETWORK, Precision.parse(precision))
    answers_N = judges.answers(extractor.features(dataset.pictures_NCHW), dataset.folds_N)
    counts = Counter(zip(dataset.labels_N.tolist(), answers_N.tolist(), strict=True))
    return {Answers(*kind, count) for kind, count in counts.items()}


@pytest.mark.processes
def test_a_device_reports_how_good_each_model_is(folder: Path, aggregator: ScriptedAggregator) -> None:
    with agent(folder, *options(folder, aggregator), "--no-personal"):
        aggregator.wait_for(Birth)
        ask(aggregator, model_of(0), "sums")
        _, _, sums = take_sums(aggregator)
        solved = ridge.solve(sums, 1.0).held_out
        judges = held_out.decode(held_out.encode(solved))
        for version, precision in ((1, "W8A8"), (2, "W4A8")):
            offered = offer_model(aggregator, judges, version, precision)
            aggregator.wait_for(Birth, lambda birth, digest=offered.digest: birth.model_digest == digest)
            birth = aggregator.wait_for(Birth, lambda birth: birth.rated)
            assert birth.rated == offered.held_out
            assert set(birth.answers) == expected_answers(folder, judges, precision)
    with agent(folder, *options(folder, aggregator)):
        assert aggregator.wait_for(Birth).answers == birth.answers, "it is not judged again"


def test_a_class_of_one_visit_is_not_evaluated(tmp_path: Path, folder: Path) -> None:
    """Held back as a whole, it would always be wrong."""
    for name, paths in ((name, sorted((folder / "pictures" / name).iterdir())) for name in FLEET):
        for at, path in enumerate(paths):
            path.rename(path.with_name(f"2026-05-0{1 if name == 'birds' else 1 + at} {at}.png"))
    (tmp_path / "model.onnx").write_bytes(model_of(0))
    (tmp_path / "judges").write_bytes(held_out.encode(ridge.solve(expected(folder, model_of(0)), 1.0).held_out))
    paths = tmp_path / "model.onnx", folder / "pictures", folder / "result"
    answer(json.loads(FeaturesRequest(*paths, None, FLEET, held_out=tmp_path / "judges").to_json()), 1, len)
    result = read_result(folder / "result")
    assert set(result.tensors["answers"][:, 0].tolist()) == {FLEET.index("flowers"), FLEET.index("fruit")}
    assert (result.report.held_back, result.report.groups) == ("days", 5)


@pytest.mark.processes
def test_a_device_fetches_a_patch_and_otherwise_the_whole_file(folder: Path, aggregator: ScriptedAggregator) -> None:
    """BF-159. The scripted aggregator serves a patch under the digest of its base."""

    def install(version: int, served: Callable[[bytes, bytes], bytes]) -> None:
        base, model = model_of(version - 1), model_of(version)
        aggregator.blobs[sha256(base).hexdigest()] = served(base, model)
        offered = aggregator.offer_model(model, version)
        aggregator.wait_for(Birth, lambda birth: birth.model_digest == offered.digest)
        assert (folder / "models" / f"{offered.digest.hex()}.onnx").read_bytes() == model

    def patched(base: bytes, model: bytes) -> bytes:
        return patch.make(base, sha256(base).digest(), model)

    def of_a_lost_base(base: bytes, model: bytes) -> bytes:
        (folder / "models" / f"{sha256(base).hexdigest()}.onnx").unlink()
        return patched(base, model)

    with agent(folder, *options(folder, aggregator)):
        aggregator.wait_for(Birth)
        install(1, patched)
        install(2, lambda base, model: patched(base, model)[:-1])
        install(3, lambda base, model: patched(base, model + b"x"))
        install(4, of_a_lost_base)
        aggregator.keep = lambda data: sha256(data).digest()  # no whole files any more
        install(5, patched)


@pytest.mark.processes
def test_a_class_too_many_keeps_the_aggregators_explanation(folder: Path, aggregator: ScriptedAggregator) -> None:
    """The device itself would ask whether the name is a typo."""
    why = "'birds' is not learned: the network has 2 outputs, and all are in use"
    with agent(folder, *options(folder, aggregator)):
        aggregator.wait_for(Birth)
        aggregator.say(TOPICS.device(DEVICE, "offer"), Classes(FLEET[:2], why))
        ask(aggregator, model_of(0), "sums", classes=FLEET[:2])
        take_sums(aggregator)
    assert open_question(Journal.open(folder / "journal")[0].record) == why


@pytest.mark.processes
def test_a_device_without_pictures_reports_nothing(folder: Path, aggregator: ScriptedAggregator) -> None:
    judges = HeldOut(np.arange(2), np.zeros((8, 2, 33), np.float32))
    with agent(folder, *options(folder, aggregator)[:4], "--token", "secret"):
        aggregator.wait_for(Birth)
        offered = offer_model(aggregator, judges, 1)
        assert not aggregator.wait_for(Birth, lambda birth: birth.model_digest == offered.digest).rated
        aggregator.wait_for(Telemetry, lambda said: said.model_version == 1)
    assert "cannot evaluate" not in (folder / "agent.log").read_text()


@pytest.mark.processes
def test_no_round_waits_for_a_models_evaluation(folder: Path, aggregator: ScriptedAggregator) -> None:
    rng, source = np.random.default_rng(0), folder / "pictures.npz"
    np.savez(source, pictures=rng.integers(0, 256, (MANY, 32, 32), np.uint8), labels=np.arange(MANY) % 3)
    judges = HeldOut(np.arange(3), rng.normal(size=(8, 3, 33)).astype(np.float32))
    with agent(folder, *options(folder, aggregator), "--data", source):
        aggregator.wait_for(Birth)
        aggregator.say(TOPICS.device(DEVICE, "offer"), Classes(FLEET))
        offer_model(aggregator, judges, 1)
        eventually(lambda: list((folder / "work").glob("*.features")), "the first features")
        ask(aggregator, model_of(0), "sums", is_there=True)
        aggregator.wait_for(Manifest)
        assert not any(isinstance(message, Birth) and message.rated for _, message in aggregator.heard)
        aggregator.receipt(aggregator.take_payload())
        birth = aggregator.wait_for(Birth, lambda birth: birth.rated)
        assert sum(each.pictures for each in birth.answers) == MANY


@pytest.mark.processes
def test_a_device_adapts_the_classifier_to_its_pictures(folder: Path, aggregator: ScriptedAggregator) -> None:
    """Here the fleet's classifier always predicts the first class, and the device's pictures differ in brightness."""
    labels_N = np.arange(60) % 3
    noise = np.random.default_rng(0).integers(0, 40, (60, 32, 32))
    pictures_NHW = (noise + 100 * labels_N[:, None, None]).astype(np.uint8)
    np.savez(folder / "pictures.npz", pictures=pictures_NHW, labels=labels_N)
    judges = HeldOut(np.arange(3), np.zeros((8, 3, 33), np.float32))
    judges.layers_FKJ[..., -1] = 0.01

    run = (*options(folder, aggregator), "--data", folder / "pictures.npz")
    with agent(folder, *run):
        aggregator.wait_for(Birth)
        aggregator.say(TOPICS.device(DEVICE, "offer"), Classes(FLEET))
        offered = offer_model(aggregator, judges, 1)
        birth = aggregator.wait_for(Birth, lambda birth: birth.rated)
        assert birth.model_digest == offered.digest, "to the aggregator it is the same model"
        assert sum(each.pictures for each in birth.answers if each.answer == each.label) > 0.6 * len(labels_N)
        assert held_out.decode_score(birth.score).right == len(labels_N) // 3, "that of the fleet's classifier"
    logits_NC = Runtime.restore(folder / "models")[0].infer(pictures_NHW[:, None])
    assert (logits_NC[:, :3].argmax(axis=1) == labels_N).mean() > 0.6, "the fleet's is right for a third"
    (file,) = (folder / "models").glob("*.personal")
    intact = file.read_bytes()
    file.write_bytes(intact[:-100] + bytes([intact[-100] ^ 1]) + intact[-99:])
    with agent(folder, *run):
        eventually(lambda: own_classifier(folder), "the damaged classifier is learned again")
    assert file.read_bytes() == intact
    with agent(folder, *run, "--no-personal"):
        eventually(lambda: not list((folder / "models").glob("*.personal")), "the fleet's classifier again")


def test_a_birth_includes_as_many_answers_as_fit() -> None:
    answers = tuple(Answers(label, answer, 1 + label) for label in range(100) for answer in range(100))
    kept = fitting(answers, MAX_MAP_BYTES)
    assert len(kept) == MAX_ANSWERS // 100 * 100
    assert {each.label for each in kept} == set(range(60, 100)), "whole classes, those with the most pictures"
    assert len(msgpack.packb([to_map(each) for each in kept])) < MAX_MAP_BYTES
    assert fitting(answers, 0) == ()


def date_pictures(folder: Path, days: int) -> None:
    for name in FLEET:
        for at, path in enumerate(sorted((folder / "pictures" / name).iterdir())):
            path.rename(path.with_name(f"2026-05-0{1 + at % days} {at}.png"))


def stages_of(folder: Path, *, is_trained: bool = False, **changes: Any) -> dict[str, StageResult]:
    model = model_of(1, backbone=bytes(32), trained="1") if is_trained else model_of(0)
    (folder / "model.onnx").write_bytes(model)
    (folder / "judges").write_bytes(held_out.encode(ridge.solve(expected(folder, model), 1.0).held_out))
    paths = folder / "model.onnx", folder / "pictures", folder / "result"
    request = FeaturesRequest(*paths, None, FLEET, held_out=folder / "judges", **{"fleet_pictures": 45} | changes)
    answer(json.loads(request.to_json()), 1, len)
    return {each.stage: each for each in stages_in(read_result(folder / "result").tensors)}


@pytest.mark.scenario
def test_alone_is_cross_validation_on_the_own_pictures_if_energy_is_left(folder: Path) -> None:
    date_pictures(folder, 5)
    assert list(stages_of(folder, fleet_pictures=15)) == ["only-device"]
    assert list(stages_of(folder, lacks_energy=True)) == ["fleet"]
    dataset = dataset_of(folder)
    codes_NI = Extractor(model_of(0), NETWORK, W8A8).stored(dataset.pictures_NCHW)
    right = 0
    for codes_I, label, fold in zip(codes_NI, dataset.labels_N, dataset.folds_N, strict=True):
        rest_N = dataset.folds_N != fold
        solved = ridge.solve(FeatureSums.of(codes_NI[rest_N], dataset.labels_N[rest_N], dataset.folds_N[rest_N]), 1.0)
        right += (solved.layer_KJ @ np.append(codes_I, 1)).argmax() == label
    assert stages_of(folder)["alone"] == StageResult("alone", right, 15, 5, 3)
    assert stages_of(folder, lacks_energy=True)["alone"].right == right, "a kept result costs nothing"


@pytest.mark.scenario
def test_after_fine_tuning_all_stages_have_the_same_pictures(folder: Path) -> None:
    date_pictures(folder, 2)
    assert list(stages_of(folder, is_trained=True)) == ["own-classifier", "fine-tuned"]
    stages_of(folder, backbone=BACKBONE)
    found = stages_of(folder, is_trained=True)
    assert {stage: each.pictures for stage, each in found.items()} == {"alone": 6, "fleet": 6, "fine-tuned": 6}
    assert list(stages_of(folder, is_trained=True, fleet_pictures=90)) == ["alone", "fine-tuned"]
    shutil.rmtree(folder / "pictures" / "birds")
    assert list(stages_of(folder, is_trained=True)) == ["own-classifier", "fine-tuned"]


def test_a_device_without_validation_pictures_keeps_its_earlier_figures(folder: Path) -> None:
    date_pictures(folder, 2)
    stored_folds.offer_fold_order(folder, 1)
    before = stages_of(folder)
    assert stages_of(folder, is_trained=True) == before | {"fine-tuned": StageResult("fine-tuned", 0, 0, 0, 3)}


@pytest.mark.processes
@pytest.mark.parametrize(("orders", "folds"), [((1, 2), {3, 4}), ((0, 1), {2, 0})], ids=["new", "upgraded"])
def test_a_device_keeps_its_first_fold_order_and_reports_its_gain(
    folder: Path, aggregator: ScriptedAggregator, orders: tuple[int, int], folds: set[int]
) -> None:
    """BF-240, BF-241."""
    date_pictures(folder, 2)
    with agent(folder, *options(folder, aggregator)):
        aggregator.wait_for(Birth)
        for names, order in zip((FLEET[:2], FLEET), orders, strict=True):
            aggregator.say(TOPICS.device(DEVICE, "offer"), Classes(names, fold_order=order))
        ask(aggregator, model_of(0), "sums")
        _, _, sums = take_sums(aggregator)
        assert {fold for _, fold in sums.pictures} == folds
        data = held_out.encode(ridge.solve(sums, 1.0).held_out)
        aggregator.offer_model(model_of(1), 1, held_out=aggregator.keep(data), held_out_bytes=len(data), pictures=45)
        birth = aggregator.wait_for(Birth, lambda birth: bool(birth.stages))
    assert [each.stage for each in birth.stages] == ["alone", "fleet"]
    assert birth.stages[1].right == sum(each.pictures for each in birth.answers if each.label == each.answer)
    assert Journal.open(folder / "journal")[0].record.stages == birth.stages


@pytest.mark.processes
def test_a_device_without_labels_adapts_to_its_pictures(folder: Path, aggregator: ScriptedAggregator) -> None:
    """BF-280."""
    shutil.rmtree(folder / "pictures")
    (folder / "pictures" / "unlabelled").mkdir(parents=True)
    noise_NHW = np.random.default_rng(0).integers(0, 40, (30, 32, 32))
    pictures_NHW = (noise_NHW + 100 * (np.arange(30) % 3)[:, None, None]).astype(np.uint8)
    for number, picture_HW in enumerate(pictures_NHW):
        Image.fromarray(picture_HW).save(folder / "pictures" / "unlabelled" / f"{number}.png")
    extractor = Extractor(model_of(1), NETWORK, W8A8)
    sums = FeatureSums.of(extractor.stored(pictures_NHW[:, None]), np.arange(30) % 3, np.arange(30) % 8)
    judges = ridge.solve(sums, float(extractor._scale.step)).held_out
    with agent(folder, *options(folder, aggregator)):
        assert site.HAS_GUESSES not in aggregator.wait_for(Birth).codecs
        offer_model(aggregator, judges, 1)
        birth = aggregator.wait_for(Birth, lambda birth: site.HAS_GUESSES in birth.codecs)
        assert (birth.answers, birth.score, birth.stages) == ((), b"", ()), "guesses never count towards accuracy"
        assert "pictures" not in {fault.part for fault in birth.faults}
        for version, precision in ((2, "W8A8"), (3, "W4A8")):  # the same backbone, and another one
            digest = offer_model(aggregator, judges, version, precision).digest
            first = aggregator.wait_for(Birth, lambda birth, digest=digest: birth.model_digest == digest)
            assert site.HAS_GUESSES in first.codecs, "the classifier is installed with its file"
            eventually(lambda: not own_classifier(folder).is_provisional, "it is learned again")
    assert own_classifier(folder).has_guesses


@pytest.mark.processes
@pytest.mark.parametrize(("setting", "is_shared"), [("", False), ("share_unlabelled = true", True)])
def test_a_camera_sends_sums_of_unlabelled_pictures_only_on_request(
    folder: Path, aggregator: ScriptedAggregator, setting: str, *, is_shared: bool
) -> None:
    shutil.copytree(folder / "pictures" / "birds", folder / "pictures" / NEW_PICTURES)
    (folder / "camera.toml").write_text(f"[camera]\n{setting}")
    model = model_of(0)
    judges = held_out.encode(ridge.solve(expected(folder, model), 1.0).held_out)
    teacher = Teacher(BACKBONE, aggregator.keep(model), len(model), aggregator.keep(judges), len(judges), 1000, 60.0)
    with agent(folder, *options(folder, aggregator), "--config", folder / "camera.toml"):
        assert (model_labelled.CAPABILITY in aggregator.wait_for(Birth).codecs) == is_shared
        ask(aggregator, model, "taught", teachers=(teacher,))
        aggregator.take_payload()
    assert bool(model_labelled_in(aggregator.payload)) == is_shared


@pytest.mark.processes
def test_a_label_travels_as_a_patch_after_a_restart(folder: Path, aggregator: ScriptedAggregator) -> None:
    """BF-292."""
    stored = StoredSums()
    sums = FeatureSums.none(expected(folder, model_of(0)).inputs)
    spare = min((folder / "pictures" / FLEET[0]).iterdir())
    for task in ("first", "second"):
        with agent(folder, *options(folder, aggregator)):
            assert sums_patch.CAPABILITY in aggregator.wait_for(Birth).codecs
            ask(aggregator, model_of(0), task, stored_sums=(stored,))
            aggregator.take_payload()
        found = sums_patch.read(aggregator.payload)
        header, sums = sums_patch.apply(sums, [found])
        assert header.digest == sums_patch.digest_of(expected(folder, model_of(0)))
        stored = StoredSums(plain=header.digest)
        shutil.copy(spare, spare.with_stem(task))
    assert found.rank == 1


@pytest.mark.processes
def test_a_device_does_not_adapt_to_labels_that_are_held_back(folder: Path, aggregator: ScriptedAggregator) -> None:
    """BF-294. The fleet knows the device's classes under each other's names."""
    rng = np.random.default_rng(0)
    for path in sorted((folder / "pictures").glob("*/*.png")):
        brightness = 100 * FLEET.index(path.parent.name)
        Image.fromarray(rng.integers(brightness, brightness + 40, (32, 32), np.uint8)).save(path)
    step = float(Extractor(model_of(1), NETWORK, W8A8)._scale.step)
    with agent(folder, *options(folder, aggregator)):
        aggregator.wait_for(Birth)
        ask(aggregator, model_of(0), "sums")
        judges = ridge.solve(take_sums(aggregator)[2], step).held_out
        for version, is_held_back in ((1, True), (2, False)):
            data = held_out.encode(HeldOut(judges.labels_K, np.roll(judges.layers_FKJ, 1, axis=1)))
            blob = {"held_out": aggregator.keep(data), "held_out_bytes": len(data), "pictures": 500}
            digest = aggregator.offer_model(model_of(version), version, labels_held_back=is_held_back, **blob).digest
            aggregator.wait_for(Birth, lambda birth, digest=digest: birth.model_digest == digest and birth.answers)
            assert len(own_classifier(folder).labels_K) == (0 if is_held_back else len(FLEET))


@pytest.mark.processes
def test_a_pin_keeps_the_devices_own_file_and_brings_it_back(folder: Path, aggregator: ScriptedAggregator) -> None:
    """BF-320, BF-321. Each version knows the device's classes under other names, so the device adapts it."""
    rng = np.random.default_rng(0)
    for path in sorted((folder / "pictures").glob("*/*.png")):
        brightness = 100 * FLEET.index(path.parent.name)
        Image.fromarray(rng.integers(brightness, brightness + 40, (32, 32), np.uint8)).save(path)
    step = float(Extractor(model_of(1), NETWORK, W8A8)._scale.step)

    def offer(version: int, *, is_pinned: bool) -> bytes:
        """Return the device's own file once it has evaluated the version."""
        data = held_out.encode(HeldOut(judges.labels_K, version * np.roll(judges.layers_FKJ, 1, axis=1)))
        blob = {"held_out": aggregator.keep(data), "held_out_bytes": len(data), "pictures": 500}
        wanted = aggregator.offer_model(model_of(version), version, is_pinned=is_pinned, **blob).digest, is_pinned
        aggregator.wait_for(Birth, lambda birth: (birth.model_digest, birth.is_pinned) == wanted and birth.answers)
        return Runtime.restore(folder / "models")[0].own_file()

    with agent(folder, *options(folder, aggregator)):
        assert PINS in aggregator.wait_for(Birth).codecs
        ask(aggregator, model_of(0), "sums")
        judges = ridge.solve(take_sums(aggregator)[2], step).held_out
        first = offer(2, is_pinned=False)
        tested = offer(3, is_pinned=False)
        assert tested != model_of(3)
        assert offer(3, is_pinned=True) == tested
    min((folder / "pictures" / FLEET[0]).iterdir()).unlink()
    (own,) = (folder / "models").glob("*.personal")
    own.write_bytes(b"damaged")
    with agent(folder, *options(folder, aggregator)):
        eventually(lambda: own.read_bytes() != b"damaged", "the repair")
        assert Runtime.restore(folder / "models")[0].own_file() == tested
        assert offer(4, is_pinned=True) != model_of(4)
        assert offer(3, is_pinned=True) == tested
        assert offer(2, is_pinned=True) == first
        assert offer(1, is_pinned=True) == model_of(1)
        assert offer(1, is_pinned=False) != model_of(1)


def own_classifier(folder: Path):
    return Runtime.restore(folder / "models")[0].serving.session.personal
