"""BF-069: signatures are checked by an independent implementation of SPEC.md and RFC 8032."""

import ast
import sys
from pathlib import Path

import pytest
import signed
from kit import Vector, facts, label, vectors, vectors_of_all
from test_vectors import body_of

from bitfleet.protocol.errors import Forged
from bitfleet.protocol.wire.membership import join_bytes
from bitfleet.protocol.wire.release import check_release, sign_release
from bitfleet.protocol.wire.signing import SigningKey, VerifyKey

MESSAGES = facts("4-messages/messages.json")
RELEASE_KEY = bytes.fromhex(facts("4-messages/releases.json")["public_key"])


def test_it_imports_nothing_but_the_standard_library_and_the_other_decoder() -> None:
    tree = ast.parse(Path(signed.__file__).read_text())
    imported = {str(node.module) for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
    imported |= {name.name for node in ast.walk(tree) if isinstance(node, ast.Import) for name in node.names}
    assert imported <= sys.stdlib_module_names | {"independent"}


@pytest.mark.scenario
@pytest.mark.parametrize("vector", vectors_of_all("4-messages/messages"), ids=label)
def test_a_message_is_read_if_it_was_signed_for_its_topic(vector: Vector) -> None:
    """BF-010, BF-011, BF-083."""
    data, key, topic = bytes.fromhex(vector["bytes"]), bytes.fromhex(MESSAGES["public_key"]), MESSAGES["topic"]
    found = signed.envelope(data, topic, key)
    assert found is not None
    assert (found[2], found[7]) == (vector["type"], body_of(vector["body"]))
    assert signed.envelope(data, topic + "0", key) is None


@pytest.mark.parametrize("vector", vectors("4-messages/releases.json"), ids=lambda vector: vector["sha256"][:8])
def test_a_release_needs_its_keys_signature(vector: Vector) -> None:
    """BF-084: checked by both implementations."""
    digest, signature = bytes.fromhex(vector["sha256"]), bytes.fromhex(vector["signature"])
    assert signed.is_release(digest, signature, RELEASE_KEY)
    assert not signed.is_release(digest[::-1], signature, RELEASE_KEY)
    check_release(VerifyKey(RELEASE_KEY), digest, signature)
    with pytest.raises(Forged):
        check_release(VerifyKey(RELEASE_KEY), digest, sign_release(SigningKey.generate(), digest))


@pytest.mark.parametrize("vector", vectors("4-messages/joins.json"), ids=lambda vector: vector["device"])
def test_a_join_request_is_signed(vector: Vector) -> None:
    """BF-104: the signature covers every part."""
    device, secret, request = vector["device"], vector["token"], bytes.fromhex(vector["request"])
    signature, key = bytes.fromhex(vector["signature"]), bytes.fromhex(facts("4-messages/joins.json")["public_key"])
    assert signed.is_join(device, secret, request, signature, key)
    for other in ((device + "0", secret, request), (device, secret + "0", request), (device, secret, request + b"0")):
        assert not signed.is_join(*other, signature, key)
    VerifyKey(key).verify(signature, join_bytes(device, secret, request))
