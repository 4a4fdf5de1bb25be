"""Timings that had to wait for a core are marked, leave the waiting out, and are repeated."""

import os
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from threading import Event

import numpy as np
import pytest
from support.commands.edge_support import DEVICE, export, slot_of
from support.inputs.measure_support import CONDITIONS, document, measured

from bitfleet.edge.agent import backends
from bitfleet.edge.commands.measuring import keep
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.measure import quick
from bitfleet.edge.measure.history import read_history
from bitfleet.edge.measure.meters.base import ModelledMeter
from bitfleet.edge.measure.quick import measure_pictures
from bitfleet.edge.measure.report import notes_on
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import JOURNAL_FILE, MODELS_FOLDER
from bitfleet.edge.storage.journal import Journal
from bitfleet.edge.system.stopwatch import Calls, repeat


@pytest.fixture
def shared_core() -> Iterator[None]:
    if not hasattr(os, "sched_setaffinity"):
        pytest.skip("pinning needs Linux")
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    with subprocess.Popen(["sh", "-c", "echo; while :; do :; done"], stdout=subprocess.PIPE) as loop:
        loop.stdout.readline()
        yield
        loop.kill()
    os.sched_setaffinity(0, cores)


@pytest.mark.processes
@pytest.mark.usefixtures("shared_core")
def test_a_busy_loop_on_the_same_core_is_noticed() -> None:
    why = quick.present_disturbance()
    assert "waiting for a core" in why
    assert ("pinning to 1 of" in why) is (os.cpu_count() > 1)


@pytest.mark.scenario
@pytest.mark.skipif(not Path("/proc/self/schedstat").exists(), reason="the kernel does not report waiting")
def test_threads_that_share_a_core_are_noticed() -> None:
    """Their processor time equals the elapsed time, as that of one thread without any waiting would."""
    cores = os.sched_getaffinity(0)
    data = bytes(20_000_000)
    os.sched_setaffinity(0, {min(cores)})
    try:
        with ThreadPoolExecutor(2) as pool:
            calls = repeat(lambda: list(pool.map(sha256, [data, data])), 0, 3, threads=2)
    finally:
        os.sched_setaffinity(0, cores)
    assert quick.is_disturbed(replace(calls, wall_ns=calls.cpu_ns).waited)


def test_a_quota_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quick, "quota_cores", lambda: 0.1)
    assert "because of a CPU quota of 10% of a core" in quick.disturbance(0.9)
    assert quick.disturbance(0.05) == ""


def test_a_disturbed_cost_leaves_out_the_waiting() -> None:
    cost = measure_pictures(lambda _: time.sleep(0.005), np.zeros((1, 1, 8, 8), np.uint8), ModelledMeter())
    assert "waiting for a core" in cost.disturbance
    assert cost.latency_ms < 2


def test_the_note_names_the_limit_of_that_run() -> None:
    subject = measured([5.0] * 3)
    slowed = replace(subject, latency=replace(subject.latency, cpu_p50_ms=1.0))
    (note,) = notes_on(document(slowed, conditions=replace(CONDITIONS, cpu_limit="pinning to 1 of 4 cores")))
    assert "80% of the time was spent waiting for a core, because of pinning to 1 of 4 cores" in note


@pytest.mark.parametrize("believe", [False, True])
def test_a_disturbed_row_reaches_the_aggregator_only_if_believed(tmp_path: Path, *, believe: bool) -> None:
    (tmp_path / JOURNAL_FILE).touch()
    subject = measured([5.0] * 3, rung="W8A8")
    slowed = replace(subject, windows=tuple(replace(window, waited=0.5) for window in subject.windows))
    keep(document(slowed), tmp_path, 1, believe=believe, stderr=False)
    assert len(read_history(tmp_path)) == believe


@pytest.mark.parametrize("is_installed", [False, True])
def test_only_a_file_of_the_fleet_reaches_the_aggregator(tmp_path: Path, *, is_installed: bool) -> None:
    (tmp_path / JOURNAL_FILE).touch()
    slot = slot_of(export())
    Runtime(tmp_path / MODELS_FOLDER).install(export(), slot)
    subject = measured([5.0] * 3, digest=slot.digest if is_installed else "0" * 64)
    keep(document(subject), tmp_path, 1, believe=True, stderr=False)
    assert len(read_history(tmp_path)) == is_installed


def test_the_agent_times_its_threads_again_until_it_is_left_alone(tmp_path: Path, monkeypatch) -> None:
    runtime = Runtime(tmp_path / MODELS_FOLDER)
    runtime.install(export(), slot_of(export()))
    journal, _ = Journal.open(tmp_path / JOURNAL_FILE)
    monkeypatch.setattr(backends, "usable_cores", lambda: 2)
    monkeypatch.setattr(backends, "FIRST_RETIMING_S", 0.0)
    timed = backends.Backends(Config(state_dir=tmp_path, device=DEVICE), journal, runtime, ModelledMeter(), {})
    timed._retiming.cancel()

    def after(wall_ms: int, cpu_ms: int) -> tuple[set[float], bool]:
        calls = Calls(np.full(5, wall_ms * 10**6), np.full(5, cpu_ms * 10**6), 1.0)
        monkeypatch.setattr(backends, "repeat", lambda *_, **__: calls)
        timed.measure(Event())
        return {each.latency_ms for each in journal.record.backends}, timed.is_due

    assert after(30, 6) == ({6}, True)
    assert after(30, 9) == ({9}, True), "it follows the processor time, also upwards"
    assert after(7, 7) == ({7}, False)
