"""Training tasks, their results and files, and the main loop of the trainer process.

`edge.training.process` is the agent's side of the pipes. This module does not import PyTorch.
"""

import json
import math
import os
import queue
import re
import resource
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final, Protocol, TextIO, TypeVar

import numpy as np

from bitfleet.common.files.arrays import Arrays, DamagedArrays, read_arrays, write_arrays
from bitfleet.common.memory import release_memory
from bitfleet.datasets import DataError, Dataset
from bitfleet.datasets.load import open_source
from bitfleet.edge.training.memory import StoredTensors, SwapFile, allow_swapping
from bitfleet.protocol import networks
from bitfleet.protocol.errors import ExpectedError, ProtocolError
from bitfleet.protocol.model.architecture import Architecture, Tensors, TensorSpec
from bitfleet.protocol.model.method import DEFAULT_METHOD, Method
from bitfleet.protocol.model.precision import Float32, step_of

SPLIT_SEED: Final = 0
"""A fixed seed holds out the same pictures in every round, so the model is never trained on them."""
PROGRESS_S: Final = 1.0
"""The interval between progress messages. Each one wakes the agent, which delays the trainer on a busy board."""
PAUSE: Final = "pause"
RESUME: Final = "resume"
SWAP: Final = "swap"
FINISH: Final = "finish"
"""Lines that the agent may send during a task."""
finishing: Final = threading.Event()
"""Set in a trainer's process when its training or its flips are to end after the present step."""
_PAUSE_POLL_S: Final = 0.1
_LONG_PAUSE_POLL_S: Final = 1.0
OUT_OF_MEMORY: Final = re.compile(
    # the last two come from extension modules that do not check their allocations
    r"can't allocate memory|not enough memory|bad_alloc|failed to allocate|failed to map segment|MemoryError"
    r"|could not create a primitive|error return without exception set|without setting an exception",
    re.IGNORECASE,
)
"""How PyTorch, ONNX Runtime and the dynamic loader report running out of memory without raising MemoryError."""


class _HasShape(Protocol):
    @property
    def shape(self) -> tuple[int, ...]: ...


Shaped = TypeVar("Shaped", bound=_HasShape)


class TrainerError(ExpectedError):
    """Training failed. The message gives the offending value and what was expected."""


@dataclass(frozen=True, slots=True)
class TrainingTask:
    """Local training as an offer describes it.

    Attributes:
        architecture: the network's spec string.
        precision: `fp32` or `WxAy`, or several joined by `+`.
        epochs: passes over the local pictures; 0 only measures moments.
        batch: pictures per step.
        learning_rate: the constant learning rate of the weights.
        seed: seeds shuffling and augmentation. The same task, base and pictures give identical results.
        calibrate_steps: whether to initialize activation steps from the first batches, for a new model.
        held_out: the fraction of each class that is held out for evaluation.
        method: the training method (`protocol.model.method`).
        moment_pictures: how many pictures to measure moments on; None for all, 0 to keep the base's moments.
        augment: whether to shift pictures by a few pixels, which helps with small sets.
        most_steps: if set, training ends after this many batches, even within an epoch.
        rungs: if set, each step trains one of these (`protocol.model.rungs`). They share the outputs equally.
        turns: by label, the turns that fine-tuning applies at random (`protocol.classifier.flips`).
        all_folds: whether fine-tuning also uses the validation folds. No offer asks for that.
    """

    architecture: str
    precision: str
    epochs: int
    batch: int
    learning_rate: float
    seed: int
    calibrate_steps: bool = False
    held_out: float = 0.1
    method: str = DEFAULT_METHOD
    moment_pictures: int | None = None
    augment: bool = True
    most_steps: int = 0
    rungs: Sequence[str] = ()
    turns: Sequence[int] = ()
    all_folds: bool = False

    def __post_init__(self) -> None:
        bounds = {
            "epochs": (self.epochs, 0, 1000),
            "batch": (self.batch, 1, 4096),
            "learning_rate": (self.learning_rate, 0, 10),
            "seed": (self.seed, 0, (1 << 63) - 1),
            "held_out": (self.held_out, 0, 0.9),
        }
        for name, (value, low, high) in bounds.items():
            if not low <= value <= high:
                raise TrainerError(f"task {name} {value}: expected {low} to {high}")

    def steps_for(self, pictures: int) -> int:
        """Return the task's number of steps with this many training pictures."""
        steps = self.epochs * math.ceil(pictures / self.batch)
        return min(steps, self.most_steps or steps)


@dataclass(frozen=True, slots=True)
class Teaching:
    """The paths of a `Teacher`'s files, and its limits. `with_camera` includes the pictures that a camera has kept."""

    model: str
    held_out: str
    pictures: int
    seconds: float
    with_camera: bool


@dataclass(frozen=True, slots=True)
class Turning:
    """An offer's `turns`, `most_turned`, `probes` and `plain_source`, the last in hex."""

    by_label: Sequence[int] = ()
    most_pictures: int = 0
    probes: bool = False
    plain_source: str = ""


@dataclass(frozen=True, slots=True)
class Progress:
    """Progress of training: `fraction` from 0 to 1, and the mean loss of the epoch so far."""

    fraction: float
    epoch: int
    loss: float


@dataclass(frozen=True, slots=True)
class Pace:
    """The seconds that a learner needs to set up a task, and for each step. `cores` is how many it keeps busy."""

    setup_s: float
    step_s: float
    cores: float

    def seconds_for(self, steps: int) -> float:
        return self.setup_s + steps * self.step_s


@dataclass(frozen=True, slots=True)
class Report:
    """The statistics of one training task.

    Attributes:
        samples: the number of pictures used for training and moments.
        loss: the mean cross-entropy in nats over the last epoch, or of the base model with 0 epochs.
        train_accuracy: the accuracy during the last epoch, with augmentation.
        held_out_accuracy: None if no pictures were held out.
        wall_s: elapsed time; `cpu_s` is CPU time.
        classes: the local class names; empty if the labels are only numbers.
        source: the state of the pictures in hex, if the result reports it to the aggregator.
        held_back, groups: as in `Birth`, for an evaluation.
    """

    samples: int
    loss: float
    train_accuracy: float
    held_out_accuracy: float | None
    wall_s: float
    cpu_s: float
    architecture: str
    precision: str
    classes: tuple[str, ...] = ()
    source: str = ""
    held_back: str = ""
    groups: int = 0

    @property
    def accuracy(self) -> float:
        """Accuracy on held-out pictures, or on the training pictures if none were held out."""
        return self.train_accuracy if self.held_out_accuracy is None else self.held_out_accuracy


@dataclass(frozen=True, slots=True)
class TrainingResult:
    """An update and its report. Tensors are new − base, except for the moments, which are absolute.

    For feature sums, `tensors` contains only the uint8 `payload`. For an evaluation it contains `answers`, int64[M, 3],
    with rows of true class, predicted class and count. If a classifier was adapted, `right` holds its number of correct
    answers, that of the fleet's classifier, and the number of pictures.
    """

    tensors: Tensors
    report: Report


def check_fit(architecture: Architecture, dataset: Dataset) -> None:
    """Raise TrainerError unless the network can be trained on these pictures."""
    if dataset.pictures_NCHW.shape[1:] != architecture.input_shape:
        raise TrainerError(
            f"pictures of shape {dataset.pictures_NCHW.shape[1:]}: expected {architecture.input_shape}"
            f" for {architecture.spec}"
        )
    if not len(dataset):
        raise TrainerError("no pictures to train on: expected at least one")
    top = int(dataset.labels_N.max())
    if top >= architecture.classes:
        raise TrainerError(f"label {top}: expected below {architecture.classes} for {architecture.spec}")


def tensor_for(spec: TensorSpec, tensors: Mapping[str, Shaped]) -> Shaped:
    """Look up a tensor. Raises TrainerError if it is missing or has the wrong shape."""
    given = tensors.get(spec.name)
    if given is None:
        raise TrainerError(f"tensor {spec.name} is missing: expected float32{list(spec.shape)}")
    if tuple(given.shape) != spec.shape:
        raise TrainerError(f"tensor {spec.name} has shape {tuple(given.shape)}: expected {spec.shape}")
    return given


def check_step(name: str, log_step: Float32) -> None:
    """Raise TrainerError if a step is zero, infinite or NaN."""
    with np.errstate(over="ignore"):
        steps = step_of(log_step)
    wrong = steps[~(np.isfinite(steps) & (steps >= np.finfo(np.float32).tiny))]
    if len(wrong):
        raise TrainerError(
            f"tensor {name} stands for a step of {float(wrong[0]):g}: expected a positive finite number; the learning"
            " rate may be too high"
        )


def write_tensors(path: Path, tensors: Tensors) -> None:
    write_arrays(path, tensors, {}, lasting=False)


def read_tensors(path: Path) -> Tensors:
    """Read tensors by name. Raises TrainerError if the file is missing or damaged."""
    return {name: value.astype(np.float32) for name, value in _read(path)[0].items()}


def write_result(path: Path, result: TrainingResult) -> None:
    write_arrays(path, result.tensors, {"report": asdict(result.report)}, lasting=False)


def read_result(path: Path) -> TrainingResult:
    """Read an update and its report. Raises TrainerError if the file is missing or damaged."""
    arrays, values = _read(path)
    try:
        report = values["report"]
        return TrainingResult(arrays, Report(**report | {"classes": tuple(report.get("classes", ()))}))
    except (KeyError, TypeError) as error:
        raise TrainerError(f"{path}: no report of a training result: {error!r}") from error


def _read(path: Path) -> tuple[Arrays, dict[str, Any]]:
    try:
        return read_arrays(path)
    except (OSError, DamagedArrays) as error:
        raise TrainerError(str(error)) from error


@dataclass(frozen=True, slots=True)
class Work:
    """A task with its tensors and pictures, in the child. `model` is `Path("")` if the whole network is trained."""

    task: TrainingTask
    base: Mapping[str, Float32]
    dataset: Dataset
    model: Path
    threads: int
    folder: Path | None = None
    """For temporary files."""
    local_classes: tuple[str, ...] = ()


Train = Callable[[Work, Callable[[Progress], None]], TrainingResult]
Send = Callable[[dict[str, Any]], None]
"""Sends the agent one answer."""
Answer = Callable[[dict[str, Any], int, Send], Path | None]
"""Handles a request with the given number of threads, and writes its result. It may return another path for that."""


def serve_tasks(train: Train) -> None:
    """The child's main function: train until standard input closes."""
    serve(answer_with(train))


def answer_with(train: Train) -> Answer:
    return lambda request, threads, send: _train(request, threads, send, train)


def serve(answer: Answer) -> None:
    """Handle requests of any kind until standard input closes. Inputs and results are passed as files."""
    answers, requests, threads = start_child()

    def send(event: dict[str, Any]) -> None:
        answers.write(json.dumps(event) + "\n")
        answers.flush()

    while True:
        send(_answered(requests.get(), threads, answer, send))
        release_memory()  # the agent loads its next model while this process waits


@dataclass(frozen=True, slots=True)
class SwapRequest:
    """Asks a paused trainer to move all but `keep_bytes` of its memory into `folder`. Its answer repeats `number`."""

    number: int
    folder: str
    keep_bytes: int


class _Pause:
    """Halts the main thread wherever it is, by sleeping in a signal handler. Other threads soon run out of work."""

    slept_s = 0.0

    def __init__(self, answers: TextIO) -> None:
        self.swap_request: SwapRequest | None = None
        self._answers = answers
        self._is_active = False
        self._main_thread = threading.get_ident()
        signal.signal(signal.SIGUSR1, self._sleep)

    def set(self, *, active: bool) -> None:
        self.swap_request = None
        self._is_active = active
        if active:
            signal.pthread_kill(self._main_thread, signal.SIGUSR1)

    def _sleep(self, *_: object) -> None:
        swap_file = SwapFile()
        began_s = working_s()
        try:
            self._wait(swap_file)
            swap_file.swap_in()
            _Pause.slept_s += working_s() - began_s
        except (OSError, MemoryError) as error:  # the interrupted code might catch it, and go on without its arrays
            os.write(2, f"cannot swap its memory to make room for other work: {error}\n".encode())
            os._exit(1)

    def _wait(self, swap_file: SwapFile) -> None:
        poll_s = _PAUSE_POLL_S
        answered = None
        while self._is_active:
            request = self.swap_request
            if request is not None and request != answered:
                swap_file.swap_out(Path(request.folder), request.keep_bytes)
                answer = json.dumps({"event": "swapped", "number": request.number})
                os.write(self._answers.fileno(), f"{answer}\n".encode())  # the interrupted code may be in the stream
                answered = request
            time.sleep(poll_s)
            poll_s = min(1.02 * poll_s, _LONG_PAUSE_POLL_S)  # a long pause is there to save energy


def working_s() -> float:
    """Read a clock that stands still while this trainer is paused."""
    return time.monotonic() - _Pause.slept_s


def start_child() -> tuple[TextIO, "queue.SimpleQueue[str]", int]:
    """Apply the command line's limits. Returns the response stream, the request queue and the thread count."""
    from argparse import ArgumentParser  # noqa: PLC0415 (the agent does not need it)

    parser = ArgumentParser(description="Train for the agent; not meant to be started by hand.")
    parser.add_argument("--memory-bytes", type=int, default=0, help="limit of writable memory, 0 for none")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--nice", type=int, default=0)
    arguments = parser.parse_args()
    answers = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)  # whatever libraries print goes to standard error
    lines: queue.SimpleQueue[str] = queue.SimpleQueue()  # a pause must not hold its lock
    pause = _Pause(answers)

    def read_ahead() -> None:
        for line in sys.stdin:
            if line.strip() in {PAUSE, RESUME}:
                pause.set(active=line.strip() == PAUSE)
            elif line.startswith(SWAP):
                pause.swap_request = SwapRequest(**json.loads(line.removeprefix(SWAP)))
            elif line.strip() == FINISH:
                finishing.set()
            else:
                finishing.clear()
                lines.put(line)
        os._exit(0)  # exit at the end of input, even in the middle of a task

    threading.Thread(target=read_ahead, name="read-ahead", daemon=True).start()
    apply_limits(memory_bytes=arguments.memory_bytes, nice=arguments.nice)
    return answers, lines, arguments.threads


def apply_limits(*, memory_bytes: int, nice: int) -> None:
    """Keep training from slowing down other programs or getting them killed.

    Args:
        memory_bytes: the limit on writable private memory, or 0. RLIMIT_DATA counts what training allocates, while
            RLIMIT_AS would also count the gigabyte that PyTorch's libraries map but barely touch.
        nice: added to the nice value. At 19, training only runs when the CPU is otherwise idle.
    """
    if memory_bytes:
        resource.setrlimit(resource.RLIMIT_DATA, (memory_bytes, memory_bytes))
    os.nice(nice)
    if os.getsid(0) == os.getpid():
        # With autogroup (sched(7)), Linux divides CPU time between sessions and applies niceness only within each.
        with suppress(OSError):
            Path("/proc/self/autogroup").write_text(str(os.nice(0)), encoding="utf-8")
    # If the kernel must kill something for memory, let it be the trainer and not the agent. Linux only.
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="utf-8")


def _answered(line: str, threads: int, answer: Answer, send: Send) -> dict[str, Any]:
    """Handle a request and return the final response, either `done` or `error`."""
    request = json.loads(line)
    try:
        result_path = answer(request, request.get("threads", threads), send)
    except MemoryError as error:
        return _error(f"out of memory: {str(error) or 'an allocation failed'}")
    except (TrainerError, DataError, DamagedArrays, ProtocolError, OSError) as error:
        return _error(f"out of memory: {error}" if isinstance(error.__cause__, MemoryError) else str(error))
    except Exception as error:  # noqa: BLE001 (the outermost layer of this process)
        if OUT_OF_MEMORY.search(str(error)):
            return _error(f"out of memory: {error}")
        traceback.print_exc()
        return _error(f"{type(error).__name__}: {error}")
    return {"event": "done", "result": str(result_path or request["result"])}


@contextmanager
def opened_work(request: dict[str, Any], threads: int, send: Send) -> Iterator[Work]:
    """Read a request's pictures, and open its base model."""
    task = TrainingTask(**request["task"])
    folder = Path(request.get("folder", Path(request["result"]).parent))
    dataset, class_names = _read_pictures(request, task, threads, folder)
    allow_swapping(dataset.pictures_NCHW)
    for note in _notes(dataset):
        send({"event": "note", "message": note})
    with Path(request["base"]).open("rb") as base:
        yield Work(task, StoredTensors(base), dataset, Path(request.get("model", "")), threads, folder, class_names)


def _train(request: dict[str, Any], threads: int, send: Send, train: Train) -> Path:
    with opened_work(request, threads, send) as work:
        result = train(work, progress_sender(send))
    result_path = Path(request["result"])
    folder = work.folder or result_path.parent
    result = replace(result, report=replace(result.report, classes=work.local_classes))
    try:
        write_result(result_path, result)
    except OSError:  # shared memory may have filled up, and systemd empties it when its user logs out
        if result_path.parent == folder:
            raise
        result_path = folder / result_path.name
        write_result(result_path, result)
    return result_path


def _read_pictures(
    request: dict[str, Any], task: TrainingTask, threads: int, folder: Path
) -> tuple[Dataset, tuple[str, ...]]:
    """Load the pictures into memory, where later changes cannot affect the training. Also returns the local classes.

    Pictures that vanish meanwhile are left out. If that leaves none, as after a renaming, they are listed again.
    """
    # Imported lazily, because the agent does not need Pillow.
    from bitfleet.datasets.parallel import on_threads  # noqa: PLC0415
    from bitfleet.datasets.source import in_fleet  # noqa: PLC0415
    from bitfleet.edge.training.remembered_pictures import remembering  # noqa: PLC0415

    source = Path(request["data"])
    classes = request["classes"]
    fleet = tuple(request["fleet"])
    names = tuple(classes) if isinstance(classes, list) else classes
    while True:
        found = open_source(source, known=fleet)
        state = found.state(names)
        labelled = in_fleet(found, names, fleet)
        try:
            with on_threads(threads):
                if Method.parse(task.method).leaves_classifier:
                    labelled = labelled.grouped(folder)
                    labelled.remember_folds(folder)
                labelled = remembering(labelled, folder / "pictures.npz")
                dataset = labelled.dataset(networks.parse(task.architecture).input_shape, fleet or names)
        except DataError:
            if open_source(source, known=fleet).state(names) == state:
                raise
        else:
            return dataset, tuple(found.class_names)


def _notes(dataset: Dataset) -> Iterator[str]:
    yield from left_out(dataset.skipped)
    yield from (f"trains on {note}" for note in dataset.notes)


def left_out(sentences: Sequence[str]) -> Iterator[str]:
    """Yield one message that summarizes the unusable pictures, if there are any."""
    if sentences:
        more = f" ({len(sentences) - 1} more)" if len(sentences) > 1 else ""
        yield f"left out of training: {sentences[0]}{more}"


def _error(message: str) -> dict[str, Any]:
    return {"event": "error", "message": message}


def progress_sender(send: Send) -> Callable[[Progress], None]:
    """Sends progress after the first step, after the last, and every `PROGRESS_S` between."""
    sent_s = -math.inf

    def on_progress(progress: Progress) -> None:
        nonlocal sent_s
        now_s = time.monotonic()
        if now_s - sent_s >= PROGRESS_S or progress.fraction == 1:
            sent_s = now_s
            send({"event": "progress", **asdict(progress)})

    return on_progress
