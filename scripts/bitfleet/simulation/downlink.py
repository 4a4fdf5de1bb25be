"""The base model of a simulated round: the bytes that each device downloads, and what it then trains from."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, Self

from bitfleet.aggregator.merge.global_model import GlobalModel, base_payload
from bitfleet.aggregator.models.base_models import next_step, offered_steps
from bitfleet.aggregator.planner.bits.policy import Downlink
from bitfleet.protocol.model.base_model import cheapest, length
from bitfleet.protocol.model.precision import Precision, join
from bitfleet.protocol.wire.messages import Step
from bitfleet.simulation.seeds import seed_of
from bitfleet.simulation.setup import Setup


@dataclass(frozen=True)
class Chain:
    """The state of a delta downlink: the newest base model and the last steps that led to it.

    `held` names the state that each device fetched last.
    """

    state: bytes = b""
    steps: tuple[Step, ...] = ()
    held: Mapping[int, bytes] = field(default_factory=dict)

    def to_json(self) -> dict[str, Any]:
        """Return everything except the state as JSON values."""
        steps = [[step.before.hex(), step.digest.hex(), step.payload_bytes] for step in self.steps]
        return {"steps": steps, "held": {str(device): name.hex() for device, name in self.held.items()}}

    @classmethod
    def from_json(cls, state: bytes, document: Mapping[str, Any]) -> Self:
        steps = tuple(Step(bytes.fromhex(before), bytes.fromhex(digest), n) for before, digest, n in document["steps"])
        return cls(state, steps, {int(device): bytes.fromhex(name) for device, name in document["held"].items()})


@dataclass(frozen=True, slots=True)
class Fetched:
    """Downlink bytes: the part that all devices of a round need, and each device's total including that part."""

    common_bytes: int
    by_device: Mapping[int, int]

    @property
    def total_bytes(self) -> int:
        return sum(self.by_device.values())


def send_base(
    setup: Setup, way: str, model: GlobalModel, chain: Chain, number: int, devices: Sequence[int]
) -> tuple[bytes, Chain, Fetched]:
    """The base model of round `number`, the chain after it, and the bytes that `devices` download."""
    downlink = Downlink.parse(way)
    seed = _seed(setup, setup.precisions, number)
    if not downlink.by_steps:
        base = base_payload(model, setup.precisions, str(downlink.recipe), seed)
        return base, chain, Fetched(len(base), dict.fromkeys(devices, len(base)))
    payload, state = next_step(model, setup.precisions, chain.state or None, downlink.recipe, seed)
    before = sha256(chain.state).digest() if chain.state else b""
    name = sha256(state).digest()
    steps = offered_steps([*chain.steps, Step(before, sha256(payload).digest(), len(payload))], len(state))
    fetched = {}
    for device in devices:
        missed = cheapest(steps, name, len(state), {chain.held.get(device, b"")})
        fetched[device] = len(state) if missed is None else length(missed)
    held = {**chain.held, **dict.fromkeys(devices, name)}
    return state, Chain(state, steps, held), Fetched(len(payload), fetched)


def calibration_base(setup: Setup, model: GlobalModel, precisions: Sequence[Precision], number: int) -> bytes:
    """The base model of a calibration."""
    recipe = str(setup.job.downlink_for(setup.calibration_round).recipe)
    return base_payload(model, precisions, recipe, _seed(setup, precisions, number))


def _seed(setup: Setup, precisions: Sequence[Precision], number: int) -> int:
    return seed_of(setup.seed, number, f"base {join(precisions)}")
