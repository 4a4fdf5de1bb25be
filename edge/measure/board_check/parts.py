"""The parts of the check. Each runs in a process of its own: `python -m bitfleet.edge.measure.board_check.parts`.

The only request names a part and its arguments. The answer has either its `result` or a `failure`.
"""

import json
import time
import traceback
from collections.abc import Callable
from contextlib import closing
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

import numpy as np

from bitfleet.common.installation import PACKAGE
from bitfleet.edge.camera.connections import CameraError, reason_for
from bitfleet.edge.camera.frames import DamagedFrame
from bitfleet.edge.camera.sources.choose import source_of
from bitfleet.edge.inference.models import from_file
from bitfleet.edge.inference.providers import NO_DEVICE, WRONG_ANSWERS, ProviderFailed, selected
from bitfleet.edge.inference.session import INPUT_NAME, runtime, session_of
from bitfleet.edge.measure.board_check.synthetic import NETWORK, picture_for, synthetic_model
from bitfleet.edge.measure.meters.base import Accuracy, MeterError
from bitfleet.edge.measure.meters.choose import open_meter, watts_now
from bitfleet.edge.measure.quick import PictureCost, with_energy
from bitfleet.edge.measure.trial import Trial
from bitfleet.edge.settings.camera import CameraConfig
from bitfleet.edge.system.board import wait_for_idle_clock
from bitfleet.edge.system.memory import memory
from bitfleet.edge.system.stopwatch import Calls, repeat
from bitfleet.edge.training.task import TrainingTask, start_child
from bitfleet.protocol import networks, operators
from bitfleet.protocol.model.initial import derive_profile, initial_tensors
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.operators import onnx_file

WINDOW_S: Final = 1.0
CALLS: Final = 5
TURNS: Final = 9
TRAINING: Final = TrainingTask(NETWORK, "W8A8", 1, batch=8, learning_rate=0.015, seed=0, method="oqfl+stored+tune")
"""Fine-tuning of the top rung. The engine divides a fleet's larger batches into pieces of this size."""
STEPS: Final = 4
FITTED_INPUTS: Final = 4
"""Quantization steps are fitted to this many input channels. All of them would take a small board a minute."""
CAMERA_S: Final = 3.0

Run = Callable[[float, int], Calls]


@dataclass(frozen=True, slots=True)
class Failure:
    """Why a part has no result. `reason` may be published. `message` may have addresses or names."""

    reason: str
    message: str = ""


@dataclass(frozen=True, slots=True)
class Software:
    """Our kernel set for this processor, if any, and the providers to try."""

    kernels: str = ""
    providers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Exactness:
    """How many activations differ from NumPy's, and how much faster our kernels are. None without our kernels."""

    wrong_in_runtime: int
    wrong_in_ours: int | None = None
    speed_up: float | None = None


@dataclass(frozen=True, slots=True)
class Timing:
    """The cost of a picture on one thread, its time on all, and the peak memory of the process.

    `waiting` is the share of the time for which other programs had the thread's core.
    """

    cost: PictureCost
    waiting: float
    all_threads_ms: float
    peak_bytes: int


@dataclass(frozen=True, slots=True)
class Training:
    """The cost of a step on all threads, and the loss in the first and the last step on the same batch."""

    cost: PictureCost
    instructions: str
    first_loss: float
    last_loss: float
    peak_bytes: int


@dataclass(frozen=True, slots=True)
class Metering:
    """A meter's reading at rest; None if there is no meter. `problems` are those of meters that did not open."""

    name: str
    accuracy: Accuracy
    watts: float | None
    problems: str


@dataclass(frozen=True, slots=True)
class Capture:
    """The size and rate of a camera's frames."""

    width: int
    height: int
    frames_per_s: float


def software(provider: str) -> Software:
    """This is a part because a build of ONNX Runtime for another processor crashes when it is imported."""
    return Software(operators.kernels(runtime().__version__), tuple(selected(provider)))


def exactness(rung: str, path: str, threads: int) -> Exactness:
    """Write a rung's model to `path`, and compare both sets of kernels with NumPy, on one thread and on all."""
    model = synthetic_model(rung)
    Path(path).write_bytes(model.file)
    file = model.file
    for name in model.expected:
        file = onnx_file.with_output(file, name, onnx_file.UINT8)
    inputs = {INPUT_NAME: picture_for(model.network.input_shape)}

    def call_of(threads: int, *, is_ours: bool) -> Callable[[], Any]:
        return partial(session_of(file, threads, fuse=is_ours).run, list(model.expected), inputs)

    def wrong(call: Callable[[], Any]) -> int:
        pairs = zip(call(), model.expected.values(), strict=True)
        return sum(int(np.count_nonzero(found[0] != expected)) for found, expected in pairs)

    theirs = call_of(1, is_ours=False)
    wrong_in_runtime = max(wrong(theirs), wrong(call_of(threads, is_ours=False)))
    if not operators.kernels(runtime().__version__):
        return Exactness(wrong_in_runtime)
    ours = call_of(1, is_ours=True)
    wrong_in_ours = max(wrong(ours), wrong(call_of(threads, is_ours=True)))
    speed_up = median(repeat(theirs, 0, 2).cpu_p50_ms / repeat(ours, 0, 2).cpu_p50_ms for _ in range(TURNS))
    return Exactness(wrong_in_runtime, wrong_in_ours, speed_up)


def timing(path: str, meter: str, threads: int) -> Timing:
    """Run a model as `classify` does, with our kernels if there are any."""
    run = _inference(Path(path), 1)
    calls = run(WINDOW_S, CALLS)
    cost = _cost(run, calls, meter)
    waiting = calls.waited
    peak_bytes = memory().peak_bytes
    if threads > 1:
        calls = _inference(Path(path), threads)(WINDOW_S, CALLS)
    return Timing(cost, waiting, calls.p50_ms, peak_bytes)


def _inference(path: Path, threads: int) -> Run:
    session = from_file(path, batch=1, threads=threads).session
    return partial(repeat, partial(session.infer, picture_for(session.network.input_shape)), threads=threads)


def accelerator(provider: str, path: str, meter: str, threads: int) -> PictureCost:
    """Put a provider through the agent's trial, and time it."""
    with closing(Trial(provider, threads)) as trial:
        trial.begin(Path(path), None)
        return _cost(trial.run, trial.run(WINDOW_S, CALLS), meter)


def _cost(run: Run, calls: Calls, meter: str) -> PictureCost:
    with open_meter(meter) as opened:
        return with_energy(run, calls.p50_ms, calls.cpu_mean_ms, opened.meter)


def training(meter: str, threads: int) -> Training:
    """Train a network with random weights on one batch."""
    from bitfleet.edge.training.engine.probe import probe  # noqa: PLC0415
    from bitfleet.edge.training.engine.trainer import EngineLearner  # noqa: PLC0415 (not built everywhere)

    network = networks.parse(TRAINING.architecture)
    tensors = initial_tensors(network, FP32, 0)
    few = {name: values[:, :FITTED_INPUTS] if values.ndim > 1 else values for name, values in tensors.items()}
    learner = EngineLearner(TRAINING, tensors | derive_profile(network, Precision(8, 8), few), threads)
    del tensors, few
    picture_1CHW = picture_for(network.input_shape)
    labels_N = np.arange(TRAINING.batch)
    pictures_NCHW = np.concatenate([np.roll(picture_1CHW, 28 * label, axis=3) for label in labels_N])
    learner.calibrate(pictures_NCHW[:1])
    losses = list[float]()

    def step() -> None:
        losses.append(learner.step(pictures_NCHW, labels_N).loss)

    run = partial(repeat, step, threads=threads)
    cost = _cost(run, run(0, STEPS), meter)
    if not np.isfinite(losses).all():
        raise FloatingPointError(f"the losses are {losses}")
    return Training(cost, probe()[0], losses[0], losses[STEPS - 1], memory().peak_bytes)


def metering(meter: str) -> Metering:
    with open_meter(meter) as opened:
        what = opened.meter.description
        if what.accuracy is not Accuracy.MODEL:
            wait_for_idle_clock()
        return Metering(what.name, what.accuracy, watts_now(opened.meter), "; ".join(opened.notes))


def capture(settings: dict[str, Any]) -> Capture:
    """Decode a camera's frames for a few seconds. They are not kept."""
    times_s = list[float]()
    with closing(source_of(CameraConfig(**settings)).frames()) as frames:
        for frame in filter(None, frames):
            try:
                picture = frame()
            except DamagedFrame:  # usual at the start of a stream
                continue
            times_s.append(time.monotonic())
            if times_s[-1] - times_s[0] >= CAMERA_S:
                return Capture(picture.width, picture.height, (len(times_s) - 1) / (times_s[-1] - times_s[0]))
    raise CameraError("the stream has ended")


_PARTS: Final[dict[str, Callable[..., Any]]] = {
    part.__name__: part for part in (software, exactness, timing, accelerator, training, metering, capture)
}


def _reason(error: Exception) -> str:
    """Describe an error in fixed words, or else by its type and the last line of ours that it passed."""
    match error:
        case CameraError():
            return reason_for(str(error), "no frames")
        case MeterError():
            return "it gave no valid reading"
        case ProviderFailed():
            return next(
                (known for known in (NO_DEVICE, WRONG_ANSWERS) if known in str(error)), "it failed its test run"
            )
    frames = traceback.extract_tb(error.__traceback__)
    last = [frame for frame in frames if Path(frame.filename).is_relative_to(PACKAGE)][-1]
    return f"{type(error).__name__} at {Path(last.filename).relative_to(PACKAGE)}:{last.lineno}"


def main() -> None:
    answers, requests, _ = start_child()
    request = json.loads(requests.get())
    part = _PARTS[request["part"]]
    try:
        answer = {"result": asdict(part(**request["arguments"]))}
    except Exception as error:  # noqa: BLE001 (whatever happens belongs in the report)
        answer = {"failure": asdict(Failure(_reason(error), str(error)))}
    print(json.dumps(answer), file=answers, flush=True)
    requests.get()  # the end of input ends the process


if __name__ == "__main__":
    main()
