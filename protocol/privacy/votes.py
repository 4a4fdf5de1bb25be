"""Votes: one random bit for every value of an update. Their noise hides the device among the others.

Let u be a device's update (all tensors together), and C and s the clip and step from the offer:

    v = u·min(1, C/‖u‖)/s, each value at most ¼        a vote is 1 with probability (1 + v)/2, else 0

s·(2·ones − n)/n over n devices is the mean of their s·v, with noise of variance s²/n at most. The privacy guarantee
depends on the probabilities actually used, which are ½ + k·2⁻¹⁶ for integer k. The norm of k is checked in integer
arithmetic, so rounding cannot weaken the guarantee.

A payload of votes contains only the bits. A scale, a loss or a picture count would leak information.
"""

from collections.abc import Callable, Iterable
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.codec.bitpack import packed_bytes, read_packed
from bitfleet.protocol.codec.payload import VOTED, Header, header_bytes, read_header
from bitfleet.protocol.errors import LocalProtocolError, Malformed
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.precision import Float32, UInt8

RECIPE: Final = "stosign"
"""The recipe in the header of votes. It is the only one that draws a random bit for every value."""
CAPABILITY: Final = "votes"
"""A device that supports votes lists this among its codecs."""
UNIT: Final = 1 << 15
"""The integer k that corresponds to v = 1. Each vote is decided by 16 random bits."""
LARGEST: Final = UNIT // 4
"""The largest k. The proof needs every vote to be mostly noise, whatever the others vote."""
BYTES_PER_VOTE: Final = 2
"""Random bytes used per vote."""

Int16 = npt.NDArray[np.int16]


def squared_limit(clip: float, step: float) -> int:
    """The largest Σ k² of an update."""
    return int((clip / step * UNIT) ** 2)


def leanings(tensors: Iterable[Float32], clip: float, step: float) -> Int16:
    """Compute k for every value, int16[N]: a vote is 1 with probability ½ + k·2⁻¹⁶.

    Raises:
        LocalProtocolError: a value is not finite, or clip and step are not above 0.
    """
    if not (0 < clip < np.inf and 0 < step < np.inf):
        raise LocalProtocolError(f"votes with clip {clip:g} and step {step:g}: expected both above 0")
    values_N = np.concatenate([values.reshape(-1) for values in tensors])
    norm = float(np.sqrt(np.square(values_N, dtype=np.float64).sum()))
    if not np.isfinite(norm):
        raise LocalProtocolError("an update to vote on holds a value that is not finite")
    factor = min(1.0, clip / norm if norm else 1.0) / step * UNIT
    limit = squared_limit(clip, step)
    while True:
        k_N = np.clip(np.trunc(values_N * factor), -LARGEST, LARGEST).astype(np.int16)
        if int(np.square(k_N, dtype=np.int64).sum()) <= limit:
            return k_N
        factor *= 1 - 2.0**-20  # compensate for floating-point rounding


def draw(leanings_N: Int16, randomness: bytes) -> UInt8:
    """Draw votes and pack them, lowest bit first, uint8[⌈N/8⌉].

    Args:
        leanings_N: the result of `leanings`.
        randomness: `BYTES_PER_VOTE` bytes per vote, from the operating system's generator and never used again. Anyone
        who guessed them could recover the update.

    Raises:
        LocalProtocolError: `randomness` has the wrong length.
    """
    if len(randomness) != BYTES_PER_VOTE * leanings_N.size:
        needed = BYTES_PER_VOTE * leanings_N.size
        raise LocalProtocolError(f"{len(randomness)} random bytes for {leanings_N.size} votes: expected {needed}")
    thresholds_N = leanings_N.astype(np.uint16) + np.uint16(UNIT)  # negative numbers wrap modulo 2¹⁶
    return np.packbits(np.frombuffer(randomness, dtype="<u2") < thresholds_N, bitorder="little")


def cast(header: Header, update: Tensors, clip: float, step: float, random: Callable[[int], bytes]) -> UInt8:
    """Clip an update and draw its packed votes.

    Args:
        header: says which tensors are voted on.
        update: the changes of these tensors.
        clip: the offer's limit on the update's norm.
        step: the value of one vote, from the offer.
        random: returns the requested number of random bytes. Devices must use `os.urandom` (see `draw`).

    Raises:
        LocalProtocolError: see `leanings`.
    """
    leanings_N = leanings([update[spec.name] for spec in header.specs], clip, step)
    return draw(leanings_N, random(BYTES_PER_VOTE * leanings_N.size))


def encode(header: Header, votes: UInt8) -> bytes:
    """Build a payload from packed votes.

    Raises:
        LocalProtocolError: the header is not valid for votes, or the number of votes is wrong.
    """
    if wrong := _header_error(header):
        raise LocalProtocolError(wrong)
    if votes.size != packed_bytes(count(header), 1):
        raise LocalProtocolError(f"{votes.size} bytes of votes: expected {packed_bytes(count(header), 1)}")
    return header_bytes(header) + votes.tobytes()


def read(data: bytes | memoryview) -> tuple[Header, UInt8]:
    """Return a payload's header and its packed votes.

    Raises:
        RemoteProtocolError: for any bytes that `encode` does not produce.
    """
    header, reader = read_header(data)
    if wrong := _header_error(header):
        raise Malformed(wrong)
    votes = read_packed(reader, count(header), 1)
    reader.finish()
    return header, votes


def count(header: Header) -> int:
    """How many votes a payload has."""
    return sum(spec.size for spec in header.specs)


def _header_error(header: Header) -> str:
    """Explain why a header is invalid for votes, which must reveal nothing about the device. Empty if it is valid."""
    if header.content not in VOTED:
        return f"content {header.content.name.lower()}: expected votes"
    if (header.recipe, header.pictures, header.seed) != (RECIPE, 0, 0):
        return (
            f"votes with recipe {header.recipe}, {header.pictures} pictures and seed {header.seed}: expected {RECIPE},"
            " 0 and 0"
        )
    return ""
