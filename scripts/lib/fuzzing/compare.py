"""What every target needs: bytes from the conformance kit, and a second decoder to compare with.

A decoder may return a value or raise one of the protocol's errors. `tests/conformance/independent.py` must return the
same value, or also reject the input. Any difference is a bug in one of the two, or in SPEC.md.
"""

import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, Final, TypeVar

from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.wire.reader import Reader

KIT: Final = Path(__file__).parent.parent.parent.parent / "tests" / "conformance"
T = TypeVar("T")
sys.path.insert(0, str(KIT))
independent: Any = import_module("independent")
kit: Any = import_module("kit")


class Disagreement(Exception):
    """Two decoders disagree on the same bytes, or a round trip changes a value."""


@dataclass(frozen=True)
class Target:
    """A function to run on arbitrary bytes, and its seed inputs."""

    run: Callable[[bytes], None]
    seeds: Callable[[], Iterator[bytes]]


def outcome(call: Callable[[], T]) -> T | None:
    """Return the decoded value, or None if the bytes are rejected."""
    try:
        return call()
    except RemoteProtocolError:
        return None


def other(call: Callable[[], T]) -> T | None:
    """Return the independent decoder's value, or None if it rejects the bytes."""
    try:
        return call()
    except independent.Refused:
        return None


def whole(read: Callable[[Reader], T], data: bytes) -> T:
    """Read a value that must consume all bytes."""
    reader = Reader(data)
    value = read(reader)
    reader.finish()
    return value


def all_of(read: Callable[[Any], T], data: bytes) -> T:
    """Like `whole`, but for the independent decoder."""
    source = independent.Bytes(data)
    value = read(source)
    source.end()
    return value


def require_same(one: object, two: object, what: str) -> None:
    if one != two:
        raise Disagreement(f"{what}: {one!r:.300} and {two!r:.300}")


def bytes_of(vector: dict[str, Any]) -> bytes:
    return bytes.fromhex(vector["bytes"])
