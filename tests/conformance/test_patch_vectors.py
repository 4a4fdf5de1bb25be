"""BF-290, BF-291, BF-293: both decoders agree with the vectors for patches of sums and of held-out classifiers."""

import independent
import pytest
from kit import Vector, every, vectors, vectors_of_all

from bitfleet.protocol.classifier import feature_sums, held_out_patch, sums_patch
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.errors import Incomplete, RemoteProtocolError

FEATURES = 6


def base_and_patch(vector: Vector) -> tuple[bytes, bytes]:
    return bytes.fromhex(vector["base"]), bytes.fromhex(vector["bytes"])


def our_sums(base: bytes, patch: bytes) -> independent.Sums:
    earlier = feature_sums.decode(base)[1] if base else FeatureSums.none(FEATURES)
    header, sums = sums_patch.apply(earlier, [sums_patch.read(patch)])
    return independent.Sums.read(feature_sums.encode_with_header(header, sums))


def their_sums(base: bytes, patch: bytes) -> independent.Sums:
    earlier = independent.Sums.read(base) if base else independent.Sums(b"", b"", FEATURES)
    return earlier.patched(patch)


def our_classifiers(base: bytes, patch: bytes) -> bytes:
    return held_out_patch.apply(base, patch, 1000)


def require_rejected(ours, theirs, vector: Vector) -> None:
    with pytest.raises(RemoteProtocolError) as by_us:
        ours(*base_and_patch(vector))
    with pytest.raises(independent.Refused) as by_them:
        theirs(*base_and_patch(vector))
    assert by_us.value.refusal == by_them.value.code == vector["refusal"]


def require_prefixes_incomplete(decode, base: bytes, patch: bytes) -> None:
    for length in range(len(patch)):
        with pytest.raises(Incomplete):
            decode(base, patch[:length])


@every(vectors("3-payloads/patches-of-sums.json"))
def test_patches_of_sums(vector: Vector) -> None:
    base, patch = base_and_patch(vector)
    expected = independent.Sums.read(bytes.fromhex(vector["result"]))
    assert vars(our_sums(base, patch)) == vars(their_sums(base, patch)) == vars(expected)
    require_prefixes_incomplete(our_sums, b"", patch)


@every(vectors("5-refused/patches-of-sums.json"))
def test_invalid_patches_of_sums(vector: Vector) -> None:
    require_rejected(our_sums, their_sums, vector)


@every(vectors_of_all("3-payloads/patches-of-held-out"))
def test_patches_of_classifiers(vector: Vector) -> None:
    base, patch = base_and_patch(vector)
    assert our_classifiers(base, patch).hex() == independent.patched_held_out(base, patch).hex() == vector["result"]
    require_prefixes_incomplete(our_classifiers, base, patch)


@every(vectors_of_all("5-refused/patches-of-held-out"))
def test_invalid_patches_of_classifiers(vector: Vector) -> None:
    require_rejected(our_classifiers, independent.patched_held_out, vector)
