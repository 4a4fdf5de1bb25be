"""A round's base model as devices receive it: in full each time, or as steps from their state.

    fp32, half                the whole model, as floats of 32 or 16 bits
    uniform:b, step:Δ         the whole model, quantized; devices train on the rounded weights
    delta:<recipe>            only the changes, with error feedback; the first step is the whole model at 8 bits

It is encoded once for each set of precisions (`protocol.model.base_model`), and stored as a blob.
"""

import logging
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np
from sqlalchemy import select

from bitfleet.aggregator import draft
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.merge.global_model import GlobalModel, base_payload, part_of
from bitfleet.aggregator.planner.bits.policy import Downlink
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import BaseStep, Model, Round
from bitfleet.protocol.codec.payload import Content, Header, decode, encode, header_seed
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.base_model import apply_step, length, state_of
from bitfleet.protocol.model.method import trained_part
from bitfleet.protocol.model.precision import Precision, join, parse_several
from bitfleet.protocol.wire.messages import MAX_STEPS, Step

# --- encoding ---

FIRST: Final = "uniform:8"
"""The recipe for the first step, which has no previous state. The next step corrects its error."""
SOME: Final = 1
"""The picture count in a step's header. Any positive number will do: it makes the payload include the moments."""


def first_recipe(recipe: Recipe) -> Recipe:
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
        whole: encodes the model if there is no state; by default `first_recipe`.
        trained: the network of the weights that change, if those are not all.
    """
    if state is None:
        payload = base_payload(model, precisions, str(whole or first_recipe(recipe)), seed)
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


# --- a round's base model ---
# With a delta downlink, each set has a chain of states, and the `steps` table records the payloads between them. The
# newest state is also a blob, so a device that has no earlier state can download it in full.

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class BaseModel:
    """The base model for one set of precisions: a blob, and smaller steps that lead to it from earlier states."""

    digest: str
    size_bytes: int
    steps: tuple[Step, ...] = ()
    is_new: bool = True

    @property
    def begins_chain(self) -> bool:
        return bool(self.steps) and not self.steps[-1].before

    @property
    def newest_bytes(self) -> int:
        """The minimum number of bytes that a device has to download."""
        return self.steps[-1].payload_bytes if self.steps else self.size_bytes


def make(
    context: JobContext,
    number: int,
    names: str,
    master: str,
    seed: int,
    downlink: Downlink,
    *,
    anew: bool = False,
    whole: Recipe | None = None,
    trained: Architecture | None = None,
) -> BaseModel:
    """Encode the base model of round `number` for the precisions `names`. Repeated calls give the same result.

    `master` is the model's digest. With `anew`, it does not descend from the previous base, so a new chain of steps
    begins. `whole` is the recipe of its first step. Later steps change only the weights of the `trained` network, if
    that is given.
    """
    precisions = parse_several(names)
    if not downlink.by_steps:
        payload = base_payload(context.models.read(master), precisions, str(downlink.recipe), seed)
        return BaseModel(context.fleet.blobs.put(payload), len(payload))
    with context.store.reading() as session:
        newest = _newest(session, names)
        is_held = newest is not None and _was_measured(session, newest, number)
    if newest is None or not (is_held or newest.round == number):
        previous = None if anew else newest

        def encode() -> BaseStep:
            before, state = _device_state(context, previous)
            model = context.models.read(master)
            payload, after = next_step(model, precisions, state, downlink.recipe, seed, whole, trained)
            return BaseStep(
                precision=names,
                round=number,
                before=before,
                digest=context.fleet.blobs.put(payload),
                payload_bytes=len(payload),
                state=context.fleet.blobs.put(after),
                state_bytes=len(after),
            )

        inputs = master, names, previous and previous.state, downlink, whole, trained and trained.spec
        newest = _in_own_turn(context, inputs, encode)
        with context.store.transaction() as session:
            session.add(newest)
    with context.store.reading() as session:
        return stored(session, newest, is_new=not is_held)


def _in_own_turn(context: JobContext, inputs: Hashable, encode: Callable[[], BaseStep]) -> BaseStep:
    """A large plan may end its turn here. The step gets no row before that, since the next turn may plan otherwise."""
    step = draft.once((BaseStep, inputs), encode)
    draft.end_turn_if_long(after="the base model")
    has_files = step.digest in context.fleet.blobs and step.state in context.fleet.blobs
    return step if has_files else encode()  # a clean-up between two turns removes them


def stored(session: JobSession, last: BaseStep, *, is_new: bool) -> BaseModel:
    """Return the base model that a step leads to."""
    return BaseModel(last.state, last.state_bytes, _steps(session, last), is_new)


def awaited(session: JobSession) -> set[str]:
    """List the blobs that the next round may need: the newest states and the steps that lead to them."""
    found = set[str]()
    for names in session.scalars(select(BaseStep.precision).distinct()).all():
        newest = _newest(session, names)
        if newest is not None:
            found |= {newest.state, *(step.digest.hex() for step in _steps(session, newest))}
    return found


def _was_measured(session: JobSession, newest: BaseStep, number: int) -> bool:
    """Whether the previous round calibrated this state. That changes only moments, which training measures again."""
    before = session.get(Round, newest.round)
    if before is None or newest.round != number - 1 or not before.calibrates:
        return False
    trained = session.get_one(Model, before.base_version).precisions
    return {str(precision) for precision in parse_several(newest.precision)} <= set(trained)


def _newest(session: JobSession, names: str) -> BaseStep | None:
    rows = select(BaseStep).where(BaseStep.precision == names)
    return session.scalar(rows.order_by(BaseStep.id.desc()).limit(1))


def _device_state(context: JobContext, newest: BaseStep | None) -> tuple[str, bytes | None]:
    """Return the digest and bytes of the devices' current state, or `("", None)` if it is missing."""
    if newest is None:
        return "", None
    try:
        return newest.state, context.fleet.blobs.get(newest.state)
    except BlobError as error:
        log.warning("base model at %s: %s; devices will download a new one in full", newest.precision, error)
        return "", None


def _steps(session: JobSession, newest: BaseStep) -> tuple[Step, ...]:
    """Return the steps to a state that devices are offered."""
    rows = select(BaseStep).where(BaseStep.precision == newest.precision, BaseStep.id <= newest.id)
    chain: list[Step] = []
    wanted = newest.state
    for row in session.scalars(rows.order_by(BaseStep.id.desc()).limit(MAX_STEPS)):
        if row.state != wanted:
            break
        chain.append(Step(bytes.fromhex(row.before), bytes.fromhex(row.digest), row.payload_bytes))
        wanted = row.before
    return offered_steps(chain[::-1], newest.state_bytes)
