"""Runs several setups at once with one pool of workers, each from its last checkpoint to its outcome.

The devices of a round train in parallel, so one run keeps all workers busy; with as many runs as workers, they are also
busy while models are merged and evaluated. Results do not depend on the number of workers: tasks do not depend on the
worker, and sums are exact.
"""

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar

import numpy as np
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

from bitfleet.aggregator.context import ignore
from bitfleet.aggregator.merge.global_model import GlobalModel, ModelError
from bitfleet.common.number_formats import percent, span
from bitfleet.common.status_line import logging_progress
from bitfleet.common.terminal import shown
from bitfleet.edge.storage.files import AlreadyRunning, exclusive_lock, set_aside
from bitfleet.edge.system.gpu import has_gpu_pytorch
from bitfleet.export.blas import one_thread
from bitfleet.model import OnProgress
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.rungs import parse_rung, precision_of
from bitfleet.provisioning.machine import describe_machine
from bitfleet.provisioning.source import commit
from bitfleet.simulation import pretrained, rounds
from bitfleet.simulation.checkpoint import CheckpointFolder, State, create_folder
from bitfleet.simulation.device import TRAINERS
from bitfleet.simulation.local.steps import Steps
from bitfleet.simulation.own_methods import RunMethods, run_methods
from bitfleet.simulation.partition import describe_test, device_accuracies
from bitfleet.simulation.pool import NoWorkers, WorkerPool, Workers
from bitfleet.simulation.rounds import arithmetic_of
from bitfleet.simulation.setup import POOLED, Interrupted, Outcome, Setup, SimulationError

if TYPE_CHECKING:
    from bitfleet.simulation.own_methods import OwnMethods

PACKAGES: Final = ("bitfleet", "numpy", "onnxruntime", "torch")
T = TypeVar("T")

PROGRESS_S: Final = 0.25
SPEED_WINDOW_S: Final = 600.0
"""The window for estimating the time left. It must cover at least one round, which can take minutes."""


def _bars(show: bool) -> Progress:
    """Make the display on standard error: a bar for each run, counted in updates, with messages above them."""
    return Progress(
        TextColumn("{task.description}", markup=False),
        BarColumn(bar_width=20),
        TextColumn("{task.fields[status]}", markup=False),
        TimeRemainingColumn(compact=True),
        console=Console(stderr=True, highlight=False),
        speed_estimate_period=SPEED_WINDOW_S,
        disable=not show,
    )


def _say(bars: Progress, text: str) -> None:
    bars.console.print(shown(f"[simulate] {text}"), soft_wrap=True)


def _progress_lines(bars: Progress) -> Iterator[str]:
    if not bars.disable:
        for bar in bars.tasks:
            yield f"[simulate] {bar.description}: {bar.fields['status']} ({span(bar.elapsed or 0)} so far)"


def _status(setup: Setup, state: State) -> str:
    words = [f"round {state.number}/{setup.rounds}"]
    if state.loss:
        words.append(f"loss {state.loss[-1]:.3f}")
    words += [f"{name} {percent(values[-1])}" for name, values in list(state.accuracy.items())[:1]]
    return "  ".join(words)


def run(
    setups: Sequence[Setup],
    folder: Path,
    workers: int,
    device: str,
    show: OnProgress | bool | None,
    cluster: str = "",
    own: "OwnMethods | None" = None,
) -> list[Outcome]:
    """Run all setups to completion, each from its last checkpoint. Finished runs are not repeated.

    Args:
        setups: what to run.
        folder: for checkpoints, outcomes and models; created if missing.
        workers: the number of processes, and of concurrent runs. With 0, this process does the work.
        device: `cpu`, `cuda`, or `auto` for a GPU where it is faster.
        show: whether to draw a bar for every run in progress, or a function to call with the progress.
        cluster: address of a Dask scheduler to use instead of local processes.
        own: the methods of the caller that the setups name.

    Raises:
        SimulationError: a run failed; the others were completed first.
        Interrupted: Ctrl-C; the message says what was saved.
    """
    processor = "cpu" if cluster and device == "auto" else _processor_of(device)
    create_folder(folder)
    progress = ignore if isinstance(show, bool) else Steps(show).progress
    folders = [CheckpointFolder(folder, setup) for setup in dict.fromkeys(setups)]
    with _bars(show is True) as bars, logging_progress(bars.console, partial(_progress_lines, bars)):
        waiting = [
            checkpoints for checkpoints in folders if _readable(checkpoints.finished, checkpoints.outcome, bars) is None
        ]
        if waiting:
            _run_all(waiting, partial(_pool, workers, processor, cluster), own, bars, progress)
    return [outcome for setup in setups if (outcome := CheckpointFolder(folder, setup).finished())]


def final_model(setup: Setup, folder: Path) -> GlobalModel:
    """Load the final model of a finished run, calibrated at every precision it was evaluated at."""
    checkpoints = CheckpointFolder(folder, setup)
    try:
        return GlobalModel.from_bytes(checkpoints.model.read_bytes())
    except FileNotFoundError as error:
        raise SimulationError(
            f"{checkpoints.model}: expected the model of a finished run; run it in {folder} first"
        ) from error
    except ModelError as error:
        raise SimulationError(f"{checkpoints.model}: {error}") from error


def forget(setups: Sequence[Setup], folder: Path) -> None:
    for setup in setups:
        CheckpointFolder(folder, setup).clear()


def _processor_of(device: str) -> str:
    """Return the device, or `cpu` in place of `auto` if there is no GPU to try."""
    if device not in TRAINERS:
        raise SimulationError(f"device {device!r}: expected auto, cpu or cuda")
    if device == "cuda" and not has_gpu_pytorch():
        raise SimulationError("device 'cuda': there is no NVIDIA GPU, or no PyTorch with CUDA; use cpu or auto")
    return device if has_gpu_pytorch() else "cpu"


def _pool(workers: int, processor: str, cluster: str) -> AbstractContextManager[Workers]:
    if not cluster:
        return WorkerPool(workers, processor) if workers else NoWorkers(processor)
    try:
        from bitfleet.simulation.cluster import ClusterPool  # noqa: PLC0415 (Dask is an extra)
    except ImportError as error:
        raise SimulationError(f"--cluster needs Dask ({error}): {sys.executable} -m pip install distributed") from error
    return ClusterPool(cluster, processor)


def _run_all(
    folders: Sequence[CheckpointFolder],
    start: Callable[[], AbstractContextManager[Workers]],
    own: "OwnMethods | None",
    bars: Progress,
    progress: OnProgress,
) -> None:
    """Run as many setups concurrently as there are workers. The workers stop first, which ends the threads."""
    try:
        with one_thread(), ExitStack() as outer, start() as pool:
            threads = outer.enter_context(ThreadPoolExecutor(min(pool.workers, len(folders))))
            workers = own.carrying(pool) if own and not isinstance(pool, NoWorkers) else pool
            futures = [threads.submit(_run_locked, checkpoints, workers, bars) for checkpoints in folders]
            try:
                while wait(futures, PROGRESS_S).not_done:
                    for bar in bars.tasks:
                        progress(f"{bar.description}: {bar.fields['status']}", bar.total and bar.completed / bar.total)
            finally:
                for future in futures:
                    future.cancel()
    except KeyboardInterrupt:
        raise Interrupted(_saved_progress(folders)) from None
    errors = [error for future in futures if (error := future.exception())]
    for error in errors[1:]:
        _say(bars, str(error))
    if errors:
        raise errors[0]


def _saved_progress(folders: Sequence[CheckpointFolder]) -> str:
    """Describe what an interrupted command has saved. Call this after all workers have stopped."""
    saved = [(checkpoints.setup, _saved_rounds(checkpoints)) for checkpoints in folders]
    names = [f"run {setup.digest} was saved after round {count} of {setup.rounds}" for setup, count in saved if count]
    return "; ".join(["interrupted", *names, "the same command resumes from there"])


def _saved_rounds(checkpoints: CheckpointFolder) -> int:
    with suppress(SimulationError):
        if state := checkpoints.load():
            return state.number
    return 0


def _run_locked(checkpoints: CheckpointFolder, pool: Workers, bars: Progress) -> None:
    """Run one setup, unless another process is already running it."""
    name = f"run {checkpoints.setup.digest}"
    try:
        with exclusive_lock(checkpoints.lock), run_methods(checkpoints.setup) as methods:
            (_run_fleet if checkpoints.setup.start else _run_rounds)(checkpoints, methods, pool, bars)
    except AlreadyRunning as error:
        raise SimulationError(
            f"{name}: another process is running it in {checkpoints.folder}; expected one at a time"
        ) from error
    except SimulationError as error:
        raise SimulationError(f"{name}: {error}") from error
    except BrokenProcessPool as error:
        raise SimulationError(
            f"{name}: a worker ended in round {_saved_rounds(checkpoints) + 1}, perhaps out of"
            " memory; the same command resumes from the previous round; use fewer workers if necessary"
        ) from error


def _title(setup: Setup) -> str:
    precision = "+".join(setup.evaluate) if setup.start else setup.precision
    system = f"{setup.network.partition(':')[0]} {setup.method} {precision} {setup.recipe}"
    if setup.clients:
        system = "pooled" if setup.alone == POOLED else f"client {setup.alone + 1} of {setup.clients} alone"
    return f"{system} seed {setup.seed}"


def _run_fleet(checkpoints: CheckpointFolder, methods: RunMethods, pool: Workers, bars: Progress) -> None:
    setup = checkpoints.setup
    bar = bars.add_task(_title(setup), total=None, status="starting")
    try:
        state, result = pretrained.run(
            methods.setup, pool, lambda status: bars.update(bar, status=status), methods.raise_failure
        )
    finally:
        bars.remove_task(bar)
    checkpoints.keep_fleet_result(result)
    checkpoints.finish(_outcome(setup, state, pool), state.model)


def _run_rounds(checkpoints: CheckpointFolder, methods: RunMethods, pool: Workers, bars: Progress) -> None:
    setup = checkpoints.setup
    pictures, classes = pool.submit(describe_test, setup).result()
    checkpoints.residuals.make()
    state = _readable(checkpoints.load, checkpoints.checkpoint, bars) or rounds.start(setup)
    methods.restore(state.methods)
    title = _title(setup)
    bar = bars.add_task(title, total=setup.rounds * setup.sampled, completed=state.number * setup.sampled, status="")

    def tick(devices: int) -> None:
        with suppress(KeyError):  # the bar is gone if the run has failed
            bars.advance(bar, devices)

    try:
        while True:
            bars.update(bar, completed=state.number * setup.sampled, status=_status(setup, state))
            began_s = time.monotonic()
            model = None
            before = state
            state = rounds.learn(methods.setup, state, pool, tick, checkpoints.residuals)
            if state.number > setup.rounds - setup.evaluated_rounds:
                state, model = rounds.evaluated(setup, state, pictures, pool)
            state = replace(state, wall_s=state.wall_s + time.monotonic() - began_s)
            if not (bars.disable or bars.console.is_interactive):  # a file gets no bars
                _say(bars, f"{title}: {_status(setup, state)}")
            if model is not None and state.number == setup.rounds:
                untrained = rounds.accuracy_before(setup, pictures, pool)
                outcome = replace(_outcome(setup, state, pool), classes=list(classes), before=untrained)
                checkpoints.finish(outcome, model)
                return
            if (states := methods.states()) is not None:
                checkpoints.keep(replace(state, methods=states), before)
    finally:
        bars.remove_task(bar)


def _readable(read: Callable[[], T], path: Path, bars: Progress) -> T | None:
    """Call `read`. If the file is damaged, set it aside and return None."""
    try:
        return read()
    except SimulationError as error:
        _say(bars, f"{error}; set aside as {set_aside(path).name}, the run starts over")
        return None


def _outcome(setup: Setup, state: State, pool: Workers) -> Outcome:
    method = Method.parse(setup.method)
    shares = {name: np.array(counts) / setup.last for name, counts in state.correct.items()}
    return Outcome(
        setup=setup,
        accuracy=state.accuracy,
        arithmetic={name: arithmetic_of(method, precision_of(parse_rung(name))) for name in setup.evaluate},
        loss=state.loss,
        up_bytes=state.up_bytes,
        down_bytes=state.down_bytes,
        calibration_bytes=state.calibration_bytes,
        wall_s=round(state.wall_s, 1),
        up_mj=[each.up_mj for each in state.past],
        down_mj=[each.down_mj for each in state.past],
        rates=[[each.rates.up[0], each.rates.down] for each in state.past],
        devices=state.devices,
        clients={name: pool.submit(device_accuracies, setup, each).result() for name, each in shares.items()},
        machine={
            **describe_machine(PACKAGES),
            "commit": commit(),
            "processor": pool.processor,
            "workers": pool.workers,
        },
    )
