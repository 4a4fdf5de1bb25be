"""The limits of weight patches (BF-261, BF-262). The conformance vectors check their results."""

from contextlib import suppress

import independent
import pytest
from kit import patch_of, vectors

from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model import weight_patch

EXAMPLES = {each["name"]: patch_of(each) for each in vectors("3-payloads/weight-patches.json")}


def test_a_patch_names_its_source() -> None:
    _, patch, _ = EXAMPLES["8 bits from 8"]
    assert weight_patch.source_of(patch) == "s"


def test_the_dither_goes_on_across_blocks() -> None:
    stream = b"".join(independent.word(0, number).to_bytes(8, "little") for number in range(6))
    assert weight_patch.dither(slice(3, 5), 9).ravel().tolist() == [2 * byte - 255 for byte in stream[27:45]]


def test_a_result_never_exceeds_its_limit() -> None:
    source, patch, result = EXAMPLES["8 bits from 4"]
    for most_bytes in range(len(result)):
        with pytest.raises(RemoteProtocolError):
            weight_patch.apply(source, patch, most_bytes)


def test_a_patch_for_another_source_is_rejected() -> None:
    _, patch, result = EXAMPLES["8 bits from 8"]
    for source in (b"", EXAMPLES["8 bits from 1"][0]):
        with pytest.raises(RemoteProtocolError):
            weight_patch.apply(source, patch, len(result))


def test_damage_raises_only_protocol_errors() -> None:
    source, patch, result = EXAMPLES["4 bits from 8"]
    for at in range(len(patch)):
        for damaged in (patch[:at], *(patch[:at] + bytes([byte]) + patch[at + 1 :] for byte in (0, 3, 127, 255))):
            with suppress(RemoteProtocolError):
                assert len(weight_patch.apply(source, damaged, len(result))) <= len(result)
