"""The base model as a state that is bit-identical on both sides, and the steps that advance it.

    state_t = state_(t−1) + C(w_t − state_(t−1))

What the codec C drops stays in the difference and is sent later: this is downlink error feedback, with the state itself
as its memory (K. Gruntkowska, A. Tyurin, P. Richtárik, "EF21-P and Friends: Improved Theoretical Communication
Complexity for Distributed Optimization with Bidirectional Compression", ICML 2023, arXiv 2209.15218). Moments are not
accumulated: a step either replaces them or leaves them unchanged.

A state is written as its `fp32` payload, and is identified by that payload's SHA-256. A device that is behind fetches
the missing steps, or the whole state if that is smaller. Either way it verifies the result against the digest.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace

import numpy as np

from bitfleet.protocol.codec.payload import Content, Header, Payload, decode, encode
from bitfleet.protocol.errors import LocalProtocolError, Malformed
from bitfleet.protocol.model.method import centres_of, trained_part
from bitfleet.protocol.wire.messages import Step


def state_of(whole: bytes) -> bytes:
    """Convert a weights payload in any recipe to a state.

    Raises:
        RemoteProtocolError: the data is not a weights payload.
    """
    payload = decode(whole)
    _require(payload.header, Content.WEIGHTS)
    return _written(payload)


def apply_step(state: bytes, step: bytes) -> bytes:
    """Apply a step and return the new state.

    Args:
        state: the current state.
        step: a payload of deltas, perhaps only of centres, or a payload of weights, which replaces the state.

    Raises:
        RemoteProtocolError: a payload is invalid, the models differ, or a value goes out of range.
    """
    payload = decode(step)
    if payload.header.content is Content.WEIGHTS:
        return _written(payload)
    _require(payload.header, Content.DELTA)
    before = decode(state)
    fitting = before.header.architecture, centres_of(before.header.architecture).spec
    if payload.header.architecture not in fitting or payload.header.precision != before.header.precision:
        raise Malformed(
            f"step of {payload.header.architecture} at {payload.header.precision}: expected"
            f" {before.header.architecture} at {before.header.precision}"
        )
    for spec in (*payload.header.layout.weights, *payload.header.layout.deltas):  # frees each summand right away
        before.tensors[spec.name] = before.tensors[spec.name].copy()
        trained_part(before.tensors[spec.name], spec.shape)[:] += payload.tensors.pop(spec.name)
    return _written(Payload(before.header, before.tensors | payload.tensors))


def cheapest(steps: Sequence[Step], base: bytes, base_bytes: int, held: Collection[bytes]) -> Sequence[Step] | None:
    """Find the smallest download that reaches the state `base`.

    Args:
        steps: a chain of steps that ends at `base`.
        base: the digest of the target state.
        base_bytes: the size of the whole state.
        held: the digests of the states available locally.

    Returns:
        The steps to apply: empty if `base` is already available, None if the whole state is no larger.
    """
    if base in held:
        return ()
    ways = [steps[start:] for start, step in enumerate(steps) if not step.before or step.before in held]
    best = min(ways, key=length, default=None)
    return best if best is not None and length(best) < base_bytes else None


def length(steps: Sequence[Step]) -> int:
    """Return the total size of the steps' payloads."""
    return sum(step.payload_bytes for step in steps)


def _written(payload: Payload) -> bytes:
    header = replace(payload.header, recipe="fp32", content=Content.WEIGHTS, pictures=0, seed=0)
    try:
        return encode(header, payload.tensors, np.random.default_rng(0))
    except LocalProtocolError as error:
        raise Malformed(f"step that leads out of range: {error}") from error


def _require(header: Header, content: Content) -> None:
    if header.content is not content:
        raise Malformed(f"payload of {header.content.name.lower()}: expected {content.name.lower()}")
