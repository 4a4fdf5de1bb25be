"""BF-069: the decoder that was written from SPEC.md alone agrees with every vector of the kit."""

import ast
import sys
from functools import partial
from hashlib import sha256
from pathlib import Path

import independent
import numpy as np
import pytest
from compatibility.golden import FOLDER as GOLDEN
from compatibility.golden import RECIPES, payload_name
from kit import (
    Vector,
    close,
    codes_of,
    every,
    facts,
    floats_of,
    named,
    number_of,
    payload_bytes,
    payload_values,
    tables,
    vectors,
    vectors_of_all,
)
from test_vectors import CODEC_FILES, CODER_FILES

from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.codec.payload import decode

TABLES = tables()


def test_it_imports_nothing_but_the_standard_library() -> None:
    tree = ast.parse(Path(independent.__file__).read_text())
    imported = {name.name for node in ast.walk(tree) if isinstance(node, ast.Import) for name in node.names}
    imported |= {str(node.module) for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
    assert imported
    assert {name.split(".")[0] for name in imported} <= sys.stdlib_module_names


@every(vectors("1-coders/varint.json"))
def test_numbers(vector: Vector) -> None:
    """BF-073."""
    source = independent.Bytes(bytes.fromhex(vector["bytes"]))
    assert independent.varint(source, 2**63 - 1) == vector["number"]
    source.end()


@pytest.mark.scenario
@every(named(CODER_FILES))
def test_codes(file: str, vector: Vector) -> None:
    """BF-050, BF-070 to BF-072."""
    source = independent.Bytes(bytes.fromhex(vector["bytes"]))
    codes = independent.CODERS[facts(file)["coder"]](source, vector["count"], vector["symbols"])
    source.end()
    assert bytes(codes) == codes_of(vector).tobytes()


@every(vectors("1-coders/choices.json"))
def test_codes_that_our_encoders_would_write_differently(vector: Vector) -> None:
    """BF-070, BF-071."""
    source = independent.Bytes(bytes.fromhex(vector["bytes"]))
    codes = independent.CODERS[vector["coder"]](source, vector["count"], vector["symbols"])
    source.end()
    assert bytes(codes) == codes_of(vector).tobytes()


@every(vectors("2-tensors/stream.json"))
def test_streams(vector: Vector) -> None:
    """BF-059."""
    words = [*range(8), 100_000]
    wanted = [*vector["words"], vector["word 100000"]]
    assert [f"{independent.word(number_of(vector['seed']), word):016x}" for word in words] == wanted


@every(vectors("2-tensors/rotation.json"))
def test_rotations(vector: Vector) -> None:
    """BF-059."""
    rotated, values, seed = floats_of(vector["rotated"]).tolist(), [], number_of(vector["seed"])
    assert independent.blocks_of(vector["count"]) == vector["blocks"]
    for size in vector["blocks"]:
        values += independent.unrotated(rotated[len(values) : len(values) + size], seed, len(values))
    assert close(np.array(values[: vector["count"]]), floats_of(vector["values"]), vector)


@every(named(CODEC_FILES))
def test_tensors(file: str, vector: Vector) -> None:
    """BF-051 to BF-054, BF-056 to BF-058, BF-074 to BF-077."""
    source = independent.Bytes(bytes.fromhex(vector["bytes"]))
    values = independent.codec_of(vector["recipe"])(source, vector["count"], number_of(vector["seed"]))
    source.end()
    assert close(np.array(values), floats_of(vector["values"]), vector)


@every(vectors("2-tensors/together.json"))
def test_small_tensors(vector: Vector) -> None:
    """BF-055."""
    read = {
        "fp32": independent.floats_together,
        "uniform:8": independent.ranges_together,
        "half": independent.halves_together,
    }[vector["codec"]]
    source = independent.Bytes(bytes.fromhex(vector["bytes"]))
    values = [value for values in read(source, vector["sizes"]) for value in values]
    source.end()
    assert values == floats_of(vector["values"]).tolist()


@pytest.mark.scenario
@every(vectors_of_all("3-payloads/payloads"))
def test_payloads(vector: Vector) -> None:
    """BF-040, BF-044, BF-045, BF-055, BF-061, BF-064, BF-065."""
    tensors = independent.payload(payload_bytes(vector), TABLES)
    values = [value for values in tensors.values() for value in values]
    assert close(np.array(values), payload_values(vector), vector)


@every(vectors("2-tensors/votes.json"))
def test_leanings(vector: Vector) -> None:
    """BF-115."""
    found = independent.leanings(floats_of(vector["values"]).tolist(), vector["clip"], vector["step"])
    assert found == vector["leanings"]


@every(vectors("2-tensors/masks.json"))
def test_masks(vector: Vector) -> None:
    """BF-120."""
    votes, streams = independent.bits_of(bytes.fromhex(vector["votes"])), map(bytes.fromhex, vector["streams"])
    assert independent.masked(votes[: vector["count"]], vector["lane_bits"], list(streams)).hex() == vector["bytes"]


@every(vectors("3-payloads/votes.json"))
def test_votes(vector: Vector) -> None:
    """BF-114."""
    bits = independent.bits_of(bytes.fromhex(vector["votes"]))
    found = independent.votes(bytes.fromhex(vector["bytes"]), TABLES)
    assert found == bits[: len(found)]


@pytest.mark.parametrize("vector", vectors_of_all("3-payloads/states"), ids=lambda vector: ", ".join(vector["steps"]))
def test_states(vector: Vector) -> None:
    """BF-029, BF-302."""
    state = b""
    for name, digest in zip(vector["steps"], vector["states"], strict=True):
        state = independent.state_after(state, payload_bytes({"file": name}), TABLES)
        assert sha256(state).hexdigest() == digest


@pytest.mark.scenario
@pytest.mark.parametrize("recipe", RECIPES)
def test_the_golden_payloads(recipe: str) -> None:
    """BF-040, BF-058."""
    data = (GOLDEN / payload_name(recipe)).read_bytes()
    ours, theirs = decode(data).tensors, independent.payload(data, TABLES)
    assert ours.keys() == theirs.keys()
    for name, values in ours.items():
        bound = {"bound": 2.0**-19 * float(np.linalg.norm(values))} if "eden" in recipe else {}
        assert close(np.array(theirs[name]), values.reshape(-1), bound), name


@every(vectors("2-tensors/folds.json"))
def test_folds(vector: Vector) -> None:
    """BF-128."""
    assert independent.fold_of(bytes.fromhex(vector["pixels"])) == vector["fold"]


@every(vectors("2-tensors/crops.json"))
def test_crops(vector: Vector) -> None:
    """BF-135."""
    assert list(independent.seen(vector["picture"], vector["input"], vector["crop"])) == vector["seen"]


@every(vectors("3-payloads/sums.json"))
def test_sums(vector: Vector) -> None:
    """BF-128, BF-129."""
    found = independent.Sums.read(bytes.fromhex(vector["bytes"]))
    rows = [(*kind, *row) for kind, row in found.rows.items()]
    assert found.products == vector["products"]
    assert rows == [tuple(row.values()) for row in vector["rows"]]
    made = independent.Sums(found.backbone, found.source, found.features)
    for picture in vector.get("given", ()):
        made.add(bytes.fromhex(picture["codes"]), picture["class"], picture["fold"])
    if made.rows:
        assert (made.products, made.rows) == (found.products, found.rows)
        header, sums = feature_sums.decode(made.to_bytes())
        theirs = feature_sums.decode(bytes.fromhex(vector["bytes"]))
        assert header == theirs[0]
        np.testing.assert_array_equal(sums.products_II, theirs[1].products_II)


@every(vectors("3-payloads/masked-sums.json"))
def test_masked_sums(vector: Vector) -> None:
    """BF-136, BF-137."""
    backbone, source = (bytes.fromhex(facts("3-payloads/sums.json")[name]) for name in ("backbone", "source"))
    found = independent.Sums(backbone, source, vector["features"])
    found.products = vector["products"]
    found.rows = {(row["class"], row["fold"]): (row["pictures"], row["sums"]) for row in vector["rows"]}
    data, streams = bytes.fromhex(vector["bytes"]), list(map(bytes.fromhex, vector["streams"]))
    assert independent.masked_sums(found, len(vector["classes"]), streams) == data
    assert data.endswith(independent.lanes_of_sums(data))
    assert independent.terms_of_sums(vector["architecture"], vector["classes"], backbone).hex() == vector["terms"]


@every(vectors("3-payloads/held-out.json"))
def test_held_out_classifiers(vector: Vector) -> None:
    """BF-132, BF-133."""
    classes, layers = independent.held_out(bytes.fromhex(vector["bytes"]))
    assert (classes, layers) == (vector["classes"], vector["layers"])
    for picture in vector["judged"]:
        assert independent.answer(classes, layers[picture["fold"]], picture["features"]) == picture["answer"]


@every(vectors("5-refused/coders.json"))
def test_invalid_codes(vector: Vector) -> None:
    """BF-042, BF-050, BF-070 to BF-073."""
    source = independent.Bytes(bytes.fromhex(vector["bytes"]))
    _refuses(partial(independent.CODERS[vector["coder"]], source, vector["count"], vector["symbols"]), vector)


@every(vectors_of_all("5-refused/tensors"))
def test_invalid_tensors(vector: Vector) -> None:
    """BF-042, BF-043, BF-052 to BF-054, BF-058, BF-076."""
    source = independent.Bytes(bytes.fromhex(vector["bytes"]))
    seed = number_of(vector["seed"])
    _refuses(partial(independent.codec_of(vector["recipe"]), source, vector["count"], seed), vector)


@every(vectors("5-refused/votes.json"))
def test_invalid_votes(vector: Vector) -> None:
    """BF-042, BF-114."""
    _refuses(partial(independent.votes, bytes.fromhex(vector["bytes"]), TABLES), vector)


@every(vectors_of_all("5-refused/sums"))
def test_invalid_sums(vector: Vector) -> None:
    """BF-130."""
    _refuses(partial(independent.Sums.read, bytes.fromhex(vector["bytes"])), vector)


@every(vectors("5-refused/masked-sums.json"))
def test_invalid_masked_sums(vector: Vector) -> None:
    """BF-136."""
    _refuses(partial(independent.lanes_of_sums, bytes.fromhex(vector["bytes"])), vector)


@every(vectors("5-refused/held-out.json"))
def test_invalid_held_out_classifiers(vector: Vector) -> None:
    """BF-132."""
    _refuses(partial(independent.held_out, bytes.fromhex(vector["bytes"])), vector)


@every(vectors("3-payloads/weight-patches.json"))
def test_weight_patches(vector: Vector) -> None:
    """BF-261, BF-262."""
    initializers = {"w": bytes.fromhex(vector["w"])}
    assert independent.patched(bytes.fromhex(vector["bytes"]), initializers).hex() == vector["result"]


@every(vectors("5-refused/weight-patches.json"))
def test_invalid_weight_patches(vector: Vector) -> None:
    """BF-261."""
    initializers = {"w": bytes.fromhex(facts("5-refused/weight-patches.json")["w"])}
    _refuses(partial(independent.patched, bytes.fromhex(vector["bytes"]), initializers), vector)


@every(vectors_of_all("5-refused/payloads"))
def test_invalid_payloads(vector: Vector) -> None:
    """BF-040 to BF-043, BF-056, BF-060, BF-062, BF-064."""
    _refuses(partial(independent.payload, bytes.fromhex(vector["bytes"]), TABLES), vector)


@pytest.mark.parametrize("name", ["sign", "topk-0.1", "fedzip-z0.2-k5+huffman", "uniform-4+rc", "step-0.3"])
def test_every_strict_prefix_is_incomplete(name: str) -> None:
    """BF-042."""
    data = payload_bytes({"file": f"{name}.bin"})
    for end in range(0, len(data), 7):
        with pytest.raises(independent.Refused) as caught:
            independent.payload(data[:end], TABLES)
        assert caught.value.code == "incomplete"


def _refuses(call: "partial[object]", vector: Vector) -> None:
    with pytest.raises(independent.Refused) as caught:
        call()
    assert caught.value.code == vector["refusal"]


@every(vectors("4-messages/classes.json"))
def test_names_of_classes(vector: Vector) -> None:
    """BF-106."""
    assert independent.places(vector["found"], vector["classes"]) == vector["positions"]
