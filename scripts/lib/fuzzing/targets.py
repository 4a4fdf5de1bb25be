"""The fuzzing targets: for each decoder, a function that runs it on arbitrary bytes, and its seed inputs."""

import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache, partial
from hashlib import sha256
from types import MappingProxyType
from typing import Final
from zlib import crc32

import numpy as np
from compatibility import golden

from bitfleet.aggregator.merge import MergeError, PartialSum
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.partial_sum import VoteSum
from bitfleet.aggregator.merge.serialization import from_bytes, to_bytes, votes_from_bytes, votes_to_bytes
from bitfleet.protocol.classifier import feature_sums, flips, held_out, held_out_patch, sums_patch
from bitfleet.protocol.classifier.held_out import Grouping
from bitfleet.protocol.classifier.sums_patch import SumsUpload
from bitfleet.protocol.codec.base import Coder
from bitfleet.protocol.codec.bitpack import Bitpack
from bitfleet.protocol.codec.golomb import Golomb
from bitfleet.protocol.codec.huffman import Huffman
from bitfleet.protocol.codec.layout import layout_of_head
from bitfleet.protocol.codec.payload import Content, Header, decode, encode, read, read_header
from bitfleet.protocol.codec.range_coder import PlainDecoder, PlainEncoder, RangeCoder
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.codec.rotation import padded_size
from bitfleet.protocol.model import patch, weight_patch
from bitfleet.protocol.model.precision import Precision, join, parse_several
from bitfleet.protocol.networks import parse
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.privacy import masked_payloads
from bitfleet.protocol.privacy.sealing import DeviceSet, HelperKey, SetRefused, open_seeds
from bitfleet.protocol.wire.chunks import Assembly, chunk_count, from_bitmap, to_bitmap
from bitfleet.protocol.wire.envelope import DOMAIN, NOTHING_SEEN, Stamp, admit, open_envelope, seal
from bitfleet.protocol.wire.messages import MAX_CHUNKS, MAX_PAYLOAD_BYTES
from bitfleet.protocol.wire.reader import read_varint, varint
from bitfleet.protocol.wire.topics import Topics
from fuzzing.compare import (
    Disagreement,
    Target,
    all_of,
    bytes_of,
    independent,
    kit,
    other,
    outcome,
    require_same,
    whole,
)

MAX_SEED: Final = 20_000
"""Bytes of the largest seed; fuzzing makes no progress with larger ones."""
SPREAD: Final = 2.0**-20 * 2.7326
"""The error of a rotation, relative to the scale times the square root of the block size (BF-059)."""

CODERS: Final[Mapping[str, tuple[Coder, ...]]] = MappingProxyType(
    {
        "bitpack": (Bitpack(),),
        "golomb": (Golomb(),),
        "huffman": (Huffman(),),
        "rc": (RangeCoder(), RangeCoder(PlainEncoder, PlainDecoder)),
    }
)
MAX_CODES: Final = 600

TOPIC: Final = "bitfleet/v1/home/d/pi-07/state"
MAX_ENVELOPE_SEED: Final = 5000

MOST_FEATURES: Final = 64
"""The independent decoder is too slow for more features than this."""

NETWORK: Final = "cnn4:width=0.0625,input=1x8x8,classes=3"


# --- tensors and payloads ---


def run_tensor(data: bytes) -> None:
    """`data` holds the recipe's index, the number of values minus one, and the tensor."""
    if len(data) < 2:
        return
    recipe = golden.RECIPES[data[0] % len(golden.RECIPES)]
    count = 1 + data[1]
    rest = data[2:]
    codec = Recipe.parse(recipe).weights
    ours = outcome(lambda: whole(lambda reader: codec.read(reader, count, 5).values(), rest))
    theirs = other(lambda: all_of(lambda source: independent.codec_of(recipe)(source, count, 5), rest))
    if ours is None or theirs is None:
        require_same(ours is None, theirs is None, f"{recipe} rejected")
        return
    scales = np.frombuffer(rest[: 4 * len(independent.blocks_of(count))], dtype="<f4") if "eden" in recipe else [0.0]
    bound = SPREAD * float(np.max(scales)) * padded_size(count) ** 0.5 + 2.0**-126 if "eden" in recipe else 0.0
    if not np.isfinite(ours).all() or (np.abs(ours - np.array(theirs)) > bound).any():
        raise Disagreement(f"{recipe}: {ours} and {theirs}")


def tensor_seeds() -> Iterator[bytes]:
    for vector in kit.vectors_of_all("2-tensors/"):
        if vector.get("recipe") in golden.RECIPES and vector["count"] <= 256:
            yield bytes([golden.RECIPES.index(vector["recipe"]), vector["count"] - 1]) + bytes_of(vector)


def run_payload(data: bytes) -> None:
    """Decode a payload's header, and also its tensors if the header names a network in `TABLES`."""
    found = outcome(lambda: read_header(data))
    if found is None or found[0].architecture not in TABLES:
        if found is None and other(lambda: independent.payload(data, TABLES)) is not None:
            raise Disagreement("a header that only the independent decoder accepts")
        return
    ours = outcome(lambda: decode(data))
    if ours is not None:
        for name, values in ours.tensors.items():
            if not np.isfinite(values).all():
                raise Disagreement(f"{name} is not finite")
        if max(float(np.abs(values).max()) for values in ours.tensors.values()) < 1e30:
            again = decode(encode(ours.header, ours.tensors, np.random.default_rng(0)))
            require_same(again.tensors.keys(), ours.tensors.keys(), "tensors round trip")
    if crc32(data) % 4 == 0:  # the plain decoder is slow
        theirs = other(lambda: independent.payload(data, TABLES))
        require_same(ours is None, theirs is None, "payload rejected")
        if ours is not None and theirs is not None and golden.ROTATED not in ours.header.recipe:
            for name, values in ours.tensors.items():
                require_same(values.reshape(-1).tolist(), theirs[name], name)


def payload_seeds() -> Iterator[bytes]:
    for folder in (kit.FOLDER / "3-payloads", golden.FOLDER):
        for file in sorted(folder.glob("*.bin")):
            data = file.read_bytes()
            if data.startswith(b"BF") and len(data) <= MAX_SEED:
                yield data
    for name in ("payloads.json", "payloads-2.json"):
        yield from map(bytes_of, kit.vectors(f"5-refused/{name}"))


def run_spelling(data: bytes) -> None:
    """Architectures, recipes and precisions: accepted text must be the only spelling of its value."""
    text = data.decode("utf-8", errors="replace")
    network = outcome(lambda: parse(text))
    require_same(network.spec if network else text, text, "architecture")
    precisions = outcome(lambda: parse_several(text))
    require_same(join(precisions) if precisions else text, text, "precisions")
    recipe = outcome(lambda: Recipe.parse(text))
    if recipe is not None:
        require_same(Recipe.parse(str(recipe)), recipe, "recipe round trip")
    taken = recipe is not None and str(recipe) == text
    require_same(taken, other(lambda: independent.codec_of(text)) is not None, f"recipe {text!r}")


def spelling_seeds() -> Iterator[bytes]:
    names = {*golden.RECIPES, *TABLES, "fp32", "W4A8", "W8A8+W4A4+W1A1", "fp32+W16A32"}
    yield from (name.encode() for name in sorted(names))


TABLES: Final = {name: table for name, table in kit.tables().items() if "8x8" in name}


# --- varints and entropy coders ---


def run_coder(name: str, data: bytes) -> None:
    """`data` holds the number of symbols minus two, the number of codes in two bytes, and the codes."""
    if len(data) < 3:
        return
    symbols = 2 + data[0] % 255
    count = int.from_bytes(data[1:3], "little") % MAX_CODES
    rest = data[3:]
    decoder = independent.CODERS[name]
    theirs = other(lambda: bytes(all_of(lambda source: decoder(source, count, symbols), rest)))
    for coder in CODERS[name]:
        ours = outcome(lambda coder=coder: whole(lambda r: coder.decode(r, count, symbols).tobytes(), rest))  # type: ignore[misc]
        require_same(ours, theirs, f"{name}, {count} codes below {symbols}")
        if ours is not None:
            codes_N = np.frombuffer(ours, dtype=np.uint8)
            again = whole(lambda r: coder.decode(r, count, symbols), coder.encode(codes_N, symbols))  # noqa: B023
            require_same(again.tobytes(), ours, f"{name} round trip")


def coder_seeds(name: str) -> Iterator[bytes]:
    refused = (vector for vector in kit.vectors("5-refused/coders.json") if vector["coder"] == name)
    choices = (vector for vector in kit.vectors("1-coders/choices.json") if vector["coder"] == name)
    for vector in [*kit.vectors(f"1-coders/{name}.json"), *choices, *refused]:
        if vector["count"] < MAX_CODES:
            yield bytes([vector["symbols"] - 2]) + vector["count"].to_bytes(2, "little") + bytes_of(vector)


def run_varint(data: bytes) -> None:
    limit = 2**63 - 1
    ours = outcome(lambda: whole(lambda reader: read_varint(reader, limit, "number"), data))
    require_same(ours, other(lambda: all_of(lambda source: independent.varint(source, limit), data)), "varint")
    if ours is not None:
        require_same(varint(ours), data, "varint round trip")


def varint_seeds() -> Iterator[bytes]:
    yield from map(bytes_of, kit.vectors("1-coders/varint.json"))


# --- messages ---


def run_envelope(data: bytes) -> None:
    """Open `data` as an envelope, and as a map under a correct signature."""
    keys = {"pi-07": golden.KEY.public}
    outcome(lambda: open_envelope(data, topic=TOPIC, key_of=keys.get))
    signed = DOMAIN + len(TOPIC).to_bytes(2, "little") + TOPIC.encode() + data
    envelope = outcome(lambda: open_envelope(golden.KEY.sign(signed) + data, topic=TOPIC, key_of=keys.get))
    if envelope is None:
        return
    admit(NOTHING_SEEN, envelope)
    sealed = seal(
        envelope.message,
        topic=TOPIC,
        sender=envelope.sender,
        stamp=Stamp(envelope.stamp.boot, envelope.stamp.sequence),
        time_ms=envelope.time_ms,
        key=golden.KEY,
    )
    require_same(open_envelope(sealed, topic=TOPIC, key_of=keys.get), envelope, "message round trip")


def envelope_seeds() -> Iterator[bytes]:
    for vector in [*kit.vectors_of_all("4-messages/messages"), *kit.vectors("4-messages/refused.json")]:
        yield bytes_of(vector)[64:][:MAX_ENVELOPE_SEED]


def run_chunks(data: bytes) -> None:
    """Read `data` as a count and a bitmap, as the chunks of an upload, as sizes and as a topic."""
    count = int.from_bytes(data[:2], "little")
    bitmap = data[2:]
    numbers = outcome(lambda: list(from_bitmap(bitmap, count)))
    if numbers is not None:
        require_same(to_bitmap(numbers, count), bitmap, "bitmap round trip")
    sizes = int.from_bytes(data[:6], "little", signed=True), int.from_bytes(data[6:10], "little", signed=True)
    chunks = outcome(lambda: chunk_count(*sizes))
    if chunks is not None and not (1 <= chunks <= MAX_CHUNKS and chunks * sizes[1] >= sizes[0] <= MAX_PAYLOAD_BYTES):
        raise Disagreement(f"{sizes} are {chunks} chunks")
    assembly = Assembly(25, 10, sha256(bytes(25)).digest())
    for start in range(0, len(data), 11):
        outcome(partial(assembly.add, data[start] - 1, data[start + 1 : start + 11]))
    outcome(lambda: Topics("home").parse_upward(data.decode("utf-8", errors="replace")))


def chunk_seeds() -> Iterator[bytes]:
    for vector in kit.vectors("4-messages/bitmaps.json"):
        yield vector["chunks"].to_bytes(2, "little") + bytes_of(vector)
    yield b"\x01" + bytes(10) + b"\x02" + bytes(10) + b"\x03" + bytes(5)
    topics = Topics("home")
    yield topics.manifest("s0", "pi-07", "t1").encode()
    yield topics.chunk("s0", "pi-07", "t1", 12).encode()
    yield topics.device("pi-07", "birth").encode()


HELPER: Final = HelperKey(sha256(b"hall").digest())  # the key that the vectors use


def run_device_set(data: bytes) -> None:
    """Read `data` as the devices of a masked round, and open their seeds."""
    devices = outcome(lambda: DeviceSet.from_bytes(data))
    if devices is None:
        return
    require_same(DeviceSet.from_bytes(devices.to_bytes()), devices, "set of devices round trip")
    with suppress(SetRefused):
        open_seeds(devices, HELPER, devices.fleet, 0, None)


def device_set_seeds() -> Iterator[bytes]:
    for vector in kit.vectors("4-messages/sums.json"):
        yield bytes_of(vector)


# --- feature sums and held-out classifiers ---


def run_sums(data: bytes) -> None:
    found = outcome(lambda: feature_sums.read_header(data))
    if found is None:
        require_same(other(lambda: independent.Sums.read(data)), None, "a header that only the plain decoder accepts")
        return
    header, _ = found
    for payload in _as_is_and_compressed(data, feature_sums.MAGIC):
        ours = outcome(lambda payload=payload: feature_sums.decode(payload))  # type: ignore[misc]
        if header.inputs <= MOST_FEATURES:
            theirs = other(lambda payload=payload: independent.Sums.read(payload))  # type: ignore[misc]
            require_same(ours is None, theirs is None, "sums rejected")
            if ours is not None and theirs is not None:
                upper = np.triu_indices(header.inputs)
                require_same(ours[1].products_II[upper].tolist(), theirs.products, "products")
        if ours is not None:
            written = feature_sums.encode(ours[1], header.backbone, header.source)
            again = feature_sums.encode(feature_sums.decode(written)[1], header.backbone, header.source)
            require_same(again, written, "sums round trip")


def sums_seeds() -> Iterator[bytes]:
    for vector in [*kit.vectors("3-payloads/sums.json"), *kit.vectors_of_all("5-refused/sums")]:
        data = bytes_of(vector)
        yield data
        if found := outcome(lambda data=data: feature_sums.read_header(data)):  # type: ignore[misc]
            stream = bytes(found[1].rest())
            try:
                yield data[: len(data) - len(stream)] + zlib.decompress(stream)
            except zlib.error:
                continue


def run_probe(data: bytes) -> None:
    if cells := outcome(lambda: flips.probe_in(data)):
        require_same(flips.encode_probe(flips.add_cells(cells)), flips.encode_probe(cells), "cells of a probe")


def probe_seeds() -> Iterator[bytes]:
    for count in range(1, 9):
        codes_NVI = np.arange(12 * count, dtype=np.uint8).reshape(count, 4, 3)
        labels_N = np.arange(count) % 3
        sums = feature_sums.FeatureSums.of(codes_NVI[:, 0], labels_N, np.arange(count))
        cells = flips.add_cells(map(flips.cell_of_picture, codes_NVI, labels_N.tolist(), range(count)))
        yield feature_sums.encode(sums, bytes(32), bytes(32), probe=flips.encode_probe(cells))


def run_masked_sums(data: bytes) -> None:
    ours = outcome(lambda: masked_payloads.read_masked_sums(data))
    theirs = other(lambda: independent.lanes_of_sums(data))
    require_same(ours and bytes(ours[1]), theirs, "lanes of masked sums")


def masked_sums_seeds() -> Iterator[bytes]:
    yield from map(bytes_of, [*kit.vectors("3-payloads/masked-sums.json"), *kit.vectors("5-refused/masked-sums.json")])


def run_held_out(data: bytes) -> None:
    ours = outcome(lambda: held_out.decode(data))
    theirs = other(lambda: independent.held_out(data))
    require_same(ours and (ours.labels_K.tolist(), ours.layers_FKJ.tolist()), theirs, "held-out classifiers")
    if ours is not None:
        require_same(held_out.encode(ours), data, "held-out classifiers round trip")


def run_score(data: bytes) -> None:
    if (score := outcome(lambda: held_out.decode_score(data))) is not None:
        require_same(held_out.encode_score(score), data, "score round trip")
    outcome(lambda: held_out.decode_report(data))


def score_seeds() -> Iterator[bytes]:
    yield from (held_out.encode_score(held_out.Score(8**at, 7**at, 2**at, 1.5**at)) for at in range(8))
    yield held_out.encode_score(held_out.Score(8, 7)) + held_out.encode_grouping(Grouping("days", 2, 5))


def held_out_seeds() -> Iterator[bytes]:
    yield from map(bytes_of, [*kit.vectors("3-payloads/held-out.json"), *kit.vectors("5-refused/held-out.json")])


# --- patches ---

_PATCHED: Final = bytes(range(256)) * 4


def run_patch(data: bytes) -> None:
    """Apply the data as a patch, and as the steps of one, which a fuzzer could hardly compress itself."""
    start = patch.make(_PATCHED, bytes(32), b"")[: patch.HEAD_BYTES]
    for each in (data, start + data[:1] + zlib.compress(data[1:])):
        outcome(partial(patch.apply, _PATCHED, each, 4096))
    require_same(patch.apply(_PATCHED, patch.make(_PATCHED, bytes(32), data), len(data)), data, "patch round trip")


def patch_seeds() -> Iterator[bytes]:
    yield b"\x06\x02hi\x01\x03\x01!\x00\x00"
    for at in (0, 1, 64, 100, 300, 600):
        yield patch.make(_PATCHED, bytes(32), _PATCHED[:at] + b"new" + _PATCHED[2 * at :])


_SOURCE: Final = onnx_file.new_model(
    [], [onnx_file.Tensor.of("w", np.frombuffer(_PATCHED, np.int8))], [b""], {}, opset=21, ir_version=10
)


def run_weight_patch(data: bytes) -> None:
    outcome(partial(weight_patch.apply, _SOURCE, data, 4096))


def weight_patch_seeds() -> Iterator[bytes]:
    for bits in weight_patch.WIDTHS:
        for constant in ("", "w"):
            matrix = weight_patch.Matrix(2, 8, bits, 0)
            prediction = weight_patch.Prediction(matrix, constant, bits, 122, 1 << 31, np.array([1 << 16, -9]))
            yield weight_patch.encode(_SOURCE, _PATCHED[:24], [(3, prediction)])


def _as_is_and_compressed(data: bytes, magic: bytes) -> Iterator[bytes]:
    """Mutating a compressed stream only corrupts it, so also compress what follows the header."""
    yield data
    if found := outcome(lambda: feature_sums.read_start(data, magic, feature_sums.MAX_HEADER_BYTES)):
        rest = bytes(found[1].rest())
        yield data.removesuffix(rest) + zlib.compress(rest)


def _base_in(file: str) -> bytes:
    return bytes.fromhex(kit.vectors(f"5-refused/{file}.json")[0]["base"])


def run_sums_patch(data: bytes) -> None:
    outcome(lambda: SumsUpload.split(data).to_bytes())
    for each in _as_is_and_compressed(data, sums_patch.MAGIC):
        if read_patch := outcome(partial(sums_patch.read, each)):
            base = _base_in("patches-of-sums")
            ours = outcome(partial(sums_patch.apply, feature_sums.read(base)[1], [read_patch]))
            theirs = other(partial(independent.Sums.read(base).patched, each))
            require_same(ours and sums_patch.digest_of(ours[1]), theirs and theirs.digest(), "patched sums")


def run_held_out_patch(data: bytes) -> None:
    base = _base_in("patches-of-held-out")
    for each in _as_is_and_compressed(data, held_out_patch.MAGIC):
        if ours := outcome(partial(held_out_patch.apply, base, each, 4096)):
            require_same(ours, independent.patched_held_out(base, each), "patched classifiers")


def patch_vector_seeds(file: str) -> Iterator[bytes]:
    for data in map(bytes_of, [*kit.vectors_of_all(f"3-payloads/{file}"), *kit.vectors_of_all(f"5-refused/{file}")]):
        yield data
        with suppress(independent.Refused, zlib.error):
            _, stream = independent.header_and_stream(data, data[:4])
            yield data.removesuffix(stream) + zlib.decompress(stream)


# --- partial sums ---


def run_partial_sum(data: bytes) -> None:
    """Check that an accepted sum can be written, merged and finished."""
    total = outcome(lambda: from_bytes(data))
    if total is None:
        return
    written = to_bytes(total)
    require_same(to_bytes(from_bytes(written)), written, "sum round trip")
    with suppress(MergeError):  # empty, or too large to be added twice
        total.merge(from_bytes(data))
        if total.architecture == NETWORK:
            total.finish(_base())


def partial_sum_seeds() -> Iterator[bytes]:
    """Yield a sum of three updates for each of several recipes, then the sum of them all."""
    everything = PartialSum(NETWORK)
    for number, recipe in enumerate(("fp32", "sign", "stosign", "eden:1", "uniform:4")):
        total = PartialSum(NETWORK)
        for precision, content in (("W4A8", Content.DELTA), ("W8A8", Content.PROFILES), ("W8A8", Content.HEAD)):
            header = Header(NETWORK, recipe, precision, content, pictures=0 if content is Content.HEAD else 9)
            tensors = GlobalModel.fresh(NETWORK, number).tensors(Precision.parse(precision))
            total.add(read(encode(header, tensors, np.random.default_rng(0))), 10)
        everything.merge(total)
        yield to_bytes(total)
    yield to_bytes(everything)


def run_vote_sum(data: bytes) -> None:
    """Read `data` as the vote counts for a classifier."""
    layout = layout_of_head(NETWORK)
    total = outcome(lambda: votes_from_bytes(data, layout))
    if total is not None:
        require_same(votes_to_bytes(votes_from_bytes(votes_to_bytes(total), layout)), votes_to_bytes(total), "votes")


def vote_sum_seeds() -> Iterator[bytes]:
    for devices in (1, 2, 3, 100, 255, 256, 65535):
        total = VoteSum(layout_of_head(NETWORK))
        total.add_counts(np.arange(total.values) % (devices + 1), devices)
        yield votes_to_bytes(total)


@cache
def _base() -> GlobalModel:
    return GlobalModel.fresh(NETWORK, 0)


TARGETS: Final[dict[str, Target]] = {
    "payload": Target(run_payload, payload_seeds),
    "tensor": Target(run_tensor, tensor_seeds),
    "spelling": Target(run_spelling, spelling_seeds),
    **{name: Target(partial(run_coder, name), partial(coder_seeds, name)) for name in CODERS},
    "varint": Target(run_varint, varint_seeds),
    "envelope": Target(run_envelope, envelope_seeds),
    "chunks": Target(run_chunks, chunk_seeds),
    "device-set": Target(run_device_set, device_set_seeds),
    "feature-sums": Target(run_sums, sums_seeds),
    "turn-probe": Target(run_probe, probe_seeds),
    "masked-sums": Target(run_masked_sums, masked_sums_seeds),
    "held-out": Target(run_held_out, held_out_seeds),
    "score": Target(run_score, score_seeds),
    "patch": Target(run_patch, patch_seeds),
    "weight-patch": Target(run_weight_patch, weight_patch_seeds),
    "sums-patch": Target(run_sums_patch, partial(patch_vector_seeds, "patches-of-sums")),
    "held-out-patch": Target(run_held_out_patch, partial(patch_vector_seeds, "patches-of-held-out")),
    "partial-sum": Target(run_partial_sum, partial_sum_seeds),
    "vote-sum": Target(run_vote_sum, vote_sum_seeds),
}
