"""Batch exports run in parallel, keep their order and skip duplicates. A failed or killed job affects no other."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from hashlib import sha256
from multiprocessing import active_children
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.inputs.strategies import SMALL, random_tensors

from bitfleet.export.batch import Cache, ExportJob, export_all
from bitfleet.export.cache_folder import DIGEST_BYTES
from bitfleet.export.check import Export
from bitfleet.export.errors import ExportError
from bitfleet.export.workers import run_all, run_one
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import resnet18

ROOT = Path(__file__).parents[2]
FIVE = ("fp32", "W8A8", "W4A8", "W2A8", "W1A8")
PICTURES = np.random.default_rng(0).integers(0, 256, (4, 1, 8, 8), dtype=np.uint8)


def job(precision: str, seed: int = 0, **changes: Any) -> ExportJob:
    parsed = Precision.parse(precision)
    made = ExportJob(SMALL, parsed, random_tensors(SMALL, parsed, seed=seed), PICTURES, None, {"round": "1"})
    return replace(made, **changes)


@dataclass(frozen=True, slots=True, eq=False)
class KillingJob(ExportJob):
    """A job that kills its process, as the kernel does when memory runs out."""

    def make(self) -> Export:
        os.kill(os.getpid(), signal.SIGKILL)
        raise AssertionError


@dataclass(frozen=True, slots=True, eq=False)
class EndlessJob(ExportJob):
    """A job that never finishes."""

    def make(self) -> Export:
        time.sleep(100)
        raise AssertionError


@dataclass(frozen=True, slots=True, eq=False)
class HalfSentJob(ExportJob):
    """A job that sends only the start of its result, and then signals the parent."""

    def make(self) -> Export:
        def stall(connection: Connection, data: bytes) -> None:
            os.write(connection.fileno(), data[:8])
            time.sleep(0.5)  # the parent starts to read
            self.interrupt()
            time.sleep(100)

        Connection._send = stall
        return ExportJob.make(self)

    def interrupt(self) -> None:
        os.kill(os.getppid(), signal.SIGUSR1)


@dataclass(frozen=True, slots=True, eq=False)
class KilledWhileSendingJob(HalfSentJob):
    """A job whose process is killed after it has sent the start of its result."""

    def interrupt(self) -> None:
        os.kill(os.getpid(), signal.SIGKILL)


def exported(outcome: Export | ExportError) -> Export:
    assert isinstance(outcome, Export), outcome
    return outcome


def counted(monkeypatch: pytest.MonkeyPatch) -> list[Precision]:
    """Record every export that this process makes."""
    made: list[Precision] = []
    real = ExportJob.make

    def count(self: ExportJob) -> Export:
        made.append(self.precision)
        return real(self)

    monkeypatch.setattr(ExportJob, "make", count)
    return made


@pytest.mark.smoke
def test_two_hundred_jobs_of_five_precisions_are_five_exports(monkeypatch: pytest.MonkeyPatch) -> None:
    made = counted(monkeypatch)
    told: list[tuple[int, int]] = []
    jobs = [job(FIVE[number % 5]) for number in range(200)]
    outcomes = export_all(jobs, workers=1, progress=lambda done, total: told.append((done, total)))
    assert sorted(map(str, made)) == sorted(FIVE)
    assert told == [(done, 5) for done in range(6)]
    assert [exported(outcome).metadata["precision"] for outcome in outcomes] == [
        FIVE[number % 5] for number in range(200)
    ]


@pytest.mark.processes
def test_worker_processes_make_the_same_files_as_this_one(tmp_path: Path) -> None:
    jobs = [job(name) for name in FIVE[1:]]
    alone, together = export_all(jobs, workers=1), export_all(jobs, workers=2, cache=Cache(tmp_path / "cache"))
    assert [exported(each).model for each in together] == [exported(each).model for each in alone]
    assert sorted(path.name for path in (tmp_path / "cache").iterdir()) == sorted(each.key() for each in jobs)


@pytest.mark.processes
def test_a_failing_job_reports_its_precision_and_affects_no_other() -> None:
    broken = job("W4A8")
    broken.tensors["classifier.bias"][:] = np.nan
    first, failure, last = export_all([job("W8A8"), broken, job("W1A8")], workers=2)
    assert exported(first).metadata["precision"] == "W8A8"
    assert exported(last).metadata["precision"] == "W1A8"
    assert isinstance(failure, ExportError)
    assert str(failure) == "W4A8: tensor classifier.bias: 3 of 3 values are NaN or infinite"


@pytest.mark.processes
@pytest.mark.parametrize("kind", [KillingJob, KilledWhileSendingJob])
def test_a_killed_process_loses_only_the_job_that_killed_it(kind: type[ExportJob]) -> None:
    parsed = Precision.parse("W4A8")
    deadly = kind(SMALL, parsed, random_tensors(SMALL, parsed), PICTURES, None, {})
    outcomes = export_all([job("W8A8"), deadly, job("W2A8"), job("W1A8")], workers=2)
    assert str(outcomes[1]) == "W4A8: the process that exported it was killed"
    assert [exported(outcomes[each]).metadata["precision"] for each in (0, 2, 3)] == ["W8A8", "W2A8", "W1A8"]


@pytest.mark.processes
def test_a_large_task_for_a_dead_worker_is_lost_and_the_next_one_runs() -> None:
    results = run_all(len, dict.fromkeys("abc", bytes(1 << 20)), workers=1)
    assert next(results) == ("a", 1 << 20)
    (worker,) = active_children()
    worker.kill()
    assert list(results) == [("b", None), ("c", 1 << 20)]


@pytest.mark.processes
def test_an_unexpected_error_in_a_worker_is_raised_with_its_traceback() -> None:
    with pytest.raises(ValueError, match=r"(?s)invalid literal.*In the worker:\nTraceback"):
        list(run_all(int, {"a": "no number"}, workers=1))
    assert active_children() == []


def _counts_or_dies(total: int, progress) -> int:
    for done in range(1, total + 1):
        progress(done, total)
    return total or os._exit(1)


@pytest.mark.processes
def test_one_task_passes_on_its_progress_and_survives_its_worker() -> None:
    reports = []
    assert run_one(_counts_or_dies, 2, lambda *report: reports.append(report)) == 2
    assert reports == [(1, 2), (2, 2)]
    assert run_one(_counts_or_dies, 0, print) is None


@pytest.mark.processes
def test_an_interruption_does_not_wait_for_running_jobs() -> None:
    def interrupt(done: int, total: int) -> None:
        if done:
            raise KeyboardInterrupt

    parsed = Precision.parse("W4A8")
    endless = EndlessJob(SMALL, parsed, random_tensors(SMALL, parsed), PICTURES, None, {})
    begun_s = time.monotonic()
    with pytest.raises(KeyboardInterrupt):
        export_all([endless, job("W8A8")], workers=2, progress=interrupt)
    assert time.monotonic() - begun_s < 60
    assert active_children() == []


@pytest.mark.parametrize(
    "change",
    [
        {"precision": Precision(2, 8)},
        {"metadata": {"round": "2"}},
        {"metadata": {}},
        {"pictures_NCHW": PICTURES[:3]},
        {"pictures_NCHW": PICTURES ^ 1},
        {"labels_N": np.zeros(4, np.int64)},
        {"tensors": random_tensors(SMALL, Precision(4, 8), seed=1)},
        {"architecture": resnet18(width=0.0625, input_shape=(1, 8, 8), classes=4)},
    ],
)
def test_everything_that_affects_the_bytes_is_in_the_key(change: dict[str, Any]) -> None:
    assert job("W4A8").key() == job("W4A8").key()
    assert job("W4A8").key() != replace(job("W4A8"), **change).key()


def test_cached_exports_are_not_made_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    labelled = job("W4A8", labels_N=np.array([0, 1, 2, 0]))
    made = counted(monkeypatch)
    (first,), (second,) = (export_all([labelled], cache=Cache(tmp_path)) for _ in range(2))
    assert len(made) == 1
    assert exported(second) == exported(first)
    assert np.array_equal(exported(second).report.predictions_N, exported(first).report.predictions_N)


def damages() -> list[tuple[str, Callable[[Path], object]]]:
    """The ways in which an entry may be damaged or replaced."""
    return [
        ("empty", lambda path: path.write_bytes(b"")),
        ("cut", lambda path: path.write_bytes(path.read_bytes()[:-1])),
        ("longer", lambda path: path.write_bytes(path.read_bytes() + b" ")),
        ("one bit", lambda path: path.write_bytes(path.read_bytes()[:-9] + b"\x80" + path.read_bytes()[-8:])),
        ("digest alone", lambda path: path.write_bytes(path.read_bytes()[:DIGEST_BYTES])),
        ("another's entry", lambda path: (path.parent / job("W2A8").key()).replace(path)),
        ("a pipe", lambda path: (path.unlink(), os.mkfifo(path))),
        ("longer than any model", lambda path: os.truncate(path, 1 << 40)),
        ("a link to nothing", lambda path: (path.unlink(), path.symlink_to("nowhere"))),
    ]


@pytest.mark.scenario
@pytest.mark.parametrize(("name", "damage"), damages(), ids=[name for name, _ in damages()])
def test_a_damaged_entry_is_made_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, damage: Callable[[Path], object]
) -> None:
    cache, wanted = Cache(tmp_path), job("W4A8")
    good, _ = export_all([wanted, job("W2A8")], cache=cache, workers=1)
    damage(tmp_path / wanted.key())
    assert cache.get(wanted.key()) is None
    made = counted(monkeypatch)
    (again,) = export_all([wanted], cache=cache)
    assert made == [wanted.precision]
    assert exported(again) == exported(good)
    assert cache.get(wanted.key()) == exported(good)


@given(st.binary(max_size=200))
@settings(max_examples=200, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_any_bytes_under_a_key_are_an_export_or_ignored(tmp_path: Path, body: bytes) -> None:
    key = "ab" * 32
    for entry in (body, sha256(key.encode() + body).digest() + body):
        (tmp_path / key).write_bytes(entry)
        assert Cache(tmp_path).get(key) is None


@pytest.mark.processes
@pytest.mark.timeout(60)
def test_an_interruption_does_not_wait_for_the_rest_of_a_result() -> None:
    parsed = Precision.parse("W4A8")
    jobs = [
        kind(SMALL, parsed, random_tensors(SMALL, parsed, seed=seed), PICTURES, None, {})
        for seed, kind in enumerate((HalfSentJob, EndlessJob))
    ]
    handler = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            export_all(jobs, workers=2)
    finally:
        signal.signal(signal.SIGUSR1, handler)


INTERRUPTED = """
import signal
import sys
import time
from pathlib import Path
sys.path.insert(0, "tests/export")
sys.path.insert(0, "tests")
from test_batch import FIVE, job
from bitfleet.export.batch import export_all
from bitfleet.export.batch import Cache

def progress(done, _):
    print(done, flush=True)
    if done == 30:
        time.sleep(60)  # until it is interrupted, however late that is

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # background jobs of a shell ignore it
    jobs = [job(FIVE[number % 5], seed=number) for number in range(40)]
    export_all(jobs, cache=Cache(Path(sys.argv[1])), workers=2, progress=progress)
"""


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_batch_ends_immediately_and_leaves_complete_entries(
    tmp_path: Path, number: signal.Signals
) -> None:
    (tmp_path / "program.py").write_text(INTERRUPTED)
    cache = tmp_path / "cache"
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(
        [sys.executable, tmp_path / "program.py", cache],
        cwd=ROOT,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as program:
        assert program.stdout is not None
        while program.stdout.readline() != b"2\n":
            assert program.poll() is None
        os.kill(program.pid, number) if number == signal.SIGKILL else os.killpg(program.pid, number)
        program.wait(30)
    for _ in range(100):
        if not group_lives(program.pid):
            break
        time.sleep(0.1)
    assert not group_lives(program.pid)
    entries = [path for path in cache.iterdir() if not path.name.startswith(".")]
    assert 2 <= len(entries) <= 30
    assert all(Cache(cache).get(path.name) is not None for path in entries)
    if number == signal.SIGINT:
        assert len(list(cache.iterdir())) == len(entries)


def group_lives(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    return True
