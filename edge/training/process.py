"""Trains in a child process, so that running out of memory cannot kill the agent. Does not import PyTorch.

The agent sends one JSON line per task, and the trainer answers with JSON lines:

    → {"task": {…}, "base": "…", "data": "…", "classes": null | 10 | ["cat", …], "fleet": ["cat", …], …}
    ← {"event": "note", "message": "…"}
    ← {"event": "progress", "fraction": 0.25, "epoch": 1, "loss": 1.9}
    ← {"event": "done", "result": "…"}    or    {"event": "error", "message": "…"}

The line `pause` halts the trainer until the line `resume`. After SIGSTOP, it would not notice the agent's death.
During a pause, `swap {…}` has it free its memory (`edge.training.memory`), which it confirms with the event `swapped`.

The other fields, and the module that handles the request, depend on its kind. The process is kept for the next request,
because imports take a while. It exits as soon as its input closes, which happens however the agent dies.
(PR_SET_PDEATHSIG is no alternative, because it fires when the *thread* that started the child ends.)
"""

import json
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from base64 import b64decode
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, Self

import numpy as np
import psutil

from bitfleet.common.installation import child_python_path
from bitfleet.datasets import Dataset
from bitfleet.edge.settings.config import TrainerLimits
from bitfleet.edge.system.cores import THREAD_BYTES, usable_cores
from bitfleet.edge.system.gpu import gpu_python
from bitfleet.edge.system.processor_time import Timesheet
from bitfleet.edge.training.task import (
    FINISH,
    OUT_OF_MEMORY,
    PAUSE,
    RESUME,
    SWAP,
    Progress,
    SwapRequest,
    Teaching,
    TrainerError,
    TrainingTask,
    Turning,
    write_tensors,
)
from bitfleet.protocol import networks
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.method import DEFAULT_METHOD, Method
from bitfleet.protocol.model.precision import OF_AGENTS
from bitfleet.protocol.wire.messages import StoredSums
from bitfleet.protocol.wire.schema import pack
from bitfleet.protocol.wire.spending import Use

TRAINABLE: Final = OF_AGENTS
"""Precisions that both the trainer and the exporter support."""
ENGINE_METHODS: Final = frozenset({"fp32", "qat", "oqfl", "mqat"})
"""Every base method that a fleet can use. The others exist for comparison in simulations."""
NO_TRAINER: Final = (
    "training needs the compiled engine or torch, which is not installed: add the extra 'edge-train', or reinstall"
    " bitfleet with a C compiler"
)
_NORMAL_PRIORITY: Final = "_BITFLEET_NORMAL_PRIORITY"
"""The test suite and the demo set this variable. On a busy machine, a trainer of low priority would starve."""
_OPENMP: Final = {"OMP_NUM_THREADS": "1", "OMP_WAIT_POLICY": "PASSIVE"}
"""On busy cores, PyTorch's threads are ten times slower if they spin while they wait for each other."""
_STOP_S: Final = 5.0
"""The child exits when its input closes. If it has not done so after this long, it is killed."""
_QUIET_S: Final = 10.0
_QUIET_PERIODS: Final = 3
"""A child that neither answers nor computes for this many periods hangs. A sleeping disk wakes up sooner."""
_SILENT_PERIODS: Final = 60
"""Waiting for a GPU that hangs looks like computing. So PyTorch must also answer within this many unpaused periods."""
_COMPUTING_S: Final = 0.02
"""The least processor time in such a period that counts as computing."""
_TAIL_LINES: Final = 12
"""How many lines of the child's standard error are quoted after a crash."""


def has_engine() -> bool:
    """Check whether the engine's kernels were compiled. BITFLEET_KERNEL=plain disables them."""
    return (
        os.environ.get("BITFLEET_KERNEL") != "plain" and find_spec("bitfleet.edge.training.engine._kernels") is not None
    )


def uses_engine(method: str) -> bool:
    """Whether the engine trains with this method. Otherwise PyTorch has to."""
    try:
        return Method.parse(method).base in ENGINE_METHODS and has_engine()
    except ProtocolError:
        return has_engine()  # either trainer reports the unknown name


def can_train(method: str = DEFAULT_METHOD) -> bool:
    """Check whether this device can train more than the classifier, without importing PyTorch."""
    return uses_engine(method) or find_spec("torch") is not None


@dataclass(frozen=True, slots=True)
class TrainingRequest:
    """A task and its files: the base model's tensors, the pictures, and where the result goes.

    If `model` is set, only its classifier is trained. `fleet` lists the fleet's class names. `classes` lists those
    in the device's settings, or is the class count for an aggregator that does not name its classes.
    With a `torch_device`, PyTorch trains there, or with `trial_s` only tries to (`edge.training.torch_trainer`).
    `folder` has the device's caches, if they are not beside the result.
    """

    task: TrainingTask
    base: Path
    data: Path
    result: Path
    classes: int | tuple[str, ...] | None = None
    model: Path | None = None
    fleet: tuple[str, ...] = ()
    torch_device: str = ""
    trial_s: float = 0.0
    folder: Path | None = None

    @property
    def module(self) -> str:
        if self.model is not None:
            return "bitfleet.edge.inference.classifier.trainer"
        if self.torch_device:
            return "bitfleet.edge.training.torch_trainer"
        return (
            "bitfleet.edge.training.engine.trainer"
            if uses_engine(self.task.method)
            else "bitfleet.edge.training.reference.trainer"
        )

    def to_json(self) -> str:
        paths = {name: str(getattr(self, name).absolute()) for name in ("base", "data", "result")}
        if self.folder is not None:
            paths["folder"] = str(self.folder.absolute())
        model = "" if self.model is None else str(self.model.absolute())
        names = {"classes": self.classes, "fleet": self.fleet}
        torch = {"torch_device": self.torch_device, "trial_s": self.trial_s}
        return json.dumps({"task": asdict(self.task), "model": model, **names, **paths, **torch})


def write_request(folder: Path, task: TrainingTask, base: Tensors, dataset: Dataset) -> TrainingRequest:
    """Write a base model and pictures from memory into a folder, and return the request that trains on them."""
    classes = networks.parse(task.architecture).classes
    request = TrainingRequest(task, folder / "base", folder / "data.npz", folder / "result", classes)
    write_tensors(request.base, base)
    np.savez(request.data, pictures=dataset.pictures_NCHW, labels=dataset.labels_N)
    return request


@dataclass(frozen=True, slots=True)
class FeaturesRequest:
    """A request for feature sums. Shared fields are as in `TrainingRequest`.

    `backbone` identifies the layers that compute the features. If `held_out` names a file of classifiers, the model is
    evaluated instead: with `backbone` as a score, and otherwise as a confusion matrix. The device's own classifier is
    then written to `personal`. `fleet_pictures` is how many pictures those classifiers were solved from,
    or 0 if that is unknown. Features are cached in the result's folder. `lacks_energy` is as in `Birth`,
    `folds` and `stored_sums` as in `Offer`, and `labels_held_back` as in `ModelOffer`.

    An evaluation includes the test pictures if `test_source` identifies them, and `wants_report` is as in `Offer`.
    With `tests_file`, nothing is done but to test the model, with the classifier that is read from `personal`.
    """

    model: Path
    data: Path
    result: Path
    classes: int | tuple[str, ...] | None
    fleet: tuple[str, ...]
    backbone: bytes = b""
    held_out: Path | None = None
    personal: Path | None = None
    fleet_pictures: int = 0
    teaching: Teaching | None = None
    lacks_energy: bool = False
    turning: Turning | None = None
    folds: int = 0
    stored_sums: StoredSums | None = None
    labels_held_back: bool = False
    test_source: str = ""
    wants_report: bool = False
    tests_file: bool = False

    @property
    def module(self) -> str:
        return "bitfleet.edge.inference.classifier.feature_tasks"

    def to_json(self) -> str:
        paths = {name: str(getattr(self, name).absolute()) for name in ("model", "data", "result")}
        optional = {"held_out": self.held_out, "personal": self.personal}
        paths |= {name: "" if path is None else str(path.absolute()) for name, path in optional.items()}
        names = {"classes": self.classes, "fleet": self.fleet}
        others: dict[str, object] = {
            "fleet_pictures": self.fleet_pictures,
            "teaching": self.teaching and asdict(self.teaching),
        }
        plain = "folds", "labels_held_back", "lacks_energy", "test_source", "wants_report", "tests_file"
        others |= {name: getattr(self, name) for name in plain}
        others["stored_sums"] = self.stored_sums and pack(self.stored_sums).hex()
        others["turning"] = self.turning and asdict(self.turning)
        return json.dumps({"backbone": self.backbone.hex(), **others, **names, **paths})


def threads_for(request: TrainingRequest | FeaturesRequest, available: int) -> int:
    """Unless it was asked for, PyTorch gets one thread, because more would change the last bits of its results."""
    return 1 if ".reference." in request.module else available


def _torch_device(request: TrainingRequest | FeaturesRequest) -> str:
    return request.torch_device if isinstance(request, TrainingRequest) else ""


class Trainer:
    """Starts the child process with the first task, keeps it for the next, and starts it again after a crash.

    Leaving the context stops the child. Only one thread may call `run` at a time, but any thread may call `stop`
    and `set_paused`. `tell` is called once for each distinct message about the pictures. `threads` is called before
    each task, unless the limits fix their number. The child's processor time goes on the `timesheet`.
    """

    def __init__(
        self,
        limits: TrainerLimits,
        tell: Callable[[str], None] = lambda _: None,
        threads: Callable[[], int] = usable_cores,
        timesheet: Timesheet | None = None,
    ) -> None:
        self.timesheet = timesheet or Timesheet()
        self._limits = limits
        self._tell = tell
        self._threads = threads
        self._told: set[str] = set()
        self._child: TrainerChild | None = None
        self._module = ""
        self._idle_since_s = 0.0
        self._pausing = threading.Lock()
        self._paused_since_s: float | None = None
        self._paused_before_s = 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def run(
        self,
        request: TrainingRequest | FeaturesRequest,
        on_progress: Callable[[Progress], None],
        *,
        timeout_s: float,
        on_payload: Callable[[bytes], None] | None = None,
        on_event: Callable[[dict[str, Any]], None] = lambda _: None,
    ) -> Path:
        """Do one task, and return the path of its result. The timeout includes the start of the child.

        With `on_payload`, feature sums come through the pipe instead of the result file, which spares the card.
        `on_event` gets the answers that only this kind of request has.

        Raises TrainerError if there is no trainer, or if it fails, crashes, hangs, is stopped or times out.
        """
        deadline_s = time.monotonic() + timeout_s
        child = self._running_child(request)
        fitting = (self._limits.memory_bytes or sys.maxsize) // THREAD_BYTES
        threads = self._limits.threads or threads_for(request, min(self._threads(), fitting) or 1)
        try:
            child.send(json.dumps(json.loads(request.to_json()) | {"pipe": on_payload is not None, "threads": threads}))
            self._pass_on_pause()
            while (answer := self._next_answer(child, request, deadline_s))["event"] not in {"done", "error"}:
                if answer["event"] == "progress":
                    on_progress(Progress(answer["fraction"], answer["epoch"], answer["loss"]))
                elif on_payload and answer["event"] == "payload":
                    on_payload(b64decode(answer["data"]))
                elif answer["event"] != "note":
                    on_event(answer)
                elif answer["message"] not in self._told:
                    self._told.add(answer["message"])
                    self._tell(answer["message"])
        except queue.Empty:
            self._end_child()
            raise TrainerError(f"training took longer than {timeout_s:g} s and was stopped") from None
        except BaseException:
            self._end_child()  # it may still answer this task; the next one gets a new child
            raise
        finally:
            self._idle_since_s = time.monotonic()
        if answer["event"] == "error":
            raise TrainerError(answer["message"])
        return Path(answer["result"])

    def _next_answer(
        self, child: "TrainerChild", request: TrainingRequest | FeaturesRequest, deadline_s: float
    ) -> dict[str, Any]:
        """Raise queue.Empty at the deadline, and TrainerError if the child hangs, as on a dead network share."""
        quiet_periods = 0
        silent_periods = 0
        while quiet_periods < _QUIET_PERIODS:
            cpu_s = child.cpu_s
            paused_s = self.paused_s
            try:
                return child.answer(min(_QUIET_S, deadline_s - time.monotonic()))
            except queue.Empty:
                if time.monotonic() >= deadline_s:
                    raise
            finally:
                use = Use.LEARNING if isinstance(request, FeaturesRequest) else Use.TRAINING
                self.timesheet.add(use, child.take_cpu_s())
            has_rested = self.paused_s > paused_s and not child.is_swapping  # other work waits for the swap
            has_reason = child.cpu_s - cpu_s >= _COMPUTING_S or child.is_runnable or has_rested
            quiet_periods = 0 if has_reason else quiet_periods + 1
            silent_periods += self.paused_s == paused_s
            if silent_periods >= _SILENT_PERIODS and _torch_device(request):
                raise TrainerError(f"no step ended within {_SILENT_PERIODS * _QUIET_S:g} s")
        waited_s = _QUIET_PERIODS * _QUIET_S
        advice = (
            "the GPU's driver may hang"
            if _torch_device(request) == "cuda"
            else f"check that {request.data} can be read"
        )
        raise TrainerError(f"the trainer did nothing for {waited_s:g} s; {advice}")

    @property
    def problem(self) -> str:
        """What the owner should know about a trainer that has been replaced with another."""
        return ""

    def set_paused(self, *, paused: bool) -> None:
        """Halt the child's work, or let it continue. This also applies to later tasks."""
        with self._pausing:
            if paused == (self._paused_since_s is not None):
                return
            if self._paused_since_s is not None:
                self._paused_before_s += time.monotonic() - self._paused_since_s
            self._paused_since_s = time.monotonic() if paused else None
        self._pass_on_pause()

    def swap_out(self, folder: Path, keep_bytes: int) -> None:
        """Have a paused child move its memory into `folder` until the pause ends. Repeating this does nothing."""
        with self._pausing:
            if (child := self._child) is not None:
                child.swap_out(folder, keep_bytes)

    @property
    def is_swapped_out(self) -> bool:
        child = self._child
        return child is not None and child.is_swapped_out

    def finish_early(self) -> None:
        """Make the running training or flips end after the present step, with the result so far."""
        if (child := self._child) is not None:
            child.finish_early()

    @property
    def paused_s(self) -> float:
        """The length of all pauses so far."""
        with self._pausing:
            if self._paused_since_s is None:
                return self._paused_before_s
            return self._paused_before_s + time.monotonic() - self._paused_since_s

    def _pass_on_pause(self) -> None:
        with self._pausing:
            if (child := self._child) is not None:
                child.set_paused(paused=self._paused_since_s is not None)

    def stop_if_idle(self) -> None:
        """Stop a child that has been idle for `TrainerLimits.linger_s`. Must not be called during `run`."""
        if self._child is not None and time.monotonic() - self._idle_since_s > self._limits.linger_s:
            self.stop()

    def stop(self) -> None:
        """End the child if there is one; a `run` in another thread then raises."""
        self._end_child()

    def _end_child(self) -> None:
        child = self._child
        self._child = None
        if child is not None:
            child.stop()

    def is_ready_for(self, request: TrainingRequest | FeaturesRequest) -> bool:
        """Whether the request's process is already running."""
        child = self._child
        return child is not None and not child.has_ended and request.module == self._module

    def _running_child(self, request: TrainingRequest | FeaturesRequest) -> "TrainerChild":
        if not self.is_ready_for(request):
            self._end_child()
        if self._child is None:
            limits = self._limits
            nice = 0 if os.environ.get(_NORMAL_PRIORITY) else limits.nice
            options = {"memory-bytes": limits.memory_bytes, "nice": nice}
            python = gpu_python() if _torch_device(request) == "cuda" else sys.executable
            try:
                self._child = TrainerChild(request.module, options, python)
            except OSError as error:
                raise TrainerError(f"the trainer cannot be started: {error}") from error
            self._module = request.module
        return self._child


class TrainerChild:
    """A Python module that runs as a child process: JSON lines in, JSON lines out. `options` go to its command line.

    Raises TrainerError for a module of `edge.training` if the device has no trainer.
    """

    def __init__(self, module: str, options: dict[str, int], python: str = sys.executable) -> None:
        if module.startswith("bitfleet.edge.training.") and not can_train():
            raise TrainerError(NO_TRAINER)
        self._answers: queue.Queue[dict[str, Any] | None] = queue.Queue()
        self._tail: deque[str] = deque(maxlen=_TAIL_LINES)
        self._lacked_memory = False
        self._is_paused = False
        self._swap_number = 0
        self._awaited_swap: int | None = None
        self._confirmed_swap = 0
        self._is_abandoned = False
        self._taken_s = 0.0
        self._writing = threading.Lock()
        self._process = subprocess.Popen(
            [python, "-P", "-m", module, *(f"--{name}={value}" for name, value in options.items())],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            encoding="utf-8",
            errors="replace",
            env={**os.environ, "PYTHONPATH": child_python_path(), **_OPENMP},
            # Ctrl-C in a terminal goes to the whole group; the agent decides when its trainer ends.
            start_new_session=True,
        )
        self._readers = [threading.Thread(target=read, daemon=True) for read in (self._read_answers, self._read_log)]
        for reader in self._readers:
            reader.start()

    @property
    def has_ended(self) -> bool:
        """Whether the process has ended, for example killed between two tasks."""
        return self._process.poll() is not None

    @property
    def cpu_s(self) -> float:
        with suppress(psutil.Error):
            times = psutil.Process(self._process.pid).cpu_times()
            return times.user + times.system
        return 0.0

    def take_cpu_s(self) -> float:
        """Return the processor time since the last call."""
        before_s = self._taken_s
        self._taken_s = max(before_s, self.cpu_s)
        return self._taken_s - before_s

    @property
    def is_runnable(self) -> bool:
        """Whether it computes, or waits for a processor."""
        with suppress(psutil.Error):
            return psutil.Process(self._process.pid).status() == psutil.STATUS_RUNNING
        return False

    def send(self, line: str) -> None:
        """Send one request. Raises TrainerError if the child has ended."""
        if not self._write(line):
            raise TrainerError(self._exit_message())

    def set_paused(self, *, paused: bool) -> None:
        if paused != self._is_paused:
            self._is_paused = paused
            self._awaited_swap = None
            self._write(PAUSE if paused else RESUME)

    def swap_out(self, folder: Path, keep_bytes: int) -> None:
        if self._is_paused and self._awaited_swap is None:
            self._swap_number += 1
            self._awaited_swap = self._swap_number
            request = SwapRequest(self._swap_number, str(folder.absolute()), keep_bytes)
            self._write(f"{SWAP} {json.dumps(asdict(request))}")

    @property
    def is_swapped_out(self) -> bool:
        return self._awaited_swap == self._confirmed_swap

    @property
    def is_swapping(self) -> bool:
        return self._awaited_swap not in {None, self._confirmed_swap}

    def finish_early(self) -> None:
        self._write(FINISH)

    def _write(self, line: str) -> bool:
        assert self._process.stdin is not None
        with self._writing, suppress(BrokenPipeError, ValueError):
            self._process.stdin.write(line + "\n")
            self._process.stdin.flush()
            return True
        return False

    def answer(self, timeout_s: float) -> dict[str, Any]:
        """The next answer. Raises TrainerError if the child has ended, and queue.Empty after the timeout."""
        answer = self._answers.get(timeout=max(timeout_s, 0))
        if answer is None:
            raise TrainerError(self._exit_message())
        return answer

    def stop(self) -> None:
        """Close the child's input so that it exits, and kill it if it does not. Idempotent."""
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.close()
        if not self._ends():
            self._process.kill()
        if not self._ends():  # not even SIGKILL ends a read from some network file systems
            self._is_abandoned = True
            self._answers.put(None)
            return
        for reader in self._readers:
            reader.join()

    def _ends(self) -> bool:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_STOP_S)
        return self.has_ended

    def _read_answers(self) -> None:
        assert self._process.stdout is not None
        # A child killed while it writes leaves half a line, which is not JSON.
        with self._process.stdout as answers, suppress(json.JSONDecodeError):
            for line in answers:
                answer = json.loads(line)
                if answer.get("event") == "swapped":
                    self._confirmed_swap = answer["number"]
                else:
                    self._answers.put(answer)
        self._answers.put(None)

    def _read_log(self) -> None:
        assert self._process.stderr is not None
        with self._process.stderr as log:
            for line in log:
                self._tail.append(line)
                self._lacked_memory |= OUT_OF_MEMORY.search(line) is not None

    def _exit_message(self) -> str:
        if self._is_abandoned:
            return "the trainer was killed, but still waits for a disk or a network share"
        code = self._process.wait()
        ended = f"with {signal.Signals(-code).name}" if code < 0 else f"with exit code {code}"
        likely = ", as the kernel does when memory runs out" if code == -signal.SIGKILL else ""
        self._readers[1].join()
        if self._lacked_memory:  # the message may precede a traceback that fills the whole tail
            likely = ", out of memory"
        tail = "".join(self._tail).strip()
        return f"the trainer ended {ended}{likely}{f': {tail}' if tail else ''}"
