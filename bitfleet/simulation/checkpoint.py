"""Stores a run's state after every round, and its outcome and model at the end. All writes are atomic.

    <digest>.checkpoint   everything that round n + 1 needs; removed when the run is finished
    <digest>.residuals    a folder with the devices' residuals; also removed at the end
    <digest>.model        the final calibrated model, a `GlobalModel` file
    <digest>.fleet        of a pretrained fleet: its rounds and ONNX files, a `FleetResult`
    <digest>.json         the outcome; a run that has one is finished

A checkpoint is an uncompressed `.npz` archive, whose checksums detect damage.

A residual is the part of an update that the codec dropped; the device adds it to its next update. Residual files are
named by device and round. The previous one remains until the new checkpoint is written, so a run resumes exactly.
"""

import io
import json
import os
import shutil
import socket
import zipfile
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final, Self

import numpy as np
from pydantic import TypeAdapter

from bitfleet.aggregator.merge.global_model import GlobalModel, ModelError
from bitfleet.aggregator.planner.bits.choice import MergedRound
from bitfleet.aggregator.planner.bits.policy import Rates, from_plain, to_plain
from bitfleet.common.files.arrays import DamagedArrays, read_arrays, write_arrays
from bitfleet.common.files.formats import OutputError
from bitfleet.common.files.outputs import make_output_folder, write_output
from bitfleet.edge.storage.files import remove
from bitfleet.protocol.codec.payload import MAX_AGE_ROUNDS, aged
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.wire.messages import Step
from bitfleet.simulation.setup import Outcome, Setup, SimulationError
from bitfleet.simulation.summary import FleetResult

_MODEL: Final = "model"
_STATE: Final = "state"
_OPTIMIZER: Final = "optimizer"
_HISTORY: Final = "history"
"""Older checkpoints have residuals too, named `<device>/<tensor>`."""
_SEQUENCES: Final = ("loss", "up_bytes", "down_bytes", "steps", "devices")
_METHOD: Final = "method:"
_CODEC: Final = "codec:"
_DAMAGED: Final = (ValueError, KeyError, TypeError, EOFError, zipfile.BadZipFile, zlib.error, ModelError)


@dataclass(frozen=True, slots=True)
class ResidualFolder:
    """The residuals of one run. Workers on other machines must see the folder under the same path."""

    folder: Path

    def make(self) -> None:
        self.folder.mkdir(exist_ok=True)

    def keep(self, device: int, number: int, residual: Tensors) -> None:
        """Store a device's residual of round `number`.

        A cluster may give one group to two workers. Both write the same data, each through its own temporary file.
        """
        own = self.folder / f"{socket.gethostname()}-{os.getpid()}"
        try:
            write_arrays(own, residual, {}, lasting=False)
            own.replace(self._path(device, number))
        except OSError as error:
            raise SimulationError(
                f"residual of device {device}: {self.folder}: {error.strerror}; expected a folder that all workers"
                " share, with space left"
            ) from error

    def aged(self, device: int, number: int, now: int) -> Tensors:
        """Return the residual of round `number`, decayed to round `now`. It is empty if `number` is 0."""
        if not number or now - number > MAX_AGE_ROUNDS:
            return {}
        try:
            arrays, _ = read_arrays(self._path(device, number))
        except (OSError, DamagedArrays) as error:
            raise SimulationError(
                f"residual of device {device} after round {number}: {error}; expected a folder that all workers share,"
                " as the run left it; --fresh starts the run over"
            ) from error
        return aged(arrays, now - number)

    def remove(self, rounds: Mapping[int, int]) -> None:
        """Remove the residuals of these rounds, by device."""
        for device, number in rounds.items():
            self._path(device, number).unlink(missing_ok=True)

    def clear(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)

    def _path(self, device: int, number: int) -> Path:
        return self.folder / f"{device}-{number}"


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


@dataclass(frozen=True)
class State:
    """A run between two rounds; sequences have a value for each round so far.

    Attributes:
        residuals: the round of each device's last residual, if it has one.
        accuracy: by precision, one for each evaluated round.
        calibration_bytes: the size of all updates in one calibration.
        chain: the base models that devices hold, with a delta downlink.
        steps: the quantization steps announced for the next round, if the recipe uses them.
        past: what the rate policy sees of each round.
        devices: the number of accepted updates.
        correct: by precision, in how many of the last rounds each test picture was classified correctly.
        optimizer: the state of the server's optimizer.
        methods: that of the user's merge rule and bit policy, by setting.
        codecs: that of the user's codec, by device.
    """

    model: GlobalModel
    residuals: Mapping[int, int] = field(default_factory=dict)
    accuracy: Mapping[str, tuple[float, ...]] = field(default_factory=dict)
    loss: tuple[float, ...] = ()
    up_bytes: tuple[int, ...] = ()
    down_bytes: tuple[int, ...] = ()
    calibration_bytes: int = 0
    wall_s: float = 0.0
    chain: Chain = field(default_factory=Chain)
    steps: tuple[float, ...] = ()
    past: tuple[MergedRound, ...] = ()
    devices: tuple[int, ...] = ()
    correct: Mapping[str, list[int]] = field(default_factory=dict)
    optimizer: bytes = b""
    methods: Mapping[str, bytes] = field(default_factory=dict)
    codecs: Mapping[int, bytes] = field(default_factory=dict)

    @property
    def number(self) -> int:
        """The number of finished rounds."""
        return len(self.loss)

    def to_bytes(self) -> bytes:
        plain = ("accuracy", "correct", "calibration_bytes", "wall_s", *_SEQUENCES)
        history = {name: getattr(self, name) for name in plain} | {
            "chain": self.chain.to_json(),
            "past": _past_to_json(self.past),
            "residual_of": {str(device): number for device, number in self.residuals.items()},
        }
        parts = {_MODEL: self.model.to_bytes(), _STATE: self.chain.state, _OPTIMIZER: self.optimizer}
        parts |= {_METHOD + key: state for key, state in self.methods.items()}
        parts |= {f"{_CODEC}{device}": state for device, state in self.codecs.items()}
        arrays: dict[str, Any] = {name: np.frombuffer(data, dtype=np.uint8) for name, data in parts.items()}
        arrays[_HISTORY] = np.array(json.dumps(history))
        archive = io.BytesIO()
        np.savez(archive, allow_pickle=False, **arrays)
        return archive.getvalue()

    @classmethod
    def from_bytes(cls, data: bytes, residuals: ResidualFolder | None = None) -> Self:
        """Read a checkpoint. If an older checkpoint contains residuals, move them to the folder."""
        try:
            with np.load(io.BytesIO(data), allow_pickle=False) as archive:
                arrays = {name: archive[name] for name in archive.files}
            model = GlobalModel.from_bytes(arrays.pop(_MODEL).tobytes())
            history = json.loads(str(arrays.pop(_HISTORY)))
            chain = Chain.from_json(arrays.pop(_STATE).tobytes(), history.pop("chain"))
            left = {int(device): int(number) for device, number in history.pop("residual_of").items()}
            states: dict[str, Any] = {
                "optimizer": bytes(arrays.pop(_OPTIMIZER, b"")),
                "methods": _pop_named(arrays, _METHOD),
                "codecs": {int(device): state for device, state in _pop_named(arrays, _CODEC).items()},
            }
            if residuals is not None:
                _move(arrays, left, residuals)
            accuracy = {name: tuple(values) for name, values in history.pop("accuracy").items()}
            sequences = {name: tuple(history.pop(name, ())) for name in _SEQUENCES}
            past = _past_from_json(history.pop("past"), sequences["loss"])
            return cls(model, left, accuracy, chain=chain, past=past, **history | sequences | states)
        except _DAMAGED as error:
            raise SimulationError(f"checkpoint of {len(data)} bytes cannot be read: {error}") from error


def _past_to_json(past: Sequence[MergedRound]) -> dict[str, Any]:
    return {
        "rates": [asdict(each.rates) for each in past],
        "weights": [to_plain(each.weights) for each in past],
        "updates": [to_plain(each.updates) for each in past],
        "up_mj": [each.up_mj for each in past],
        "down_mj": [each.down_mj for each in past],
    }


def _past_from_json(columns: Mapping[str, Any], loss: Sequence[float]) -> tuple[MergedRound, ...]:
    rates = [Rates(**{**each, "up": tuple(each["up"])}) for each in columns["rates"]]
    weights = map(from_plain, columns["weights"])
    updates = map(from_plain, columns["updates"])
    return tuple(map(MergedRound, rates, weights, updates, loss, columns["up_mj"], columns["down_mj"]))


def _pop_named(arrays: dict[str, Any], prefix: str) -> dict[str, bytes]:
    return {name.removeprefix(prefix): arrays.pop(name).tobytes() for name in list(arrays) if name.startswith(prefix)}


def _move(arrays: Mapping[str, Float32], rounds: Mapping[int, int], residuals: ResidualFolder) -> None:
    """Write the residuals of an older checkpoint into files."""
    found: dict[int, Tensors] = {}
    for name, values in arrays.items():
        device, _, tensor = name.partition("/")
        found.setdefault(int(device), {})[tensor] = values
    for index, tensors in found.items():
        residuals.keep(index, rounds[index], tensors)


@dataclass(frozen=True)
class CheckpointFolder:
    """The files of one run."""

    folder: Path
    setup: Setup

    @property
    def checkpoint(self) -> Path:
        return self.folder / f"{self.setup.digest}.checkpoint"

    @property
    def model(self) -> Path:
        return self.folder / f"{self.setup.digest}.model"

    @property
    def fleet(self) -> Path:
        return self.folder / f"{self.setup.digest}.fleet"

    @property
    def residuals(self) -> ResidualFolder:
        return ResidualFolder(self.folder.absolute() / f"{self.setup.digest}.residuals")

    @property
    def outcome(self) -> Path:
        return self.folder / f"{self.setup.digest}.json"

    @property
    def lock(self) -> Path:
        """Locked by the process that runs the setup."""
        return self.folder / f".{self.setup.digest}.lock"

    def load(self) -> State | None:
        """Return the last checkpoint, or None before the first round."""
        try:
            return State.from_bytes(self.checkpoint.read_bytes(), self.residuals)
        except FileNotFoundError:
            return None
        except SimulationError as error:
            raise SimulationError(f"{self.checkpoint}: {error}") from error

    def keep(self, state: State, before: State) -> None:
        """Replace the checkpoint, and remove the residuals that only the previous one needed.

        If the disk is full, the previous checkpoint remains.
        """
        self._write(self.checkpoint, state.to_bytes())
        self.residuals.remove(
            {device: number for device, number in before.residuals.items() if state.residuals[device] != number}
        )

    def finished(self) -> Outcome | None:
        """Return the outcome, or None if the run has not finished."""
        try:
            outcome = Outcome.from_json(json.loads(self.outcome.read_bytes()))
        except FileNotFoundError:
            return None
        except _DAMAGED as error:
            raise SimulationError(f"{self.outcome}: cannot be read as an outcome: {error}") from error
        if outcome.setup != self.setup:
            raise SimulationError(f"{self.outcome}: outcome of another setup, {outcome.setup.digest}")
        return None if self.setup.start and not self.fleet.exists() else outcome  # earlier releases kept no rounds

    def keep_fleet_result(self, result: FleetResult) -> None:
        self._write(self.fleet, TypeAdapter(FleetResult).dump_json(result))

    def fleet_result(self) -> FleetResult:
        try:
            return TypeAdapter(FleetResult).validate_json(self.fleet.read_bytes())
        except ValueError as error:
            raise SimulationError(f"{self.fleet} is damaged: delete it, and the run starts over") from error

    def finish(self, outcome: Outcome, model: GlobalModel) -> None:
        """Store the outcome and the model, then remove the checkpoint. A crash in between repeats the last round."""
        self._write(self.model, model.to_bytes())
        self._write(self.outcome, (json.dumps(outcome.to_json(), indent=1, ensure_ascii=False) + "\n").encode())
        remove(self.checkpoint)
        self.residuals.clear()
        self.lock.unlink(missing_ok=True)

    def clear(self) -> None:
        for path in (self.outcome, self.model, self.fleet, self.checkpoint):
            path.unlink(missing_ok=True)
        self.residuals.clear()

    def _write(self, path: Path, data: bytes) -> None:
        try:
            write_output(path, data)
        except OSError as error:
            raise SimulationError(
                f"{path}: {len(data)} bytes cannot be written: {error.strerror}; the previous file is intact, and the"
                " same command resumes from it"
            ) from error


def create_folder(folder: Path) -> Path:
    try:
        make_output_folder(folder)
    except OSError as error:
        raise SimulationError(f"folder {folder}: cannot be created: {error.strerror}") from error
    except OutputError as error:
        raise SimulationError(f"folder {error}") from error
    return folder
