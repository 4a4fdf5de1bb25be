"""Whether `bitfleet measure` is quick and right.

    scripts/bench/measure --data FOLDER                       on an idle machine, about five minutes
    scripts/bench/measure --data FOLDER --json docs/results/bench/measure.json

The command takes turns with a bare ONNX Runtime loop on the same files. Its files for timing are also compared with
the rungs that `learn` calibrates for the pictures in FOLDER.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

import numpy as np
import onnxruntime
from evidence import Figure, at_most, measured

import bitfleet
from bench.harness import finish, limited, options, progress, scratch
from bitfleet.common.files.cache import LADDERS, working_folder
from bitfleet.edge.measure.document import Document, read_document
from bitfleet.edge.measure.ladder import file_of
from bitfleet.edge.measure.subject import ModelFile
from bitfleet.protocol.networks import DEFAULT_NETWORK

BITFLEET: Final = (sys.executable, "-Pm", "bitfleet")
LOOP_S: Final = 0.5
LOOP_TURNS: Final = 8


def main() -> None:
    parser = options(__doc__, quick="one run instead of three")
    parser.add_argument("--data", type=Path, required=True, metavar="FOLDER", help="labelled pictures")
    arguments = parser.parse_args()
    runs = 1 if arguments.quick else 3
    ladder, wall_s = _first_runs()
    folder = working_folder(LADDERS) / DEFAULT_NETWORK.name
    files = {each.facts.rung: file_of(folder, each.facts.rung) for each in ladder.subjects}
    figures = [measured("wall_s", wall_s, "s", at_most(60), "the default ladder, once its files exist")]
    figures += [*_against_bare_loop(files, runs), _against_calibrated(files, arguments.data)]
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime"))


def _measure(*words: str, **environment: str) -> Document:
    result = scratch() / "measured.json"
    command = [*BITFLEET, "measure", "--state", str(scratch() / "no-agent"), "--json", str(result), *words]
    subprocess.run(command, cwd=scratch(), env=os.environ | environment, check=True)
    return read_document(result)


def _first_runs() -> tuple[Document, float]:
    """Have the files made, and then time the command."""
    _measure("--quick", "--seconds", "0.01")
    began_s = time.monotonic()
    return _measure(), time.monotonic() - began_s


def _against_bare_loop(files: Mapping[str, Path], runs: int) -> Iterator[Figure]:
    ratios = {rung: list[float]() for rung in files}
    for _ in range(runs):
        document = _measure(BITFLEET_KERNEL="plain")
        bare_ms = _bare_ms(files)
        for subject in document.subjects:
            assert subject.latency is not None
            ratios[subject.facts.rung].append(subject.latency.p50_ms / bare_ms[subject.facts.rung])
    for rung, values in ratios.items():
        yield measured(f"{rung}.over_bare_loop", median(values), "ratio", values=values)
    furthest = max(abs(median(values) - 1) for values in ratios.values())
    yield measured("from_bare_loop", 100 * furthest, "%", at_most(10), "the furthest row, with BITFLEET_KERNEL=plain")


def _bare_ms(files: Mapping[str, Path]) -> dict[str, float]:
    """Return each file's median time on one thread, without any code of ours."""
    settings = onnxruntime.SessionOptions()
    settings.intra_op_num_threads = 1
    sessions = {rung: onnxruntime.InferenceSession(path, settings) for rung, path in files.items()}
    times_ms = {rung: list[float]() for rung in files}
    for _ in progress(range(LOOP_TURNS), "a bare loop"):
        for rung, session in sessions.items():
            (pictures,) = session.get_inputs()
            feed = {pictures.name: np.random.default_rng(0).integers(0, 256, (1, *pictures.shape[1:]), np.uint8)}
            end_s = time.perf_counter() + LOOP_S
            while (began_s := time.perf_counter()) < end_s:
                session.run(None, feed)
                times_ms[rung].append(1e3 * (time.perf_counter() - began_s))
    return {rung: median(values) for rung, values in times_ms.items()}


def _against_calibrated(files: Mapping[str, Path], data: Path) -> Figure:
    top = bitfleet.learn(data, turns="none", rung="W8A8", all_rungs=True)
    ratios = []
    for rung, model in {"W8A8": top, **top.others}.items():
        pair = files[rung], model.export(scratch() / "calibrated.onnx")
        ratios.append(median(_time_ratio(*pair, data) for _ in range(LOOP_TURNS)))
    furthest = max(abs(ratio - 1) for ratio in ratios)
    return measured(
        "from_calibrated", 100 * furthest, "%", None, "the furthest rung; ratios from the top", values=ratios
    )


def _time_ratio(first: Path, second: Path, data: Path) -> float:
    """Compare new sessions, since each has its own luck with the layout of memory."""
    with ExitStack() as stack:
        one, other = (
            stack.enter_context(ModelFile(path.read_bytes(), path.name, 1, 1, data)) for path in (first, second)
        )
        return median(one.run(0, 8).cpu_p50_ms / other.run(0, 8).cpu_p50_ms for _ in range(5))
