"""Training and hanging shares hold up neither labels nor models. The agent is real, and the aggregator scripted."""

import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
from PIL import Image
from running_agent import Device, fresh
from support.commands.edge_support import DEVICE, NETWORK, PICTURES, TOPICS, ScriptedAggregator, broker, export
from support.servers.mqtt_client import eventually

from bitfleet.datasets.load import open_source
from bitfleet.edge.agent import preference
from bitfleet.edge.agent.offers import FULL_DISK_RETRY_S
from bitfleet.edge.agent.training_tasks import FEATURES_RETRY_S
from bitfleet.edge.commands.codecs import last_update, measure
from bitfleet.edge.settings.config import TORCH_DEVICES, Config
from bitfleet.edge.storage.journal import read_record
from bitfleet.edge.system.account import Account
from bitfleet.export.check import export_model
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.messages import Birth, Decline, DeclineReason, Manifest, Offer, Outcome, Receipt, Telemetry
from bitfleet.protocol.wire.spending import Use
from bitfleet.protocol.wire.tasks import BACKGROUND, ENDS_EARLY, KEEPS_BUDGET, SAVING_ENERGY

pytestmark = pytest.mark.processes
CLASSES = ("cat", "dog")
BASE, PICTURE = "base.msgpack", ".png"
"""A trainer opens the first after it has read its pictures."""
RESULT = "result.msgpack"
HOOK = """
import os, sys, time
def wait(event, values):
    for name in os.listdir({held!r}) if event == "open" else ():
        while name in str(values[0]) and name in os.listdir({held!r}):
            os.makedirs(os.path.join({waiting!r}, name, str(os.getpid())), exist_ok=True)
            time.sleep(0.2)
sys.addaudithook(wait)
"""


@dataclass
class Scene:
    device: Device
    aggregator: ScriptedAggregator
    config: Config
    held: Path
    waiting: Path

    @contextmanager
    def holding(self, name: str) -> Iterator[None]:
        """Make the agent's child processes wait before they open a file with this in its name."""
        (self.held / name).touch()
        try:
            yield
        finally:
            (self.held / name).unlink()

    def waiter(self, name: str) -> psutil.Process:
        """Return the next process that waits for such a file."""
        mark = eventually(lambda: next((self.waiting / name).glob("*"), None), "a process that waits", within_s=120)
        return psutil.Process(int(mark.name))

    def ended(self, name: str, process: psutil.Process) -> None:
        eventually(lambda: not process.is_running(), "the end of the process")
        (self.waiting / name / str(process.pid)).rmdir()

    def train(self, task: str, **changes: Any) -> Offer:
        fields = {"method": "oqfl+stored+tune", "classes": CLASSES, "background": True, "most_steps": 2}
        return self.aggregator.offer(task, learning_rate=0.001, **fields | changes)

    def ask_sums(self, task: str, layers: bytes = b"layers", **changes: Any) -> None:
        backbone, precision = sha256(layers).digest(), Precision.parse("W8A8")
        tensors, facts = initial_tensors(NETWORK, precision, 0), {"backbone": backbone.hex()}
        model = export_model(NETWORK, precision, tensors, pictures_NCHW=PICTURES, metadata=facts).model
        digest = self.aggregator.keep(model)
        fields = {"features": digest, "base": digest, "base_bytes": len(model), "backbone": backbone}
        self.aggregator.offer(task, 2, recipe="fp32", epochs=0, classes=CLASSES, **fields | changes)

    def accept(self, task: str) -> Manifest:
        manifest: Manifest = self.aggregator.wait_for(Manifest, lambda each: each.task == task)
        self.aggregator.receipt(manifest)
        return manifest

    def install(self, version: int) -> None:
        offered = self.aggregator.offer_model(export(version), version)
        self.aggregator.wait_for(Birth, lambda birth: birth.model_digest == offered.digest)

    def cancel(self, task: str) -> None:
        self.aggregator.say(TOPICS.receipt(DEVICE, task), Receipt(task, 1, bytes(32), Outcome.REFUSED))

    def label(self, name: str, number: int) -> None:
        assert self.config.data is not None
        (self.config.data / name).mkdir(parents=True, exist_ok=True)
        values = np.random.default_rng(number).integers(0, 256, (32, 32), np.uint8)
        Image.fromarray(values).save(self.config.data / name / f"{number}.png")


@pytest.fixture
def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    held, waiting = tmp_path / "held", tmp_path / "waiting"
    held.mkdir()
    (tmp_path / "sitecustomize.py").write_text(HOOK.format(held=str(held), waiting=str(waiting)))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr("bitfleet.edge.training.process._QUIET_S", 600.0)
    for name in ("scan_pace.LOOK_EVERY_S", "scan_pace.SETTLE_S", "loop.TICK_S"):
        monkeypatch.setattr(f"bitfleet.edge.agent.{name}", 0.1)
    monkeypatch.setattr("bitfleet.edge.agent.scan_pace.BUSY", 1.0)
    with broker("auto", tmp_path / "broker") as url, ScriptedAggregator.running(url) as aggregator:
        aggregator.say_state(online=True, telemetry_s=0.5)
        device = fresh(tmp_path / "device", aggregator)
        scene = Scene(device, aggregator, replace(device.config, data=tmp_path / "pictures"), held, waiting)
        for number in range(16):
            scene.label(CLASSES[number % 2], number)
        yield scene


def test_labels_and_models_pass_a_training_that_outlasts_its_round(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    """BF-190."""
    aggregator = scene.aggregator
    with scene.device.running(scene.config):
        assert BACKGROUND in aggregator.wait_for(Birth).codecs
        with scene.holding(BASE):
            scene.train("tune")
            trainer = scene.waiter(BASE)
            aggregator.wait_for(Telemetry, lambda said: (said.task, said.lifecycle) == ("tune", "training"))
            aggregator.say_round(2, "collecting")
            scene.train("tune")
            scene.label("fox", 16)
            (scene.config.data / "cat" / "0.png").unlink()
            birth = aggregator.wait_for(Birth, lambda birth: "fox" in birth.classes and birth.samples == 16)
            scene.ask_sums("sums")
            assert scene.accept("sums").samples == 15
            scene.install(1)
            assert trainer.is_running()
        first = aggregator.wait_for(Manifest, lambda each: each.task == "tune")
        record = read_record(scene.device.folder / "journal")
        assert (record.source, record.own_classes, record.training) == (birth.source.hex(), birth.classes, None)
        scene.ask_sums("without-receipt")
        scene.accept("without-receipt")
    with scene.device.running(scene.config):
        aggregator.wait_for(Birth)
        assert scene.accept("tune").digest == first.digest
        eventually(lambda: not list(scene.device.folder.rglob("*.update")), "an empty outbox")
    assert "declined" not in caplog.text


def test_the_trainer_stays_for_the_next_round_until_other_work_needs_its_memory(scene: Scene) -> None:
    with scene.device.running(scene.config):
        scene.aggregator.wait_for(Birth)
        with scene.holding(BASE):
            scene.train("first")
            trainer = scene.waiter(BASE)
        scene.accept("first")
        scene.train("second")
        scene.accept("second")
        assert trainer.is_running()
        scene.ask_sums("sums")
        scene.ended(BASE, trainer)


@pytest.mark.linux
def test_on_a_small_board_the_trainer_and_other_work_take_turns(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bitfleet.edge.agent.policy.FOLLOW_UP_S", 0.0)

    def has_swap_file(process: psutil.Process) -> bool:
        files = map(os.path.realpath, Path(f"/proc/{process.pid}/fd").iterdir())
        return any(file.startswith(str(scene.config.state_dir)) and file.endswith("(deleted)") for file in files)

    with scene.device.running(scene.config):
        scene.aggregator.wait_for(Birth)
        scene.train("roomy", recipe="sign")
        digest = scene.accept("roomy").digest
        monkeypatch.setattr("bitfleet.edge.agent.memory_plan.agent_memory_bytes", lambda _: 200 << 20)
        with scene.holding(RESULT):
            scene.train("tight", recipe="sign")
            trainer = scene.waiter(RESULT)
            with scene.holding(PICTURE):
                scene.ask_sums("sums")
                worker = scene.waiter(PICTURE)
                assert has_swap_file(trainer)
            scene.accept("sums")
            scene.install(1)
            eventually(lambda: not has_swap_file(trainer), "the training's turn")
            assert not worker.is_running()
        assert scene.accept("tight").digest == digest


def test_a_training_is_resumed_replaced_and_cancelled(scene: Scene, caplog: pytest.LogCaptureFixture) -> None:
    """BF-191."""
    with scene.holding(BASE):
        with scene.device.running(scene.config):
            scene.aggregator.wait_for(Birth)
            scene.train("first")
            trainer = scene.waiter(BASE)
            scene.aggregator.say_round(7, "announced")
        scene.ended(BASE, trainer)
        with scene.device.running(scene.config):
            trainer = scene.waiter(BASE)
            scene.train("second")
            scene.ended(BASE, trainer)
            trainer = scene.waiter(BASE)
            scene.cancel("second")
            scene.ended(BASE, trainer)
            assert read_record(scene.device.folder / "journal").training is None
    with scene.device.running(scene.config):
        scene.aggregator.wait_for(Birth)
        scene.train("third")
        assert scene.aggregator.wait_for(Manifest).task == "third"
        scene.cancel("third")
        eventually(lambda: not list(scene.device.folder.rglob("*.update")), "an empty outbox")
    assert not list((scene.device.folder / "residuals").iterdir())
    assert "declined" not in caplog.text


def test_no_task_is_resumed_without_a_picture_folder(scene: Scene, caplog: pytest.LogCaptureFixture) -> None:
    with scene.holding(PICTURE), scene.device.running(scene.config):
        scene.aggregator.wait_for(Birth)
        scene.ask_sums("interrupted")
        scene.waiter(PICTURE)
    assert read_record(scene.device.folder / "journal").task is not None
    with scene.device.running(replace(scene.config, data=None)):
        scene.aggregator.wait_for(Birth, lambda birth: not birth.trains)
        scene.ask_sums("new")
        decline = scene.aggregator.wait_for(Decline)
    assert (decline.task, decline.reason) == ("new", DeclineReason.NO_DATA)
    assert read_record(scene.device.folder / "journal").task is None
    assert "Traceback" not in caplog.text


def test_offers_wait_for_their_turn(scene: Scene, caplog: pytest.LogCaptureFixture) -> None:
    """BF-192. The training also survives that all of its pictures are renamed while it reads them."""
    with scene.device.running(scene.config):
        scene.aggregator.wait_for(Birth)
        with scene.holding(PICTURE):
            scene.ask_sums("running")
            scene.waiter(PICTURE)
            scene.ask_sums("replaced", b"other")
            scene.ask_sums("newer", b"other")
            scene.ask_sums("last")
            scene.aggregator.say_round(9, "announced")
            scene.train("tune")
            eventually(lambda: read_record(scene.device.folder / "journal").training, "the last offer")
        done = list[str]()
        while len(done) < 4:
            manifest = scene.aggregator.wait_for(Manifest, lambda each: each.task not in done)
            scene.aggregator.receipt(manifest)
            done.append(manifest.task)
        assert [task for task in done if task != "tune"] == ["running", "newer", "last"]
        for mark in (scene.waiting / PICTURE).iterdir():
            mark.rmdir()
        with scene.holding(PICTURE):
            scene.train("renamed")
            scene.waiter(PICTURE)
            for path in list(scene.config.data.rglob("*.png")):
                path.rename(path.with_name(f"0{path.name}"))
        scene.accept("renamed")
    assert "declined" not in caplog.text


def test_a_killed_process_declines_only_its_own_task(scene: Scene) -> None:
    aggregator = scene.aggregator
    with scene.device.running(scene.config), scene.holding(BASE):
        aggregator.wait_for(Birth)
        scene.train("tune")
        trainer = scene.waiter(BASE)
        with scene.holding(PICTURE):
            for task, retry_s in (("once", FEATURES_RETRY_S), ("twice", 2 * FEATURES_RETRY_S)):
                scene.ask_sums(task)
                (process := scene.waiter(PICTURE)).kill()
                declined = aggregator.wait_for(Decline)
                assert (declined.task, declined.retry_after_s) == (task, retry_s)
                scene.ended(PICTURE, process)
            scene.ask_sums("sums")
            scene.waiter(PICTURE)
            trainer.kill()
            assert aggregator.wait_for(Decline).task == "tune"
        scene.accept("sums")


def test_models_arrive_while_a_share_hangs(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """BF-112. It hangs for scans and for a task, and still when the agent stops and starts."""
    aggregator, responds = scene.aggregator, threading.Event()
    for name in ("agent.scan_pace.HANGS_AFTER_S", "agent.pictures.START_S", "training.process._QUIET_S"):
        monkeypatch.setattr(f"bitfleet.edge.{name}", 0.3)
    with scene.device.running(scene.config), scene.holding(PICTURE):
        before = aggregator.wait_for(Birth, lambda birth: birth.samples and not birth.faults)
        monkeypatch.setattr(
            "bitfleet.datasets.test_split.open_source",
            lambda data, **more: responds.wait() and open_source(data, **more),
        )
        birth = aggregator.wait_for(Birth, lambda birth: birth.faults)
        assert f"{scene.config.data}: does not respond" in birth.faults[0].reason
        assert (birth.source, birth.samples) == (before.source, 16)
        scene.ask_sums("sums")
        assert "did nothing" in aggregator.wait_for(Decline).detail
        scene.install(1)
    with scene.device.running(scene.config):
        aggregator.wait_for(Birth, lambda birth: birth.session > before.session and birth.faults)
        scene.install(2)
        responds.set()
        assert aggregator.wait_for(Birth, lambda birth: not birth.faults).source == before.source


ENDLESS = {"epochs": 1000, "most_steps": 0, "batch": 2}
AMPLE_J = 1e6


def _overdraw(scene: Scene) -> None:
    """Answers of the user's own program take all of the credit."""
    with Account(scene.device.folder) as account:
        account.add(Use.ANSWERS, 1000 * AMPLE_J)
        account.add(Use.LEARNING, 1000 * AMPLE_J)


def test_a_training_pauses_without_energy_and_sends_what_it_has_when_its_budget_is_lowered(scene: Scene) -> None:
    """BF-230, BF-232."""
    aggregator = scene.aggregator
    model = export(1)
    with scene.device.running(replace(scene.config, budget_j_per_day=AMPLE_J)):
        assert KEEPS_BUDGET in aggregator.wait_for(Birth).codecs
        scene.install(1)
        scene.train("tune", **ENDLESS)
        aggregator.wait_for(Telemetry, lambda said: said.task == "tune" and said.progress)
        _overdraw(scene)
        held = aggregator.wait_for(Telemetry, lambda said: said.note.startswith(SAVING_ENERGY))
        assert held.budget_use.used_j > AMPLE_J
        scene.ask_sums("labels")
        scene.accept("labels")
        aggregator.offer_model(model, 1, budget="2000000 J a day")
        resumed = aggregator.wait_for(Telemetry, lambda said: said.budget_use.budget == "2000000 J a day")
        assert SAVING_ENERGY not in resumed.note
        aggregator.wait_for(Telemetry, lambda said: said.task == "tune" and said.progress > held.progress)
        aggregator.offer_model(model, 1, training_budget="0 J a day")
        scene.accept("tune")
    with scene.device.running(scene.config):
        aggregator.wait_for(Birth, lambda birth: birth.budget == "mains" and birth.offered_training_budget)
        scene.train("again")
        assert aggregator.wait_for(Decline).reason is DeclineReason.THROTTLED


def test_beside_richer_devices_a_training_sends_what_it_has_instead_of_pausing(scene: Scene) -> None:
    """BF-233."""
    aggregator = scene.aggregator
    with scene.device.running(replace(scene.config, budget_j_per_day=AMPLE_J)):
        assert ENDS_EARLY in aggregator.wait_for(Birth).codecs
        scene.install(1)
        scene.train("tune", may_wait=True, **ENDLESS)
        aggregator.wait_for(Telemetry, lambda said: said.task == "tune" and said.progress)
        _overdraw(scene)
        scene.accept("tune")
        scene.train("next", may_wait=True)
        declined = aggregator.wait_for(Decline)
        assert (declined.task, declined.reason, declined.retry_after_s) == ("next", DeclineReason.THROTTLED, 0)


def test_a_paused_training_sends_what_it_has_when_the_round_stops_waiting(scene: Scene) -> None:
    """BF-233."""
    aggregator = scene.aggregator
    with scene.device.running(replace(scene.config, budget_j_per_day=AMPLE_J)):
        aggregator.wait_for(Birth)
        scene.install(1)
        scene.train("tune", **ENDLESS)
        aggregator.wait_for(Telemetry, lambda said: said.task == "tune" and said.progress)
        _overdraw(scene)
        aggregator.wait_for(Telemetry, lambda said: said.note.startswith(SAVING_ENERGY))
        scene.train("tune", may_wait=True, **ENDLESS)
        assert scene.accept("tune").samples


def test_a_restart_brings_no_energy_and_only_new_labels_pass_without_it(scene: Scene) -> None:
    """BF-231."""
    aggregator = scene.aggregator
    config = replace(scene.config, budget_j_per_day=AMPLE_J)
    with scene.device.running(config):
        aggregator.wait_for(Birth)
        scene.install(1)
        scene.train("tune", **ENDLESS)
        aggregator.wait_for(Telemetry, lambda said: said.task == "tune" and said.progress)
    _overdraw(scene)
    with scene.device.running(config):
        aggregator.wait_for(Birth, lambda birth: birth.lacks_energy)
        assert aggregator.wait_for(Telemetry, lambda said: said.note.startswith(SAVING_ENERGY)).lifecycle == "idle"
        offered = aggregator.offer_model(export(2), 2, held_out=aggregator.keep(b"classifiers"), held_out_bytes=11)
        scene.ask_sums("other-rung", may_wait=True)
        declined = aggregator.wait_for(Decline)
        assert (declined.task, declined.reason, declined.retry_after_s) == ("other-rung", DeclineReason.THROTTLED, 0)
        with scene.holding(PICTURE):
            scene.ask_sums("labels")
            scene.waiter(PICTURE)
            assert not list(scene.device.folder.rglob(f"{offered.digest.hex()}*"))
        scene.accept("labels")
        aggregator.wait_for(Birth, lambda birth: birth.model_digest == offered.digest)


def test_weights_pass_through_memory_if_they_fit_and_the_update_is_the_same(
    scene: Scene, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    memory = tmp_path / "memory"
    memory.mkdir()
    monkeypatch.setattr("bitfleet.edge.agent.memory_plan.SHARED_MEMORY", memory)
    work = scene.config.state_dir / "work"
    with scene.device.running(scene.config):
        scene.aggregator.wait_for(Birth)
        scene.train("roomy", recipe="sign")
        digest = scene.accept("roomy").digest
        assert not (work / BASE).exists()
        assert not list(memory.iterdir())
        sample = measure(last_update(work), "sign")
        monkeypatch.setattr("bitfleet.edge.agent.memory_plan.usable_memory_bytes", lambda: 150 << 20)
        scene.train("tight", recipe="sign")
        assert scene.accept("tight").digest == digest
        assert (work / BASE).exists()
        assert sample.error == pytest.approx(measure(last_update(work), "sign").error, rel=0.02)


def test_training_outlives_its_folder_in_memory(scene: Scene, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    memory = tmp_path / "memory"
    memory.mkdir()
    monkeypatch.setattr("bitfleet.edge.agent.memory_plan.SHARED_MEMORY", memory)

    def lose_folder_before(file: str, task: str) -> None:
        with scene.holding(file):
            scene.train(task, recipe="sign")
            scene.waiter(file)
            (folder,) = memory.iterdir()
            shutil.rmtree(folder)

    with scene.device.running(scene.config):
        scene.aggregator.wait_for(Birth)
        lose_folder_before(BASE, "early")
        declined = scene.aggregator.wait_for(Decline)
        assert (declined.reason, declined.retry_after_s) == (DeclineReason.DOWNLOAD_FAILED, 60)
        lose_folder_before(RESULT, "late")
        digest = scene.accept("late").digest
        scene.train("undisturbed", recipe="sign")
        assert scene.accept("undisturbed").digest == digest


def test_a_full_disk_is_checked_again_soon(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    full = shutil.disk_usage(scene.held)._replace(free=0)
    with scene.device.running(scene.config):
        scene.aggregator.wait_for(Birth)
        with scene.holding(BASE), monkeypatch.context() as disk:
            scene.train("running")
            trainer = scene.waiter(BASE)
            disk.setattr(shutil, "disk_usage", lambda _: full)
            trainer.kill()
            declined = scene.aggregator.wait_for(Decline)
            assert (declined.reason, declined.retry_after_s) == (DeclineReason.TRAINING_FAILED, FULL_DISK_RETRY_S)
            scene.train("full")
            declined = scene.aggregator.wait_for(Decline, lambda each: each.task == "full")
            assert (declined.reason, declined.retry_after_s) == (DeclineReason.NO_SPACE, FULL_DISK_RETRY_S)
        scene.train("roomy")
        assert scene.accept("roomy").samples


def test_a_gpu_that_fails_is_reported_until_it_trains_again(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preference, "has_gpu_pytorch", lambda: True)
    monkeypatch.setattr(preference, "RETRY_S", 0.0)
    with scene.device.running(replace(scene.config, trainer="auto")):
        scene.aggregator.wait_for(Birth, lambda birth: birth.samples)
        scene.train("first")
        failed = scene.aggregator.wait_for(Birth, lambda birth: birth.faults)
        scene.accept("first")
        assert [fault.part for fault in failed.faults] == ["trainer"]
        assert "finds no CUDA device" in failed.faults[0].reason
        monkeypatch.setitem(TORCH_DEVICES, "auto", "cpu")
        scene.train("second")
        scene.aggregator.wait_for(Birth, lambda birth: not birth.faults)
        scene.accept("second")
