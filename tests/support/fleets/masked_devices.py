"""Devices of a masked round, as an aggregator lists them for helpers."""

from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Any

from bitfleet.protocol.privacy.sealing import DeviceSet, Member, Origin, seal_seed, sign_boxes
from bitfleet.protocol.wire.signing import SigningKey

ROUND_ID = bytes(range(16))
LANE_BITS = 4
TERMS = bytes([7] * 32)


def key_of(device: str) -> SigningKey:
    return SigningKey(sha256(device.encode()).digest())


def seeds_of(device: str, helpers: int = 2) -> list[bytes]:
    return [sha256(f"{device} {place}".encode()).digest()[:16] for place in range(helpers)]


def member(device: str, helpers: Sequence[bytes], signer: str = "", **changes: Any) -> Member:
    """A device that encrypted its seeds for these keys, optionally for the wrong origin."""
    origin = Origin(
        "test", "", 7, ROUND_ID, LANE_BITS, device, f"task-{device}", sha256(device.encode()).digest(), TERMS
    )
    origin = replace(origin, **changes)
    boxes = [seal_seed(seed, key, origin) for seed, key in zip(seeds_of(device, len(helpers)), helpers, strict=True)]
    seeds = sign_boxes(key_of(signer or device), origin, boxes)
    return Member(device, key_of(device).public.raw, f"task-{device}", origin.digest, seeds)


def set_of(helpers: Sequence[bytes], *members: Member) -> DeviceSet:
    return DeviceSet("test", "", 7, ROUND_ID, 100, LANE_BITS, tuple(helpers), members, TERMS)
