"""The runs of `scripts/bench/learning`: their settings, their outcomes, and a folder that keeps those."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from pydantic import TypeAdapter

from bitfleet.common.files.writing import write_atomic
from bitfleet.protocol.networks import DEFAULT_NETWORK, PRETRAINED
from bitfleet.protocol.networks.pretrained import PretrainedNetwork


def start_of(network: PretrainedNetwork) -> Path | None:
    return None if network is DEFAULT_NETWORK else Path(network.source.repository)


@dataclass(frozen=True)
class Run:
    """A fleet on a set of pictures. The fields are the benchmark's options, and 0 or None means the default."""

    data: Path
    rungs: Sequence[str]
    case: str = "even"
    seed: int = 0
    devices: int = 3
    per_class: int = 0
    split: str = "test"
    start: Path | None = None
    pixels: int = 0
    job: Mapping[str, Any] = field(default_factory=dict, hash=False)
    metered: int = 0
    trains: bool = True
    alone: int | None = None
    """The only device that joins."""
    slow: Sequence[int] = ()
    """The devices that report being five times slower."""
    test_folders: bool = False
    """Whether the devices share the first half of the test pictures. Files are then scored on the other half."""

    @property
    def network(self) -> str:
        """The pretrained network's name; empty for other weights."""
        return next((name for name, each in PRETRAINED.items() if start_of(each) == self.start), "")

    @property
    def is_default(self) -> bool:
        plain = Run(self.data, self.rungs, seed=self.seed, start=self.start, trains=self.trains)
        return self == plain and bool(self.network)

    @property
    def settings(self) -> dict[str, Any]:
        """The fields as JSON. Folders are known by their names."""
        return vars(self) | {"data": self.data.name, "start": self.start and self.start.name}


@dataclass(frozen=True)
class Score:
    """A file's predictions, in percent. The first three are of the test pictures, and add up to 100."""

    accuracy: float
    wrong: float
    unknown: float
    unknown_noise: float
    unknown_others: float | None


@dataclass
class Outcome:
    """The scores by rung, and what all devices together have spent on training."""

    commit: str
    before: dict[str, Score] = field(default_factory=dict)
    after: dict[str, Score] = field(default_factory=dict)
    after_first: dict[str, Score] = field(default_factory=dict)
    """After the first training, if that was repeated."""
    held_back_losses: dict[str, list[float]] = field(default_factory=dict)
    passes: int = 0
    cpu_s: float = 0.0
    fleet_cpu_s: float = 0.0
    """Of the aggregator and all devices, from the first task of fine-tuning until the last result is validated."""
    payload_bytes: int = 0
    step_bytes: int = 0
    bits_per_weight: float = 0.0
    notes: list[str] = field(default_factory=list)
    turns: dict[str, int] = field(default_factory=dict)
    """What the fleet chose, by class."""


_OUTCOME: Final = TypeAdapter(Outcome)


def as_json(run: Run, outcome: Outcome) -> dict[str, Any]:
    return {**run.settings, **_OUTCOME.dump_python(outcome)}


def save(folder: Path, run: Run, outcome: Outcome) -> None:
    write_atomic(_file(folder, run), json.dumps(as_json(run, outcome)).encode(), mode=0o644)


def load(folder: Path, run: Run) -> Outcome | None:
    file = _file(folder, run)
    return _OUTCOME.validate_json(file.read_bytes()) if file.exists() else None


def model_file(folder: Path, run: Run) -> Path:
    """Where the first rung of a fleet that does not train is kept."""
    return _file(folder, run).with_suffix(".onnx")


def _file(folder: Path, run: Run) -> Path:
    digest = sha256(json.dumps(run.settings, sort_keys=True).encode()).hexdigest()
    return folder / f"{run.data.name}-{run.seed}-{digest[:12]}.json"
