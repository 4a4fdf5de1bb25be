"""The key and messages of a device that has no agent of its own."""

from hashlib import sha256
from typing import Final

from bitfleet.protocol.codec.recipe import STAGES
from bitfleet.protocol.privacy import votes
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES
from bitfleet.protocol.wire.messages import Birth, EnergySource, Manifest, Offer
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


def key_of(name: str) -> SigningKey:
    return SigningKey(sha256(name.encode()).digest())
