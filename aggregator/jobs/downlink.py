"""How the base model is sent: in full each time, or as steps from the devices' state (`protocol.model.base_model`).

fp32, half                the whole model, as floats of 32 or 16 bits
uniform:b, step:Δ         the whole model, quantized; devices train on the rounded weights
delta:<recipe>            only the changes, with error feedback; the first step is the whole model at 8 bits
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from bitfleet.aggregator.merge.global_model import GlobalModel, base_payload
from bitfleet.aggregator.merge.trained_part import part_of
from bitfleet.protocol.codec.payload import Content, Header, decode, encode, header_seed
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.base_model import apply_step, length, state_of
from bitfleet.protocol.model.precision import Precision, join
from bitfleet.protocol.model.trained_weights import trained_part
from bitfleet.protocol.wire.messages import MAX_STEPS, Step

FIRST: Final = "uniform:8"
"""The recipe for the first step, which has no previous state. The next step corrects its error."""
SOME: Final = 1
"""The picture count in a step's header. Any positive number will do: it makes the payload include the moments."""


def first(recipe: Recipe) -> Recipe:
    """Return the recipe for the first step, using the entropy coder of `recipe` if possible."""
    return replace(Recipe.parse(FIRST), coder="rc" if recipe.coder == "context" else recipe.coder)


def next_step(
    model: GlobalModel,
    precisions: Sequence[Precision],
    state: bytes | None,
    recipe: Recipe,
    seed: int,
    whole: Recipe | None = None,
    trained: Architecture | None = None,
) -> tuple[bytes, bytes]:
    """Encode the step from a state towards the model. Return the payload and the resulting state.

    Args:
        model: the target.
        precisions: the precisions whose profiles the state contains.
        state: the devices' current state, if any.
        recipe: encodes the changes.
        seed: equal arguments give equal bytes.
        whole: encodes the model if there is no state; by default `first`.
        trained: the network of the weights that change, if those are not all.
    """
    if state is None:
        payload = base_payload(model, precisions, str(whole or first(recipe)), seed)
        return payload, state_of(payload)
    payload = _changes(part_of(model, trained or model.network), precisions, state, recipe, seed)
    return payload, apply_step(state, payload)


def offered_steps(chain: Sequence[Step], state_bytes: int) -> tuple[Step, ...]:
    """Return the latest steps of a chain, oldest first, as long as their total is smaller than the whole state."""
    steps = tuple(chain[-MAX_STEPS:])
    while steps and length(steps) >= state_bytes:
        steps = steps[1:]
    return steps


def _changes(model: GlobalModel, precisions: Sequence[Precision], state: bytes, recipe: Recipe, seed: int) -> bytes:
    # With error feedback the next step corrects the error, so `eden` can use its biased, more accurate variant.
    recipe = replace(recipe, feedback="ef")
    header = Header(model.architecture, str(recipe), join(precisions), Content.DELTA, SOME, header_seed(recipe, seed))
    tensors = model.tensors(*precisions)
    held = decode(state).tensors
    for spec in (*header.layout.weights, *header.layout.deltas):
        tensors[spec.name] = tensors[spec.name] - trained_part(held.pop(spec.name), spec.shape)
    return encode(header, tensors, np.random.default_rng(seed))
