"""What secure aggregation costs a device in bytes and CPU time: masked votes compared with Flower's SecAgg+.

    scripts/bench/private                                      a ResNet18 at half width, about two minutes
    scripts/bench/private --quick                              an eighth of the width, three turns
    scripts/bench/private --json docs/results/bench/private.json

Both start from a trained update. Our device draws its votes, masks them for two helpers, encrypts the seeds and signs
its manifest; lanes are sized for 10, 100 or 1,000 devices. Flower's own SecAgg+ clips, rounds and masks, in rounds of
10 devices with 5 shares of each secret, 3 of which are enough; with a fixed number of shares, the cost per device does
not depend on the fleet size. Its messages are serialized and parsed, but not sent over a network.

Bytes are all that a device sends in a round: payload and manifest, or Flower's messages. Flower's 32-bit integers
travel as 64 bits. Turns are interleaved, and a ratio is the median of those within a turn. CPU time is that of one
thread.
"""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from statistics import median
from typing import Final

import numpy as np
from evidence import Figure, at_most, measured, typical
from flower.fleet import Rounds

from bench.harness import finish, options, progress, ratios, timed
from bitfleet.protocol.codec.payload import Content, Header
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.privacy.masked_payloads import mask_votes
from bitfleet.protocol.privacy.masks import SEED_BYTES, lane_bits
from bitfleet.protocol.privacy.sealing import HelperKey, Origin, introduce
from bitfleet.protocol.privacy.votes import BYTES_PER_VOTE, RECIPE, draw, leanings
from bitfleet.protocol.wire.envelope import Stamp, seal
from bitfleet.protocol.wire.messages import EnergySource, Manifest
from bitfleet.protocol.wire.signing import SigningKey

ARCHITECTURE: Final = "resnet18:width={},stem=3x3,input=3x32x32,classes=10"
DEVICES: Final = (10, 100, 1000)
FLOWER_DEVICES = 10
SHARES = 5
THRESHOLD = 3
CLIP: Final = 1.0
REPEATS: Final = 9
MAX_BYTES: Final = {10: at_most(1 / 15), 100: at_most(1 / 8), 1000: at_most(1 / 5)}
"""By the number of devices, with which a masked vote grows."""
MAX_CPU: Final = at_most(0.25)


@dataclass
class Row:
    """The cost for our device in rounds with this many devices."""

    devices: int
    sent_bytes: int = 0
    cpu_ms: list[float] = field(default_factory=list)


def main() -> None:
    parser = options(__doc__, quick="an eighth of the width, three turns")
    arguments = parser.parse_args()
    header = Header(ARCHITECTURE.format(0.125 if arguments.quick else 0.5), RECIPE, "W8A8", Content.VOTES, 0)
    rng = np.random.default_rng(0)
    update = {spec.name: rng.normal(scale=1e-3, size=spec.shape).astype(np.float32) for spec in header.specs}
    rows = [Row(devices) for devices in DEVICES]
    theirs = list[dict[str, float]]()
    with Rounds("secure", update, FLOWER_DEVICES, SHARES, THRESHOLD) as flower:
        for _ in progress(range(3 if arguments.quick else REPEATS), "taking turns"):
            theirs.append(flower.play())
            for row in rows:
                row.sent_bytes, cpu_s = timed(send, header, update, row.devices)
                row.cpu_ms.append(1e3 * cpu_s)
    values = sum(spec.size for spec in header.specs)
    figures = [figure for row in rows for figure in _figures(row, theirs, f"{header.architecture}, {values:,} values")]
    finish(arguments, figures, ("numpy", "cryptography"))


KEY: Final = SigningKey(bytes(32))
HELPERS: Final = tuple(
    introduce(KEY, "fleet", name, HelperKey(sha256(name.encode()).digest()).public) for name in ("hall", "library")
)


def send(header: Header, update: Tensors, devices: int) -> int:
    """Do what an agent does between training and sending, and return the number of bytes sent."""
    leanings_N = leanings(update.values(), CLIP, 10 * CLIP / sum(spec.size for spec in header.specs) ** 0.5)
    votes = draw(leanings_N, os.urandom(BYTES_PER_VOTE * leanings_N.size))
    origin = Origin("fleet", "", 1, bytes(16), lane_bits(devices), "device", "task", b"", bytes(32))
    randomness = os.urandom(SEED_BYTES * len(HELPERS))
    payload, seeds = mask_votes(header, votes, HELPERS, origin, KEY, randomness)
    digest = sha256(payload).digest()
    chunk_bytes = 1 << 16
    nonce = bytes(16)
    report = (1, 0.0, 0.0, 60.0, 1e5, EnergySource.MODELLED)
    manifest = Manifest("task", nonce, 1, digest, digest, len(payload), chunk_bytes, *report, seeds=seeds)
    envelope = seal(manifest, topic="topic", sender="device", stamp=Stamp(1, 1), time_ms=0, key=KEY)
    return len(payload) + len(envelope)


def _figures(row: Row, theirs: Sequence[dict[str, float]], context: str) -> Iterator[Figure]:
    name = f"{row.devices} devices"
    their_bytes = median(report["up_bytes"] for report in theirs)
    bound = MAX_BYTES.get(row.devices)
    note = f"{row.sent_bytes:,} bytes in one message, SecAgg+ {their_bytes:,.0f} in {theirs[0]['times']}; {context}"
    yield measured(f"{name}.bytes", row.sent_bytes / their_bytes, "of SecAgg+", bound, note)
    cpu = ratios(row.cpu_ms, [report["cpu_ms"] for report in theirs])
    note = f"{median(row.cpu_ms):.0f} ms, SecAgg+ {median(report['cpu_ms'] for report in theirs):.0f} ms; {context}"
    yield typical(f"{name}.cpu", cpu, "of SecAgg+", MAX_CPU, note)
