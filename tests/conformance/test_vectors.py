"""BF-069: our own implementation against every vector of the kit, both ways where an encoder has no choice."""

import json
from dataclasses import replace
from hashlib import sha256
from typing import Any

import msgpack
import numpy as np
import pytest
from compatibility import vectors as kit_writer
from compatibility.golden import MESSAGES, ROTATED, is_drawn
from kit import (
    FOLDER,
    Vector,
    close,
    codes_of,
    every,
    facts,
    floats_of,
    named,
    number_of,
    patch_of,
    payload_bytes,
    payload_values,
    tables,
    vectors,
    vectors_of_all,
)
from PIL import Image

from bitfleet.datasets.fit import fit_picture
from bitfleet.protocol.classifier import feature_sums, held_out
from bitfleet.protocol.classifier.class_names import match
from bitfleet.protocol.classifier.feature_sums import FeatureSums, fold_of
from bitfleet.protocol.codec.base import Coder
from bitfleet.protocol.codec.bitpack import Bitpack
from bitfleet.protocol.codec.golomb import Golomb
from bitfleet.protocol.codec.huffman import Huffman
from bitfleet.protocol.codec.payload import Header, decode, encode
from bitfleet.protocol.codec.range_coder import RangeCoder
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.codec.rotation import blocks, signs, stream, unrotated
from bitfleet.protocol.codec.together import Floats, GroupCodec, Halves, Ranges
from bitfleet.protocol.errors import Refusal, RemoteProtocolError, Replayed
from bitfleet.protocol.model import weight_patch
from bitfleet.protocol.model.architecture import Architecture, InputShape
from bitfleet.protocol.model.base_model import apply_step
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import parse
from bitfleet.protocol.privacy import masked_payloads, votes
from bitfleet.protocol.privacy.masked_payloads import terms_of_sums
from bitfleet.protocol.privacy.masks import Lanes, MaskedSum, masked, sum_of_masks
from bitfleet.protocol.privacy.sealing import (
    DeviceSet,
    HelperKey,
    Origin,
    SetRefused,
    check_boxes,
    check_helper,
    introduce,
    open_seeds,
)
from bitfleet.protocol.wire.chunks import chunk_count, from_bitmap, to_bitmap
from bitfleet.protocol.wire.envelope import NOTHING_SEEN, Envelope, Stamp, admit, only, open_envelope, seal
from bitfleet.protocol.wire.messages import TYPES, Helper, Offer
from bitfleet.protocol.wire.reader import Reader, read_varint, varint
from bitfleet.protocol.wire.schema import from_map, to_map
from bitfleet.protocol.wire.signing import SigningKey, VerifyKey

CODERS: dict[str, Coder] = {"bitpack": Bitpack(), "golomb": Golomb(), "huffman": Huffman(), "rc": RangeCoder()}
CODER_FILES = [f"1-coders/{name}.json" for name in CODERS]
CODECS = ("fp32", "half", "sign", "stosign", "uniform", "topk", "stc", "fedzip", "eden", "eden-2", "step")
CODEC_FILES = [f"2-tensors/{name}.json" for name in CODECS]
GROUPS: dict[str, GroupCodec] = {"fp32": Floats(), "uniform:8": Ranges(), "half": Halves()}
SUMS = dict(line.split("  ")[::-1] for line in (FOLDER / kit_writer.SUMS).read_text().splitlines())
"""SHA-256 of each file of the kit, by its name."""


# --- the files ---


def test_every_file_of_the_kit_is_there_and_no_other() -> None:
    files = {file.relative_to(FOLDER).as_posix() for file in FOLDER.rglob("*") if file.is_file()}
    assert files == {*SUMS, kit_writer.SUMS}
    assert files > set(kit_writer.FILES)
    folders = [folder for folder in FOLDER.rglob("*") if folder.is_dir()]
    assert len(folders) == 7
    assert all(any(folder.iterdir()) for folder in folders), "a folder of vectors is empty"


def test_no_file_changed_since_its_sum_was_written() -> None:
    for name, digest in SUMS.items():
        assert sha256((FOLDER / name).read_bytes()).hexdigest() == digest, name


@pytest.mark.parametrize("name", kit_writer.FILES)
def test_the_newest_files_have_what_is_on_the_wire_now(name: str) -> None:
    """Additions go into a new file. Add its name to `scripts/lib/compatibility/vectors.py`."""
    assert kit_writer.made(name) == (FOLDER / name).read_bytes()


@pytest.mark.parametrize("name", sorted(file for file in SUMS if file.endswith(".json")))
def test_every_file_has_vectors_and_names_its_requirements(name: str) -> None:
    for vector in vectors(name):
        assert vector
        if "refusal" in vector and "bytes" in vector:
            assert vector["refusal"] in set(Refusal)
            assert vector.get("requirement", facts(name).get("requirement")), name


# --- coders ---


@every(vectors("1-coders/varint.json"))
def test_varints_match_their_vectors(vector: Vector) -> None:
    """BF-073."""
    data = bytes.fromhex(vector["bytes"])
    reader = Reader(data)
    assert read_varint(reader, 2**63 - 1, "number") == vector["number"]
    reader.finish()
    assert varint(vector["number"]) == data


@every(named(CODER_FILES))
def test_codes_match_their_vectors(file: str, vector: Vector) -> None:
    """BF-050, BF-070, BF-071, BF-072."""
    coder, data, codes_N = CODERS[facts(file)["coder"]], bytes.fromhex(vector["bytes"]), codes_of(vector)
    reader = Reader(data)
    np.testing.assert_array_equal(coder.decode(reader, vector["count"], vector["symbols"]), codes_N)
    reader.finish()
    assert coder.encode(codes_N, vector["symbols"]) == data


@every(vectors("1-coders/choices.json"))
def test_codes_that_our_encoders_would_write_differently_are_accepted(vector: Vector) -> None:
    """BF-070, BF-071."""
    coder, data, codes_N = CODERS[vector["coder"]], bytes.fromhex(vector["bytes"]), codes_of(vector)
    reader = Reader(data)
    np.testing.assert_array_equal(coder.decode(reader, vector["count"], vector["symbols"]), codes_N)
    reader.finish()
    assert coder.encode(codes_N, vector["symbols"]) != data


# --- tensors ---


@every(vectors("2-tensors/stream.json"))
def test_streams_match_their_vectors(vector: Vector) -> None:
    """BF-059."""
    seed = number_of(vector["seed"])
    assert stream(seed, 0, 8).tolist() == [number_of(word) for word in vector["words"]]
    assert stream(seed, 100_000, 100_001).tolist() == [number_of(vector["word 100000"])]


@every(vectors("2-tensors/rotation.json"))
def test_a_rotation_is_undone(vector: Vector) -> None:
    """BF-059."""
    rotated_N, seed = floats_of(vector["rotated"]), number_of(vector["seed"])
    values_N, sizes = np.empty_like(rotated_N), []
    for part, size in blocks(vector["count"]):
        sizes += [size] * ((part.stop - part.start) // size)
        signs_BD = signs(seed, part).reshape(-1, size)
        values_N[part] = unrotated(rotated_N[part].reshape(-1, size), signs_BD).reshape(-1)
    assert sizes == vector["blocks"]
    assert close(values_N[: vector["count"]], floats_of(vector["values"]), vector)


@every(named(CODEC_FILES))
def test_tensors_match_their_vectors(file: str, vector: Vector) -> None:
    """BF-051 to BF-054, BF-057, BF-058, BF-074 to BF-077, BF-110."""
    codec, data, seed = (
        Recipe.parse(vector["recipe"]).weights,
        bytes.fromhex(vector["bytes"]),
        number_of(vector["seed"]),
    )
    reader = Reader(data)
    values_N = codec.read(reader, vector["count"], seed).values()
    reader.finish()
    assert close(values_N, floats_of(vector["values"]), vector)
    if not is_drawn(vector["recipe"]) and ROTATED not in vector["recipe"]:
        values = {each["name"]: floats_of(each["values"]) for each in vectors("2-tensors/inputs.json")}
        assert bytes(codec.encode(values[vector["name"]], np.random.default_rng(0), seed)) == data


@every(vectors("2-tensors/together.json"))
def test_small_tensors_are_stored_together(vector: Vector) -> None:
    """BF-055."""
    reader = Reader(bytes.fromhex(vector["bytes"]))
    values_N = GROUPS[vector["codec"]].read(reader, np.array(vector["sizes"], dtype=np.int64)).values()
    reader.finish()
    np.testing.assert_array_equal(values_N, floats_of(vector["values"]))


# --- payloads ---


def _in_order(vector: Vector) -> np.ndarray:
    payload = decode(payload_bytes(vector))
    header = payload.header
    specs = header.network.tensors(*header.precisions)
    return np.concatenate([payload.tensors[spec.name].reshape(-1) for spec in specs if spec.name in payload.tensors])


@every(vectors_of_all("3-payloads/payloads"))
def test_a_payload_decodes(vector: Vector) -> None:
    """BF-040, BF-044, BF-045, BF-055, BF-056, BF-064, BF-065, BF-088."""
    assert close(_in_order(vector), payload_values(vector), vector)
    if "bytes" in vector:
        return
    payload = decode(payload_bytes(vector))
    for key in ("architecture", "recipe", "precision", "content", "pictures", "seed"):
        assert getattr(payload.header, key) == vector[key]
    if vector["recipe"] == "fp32":
        assert encode(payload.header, payload.tensors, np.random.default_rng(0)) == payload_bytes(vector)


@every(vectors("2-tensors/votes.json"))
def test_votes_are_drawn_from_their_values(vector: Vector) -> None:
    """BF-115."""
    leanings_N = votes.leanings([floats_of(vector["values"])], vector["clip"], vector["step"])
    assert leanings_N.tolist() == vector["leanings"]
    assert votes.draw(leanings_N, bytes.fromhex(vector["random"])).tobytes().hex() == vector["bytes"]


@every(vectors("3-payloads/votes.json"))
def test_a_payload_of_votes_has_their_bits(vector: Vector) -> None:
    """BF-114."""
    header, bits = votes.read(bytes.fromhex(vector["bytes"]))
    assert header == Header(vector["architecture"], "stosign", vector["precision"], vector["content"], pictures=0)
    assert bits.tobytes().hex() == vector["votes"]
    assert votes.encode(header, bits).hex() == vector["bytes"]


@pytest.mark.parametrize("vector", vectors_of_all("3-payloads/states"), ids=lambda vector: ", ".join(vector["steps"]))
def test_steps_lead_from_state_to_state(vector: Vector) -> None:
    """BF-028, BF-029, BF-110, BF-302."""
    state = b""
    for name, digest in zip(vector["steps"], vector["states"], strict=True):
        state = apply_step(state, payload_bytes({"file": name}))
        assert sha256(state).hexdigest() == digest
    assert len(state) == vector["bytes"]


@every(vectors("2-tensors/masks.json"))
def test_masks_hide_votes_in_lanes(vector: Vector) -> None:
    """BF-120, BF-123."""
    lanes, seeds = Lanes(vector["count"], vector["lane_bits"]), [bytes.fromhex(seed) for seed in vector["seeds"]]
    bits = np.frombuffer(bytes.fromhex(vector["votes"]), np.uint8)
    assert masked(bits, lanes, seeds).hex() == vector["bytes"]
    assert sum_of_masks(seeds, lanes).hex() == vector["masks"]


# --- solving the classifier ---


@every(vectors("2-tensors/folds.json"))
def test_a_picture_has_its_fold(vector: Vector) -> None:
    """BF-128."""
    pixels = np.frombuffer(bytes.fromhex(vector["pixels"]), np.uint8)
    assert fold_of(pixels.reshape(vector["shape"])) == vector["fold"]


@every(vectors("2-tensors/crops.json"))
def test_a_network_sees_its_part_of_a_picture(vector: Vector) -> None:
    """BF-135."""
    (width, height), size = vector["picture"], vector["input"]
    pixels = np.random.default_rng(0).integers(0, 256, (height, width), dtype=np.uint8)
    picture = Image.fromarray(pixels)
    wanted = picture.resize(size, Image.Resampling.BICUBIC, box=vector["seen"])
    found = fit_picture(picture, InputShape((1, *reversed(size)), vector["crop"]))
    np.testing.assert_array_equal(found[0], np.asarray(wanted))


@every(vectors("3-payloads/sums.json"))
def test_sums_are_those_of_their_pictures(vector: Vector) -> None:
    """BF-128, BF-129."""
    header, sums = feature_sums.decode(bytes.fromhex(vector["bytes"]))
    common = facts("3-payloads/sums.json")
    assert (header.backbone.hex(), header.source.hex()) == (common["backbone"], common["source"])
    assert sums.products_II[np.triu_indices(vector["features"])].tolist() == vector["products"]
    assert [
        {"class": label, "fold": fold, "pictures": count, "sums": sums.labelled[label, fold].tolist()}
        for (label, fold), count in sums.pictures.items()
    ] == vector["rows"]
    if "given" in vector:
        codes_NI = np.array([list(bytes.fromhex(picture["codes"])) for picture in vector["given"]], np.uint8)
        labels_N, folds_N = (np.array([picture[name] for picture in vector["given"]]) for name in ("class", "fold"))
        ours = feature_sums.encode(FeatureSums.of(codes_NI, labels_N, folds_N), header.backbone, header.source)
        assert feature_sums.encode(sums, header.backbone, header.source) == ours


@every(vectors("3-payloads/masked-sums.json"))
def test_masks_hide_sums(vector: Vector) -> None:
    """BF-136, BF-137."""
    seeds = [bytes.fromhex(seed) for seed in vector["seeds"]]
    header, lanes = masked_payloads.read_masked_sums(bytes.fromhex(vector["bytes"]))
    assert (header.inputs, header.classes) == (vector["features"], len(vector["classes"]))
    total = MaskedSum(header.lanes)
    total.add(lanes)
    total.subtract(sum_of_masks(seeds, header.lanes))
    sums = masked_payloads.sums_from_totals(total.totals(), header.inputs, header.classes)
    assert sums.products_II[np.triu_indices(vector["features"])].tolist() == vector["products"]
    assert [
        {"class": label, "fold": fold, "pictures": count, "sums": sums.labelled[label, fold].tolist()}
        for (label, fold), count in sums.pictures.items()
    ] == vector["rows"]
    offer = replace(
        next(message for message in MESSAGES if isinstance(message, Offer)),
        architecture=vector["architecture"],
        classes=tuple(vector["classes"]),
        backbone=header.backbone,
    )
    assert terms_of_sums(offer).hex() == vector["terms"]
    origin = Origin("home", "", 4, bytes(16), 32, "pi-07", "t1", b"", bytes.fromhex(vector["terms"]))
    key = SigningKey(bytes(32))
    helpers = [introduce(key, "home", name, HelperKey.generate().public) for name in "ab"[: len(seeds)]]
    assert masked_payloads.mask_sums(header, sums, helpers, origin, key, b"".join(seeds))[0].hex() == vector["bytes"]


@every(vectors("3-payloads/held-out.json"))
def test_held_out_classifiers_judge_pictures(vector: Vector) -> None:
    """BF-132, BF-133."""
    found = held_out.decode(bytes.fromhex(vector["bytes"]))
    assert found.labels_K.tolist() == vector["classes"]
    assert found.layers_FKJ.tolist() == vector["layers"]
    assert held_out.encode(found).hex() == vector["bytes"]
    x_NI = np.array([picture["features"] for picture in vector["judged"]], np.float32)
    folds_N = np.array([picture["fold"] for picture in vector["judged"]])
    assert found.answers(x_NI, folds_N).tolist() == [picture["answer"] for picture in vector["judged"]]


@every(vectors("3-payloads/weight-patches.json"))
def test_weight_patches_give_their_results(vector: Vector) -> None:
    """BF-261, BF-262."""
    source, patch, result = patch_of(vector)
    assert weight_patch.apply(source, patch, len(result)) == result


# --- messages ---


@every(vectors("4-messages/seeds.json"))
def test_helpers_open_their_seeds(vector: Vector) -> None:
    """BF-121, BF-122."""
    kit = json.loads((FOLDER / "4-messages/seeds.json").read_text())
    device, raw = SigningKey(bytes.fromhex(kit["private_key"])).public, {"round_id", "digest", "terms"}
    names = ("fleet", "job", "round", "round_id", "lane_bits", "device", "task", "digest", "terms")
    origin = Origin(**{name: bytes.fromhex(vector[name]) if name in raw else vector[name] for name in names})
    assert origin.to_bytes().hex() == vector["origin"]
    boxes = check_boxes(device, origin, bytes.fromhex(vector["bytes"]), len(kit["helpers"]))
    for box, helper, seed in zip(boxes, kit["helpers"], vector["seeds"], strict=True):
        assert HelperKey(bytes.fromhex(helper["private_key"])).open(box, origin).hex() == seed
        told = [bytes.fromhex(helper[name]) for name in ("seeds_key", "signature")]
        check_helper(Helper(helper["name"], device.raw, *told), "home")


@every(vectors("4-messages/sums.json"))
def test_a_helper_adds_up_or_rejects(vector: Vector) -> None:
    """BF-123, BF-124."""
    kit = json.loads((FOLDER / "4-messages/sums.json").read_text())
    devices, key = DeviceSet.from_bytes(bytes.fromhex(vector["bytes"])), HelperKey(bytes.fromhex(kit["private_key"]))
    roster = {name: bytes.fromhex(public) for name, public in kit["roster"].items()}
    if "sum" in vector:
        seeds = open_seeds(devices, key, kit["fleet"], kit["least"], roster)
        assert sum_of_masks(seeds, devices.lanes).hex() == vector["sum"]
    else:
        with pytest.raises(SetRefused) as refused:
            open_seeds(devices, key, kit["fleet"], kit["least"], roster)
        assert list(refused.value.devices) == vector["devices"]


@every(vectors("4-messages/classes.json"))
def test_names_of_classes_have_their_positions(vector: Vector) -> None:
    """BF-106."""
    index = match(tuple(vector["found"]), tuple(vector["classes"])).index
    assert [index.get(name) for name in vector["found"]] == vector["positions"]


def body_of(value: Any) -> Any:
    """A body from JSON."""
    if isinstance(value, dict):
        return (
            bytes.fromhex(value["hex"]) if "hex" in value else {int(key): body_of(item) for key, item in value.items()}
        )
    return [body_of(item) for item in value] if isinstance(value, list) else value


@every(vectors_of_all("4-messages/messages"))
def test_signed_messages_match_their_vectors(vector: Vector) -> None:
    """BF-010, BF-011, BF-015."""
    common = facts("4-messages/messages.json")
    head, data = common["head"], bytes.fromhex(vector["bytes"])
    key = VerifyKey(bytes.fromhex(common["public_key"]))
    stamp = Stamp(head["4"], head["5"])
    message = from_map(TYPES[vector["type"]], body_of(vector["body"]))
    topic, keys = common["topic"], {head["3"]: key}
    opened = open_envelope(data, topic=topic, key_of=keys.get)
    assert opened == Envelope(head["3"], stamp, head["6"], message)
    signing = SigningKey(bytes.fromhex(common["private_key"]))
    again = seal(message, topic=topic, sender=head["3"], stamp=stamp, time_ms=head["6"], key=signing)
    grown = to_map(message).keys() - body_of(vector["body"]).keys()  # fields of later versions, each with a default
    assert again == data or (
        grown and open_envelope(again, topic=common["topic"], key_of={head["3"]: key}.get) == opened
    )
    whole = {**body_of(head), 2: vector["type"], 7: body_of(vector["body"])}
    assert msgpack.unpackb(data[64:], strict_map_key=False) == whole


@every(vectors("4-messages/refused.json"))
def test_an_envelope_is_rejected_with_its_code(vector: Vector) -> None:
    """BF-010 to BF-015."""
    common = facts("4-messages/refused.json")
    keys = {name: VerifyKey(bytes.fromhex(raw)) for name, raw in common["known"].items()}
    with pytest.raises(RemoteProtocolError) as caught:
        open_envelope(bytes.fromhex(vector["bytes"]), topic=common["topic"], key_of=keys.get)
    assert caught.value.refusal == vector["refusal"]


@every(vectors("4-messages/refused-2.json"))
def test_an_envelope_whose_sender_is_not_the_topics_is_rejected(vector: Vector) -> None:
    """BF-003."""
    common = facts("4-messages/refused-2.json")
    own = VerifyKey(bytes.fromhex(common["known"]["pi-07"]))
    with pytest.raises(RemoteProtocolError) as caught:
        open_envelope(bytes.fromhex(vector["bytes"]), topic=common["topic"], key_of=only("pi-07", own))
    assert caught.value.refusal == vector["refusal"]


@every(vectors("4-messages/replay.json"))
def test_repeated_messages_are_distinguished_from_new_ones(vector: Vector) -> None:
    """BF-016, BF-017."""
    examples = {each["type"]: each["body"] for each in vectors("4-messages/messages.json")}
    seen = NOTHING_SEEN
    for number, boot, sequence, taken in vector["stamps"]:
        envelope = Envelope("pi-07", Stamp(boot, sequence), 0, from_map(TYPES[number], body_of(examples[number])))
        if taken:
            seen = admit(seen, envelope)
            continue
        with pytest.raises(Replayed) as caught:
            admit(seen, envelope)
        assert caught.value.refusal == "replayed"


@pytest.mark.parametrize("vector", vectors("4-messages/chunks.json"), ids=str)
def test_an_upload_has_its_chunks(vector: Vector) -> None:
    """BF-030."""
    sizes = vector["payload"], vector["chunk"]
    if "refusal" in vector:
        with pytest.raises(RemoteProtocolError) as caught:
            chunk_count(*sizes)
        assert caught.value.refusal == vector["refusal"]
        return
    assert chunk_count(*sizes) == vector["chunks"]
    assert vector["payload"] == (vector["chunks"] - 1) * vector["chunk"] + vector["last"]


@pytest.mark.parametrize("vector", vectors("4-messages/bitmaps.json"), ids=lambda vector: str(vector)[:60])
def test_a_bitmap_names_its_chunks(vector: Vector) -> None:
    """BF-032."""
    data = bytes.fromhex(vector["bytes"])
    if "refusal" in vector:
        with pytest.raises(RemoteProtocolError) as caught:
            list(from_bitmap(data, vector["chunks"]))
        assert caught.value.refusal == vector["refusal"]
        return
    assert list(from_bitmap(data, vector["chunks"])) == vector["named"]
    assert to_bitmap(vector["named"], vector["chunks"]) == data


# --- what must be rejected ---


@every(vectors("5-refused/coders.json"))
def test_invalid_codes_are_rejected_with_their_error_code(vector: Vector) -> None:
    """BF-042, BF-050, BF-070 to BF-073."""
    with pytest.raises(RemoteProtocolError) as caught:
        CODERS[vector["coder"]].decode(Reader(bytes.fromhex(vector["bytes"])), vector["count"], vector["symbols"])
    assert caught.value.refusal == vector["refusal"]


@every(vectors_of_all("5-refused/tensors"))
def test_an_invalid_tensor_is_rejected_with_its_error_code(vector: Vector) -> None:
    """BF-042, BF-043, BF-052 to BF-054, BF-058, BF-076."""
    codec = Recipe.parse(vector["recipe"]).weights
    with pytest.raises(RemoteProtocolError) as caught:
        codec.read(Reader(bytes.fromhex(vector["bytes"])), vector["count"], number_of(vector["seed"])).values()
    assert caught.value.refusal == vector["refusal"]


@every(vectors_of_all("5-refused/payloads"))
def test_an_invalid_payload_is_rejected_with_its_error_code(vector: Vector) -> None:
    """BF-040 to BF-043, BF-056, BF-060, BF-062, BF-064."""
    with pytest.raises(RemoteProtocolError) as caught:
        decode(bytes.fromhex(vector["bytes"]))
    assert caught.value.refusal == vector["refusal"]


@every(vectors("5-refused/votes.json"))
def test_invalid_votes_are_rejected_with_their_error_code(vector: Vector) -> None:
    """BF-042, BF-114."""
    with pytest.raises(RemoteProtocolError) as caught:
        votes.read(bytes.fromhex(vector["bytes"]))
    assert caught.value.refusal == vector["refusal"]


@every(vectors_of_all("5-refused/sums"))
def test_invalid_sums_are_rejected_with_their_error_code(vector: Vector) -> None:
    """BF-130."""
    with pytest.raises(RemoteProtocolError) as caught:
        feature_sums.decode(bytes.fromhex(vector["bytes"]))
    assert caught.value.refusal == vector["refusal"]


@every(vectors("5-refused/masked-sums.json"))
def test_invalid_masked_sums_are_rejected_with_their_error_code(vector: Vector) -> None:
    """BF-136."""
    with pytest.raises(RemoteProtocolError) as caught:
        masked_payloads.read_masked_sums(bytes.fromhex(vector["bytes"]))
    assert caught.value.refusal == vector["refusal"]


@every(vectors("5-refused/held-out.json"))
def test_invalid_held_out_classifiers_are_rejected_with_their_error_code(vector: Vector) -> None:
    """BF-132."""
    with pytest.raises(RemoteProtocolError) as caught:
        held_out.decode(bytes.fromhex(vector["bytes"]))
    assert caught.value.refusal == vector["refusal"]


@every(vectors("5-refused/weight-patches.json"))
def test_invalid_weight_patches_are_rejected_with_their_error_code(vector: Vector) -> None:
    """BF-261."""
    source = bytes.fromhex(facts("5-refused/weight-patches.json")["source"])
    with pytest.raises(RemoteProtocolError) as caught:
        weight_patch.apply(source, bytes.fromhex(vector["bytes"]), 1000)
    assert caught.value.refusal == vector["refusal"]


# --- tables ---


@pytest.mark.parametrize("table", list(tables().values()), ids=lambda table: table["architecture"])
def test_a_network_matches_its_table(table: Vector) -> None:
    """BF-060, BF-061, BF-068."""
    network = parse(table["architecture"])
    assert network.digest.hex() == table["digest"] == sha256("\n".join(table["layers"]).encode()).hexdigest()
    assert _rows(network, "fp32", of_profile=False) == table["shared"]
    assert table["profiles"]
    for name, rows in table["profiles"].items():
        assert _rows(network, name, of_profile=True) == rows


def _rows(network: Architecture, name: str, *, of_profile: bool) -> list[list[Any]]:
    specs = network.tensors(Precision.parse(name))
    return [[spec.name, list(spec.shape), str(spec.role)] for spec in specs if bool(spec.profile) == of_profile]


def _tables(name: str) -> list[list[Vector]]:
    """Read a table and all its successors, newest last."""
    files = sorted((FOLDER / "tables").glob(f"{name}*.json"), key=lambda file: (len(file.name), file.name))
    assert f"tables/{files[-1].name}" in kit_writer.FILES, "the newest is not what is on the wire now"
    return [vectors(f"tables/{file.name}") for file in files]


def test_a_message_keeps_its_fields_and_the_newest_table_has_all_of_them() -> None:
    """BF-015: a new field needs a default, and goes into a new file `tables/messages-….json`."""
    *older, newest = _tables("messages")
    now = {each["message"]: each["fields"] for each in newest}
    assert now.keys() == {message.__name__ for message in TYPES.values()}
    for was in (vector for table in older for vector in table):
        fields = now[was["message"]]
        assert all(field in fields for field in was["fields"])
        assert all("default" in field for field in fields if field not in was["fields"])


def test_the_headers_are_as_the_table_says() -> None:
    """BF-010, BF-040, BF-129, BF-136: a new kind of content goes into a new file."""
    *older, newest = _tables("headers")
    assert len(older) == 8
    assert newest == kit_writer.headers()["vectors"]
    now = {each["header"]: {field["key"]: field for field in each["fields"]} for each in newest}
    for was in (vector for table in older for vector in table):
        fields = dict(now[was["header"]])
        for field in was["fields"]:
            assert _is_extended(field, fields.pop(field["key"])), f"{was['header']}: {field['name']} has changed"
        assert all("default" in field for field in fields.values())


def _is_extended(was: Vector, now: Vector) -> bool:
    """Whether a field is as it was, apart from new values to choose from."""
    has_old_values = set(was.get("values", ())) <= set(now.get("values", ()))
    return has_old_values and was | {"values": None} == now | {"values": None}


def test_error_codes_never_change() -> None:
    """BF-069."""
    *older, newest = [{vector["refusal"] for vector in table} for table in _tables("refusals")]
    assert newest == set(Refusal)
    assert all(codes <= newest for codes in older)
