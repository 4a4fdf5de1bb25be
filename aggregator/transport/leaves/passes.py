"""Signed passes, with which a root aggregator authenticates the user requests that it forwards to a leaf.

A pass is valid for one method and path on one leaf, for 30 seconds by the database server's clock. The root publishes
its public key in the exchange, and a leaf pins the first key that it finds there.
"""

import base64
import binascii
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from bitfleet.aggregator.roles import GIVEN, Actor, Role
from bitfleet.protocol.errors import Forged
from bitfleet.protocol.wire.signing import SIGNATURE_BYTES, SigningKey, VerifyKey

HEADER: Final = "x-bitfleet-pass"
GOOD_FOR_S: Final = 30.0
_PURPOSE: Final = "bitfleet/1 pass"


class PassRefused(Exception):
    """The pass is invalid. The message says why."""


@dataclass(frozen=True, slots=True)
class Request:
    """The request that a pass is valid for. `target` is the path and query string, exactly as sent."""

    leaf: str
    method: str
    target: str


def write(key: SigningKey, actor: Actor, request: Request, now: float) -> str:
    """Sign a pass, to be sent in the header `HEADER`."""
    claims = json.dumps({"name": actor.name, "role": actor.role, "at": now}).encode()
    return base64.urlsafe_b64encode(key.sign(_signed(claims, request)) + claims).decode()


def read(text: str, key: VerifyKey, request: Request, now: float) -> Actor:
    """Return the user of a pass; raise PassRefused if it is forged, expired or meant for another request."""
    try:
        data = base64.urlsafe_b64decode(text)
        key.verify(data[:SIGNATURE_BYTES], _signed(data[SIGNATURE_BYTES:], request))
    except (binascii.Error, ValueError, Forged) as error:
        raise PassRefused("the pass was not signed by this leaf's root aggregator for this request") from error
    claims: Mapping[str, str] = json.loads(data[SIGNATURE_BYTES:])
    age_s = now - float(claims["at"])
    if abs(age_s) > GOOD_FOR_S:
        raise PassRefused(f"the pass was written {age_s:.0f} s ago, and is valid for {GOOD_FOR_S:.0f} s")
    role = Role(claims["role"])
    if role not in GIVEN:
        raise PassRefused(f"the pass is for role {role}")
    return Actor(claims["name"], role)


def _signed(claims: bytes, request: Request) -> bytes:
    return json.dumps([_PURPOSE, request.leaf, request.method, request.target, claims.decode()]).encode()
