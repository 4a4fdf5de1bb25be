"""What all benchmarks share: options, progress, the table of figures, the JSON document and the exit status."""

import atexit
import shutil
import signal
import sys
import tempfile
import time
from argparse import ArgumentParser, Namespace, RawDescriptionHelpFormatter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import cache, partial
from importlib import import_module
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final, TypeVar

from evidence import Figure, figure_table, write
from rich.console import Console, RenderableType
from rich.progress import track

from bitfleet.provisioning.source import ROOT

T = TypeVar("T")

BEGAN_S: Final = time.perf_counter()
console: Final = Console(stderr=True)
"""Shows progress. Results go to standard output."""
progress: Final = partial(track, console=console)
"""`progress(items, "what is done with them")` iterates over items and shows a bar."""


def options(description: str | None, *, quick: str, name: str = f"bench/{Path(sys.argv[0]).stem}") -> ArgumentParser:
    """Return a parser with --json and --quick, which a benchmark may extend. `name` is the name of its script."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # unwind the context managers, as Ctrl-C does
    parser = ArgumentParser(f"scripts/{name}", description=description, formatter_class=RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures to this file")
    parser.add_argument("--quick", action="store_true", help=quick)
    parser.set_defaults(name=name)
    return parser


def finish(
    arguments: Namespace,
    figures: Iterable[Figure],
    packages: Sequence[str],
    *tables: RenderableType,
    runs: Sequence[object] = (),
) -> None:
    """Print the tables (default: all figures), write the JSON document, and exit with 1 if a limit was missed."""
    figures = list(figures)
    for table in tables or (figure_table(figures, notes=True),):
        Console().print(table)
    save(arguments, figures, packages, runs)
    sys.exit(any(figure.met is False for figure in figures))


def save(arguments: Namespace, figures: Sequence[Figure], packages: Sequence[str], runs: Sequence[object] = ()) -> None:
    """Write the JSON document, if one was asked for; `packages` are those whose versions matter."""
    if arguments.json is not None:
        write(
            arguments.json, arguments.name, figures, wall_s=time.perf_counter() - BEGAN_S, packages=packages, runs=runs
        )


def limited(figures: Iterable[Figure], arguments: Namespace) -> list[Figure]:
    """Return the figures, without their limits if --quick was given."""
    return [replace(each, limit=None, met=None) if arguments.quick else each for each in figures]


@cache
def scratch() -> Path:
    """A temporary folder that is removed when the benchmark ends."""
    folder = tempfile.mkdtemp(prefix="bitfleet-bench-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return Path(folder)


def of_the_tests(module: str) -> Any:
    """Import a module below `tests`. The checkout is added too, or test folders would hide the packages they test."""
    sys.path += [folder for folder in (str(ROOT), str(ROOT / "tests")) if folder not in sys.path]
    return import_module(module)


def in_new_process(function: Callable[..., T], *arguments: Any) -> T:
    """Call a module-level function in a new process, whose memory earlier work has not touched."""
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        return process.submit(function, *arguments).result()


def timed(function: Callable[..., T], *arguments: Any) -> tuple[T, float]:
    """Return a function's result, and the CPU seconds that it took."""
    began_s = time.process_time()
    return function(*arguments), time.process_time() - began_s


def wait(seconds: int, why: str) -> None:
    for _ in progress(range(seconds), why, transient=True):
        time.sleep(1)


def inference_ms(infer: Callable[[], object], repeats: int = 3) -> float:
    """Return the CPU milliseconds per call, after an untimed call that warms the caches."""
    infer()
    return 1e3 * timed(lambda: [infer() for _ in range(repeats)])[1] / repeats


def ratios(values: Sequence[float], others: Sequence[float]) -> list[float]:
    """Divide the values turn by turn, so that temporary slowdowns of the machine cancel out."""
    return [value / other for value, other in zip(values, others, strict=True)]


def peak_mb(work: Callable[[], object]) -> float:
    """Return the peak memory growth of this process while `work` runs, in MB. This reads /proc, so it needs Linux.

    `getrusage` does not work here, because its peak is inherited from the parent process.
    """
    Path("/proc/self/clear_refs").write_text("5")  # reset the peak to the current size (man 5 proc)
    before_mb = resident_peak_mb()
    work()
    return resident_peak_mb() - before_mb


def resident_peak_mb(pid: int | str = "self") -> float:
    """Return the peak resident memory of a process, in MB."""
    (line,) = (line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("VmHWM:"))
    return int(line.split()[1]) * 1024 / 1e6
