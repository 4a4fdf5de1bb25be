"""Golden bytes must stay readable forever. Only scripts/golden writes them, and a missing file is a failure."""

import sys
from pathlib import Path

import numpy as np
import pytest

from bitfleet.protocol.classifier import feature_sums, held_out
from bitfleet.protocol.codec.payload import decode, encode
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.envelope import open_envelope
from bitfleet.protocol.wire.signing import VerifyKey

ROOT = Path(__file__).parents[3]
FOLDER = ROOT / "tests" / "golden" / "v1"

sys.path.insert(0, str(ROOT / "scripts" / "lib"))
from compatibility import golden  # noqa: E402 (the script that wrote the files knows what went in)

pytestmark = pytest.mark.quick
FACTS = golden.facts()


@pytest.mark.parametrize("message", golden.MESSAGES, ids=lambda message: type(message).__name__)
def test_every_golden_message_still_opens(message: object) -> None:
    """BF-010."""
    data = (FOLDER / f"message-{type(message).__name__.lower()}.bin").read_bytes()
    key = VerifyKey(bytes.fromhex(FACTS["public_key"]))
    assert open_envelope(data, topic=FACTS["topic"], key_of={FACTS["sender"]: key}.get).message == message


@pytest.mark.parametrize("recipe", golden.RECIPES)
def test_every_golden_payload_still_decodes_and_deterministic_ones_encode_the_same(recipe: str) -> None:
    """BF-040, BF-050 to BF-059, BF-070 to BF-077."""
    data = (FOLDER / golden.payload_name(recipe)).read_bytes()
    payload = decode(data)
    wanted = golden.tensors(golden.NETWORK, Precision.parse("W4A8"))
    if golden.ROTATED in recipe:
        again = decode(encode(payload.header, wanted, np.random.default_rng(0))).tensors
        for name, values in payload.tensors.items():
            assert np.square(values - again[name]).mean() < 1e-3  # a value next to a border may fall on either side
    else:
        assert golden.digest(payload) == FACTS["decoded"][recipe]
        if not golden.is_drawn(recipe):
            assert encode(payload.header, wanted, np.random.default_rng(0)) == data


def test_golden_sums_and_their_classifiers_still_decode() -> None:
    """BF-129, BF-132."""
    header, sums = feature_sums.decode((FOLDER / "sums.bin").read_bytes())
    assert (header.backbone, header.source) == (golden.DIGEST, golden.DIGEST[::-1])
    np.testing.assert_array_equal(sums.products_II, golden.sums().products_II)
    assert sums.pictures == golden.sums().pictures
    np.testing.assert_equal(sums.labelled, golden.sums().labelled)
    assert held_out.encode(golden.classifiers()) == (FOLDER / "held-out.bin").read_bytes()


def test_there_is_one_golden_file_for_everything_on_the_wire() -> None:
    files = len(golden.MESSAGES) + len(golden.RECIPES) + 1 + len(golden.LATER_RECIPES)
    assert len(list(FOLDER.iterdir())) == files + len(("sums", "held-out"))
