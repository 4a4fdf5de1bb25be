"""Patches between model files (BF-159)."""

import random
import zlib
from hashlib import sha256

import pytest

from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model import patch
from bitfleet.protocol.wire.reader import varint

pytestmark = pytest.mark.quick
BASE = random.Random(0).randbytes(300_000)


def patch_to(result: bytes, base: bytes = BASE) -> bytes:
    return patch.make(base, sha256(base).digest(), result)


@pytest.mark.parametrize("seed", range(20))
def test_a_patch_is_about_as_large_as_its_changes(seed):
    rng, result = random.Random(seed), bytearray(BASE)
    for _ in range(3):
        at = rng.randrange(len(result))
        result[at : at + rng.randrange(2000)] = rng.randbytes(rng.randrange(2000))
    made = patch_to(bytes(result))
    assert patch.apply(BASE, made, len(result)) == result
    assert patch.base_of(made) == sha256(BASE).digest()
    assert len(made) < 6500


@pytest.mark.parametrize("base", [b"", b"a", bytes(1000), BASE[:1000]], ids=len)
@pytest.mark.parametrize("result", [b"", b"a", bytes(2000), BASE[500:3000], BASE[::-1]], ids=len)
def test_any_file_can_be_made_from_any_other(base, result):
    assert patch.apply(base, patch_to(result, base), len(result)) == result


def test_the_layout_is_that_of_the_specification():
    steps = b"\x02hi\x01\x03" + b"\x01!\x00\x00"
    assert patch.apply(b"abcde", b"BFPT\x01" + bytes(32) + b"\x06" + zlib.compress(steps), 6) == b"hibcd!"


def test_a_patch_that_is_cut_short_or_too_long_is_rejected():
    made = patch_to(b"new" + BASE)
    for damaged in (*(made[:length] for length in range(len(made))), made + b"\0"):
        with pytest.raises(RemoteProtocolError):
            patch.apply(BASE, damaged, 1 << 20)


def test_a_patch_cannot_exceed_the_limit_or_its_base():
    made, head = patch_to(b"new" + BASE), patch_to(b"")[: patch.HEAD_BYTES]
    bomb = head + varint(10) + zlib.compress(bytes(10_000_000))
    for base, data, most_bytes in ((BASE, made, len(BASE)), (BASE[:-1], made, 1 << 20), (BASE, bomb, 1 << 20)):
        with pytest.raises(RemoteProtocolError):
            patch.apply(base, data, most_bytes)
