"""How the base model is sent: in full each time, or as steps from the devices' state (`protocol.model.base_model`).

fp32, half                the whole model, as floats of 32 or 16 bits
uniform:b, step:Δ         the whole model, quantized; devices train on the rounded weights
delta:<recipe>            only the changes, with error feedback; the first step is the whole model at 8 bits
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, Self

import numpy as np

from bitfleet.aggregator.merge.global_model import GlobalModel, base_payload
from bitfleet.aggregator.merge.trained_part import part_of
from bitfleet.protocol.codec.payload import Content, Header, decode, encode, header_seed
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.base_model import apply_step, length, state_of
from bitfleet.protocol.model.precision import Precision, join
from bitfleet.protocol.model.trained_weights import trained_part
from bitfleet.protocol.wire.messages import MAX_STEPS, Step

WHOLE: Final = frozenset({"fp32", "half", "uniform", "step"})
"""The quantizers that suit full models, because they assume nothing about the mean of the values."""
FIRST: Final = "uniform:8"
"""The recipe for the first step, which has no previous state. The next step corrects its error."""
SOME: Final = 1
"""The picture count in a step's header. Any positive number will do: it makes the payload include the moments."""
_BY_STEPS: Final = "delta:"


@dataclass(frozen=True)
class Downlink:
    """The parsed `downlink` setting. If `by_steps` is true, `recipe` encodes changes instead of full models."""

    recipe: Recipe
    by_steps: bool

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the setting.

        Raises:
            Unsupported: neither a recipe for whole models nor `delta:` and a recipe without error feedback.
        """
        by_steps = text.startswith(_BY_STEPS)
        recipe = Recipe.parse(text.removeprefix(_BY_STEPS))
        if recipe.is_plugin:
            raise Unsupported(f"downlink {text!r}: expected a built-in recipe, which all devices can decode")
        if recipe.feedback or not (by_steps or (recipe.quantizer in WHOLE and not recipe.is_sparse)):
            raise Unsupported(
                f"downlink {text!r}: expected fp32, half, uniform:b, step:s, or delta: and a recipe without ef or dgc"
            )
        return cls(recipe, by_steps)

    @property
    def whole(self) -> Self:
        """This downlink, or `half` if it uses steps."""
        return replace(self, recipe=Recipe.parse("half"), by_steps=False) if self.by_steps else self

    @property
    def stages(self) -> frozenset[str]:
        """The codecs that a device needs. Steps are optional, because a device can download the full state."""
        return Recipe.parse("fp32").stages if self.by_steps else self.recipe.stages

    def __str__(self) -> str:
        return f"{_BY_STEPS * self.by_steps}{self.recipe}"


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
