"""What is measured when a model is installed, and when that can be skipped."""

import time
from concurrent.futures import Future
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from support.commands.edge_support import SPEC, export
from urllib3 import PoolManager

from bitfleet.edge.agent import backends
from bitfleet.edge.agent.context import Models
from bitfleet.edge.agent.model_update import ModelUpdate
from bitfleet.edge.agent.policy import Energy
from bitfleet.edge.connection.downloads import Downloads
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.measure.meters.base import ModelledMeter
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import WORK_FOLDER
from bitfleet.edge.storage.journal import Journal
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.stopwatch import Calls
from bitfleet.protocol.costs.picture_price import BookedPrice
from bitfleet.protocol.wire.messages import Cost, FrameCost, ModelOffer


class Installer:
    """An agent's `ModelUpdate`, whose worker is the calling thread."""

    busy = False

    def __init__(self, folder: Path, **settings) -> None:
        (folder / WORK_FOLDER).mkdir(exist_ok=True)
        self.downloads = Downloads(folder / "downloads", "http://127.0.0.1:9", PoolManager())
        self.runtime, _ = Runtime.restore(folder / "models")
        self.journal, _ = Journal.open(folder / "journal")
        config = Config(state_dir=folder, device="pi", threads=1, **settings)
        device = SimpleNamespace(name="pi", config=config)
        context = SimpleNamespace(device=device, journal=self.journal, worker=self, fetcher=self, announce=lambda: None)
        self.backends = backends.Backends(config, self.journal, self.runtime, ModelledMeter(), {})
        models = Models(folder / "models", self.runtime, self.downloads)
        self.update = ModelUpdate(context, models, self.backends)

    def run(self, work, done) -> None:
        future = Future()
        future.set_result(work())
        done(future)

    def offer_of(self, version: int, precision: str) -> ModelOffer:
        model = export(version, precision)
        offer = ModelOffer(version, SPEC, precision, sha256(model).digest(), len(model), "")
        self.downloads.keep(offer.digest, model)
        return offer

    def install(self, version: int, precision: str) -> Cost:
        offer = self.offer_of(version, precision)
        return self.update.install(offer, self.update.fetch(offer))

    def latencies(self) -> dict[str, float]:
        self.backends.apply()
        return {cost.precision: cost.latency_ms for cost in self.backends.costs()}


@pytest.fixture
def board(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Each call takes `cpu_ms`, which the test may change. `timings` counts the windows."""
    board = SimpleNamespace(cpu_ms=[10.0], timings=0)

    def repeat(_, for_s, *__, **___) -> Calls:
        board.timings += for_s > 0
        cpu_ns = np.array(board.cpu_ms) * 1e6
        return Calls(cpu_ns, cpu_ns, 1.0)

    monkeypatch.setattr(backends, "repeat", repeat)
    return board


def test_energy_follows_the_mean_and_not_the_luckiest_call(tmp_path: Path, board: SimpleNamespace) -> None:
    board.cpu_ms = [20.0, 20.0, 20.0, 20.0, 5.0]
    assert Installer(tmp_path).install(1, "W8A8").energy_mj == pytest.approx(work_mj(0.017))


@pytest.mark.smoke
def test_a_rung_is_timed_once_until_that_is_old(tmp_path: Path, board: SimpleNamespace, monkeypatch) -> None:
    installer = Installer(tmp_path)
    now_s = time.monotonic()
    for version in (1, 2):
        installer.install(version, "W8A8")
    assert (board.timings, installer.update.is_comparison_due) == (1, False)
    monkeypatch.setattr(backends.time, "monotonic", lambda: now_s + backends.AGAIN_S + 60)
    installer.install(3, "W8A8")
    assert board.timings == 2
    monkeypatch.setattr(backends.time, "monotonic", lambda: now_s + 2 * backends.OLD_S)
    assert installer.update.is_comparison_due


def test_a_rung_that_was_left_follows_the_present_one(tmp_path: Path, board: SimpleNamespace) -> None:
    installer = Installer(tmp_path)
    board.cpu_ms = [64.0]
    installer.install(1, "W8A8")
    board.cpu_ms = [16.0]
    installer.install(2, "W4A8")
    assert installer.latencies() == {"W8A8": 16.0, "W4A8": 16.0}, "it was timed again before the change"
    board.cpu_ms = [4.0]
    restarted = Installer(tmp_path)
    restarted.update.compare()
    assert restarted.latencies() == {"W8A8": 4.0, "W4A8": 4.0}


def test_each_change_of_rung_renews_their_ratio(tmp_path: Path, board: SimpleNamespace, monkeypatch) -> None:
    installer = Installer(tmp_path)
    installer.install(1, "W8A8")
    installer.install(2, "W4A8")
    install = installer.runtime.install

    def install_a_slower_one(*arguments) -> None:
        install(*arguments)
        board.cpu_ms = [30.0]

    monkeypatch.setattr(installer.runtime, "install", install_a_slower_one)
    installer.install(3, "W8A8")
    assert installer.latencies() == {"W8A8": 30.0, "W4A8": 10.0}


def test_the_timings_of_another_machine_are_dropped(tmp_path: Path, board: SimpleNamespace, monkeypatch) -> None:
    installer = Installer(tmp_path)
    installer.install(1, "W8A8")
    installer.install(2, "W4A8")
    monkeypatch.setattr(backends, "describe_machine", lambda: "another board")
    moved = Installer(tmp_path)
    moved.journal.note(readings=(FrameCost(8, 1.0),), booked_price=BookedPrice("W4A8", 50.0))
    moved.update.compare()
    assert (moved.journal.record.readings, moved.journal.record.booked_price.mean_mj) == ((), 0)
    assert moved.latencies() == {"W4A8": 10.0}


@pytest.mark.scenario
@pytest.mark.parametrize(("max_latency_ms", "reported_ms"), [(0.0, 10.0), (20.0, 30.0)])
def test_a_latency_limit_applies_to_a_call_at_the_low_clock(tmp_path, monkeypatch, max_latency_ms, reported_ms) -> None:
    last_call_s = time.monotonic()

    def repeat_under_a_governor(_, for_s, *__, **___) -> Calls:
        nonlocal last_call_s
        has_rested = not for_s and time.monotonic() - last_call_s > 0.1
        last_call_s = time.monotonic()
        call_ns = np.array([30e6 if has_rested else 10e6])
        return Calls(call_ns, call_ns, 1.0)

    monkeypatch.setattr(backends, "repeat", repeat_under_a_governor)
    cost = Installer(tmp_path, max_latency_ms=max_latency_ms).install(1, "W8A8")
    assert (cost.latency_ms, cost.energy_mj) == (reported_ms, pytest.approx(work_mj(0.01)))


def test_a_pin_overtakes_a_model_that_waits_to_be_installed(tmp_path: Path) -> None:
    """BF-320."""
    installer = Installer(tmp_path)
    installer.install(1, "W8A8")
    update = installer.update
    newer = installer.offer_of(2, "W8A8")
    update.on_offer(newer)
    update.download(Energy())
    assert update.ready
    update.on_offer(replace(newer, version=1, digest=installer.runtime.digest, is_pinned=True))
    update.follow_pin()
    assert (update.ready, installer.runtime.current.version, installer.runtime.is_pinned) == (False, 1, True)
