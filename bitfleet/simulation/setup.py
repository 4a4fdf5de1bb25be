"""The settings and the outcome of a simulated run. Equal settings give equal outcomes, bit for bit.

A tier is a network, a data set and their settings. All methods use the learning rate that is best for plain averaging
at fp32: 0.2 on F1 (of 0.05, 0.1, 0.2 and 0.4), 0.1 on F2 (of 0.05, 0.1 and 0.2), and 0.05 on Z, whose network has no
normalisation and learns nothing at 0.1. Z has fewer pictures and rounds, because a step costs as much as 14 on F1.
"""

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from enum import StrEnum
from functools import lru_cache
from hashlib import sha256
from statistics import mean
from typing import Any, Final, Self

import numpy as np

from bitfleet.aggregator.jobs.checked import Private
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.merge import optimizers
from bitfleet.aggregator.merge.rules import MEAN, Merging
from bitfleet.aggregator.models.initial_model import USUAL
from bitfleet.aggregator.planner.bits.policy import Downlink
from bitfleet.aggregator.planner.bits.rates import FIXED, policy
from bitfleet.errors import Error
from bitfleet.protocol import networks
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Precision, parse_several
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.simulation.attack import Attack

POOLED: Final = -1
_ADDED_LATER: Final = frozenset(
    {"merge", "attack", "private", "clip", "start", "own_methods", "optimizer", "size", "training_passes"}
    | {"once", "clients", "alone", "inputs"}
)


class SimulationError(Error):
    """A run cannot continue. The message names the setting or file, its value and what was expected."""


class Interrupted(KeyboardInterrupt):
    """The user pressed Ctrl-C. The message says what was saved and how to resume."""


@dataclass(frozen=True)
class Setup:
    """The settings of one run. The options of scripts/simulate explain the fields.

    `pictures` = 0 uses all pictures, `judged` = 0 evaluates only the `last` rounds, an empty `attack` means none, and
    `private` = 0 turns differential privacy off. Round n has the learning rate learning_rate ·
    decay^(n−1). With a pretrained network as `start`, the fleet decides on its own rounds (`simulation.pretrained`).

    Attributes:
        own_methods: changes with the code of the caller's methods, so that their old results are not used.
        inputs: likewise for the pictures, the pretrained network and bitfleet itself.
        once: a pretrained fleet fine-tunes the rungs of `evaluate` once, instead of following its devices' budgets.
        clients: makes the run a baseline. The pictures are divided among this many clients, and the only device
            gets those of the client `alone`, or of all if that is `POOLED`.
    """

    network: str
    precision: str = "fp32"
    method: str = "oqfl"
    data: str = "fashion-mnist"
    pictures: int = 20_000
    partition: str = "iid"
    devices: int = 10
    sampled: int = 10
    rounds: int = 25
    epochs: int = 1
    batch: int = 32
    learning_rate: float = 0.05
    decay: float = 0.97
    augment: bool = False
    recipe: str = "fp32"
    downlink: str = "fp32"
    evaluate: tuple[str, ...] = ("fp32",)
    last: int = 10
    calibration_pictures: int = 256
    seed: int = 0
    judged: int = 0
    vote: bool = False
    rates: str = FIXED
    merge: str = MEAN
    attack: str = ""
    private: float = 0.0
    clip: float = 1.0
    start: str = ""
    own_methods: str = ""
    optimizer: str = optimizers.FEDAVG
    size: int = 0
    training_passes: int = 0
    once: bool = False
    clients: int = 0
    alone: int = POOLED
    inputs: str = ""

    def __post_init__(self) -> None:
        networks.parse(self.network)
        parse_several(self.precision)
        Method.parse(self.method)
        Recipe.parse(self.recipe)
        Downlink.parse(self.downlink)
        policy(self.rates, self.recipe, self.downlink)
        for name in self.evaluate:
            (parse_rung if self.start else Precision.parse)(name)
        _check("rounds", self.rounds, self.rounds >= 1, "1 or more")
        _check("last", self.last, 1 <= self.last <= self.rounds, f"1 to the number of rounds, {self.rounds}")
        _checked("merge", self.merge, Merging.parse)
        _checked("attack", self.attack, Attack.parse)
        _check("private", self.private, self.private >= 0, "0 (no limit) or more")
        _check("private", self.private, not (self.private and self.attack), "0 with an attack")
        _check("clip", self.clip, self.clip > 0, "above 0")
        _check("judged", self.judged, 0 <= self.judged <= self.rounds, f"0 to the number of rounds, {self.rounds}")
        _check("devices", self.devices, self.devices >= 1, "1 or more")
        _check("sampled", self.sampled, 1 <= self.sampled <= self.devices, f"1 to the devices, {self.devices}")
        _check("pictures", self.pictures, self.pictures >= 0, "0 (all) or more")
        each_once = 0 < len(set(self.evaluate)) == len(self.evaluate)
        _check("evaluate", self.evaluate, each_once, "at least one precision, each once")
        _check("calibration_pictures", self.calibration_pictures, self.calibration_pictures >= 2, "2 or more")
        if not self.start:
            _job_of(self)

    @property
    def job(self) -> Job:
        """The aggregator's settings for a run from scratch. They decide its rounds, as they do in a fleet."""
        return _job_of(self)

    @property
    def digest(self) -> str:
        """Twelve hex digits that name the run's files. Fields that were added later count only if they are set."""
        unset = {each.name for each in fields(self) if getattr(self, each.name) == each.default} & _ADDED_LATER
        values = {name: value for name, value in asdict(self).items() if name not in unset}
        return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:12]

    @property
    def calibration_round(self) -> int:
        """The job's last round, which calibrates. Its settings apply to the calibration before every evaluation."""
        return self.rounds + 1

    @property
    def evaluated_rounds(self) -> int:
        return max(self.last, self.judged)

    def attack_of(self, device: int) -> Attack:
        """The attack of a device, which is empty if it is honest."""
        attack = Attack.parse(self.attack)
        if not attack.kind:
            return attack
        return attack if device in attackers(attack.share, self.seed, self.devices) else Attack()

    @property
    def precisions(self) -> tuple[Precision, ...]:
        return parse_several(self.precision)


@dataclass(frozen=True)
class Outcome:
    """The result of a run; sequences have a value for each round, all devices together.

    Attributes:
        accuracy: test accuracy as a fraction, by precision, for each evaluated round.
        arithmetic: by precision, `integer` (the exported ONNX file) or `float` (the trainer's network).
        loss: mean training loss.
        up_mj: modelled radio energy of the updates. Like the next two, it is empty in older files.
        down_mj: the same for the base models.
        rates: recipe of the first device's update, and of the downlink.
        classes: the names of the classes, from scratch.
        devices: the number of accepted updates, from scratch.
        before: by precision, the test accuracy of the untrained network, from scratch.
        clients: by precision, each client's final accuracy.
        calibration_bytes: the bytes sent in one calibration round.
        wall_s: elapsed time without interruptions.
    """

    setup: Setup
    accuracy: Mapping[str, Sequence[float]]
    arithmetic: Mapping[str, str]
    loss: Sequence[float]
    up_bytes: Sequence[int]
    down_bytes: Sequence[int]
    calibration_bytes: int
    wall_s: float
    machine: Mapping[str, Any]
    up_mj: Sequence[float] = field(default_factory=list)
    down_mj: Sequence[float] = field(default_factory=list)
    rates: Sequence[Sequence[str]] = field(default_factory=list)
    classes: Sequence[str] = field(default_factory=list)
    devices: Sequence[int] = field(default_factory=list)
    before: Mapping[str, float] = field(default_factory=dict)
    clients: Mapping[str, Sequence[float | None]] = field(default_factory=dict)

    def mean(self, precision: str) -> float:
        """Mean accuracy over the last rounds."""
        values = self.accuracy[precision][-self.setup.last :]
        return sum(values) / len(values)

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> Self:
        values = dict(document)
        setup = dict(values.pop("setup"))
        setup["evaluate"] = tuple(setup["evaluate"])
        return cls(Setup(**setup), **values)


def bits_per_parameter(setup: Setup, round_bytes: Sequence[int]) -> float:
    """Mean bits on the wire for each of the model's parameters, everything included, per device and round."""
    return 8 * mean(round_bytes) / (setup.sampled * networks.parse(setup.network).parameters)


def _checked(name: str, value: str, parse: Callable[[str], object]) -> None:
    try:
        parse(value)
    except ValueError as error:
        raise ValueError(f"setup {name} = {value!r}: {error}") from error


def _check(name: str, value: object, good: bool, expected: str) -> None:
    if not good:
        raise ValueError(f"setup {name} = {value!r}: expected {expected}")


_FIELD_OF_SETTING: Final = {
    "architecture": "network",
    "learning_rate_decay": "decay",
    "epsilon": "private",
    "least": "sampled",
}


@lru_cache(maxsize=64)
def _job_of(setup: Setup) -> Job:
    """Raises ValueError if no fleet could have these settings.

    The job leaves out the method and the precisions, since simulated devices also train some that agents do not.
    """
    recipe = str(Recipe.parse(setup.recipe))
    downlink = str(Downlink.parse(setup.downlink))
    budget: dict[str, Any] = {
        "epsilon": setup.private,
        "rounds": setup.rounds,
        "least": setup.sampled,
        "clip": setup.clip,
    }
    try:
        return Job(
            setup.network,
            rounds=setup.rounds,
            recipe=recipe,
            downlink=downlink,
            rates=setup.rates,
            learning_rate=setup.learning_rate,
            learning_rate_decay=setup.decay,
            merge=setup.merge,
            min_devices=Merging.parse(setup.merge).least,
            vote=setup.vote,
            optimizer=setup.optimizer,
            calibrate_first=Method.parse(setup.method).learns_steps,
            calibrate_last=not setup.private,
            private=Private(**budget) if setup.private else None,
            classes=tuple(map(str, range(networks.parse(setup.network).classes))) if setup.private else (),
        )
    except ValueError as error:
        setting, _, complaint = str(error).removeprefix("job ").partition(" ")
        raise ValueError(f"setup {_FIELD_OF_SETTING.get(setting, setting)} {complaint}") from error


# --- Tiers ---


class Tier(StrEnum):
    """The tier names on the command line."""

    F1 = "f1"
    F2 = "f2"
    Z = "z"
    R = "r"
    SMOKE = "smoke"
    DEFAULT = "default"


_F1 = Setup("cnn4:width=1,input=1x28x28,classes=10", learning_rate=0.2)
_R = Setup("resnet18:width=1,stem=3x3,input=1x32x32,classes=10", pictures=0, sampled=3, rounds=30, epochs=5, last=10)

TIERS: Final[dict[Tier, Setup]] = {
    Tier.F1: _F1,
    Tier.F2: replace(_F1, pictures=0, partition="dirichlet:0.3", devices=50, rounds=40, learning_rate=0.1),
    Tier.Z: replace(
        _F1,
        network="fedzip-cnn:width=1,input=1x28x28,classes=10",
        pictures=10_000,
        rounds=20,
        learning_rate=0.05,
    ),
    Tier.R: _R,
    Tier.SMOKE: replace(_R, network=_R.network.replace("width=1,", "width=0.125,"), rounds=3, last=3),
    Tier.DEFAULT: replace(
        _F1, precision="W8A8", data="digits", pictures=300, devices=3, sampled=3, last=1, start=str(USUAL)
    ),
}


# --- Random numbers ---
# They depend on a run's seed, the round and a purpose, and on nothing else. Methods, recipes and precisions are left
# out on purpose: runs of one seed have the same partition, the same sampled devices and the same order of pictures, so
# only the change under test makes a difference.


def seed_of(seed: int, number: int, purpose: str) -> int:
    """The seed for one purpose in round `number` (0: before the first)."""
    return int.from_bytes(sha256(f"{seed}/{number}/{purpose}".encode()).digest()[:8]) >> 1


def generator(seed: int, number: int, purpose: str) -> np.random.Generator:
    return np.random.default_rng(seed_of(seed, number, purpose))


@lru_cache(maxsize=16)
def attackers(share: float, seed: int, devices: int) -> frozenset[int]:
    """The devices that attack in a run of this seed."""
    order = generator(seed, 0, "attackers").permutation(devices)
    return frozenset(order[: int(share * devices + 1e-9)].tolist())
