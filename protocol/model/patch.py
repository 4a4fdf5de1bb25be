"""Patches, which turn one file into another that mostly has the same bytes (BF-159).

Two versions with the same backbone differ in a few kilobytes, but what follows a change may have moved.

Layout: `BFPT`, version byte 1, the SHA-256 of the base, the result's length as a varint, and a zlib stream of steps.
A step is three varints and some bytes: the number of new bytes, those bytes, and the start and length of a piece of the
base that follows them.
"""

import zlib
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.wire.reader import Reader, inflate, read_varint, varint

MAGIC: Final = b"BFPT"
VERSION: Final = 1
HEAD_BYTES: Final = len(MAGIC) + 1 + 32
"""The bytes that `base_of` reads."""
ANCHOR_BYTES: Final = 64
"""A piece of the new file of this size is looked up in the base, to find where the two agree again."""
ANCHORS: Final = 8
"""How many pieces of a changed region are looked up."""
DEPTH: Final = 5
"""How often a changed region is divided. This bounds the time for unrelated files."""
_BLOCK: Final = 1 << 16

_Span = tuple[int, int]
_Step = tuple[bytes, int, int]


def make(base: bytes, base_digest: bytes, result: bytes) -> bytes:
    """Encode `result` as a patch of `base`. The patch is only small if the two are similar."""
    return _encode(base_digest, _steps_between(base, result))


def _steps_between(base: bytes, result: bytes) -> list[_Step]:
    found = list[_Step]()
    done = 0
    for at, start, length in (*_common(base, result, (0, len(base)), (0, len(result)), DEPTH), (len(result), 0, 0)):
        found.append((result[done:at], start, length))
        done = at + length
    return found


def _encode(base_digest: bytes, parts: Sequence[_Step]) -> bytes:
    size = sum(len(new) + length for new, _, length in parts)
    body = b"".join(varint(len(new)) + new + varint(start) + varint(length) for new, start, length in parts)
    return MAGIC + bytes([VERSION]) + base_digest + varint(size) + zlib.compress(body, 1)


def with_new_ends(base_digest: bytes, head: bytes, body: range, base_tail: bytes, tail: bytes) -> bytes:
    """Like `make` for `head`, then the bytes of the base in `body`, then `tail`. `base_tail` follows that body."""
    of_tail = [(new, body.stop + start, length) for new, start, length in _steps_between(base_tail, tail)]
    return _encode(base_digest, [(head, body.start, len(body)), *of_tail])


def base_of(patch: bytes) -> bytes:
    """Return the SHA-256 of the file that a patch applies to. Raises RemoteProtocolError."""
    return _read_head(Reader(patch))


def apply(base: bytes, patch: bytes, most_bytes: int) -> bytes:
    """Return the patched file, which has at most `most_bytes`. The caller checks its digest.

    Raises:
        RemoteProtocolError: the patch is damaged, or does not fit the base.
    """
    found = steps(patch, len(base), most_bytes)
    return b"".join(piece for new, start, length in found for piece in (new, memoryview(base)[start : start + length]))


def steps(patch: bytes, base_bytes: int, most_bytes: int) -> Iterator[tuple[memoryview, int, int]]:
    """Yield each step's new bytes, and the start and length of its piece of the base. Raises as `apply` does."""
    _read_head(reader := Reader(patch))
    left = read_varint(reader, most_bytes, "patched size")
    body = Reader(inflate(reader.rest(), left + _BLOCK, "patch"))
    while body.peek(1) is not None:
        new = body.take(read_varint(body, left, "new bytes"), "new bytes")
        start = read_varint(body, base_bytes, "start in the base")
        length = read_varint(body, min(base_bytes - start, left - len(new)), "length in the base")
        yield new, start, length
        left -= len(new) + length
    if left:
        raise Malformed(f"patch: {left} bytes of the result are missing")


def _read_head(reader: Reader) -> bytes:
    reader.expect_format(MAGIC, VERSION, "a patch")
    return bytes(reader.take(32, "digest of the base"))


def _common(base: bytes, result: bytes, old: _Span, new: _Span, depth: int) -> Iterator[tuple[int, int, int]]:
    """Yield the pieces that two regions share, in order: start in the result, start in the base, and length."""
    old_N = np.frombuffer(base, np.uint8)[slice(*old)]
    new_N = np.frombuffer(result, np.uint8)[slice(*new)]
    head = _equal_start(old_N, new_N)
    tail = _equal_start(old_N[head:][::-1], new_N[head:][::-1])
    if head:
        yield new[0], old[0], head
    old = (old[0] + head, old[1] - tail)
    new = (new[0] + head, new[1] - tail)
    if depth and (anchor := _anchor(base, result, old, new)):
        yield from _common(base, result, (old[0], anchor[0]), (new[0], anchor[1]), depth - 1)
        yield from _common(base, result, (anchor[0], old[1]), (anchor[1], new[1]), depth - 1)
    if tail:
        yield new[1], old[1], tail


def _equal_start(one_N: np.ndarray, other_N: np.ndarray) -> int:
    size = min(len(one_N), len(other_N))
    for start in range(0, size, _BLOCK):
        block = slice(start, min(start + _BLOCK, size))
        if (differs_B := one_N[block] != other_N[block]).any():
            return start + int(differs_B.argmax())
    return size


def _anchor(base: bytes, result: bytes, old: _Span, new: _Span) -> _Span | None:
    """Find the same bytes in both regions, and return where they start in each."""
    room = new[1] - new[0] - ANCHOR_BYTES
    for number in sorted(range(1, 2 * ANCHORS, 2), key=lambda each: abs(each - ANCHORS)) if room > 0 else ():
        at = new[0] + room * number // (2 * ANCHORS)
        piece = result[at : at + ANCHOR_BYTES]
        if len(set(piece)) > 1 and (found := base.find(piece, *old)) >= 0:  # a run of zeros would match anywhere
            return found, at
    return None
