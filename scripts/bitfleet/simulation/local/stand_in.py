"""The key and messages of a device that has no agent of its own."""

from dataclasses import dataclass, field, replace
from functools import lru_cache
from hashlib import sha256
from typing import Final

from bitfleet.protocol.codec.recipe import STAGES
from bitfleet.protocol.privacy import votes
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES
from bitfleet.protocol.wire.envelope import Stamp, seal
from bitfleet.protocol.wire.messages import Birth, EnergySource, Manifest, Message, Offer
from bitfleet.protocol.wire.signing import SigningKey

PRECISIONS: Final = ("fp32", "W8A8", "W4A8", "W2A8", "W1A8")
BIRTH: Final = Birth(
    session=0,
    version="0.1.0",
    processor="virtual",
    cores=4,
    memory_bytes=1 << 30,
    trains=True,
    codecs=(*STAGES, votes.CAPABILITY),
    precisions=PRECISIONS,
    meters=(),
    samples=1,
    budget_j_per_day=0.0,
    inferences_per_day=1000,
    model_digest=b"",
    costs=(),
    packet_bytes=1 << 18,
)


@dataclass
class StandIn:
    """Signs a device's messages, with a key that follows from its name. `stamp` is that of its last message."""

    name: str
    stamp: Stamp = field(default_factory=lambda: Stamp(1, 0), kw_only=True)

    @property
    def key(self) -> SigningKey:
        return key_of(self.name)

    def seal(self, topic: str, message: Message, key: SigningKey | None = None) -> bytes:
        """Return the next message's envelope. Another `key` forges it."""
        self.stamp = replace(self.stamp, sequence=self.stamp.sequence + 1)
        return seal(message, topic=topic, sender=self.name, stamp=self.stamp, time_ms=0, key=key or self.key)


def manifest_of(offer: Offer, payload: bytes, samples: int, chunk_bytes: int = DEFAULT_CHUNK_BYTES) -> Manifest:
    """The manifest of an update, with invented loss, accuracy, time and energy."""
    return Manifest(
        task=offer.task,
        nonce=offer.nonce,
        round=offer.round,
        base=offer.base,
        digest=sha256(payload).digest(),
        payload_bytes=len(payload),
        chunk_bytes=chunk_bytes,
        samples=samples,
        loss=1.0,
        accuracy=0.5,
        train_s=1.0,
        energy_mj=2.0,
        energy_source=EnergySource.MODELLED,
    )


@lru_cache(maxsize=1024)
def key_of(name: str) -> SigningKey:
    return SigningKey(sha256(name.encode()).digest())
