"""Names and keys as people copy them."""

import pytest

from bitfleet.protocol.errors import LocalProtocolError
from bitfleet.protocol.wire.membership import Identity, read_roster
from bitfleet.protocol.wire.signing import SigningKey

KEYS = {name: SigningKey(bytes([number] * 32)).public.raw for number, name in enumerate(("a", "pi-hall"))}
LINES = [str(Identity(name, key)) for name, key in KEYS.items()]


def test_a_roster_is_read_as_it_was_printed() -> None:
    assert read_roster("# ours\n\n" + "  # first floor\n".join(LINES) + "\n") == KEYS


@pytest.mark.parametrize("line", ["a", LINES[0][:-1], LINES[0] + " b", "Pi " + LINES[0][2:], "a " + "z" * 64])
def test_a_damaged_line_is_reported(line: str) -> None:
    with pytest.raises(LocalProtocolError, match=r"line 2: .* expected a device's name and its public key"):
        read_roster(f"{LINES[1]}\n{line}")
