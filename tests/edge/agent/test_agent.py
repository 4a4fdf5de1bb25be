"""A whole agent with a real broker, HTTP, trainer, runtime and disk. Only the aggregator is scripted.

The agent runs in a thread here; `test_cli.py` runs it as a process.
"""

import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pi5 import install
from PIL import Image
from running_agent import Device, fresh
from support.commands.edge_support import (
    DEVICE,
    NETWORK,
    SPEC,
    TOPICS,
    ScriptedAggregator,
    broker,
    export,
)
from support.commands.failing import failing_once
from support.servers.mqtt_client import eventually

from bitfleet.aggregator.planner.records import DeviceInfo
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.common.hours import Hours
from bitfleet.edge.agent.uploader import LOST_IN_A_ROW, Revoked
from bitfleet.edge.camera.model import Installed
from bitfleet.edge.inference.backend import IN_USE_FILE, InUse
from bitfleet.edge.inference.kernel_choice import describe_machine
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.measure.history import Entry, remember
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Lifecycle, read_record
from bitfleet.edge.storage.outbox import Residuals
from bitfleet.edge.system.account import Account
from bitfleet.edge.system.cores import usable_cores
from bitfleet.edge.system.power import schedule
from bitfleet.edge.training.process import Trainer, TrainerChild, TrainerLimits, TrainingRequest
from bitfleet.edge.training.task import Progress
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.costs.picture_price import BOOKED
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES, chunk_at, to_bitmap
from bitfleet.protocol.wire.messages import (
    Birth,
    Classes,
    Decline,
    DeclineReason,
    EnergySource,
    Log,
    LogRequest,
    Manifest,
    Outcome,
    ServerState,
    State,
    Status,
    Telemetry,
)
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.spending import Use

pytestmark = pytest.mark.processes
ROUND_TRIP = [
    Lifecycle.DOWNLOADING,
    Lifecycle.TRAINING,
    Lifecycle.ENCODING,
    Lifecycle.UPLOADING,
    Lifecycle.IDLE,
]
"""AWAIT_RECEIPT comes before IDLE, unless the receipt is faster than the acknowledgement of the last chunk."""


class SharedTrainer(Trainer):
    """A real child process that agents share, since each start imports torch.

    Stopping it during a task still kills it.
    """

    at_work = False

    def run(self, request: TrainingRequest, on_progress: Callable[[Progress], None], **options: Any) -> Path:
        self.at_work = True
        try:
            return super().run(request, on_progress, **options)
        finally:
            self.at_work = False

    def stop(self) -> None:
        if self.at_work:
            super().stop()


@pytest.fixture(scope="module", autouse=True)
def _trainer() -> Iterator[None]:
    """All agents here share one trainer. Those in `test_cli.py` start their own."""
    shared = SharedTrainer(TrainerLimits())

    def share(*arguments: Any) -> Trainer:
        shared.timesheet = Trainer(*arguments).timesheet
        return shared

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("bitfleet.edge.agent.assembly.Trainer", share)
        yield
    Trainer.stop(shared)


@pytest.fixture
def url(tmp_path: Path) -> Iterator[BrokerUrl]:
    with broker("auto", tmp_path / "broker") as url:
        yield url


@pytest.fixture
def aggregator(url: BrokerUrl) -> Iterator[ScriptedAggregator]:
    with ScriptedAggregator.running(url) as aggregator:
        aggregator.say_state(online=True)
        yield aggregator


@pytest.fixture
def device(tmp_path: Path, aggregator: ScriptedAggregator) -> Device:
    return fresh(tmp_path / "device", aggregator)


def test_a_round_from_offer_to_receipt_and_the_model_after_it(device: Device, aggregator: ScriptedAggregator) -> None:
    with device.running():
        birth = aggregator.wait_for(Birth)
        assert birth.trains
        assert birth.samples == 60
        assert birth.model_digest == b""
        offer = aggregator.offer()
        manifest, payload = aggregator.take_upload()
        assert (manifest.task, manifest.nonce, manifest.base) == (offer.task, offer.nonce, offer.base)
        assert payload.header.content is Content.DELTA
        assert payload.header.pictures == manifest.samples
        assert manifest.energy_mj > 0
        device.until(Lifecycle.UPLOADING, Lifecycle.AWAIT_RECEIPT)
        assert device.pending() == [offer.task]
        aggregator.receipt(manifest)
        device.until(*ROUND_TRIP)
        assert device.pending() == []
        residual = Residuals(device.folder / "residuals").load(SPEC, 2)
        assert any(np.abs(values).max() > 0 for values in residual.values())
        model_offer = aggregator.offer_model(export(), 1)
        birth = aggregator.wait_for(Birth, lambda birth: birth.model_digest == model_offer.digest)
        assert [cost.precision for cost in birth.costs] == ["W8A8"]
        told = aggregator.wait_for(Telemetry, lambda said: said.model_version == 1)
        assert told.sent_bytes > manifest.payload_bytes
        assert told.account.training_mj > manifest.energy_mj / 2
        assert told.account.answers_mj == told.account.pictures == 0, "the speed test gives no answers"
    assert Runtime.restore(device.folder / "models")[0].current is not None
    assert Account(device.folder).totals().training_mj == pytest.approx(told.account.training_mj)
    assert read_record(device.folder / "journal").sent_bytes > told.sent_bytes
    aggregator.wait_for(State, lambda state: state.status is Status.OFFLINE)


def test_chunks_that_never_arrive_become_smaller(
    device: Device, aggregator: ScriptedAggregator, caplog: pytest.LogCaptureFixture
) -> None:
    """Over MQTT 3.1.1, Mosquitto acknowledges and drops what exceeds its `message_size_limit`."""

    def has_all() -> bool:
        aggregator.listen()
        return aggregator.assembly.complete

    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer()
        manifest = aggregator.take_payload()
        for _ in range(LOST_IN_A_ROW):
            aggregator.need(manifest, aggregator.begin(manifest).missing)
            eventually(has_all, "the same chunks")
        aggregator.need(manifest, aggregator.begin(manifest).missing)
        smaller = aggregator.wait_for(Manifest, lambda each: each.chunk_bytes < manifest.chunk_bytes)
        aggregator.need(smaller, aggregator.begin(smaller).missing)
        eventually(has_all, "smaller chunks")
        assert aggregator.assembly.payload() == aggregator.payload
    assert "too large for the broker" in caplog.text


CALLS = (
    "bitfleet.edge.agent.gates.TemperatureGate.check",
    "bitfleet.edge.agent.power.Power.advance",
    "bitfleet.edge.agent.loop.first_closed",
    "bitfleet.edge.agent.telemetry.Reporter._telemetry",
    "bitfleet.edge.agent.loop.open_question",
    "bitfleet.edge.system.waiting.Waiting.report",
    "bitfleet.edge.connection.link.admit",  # in a callback of paho
    "bitfleet.edge.storage.journal.write_atomic",  # the disk
)


def test_telemetry_comes_as_often_as_the_aggregator_asks(device: Device, aggregator: ScriptedAggregator) -> None:
    """BF-125"""
    with device.running():
        aggregator.say(TOPICS.server_state, ServerState(True, "test", telemetry_s=0.2), retain=True)
        for _ in range(8):  # which would take four minutes at the usual interval
            aggregator.wait_for(Telemetry)


def test_no_failing_call_ends_the_agent(
    device: Device, aggregator: ScriptedAggregator, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("loop.RETRY_S", "loop.GATES_EVERY_S", "loop.TICK_S", "telemetry.TELEMETRY_S"):
        monkeypatch.setattr(f"bitfleet.edge.agent.{name}", 0.01)
    model, classes = export(), Classes(("a", "b"))
    with device.running():
        for call in CALLS:
            with failing_once(call) as failed:
                aggregator.say(TOPICS.device(DEVICE, "offer"), classes)
                eventually(failed.is_set, f"the failure of {call}")
                classes = Classes(classes.names[::-1])
        for call in ("onnxruntime.InferenceSession", "bitfleet.edge.agent.backends.pictures_for"):
            with failing_once(call) as failed:
                aggregator.offer_model(model, 1)
                eventually(failed.is_set, f"the failure of {call}")
        with failing_once("psutil.virtual_memory"):  # while it sends its birth message
            aggregator.offer_model(export(1), 2)
            aggregator.wait_for(Telemetry, lambda said: said.model_version == 2)
        with failing_once("bitfleet.edge.agent.local_update.compute"):
            aggregator.offer()
            assert aggregator.wait_for(Decline).reason == DeclineReason.TRAINING_FAILED


def test_no_round_waits_for_a_model(
    device: Device, aggregator: ScriptedAggregator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The download takes as long as the training, and the model is installed afterwards."""
    model, answer, done = export(), aggregator.answer, threading.Event()

    def slow(request: BaseHTTPRequestHandler, broker_url: str) -> None:
        if request.path.endswith(sha256(model).hexdigest()):
            done.wait(60)
        answer(request, broker_url)

    monkeypatch.setattr(aggregator, "answer", slow)
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer_model(model, 1)
        aggregator.offer()
        manifest, _ = aggregator.take_upload()
        done.set()
        aggregator.receipt(manifest)
        aggregator.wait_for(Birth, lambda birth: birth.model_digest == sha256(model).digest())


def test_installations_are_repeated_until_an_aggregator_has_them(
    device: Device, aggregator: ScriptedAggregator
) -> None:
    """BF-311."""

    def reported_with(version: int) -> list[int]:
        offer = aggregator.offer_model(export(version), version)
        birth = aggregator.wait_for(Birth, lambda birth: birth.model_digest == offer.digest)
        return [each.version for each in birth.installations]

    with device.running():
        aggregator.wait_for(Birth)
        assert [reported_with(version) for version in (1, 2, 3)] == [[1], [2], [3]]
        aggregator.say_state(online=False)
        assert reported_with(4) == [1, 2, 3, 4]
    session = read_record(device.folder / "journal").session
    with device.running():
        birth = aggregator.wait_for(Birth, lambda birth: birth.session > session)
        assert [each.version for each in birth.installations] == [1, 2, 3, 4]


def test_all_cores_work_until_the_aggregator_chooses_fewer(
    device: Device, aggregator: ScriptedAggregator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """BF-180."""
    for module in ("bitfleet.edge.agent.backends", "bitfleet.edge.inference.backend"):
        monkeypatch.setattr(f"{module}.usable_cores", lambda: 4)
    monkeypatch.setattr("bitfleet.edge.system.cores.read_temperature_c", lambda: None)
    monkeypatch.setattr("bitfleet.edge.agent.assembly.Trainer", Trainer)
    model, camera, requests, send = export(), Installed(device.folder, threads=0), [], TrainerChild.send
    monkeypatch.setattr(TrainerChild, "send", lambda child, line: (requests.append(line), send(child, line)))
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer_model(model, 1, backend="a later release's")
        birth = aggregator.wait_for(Birth, lambda birth: birth.backends)
        assert [each.threads for each in birth.backends] == [1, 2, 4]
        assert (birth.backend, birth.costs) == ("cpu:4", (birth.backends[2].cost,))
        assert not camera.follow_backend()
        aggregator.offer_model(model, 1, backend="cpu:2")
        assert aggregator.wait_for(Birth, lambda birth: birth.backend == "cpu:2").costs == (birth.backends[1].cost,)
        assert camera.follow_backend()
        aggregator.offer()
        eventually(lambda: requests, "the task")
    assert '"threads": 2' in requests[0]
    assert InUse.read(device.folder).threads == 2
    (device.folder / IN_USE_FILE).write_text("[3]")
    assert InUse.read(device.folder) == InUse("cpu", 4)


def test_the_birth_carries_what_was_measured_with_this_network(device: Device, aggregator: ScriptedAggregator) -> None:
    """The user has measured the fleet's network on the device, also at the precision that it is about to get."""
    measured = Entry("2026-01-01T00:00:00+00:00", SPEC, "W8A8", 120.0, 40.0, EnergySource.MODELLED)
    measured = replace(measured, threads=usable_cores(), machine=describe_machine())
    lower = replace(measured, precision="W4A8", energy_mj=10.0)
    remember(device.folder, [measured, lower, replace(measured, precision="W1A8", architecture="cnn4")])
    with device.running():
        aggregator.wait_for(Birth)
        model_offer = aggregator.offer_model(export(), 1)
        birth = aggregator.wait_for(Birth, lambda birth: birth.model_digest == model_offer.digest)
    own, scaled = birth.costs
    assert own.latency_ms < measured.latency_ms, "the agent's later timing counts"
    assert (scaled.precision, scaled.energy_mj) == ("W4A8", pytest.approx(own.energy_mj / 4))


def test_the_birth_prices_a_picture_by_its_files_and_then_by_the_account(
    device: Device, aggregator: ScriptedAggregator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """BF-230."""
    monkeypatch.setattr("bitfleet.edge.agent.scan_pace.LOOK_EVERY_S", 3600.0)
    monkeypatch.setattr("bitfleet.edge.agent.pricing.LOOK_EVERY_S", 0.2)
    pictures = device.folder / "pictures"
    add_picture(pictures / "cat" / "1.png")
    with device.running(replace(device.config, data=pictures)):
        aggregator.wait_for(Birth)
        aggregator.offer_model(export(), 1)
        assert BOOKED not in aggregator.wait_for(Birth, lambda birth: birth.frame_mj > 0).codecs
        with Account(device.folder) as account:
            account.add(Use.ANSWERS, 50 * 900.0, pictures=50)
        birth = aggregator.wait_for(Birth, lambda birth: BOOKED in birth.codecs)
    assert birth.costs[0].energy_mj + birth.frame_mj == pytest.approx(900.0)
    assert len(birth.frame_costs) == 6
    assert DeviceInfo.of(birth).frame_mj_at(birth.frame_costs[0].side) == birth.frame_mj


def test_a_misspelt_folder_raises_a_question_until_it_is_renamed(
    device: Device, aggregator: ScriptedAggregator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """BF-107."""
    monkeypatch.setattr("bitfleet.edge.agent.scan_pace.LOOK_EVERY_S", 0.5)
    pictures = device.folder / "pictures"
    for name in ("cat", "dgo"):
        add_picture(pictures / name / "1.png")
    with device.running(replace(device.config, data=pictures)):
        birth = aggregator.wait_for(Birth)
        assert (birth.classes, birth.class_source) == (("cat", "dgo"), "folders")
        aggregator.say(TOPICS.device(DEVICE, "offer"), Classes((), "which classes are there?"))
        aggregator.wait_for(Telemetry, lambda said: said.note == "waits for you: which classes are there?")
        aggregator.say(TOPICS.device(DEVICE, "offer"), Classes(("cat", "dog")))
        aggregator.wait_for(Telemetry, lambda said: said.note == "waits for the aggregator to accept 'dgo'")
        aggregator.say(TOPICS.device(DEVICE, "offer"), Classes(("cat", "dog"), "is class 'dgo' the fleet's 'dog'?"))
        aggregator.wait_for(Telemetry, lambda said: said.note == "waits for you: is class 'dgo' the fleet's 'dog'?")
        (pictures / "dgo").rename(pictures / "Dog")
        assert aggregator.wait_for(Birth).classes == ("Dog", "cat")
        aggregator.wait_for(Telemetry, lambda said: not said.note)


def add_picture(file: Path, side: int = 32) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    Image.new("L", (side, side)).save(file)


def test_pictures_may_arrive_while_the_agent_runs(
    device: Device, aggregator: ScriptedAggregator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens with a network share that is mounted late, or a folder that a camera fills."""
    monkeypatch.setattr("bitfleet.edge.agent.scan_pace.LOOK_EVERY_S", 0.1)
    monkeypatch.setattr("bitfleet.edge.agent.scan_pace.SETTLE_S", 0.1)
    pictures = device.folder / "pictures"
    with device.running(replace(device.config, data=pictures)):
        birth = aggregator.wait_for(Birth)
        assert (birth.trains, birth.samples, [fault.part for fault in birth.faults]) == (False, 0, ["pictures"])
        add_picture(pictures / "cat" / "1.png")
        birth = aggregator.wait_for(Birth)
        assert (birth.trains, birth.samples, birth.classes, birth.faults) == (True, 1, ("cat",), ())
        sources = {birth.source}
        add_picture(pictures / "cat" / "2.png")
        birth = aggregator.wait_for(Birth)
        assert (birth.samples, birth.source in sources) == (2, False)
        sources.add(birth.source)
        add_picture(pictures / "cat" / "2.png", side=64)
        assert aggregator.wait_for(Birth).source not in sources, "another picture has taken its place"
        add_picture(pictures / "dog" / "1.png")
        birth = aggregator.wait_for(Birth)
        assert (birth.samples, birth.classes) == (3, ("cat", "dog"))
        pictures.rename(device.folder / "unmounted")
        assert aggregator.wait_for(Birth).samples == 0


def base_of(seed: int) -> bytes:
    """A base model that only a test has."""
    tensors = initial_tensors(NETWORK, Precision.parse("W8A8"), seed)
    return encode(Header(SPEC, "fp32", "W8A8", Content.WEIGHTS, 0), tensors, np.random.default_rng(0))


def play_round(device: Device, aggregator: ScriptedAggregator) -> None:
    """Complete the first round, after which the device listens to the broadcasts for W8A8."""
    aggregator.wait_for(Birth)
    aggregator.offer()
    manifest, _ = aggregator.take_upload()
    aggregator.receipt(manifest)
    device.until(*ROUND_TRIP)


def spread(aggregator: ScriptedAggregator, data: bytes, *numbers: int) -> None:
    """Publish pieces of a blob."""
    for number in numbers:
        topic = TOPICS.model("W8A8", sha256(data).digest(), number)
        aggregator.mqtt.publish(topic, chunk_at(data, DEFAULT_CHUNK_BYTES, number), qos=0)


def test_a_base_that_is_broadcast_need_not_be_downloaded(device: Device, aggregator: ScriptedAggregator) -> None:
    """BF-034: it cannot be downloaded. The subscription survives a restart, and pieces may arrive before the offer."""
    with device.running():
        play_round(device, aggregator)
        base = base_of(1)
        aggregator.offer("task-2", 2, base=sha256(base).digest(), base_bytes=len(base), broadcast=True)
        spread(aggregator, base, 2, 0, 1)
        manifest, _ = aggregator.take_upload()
        aggregator.receipt(manifest)
        device.until(*ROUND_TRIP)
    with device.running():
        aggregator.wait_for(Birth)
        base = base_of(2)
        spread(aggregator, base, 0, 1, 2)
        aggregator.offer("task-3", 3, base=sha256(base).digest(), base_bytes=len(base), broadcast=True)
        assert aggregator.take_upload()[0].task == "task-3"


def test_lost_or_damaged_pieces_of_a_broadcast_are_downloaded(device: Device, aggregator: ScriptedAggregator) -> None:
    """BF-034: first a piece is missing, then a piece belongs to another blob."""
    with device.running():
        play_round(device, aggregator)
        for round_, spoil in ((2, b""), (3, bytes(DEFAULT_CHUNK_BYTES))):
            base = base_of(round_)
            aggregator.offer(f"task-{round_}", round_, base=aggregator.keep(base), base_bytes=len(base), broadcast=True)
            spread(aggregator, base, 0, 2)
            if spoil:
                aggregator.mqtt.publish(TOPICS.model("W8A8", sha256(base).digest(), 1), spoil, qos=0)
            manifest, _ = aggregator.take_upload()
            assert manifest.task == f"task-{round_}"
            aggregator.receipt(manifest)
            device.until(*ROUND_TRIP)


def test_receipts_that_are_forged_or_for_another_payload_are_ignored(
    device: Device, aggregator: ScriptedAggregator
) -> None:
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer()
        manifest, _ = aggregator.take_upload()
        aggregator.receipt(manifest, digest=bytes(32))
        aggregator.receipt(manifest, key=SigningKey.generate())
        again = aggregator.wait_for(Manifest)
        assert again.digest == manifest.digest
        assert device.pending() == [manifest.task]
        aggregator.receipt(manifest)
        device.until(Lifecycle.IDLE)
        assert device.pending() == []


def test_a_rejected_update_is_removed_from_outbox_and_residual(device: Device, aggregator: ScriptedAggregator) -> None:
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer()
        manifest, _ = aggregator.take_upload()
        aggregator.receipt(manifest, Outcome.REFUSED, refusal="norm", reason="too far")
        device.until(Lifecycle.IDLE)
        assert device.pending() == []
        assert Residuals(device.folder / "residuals").load(SPEC, 2) == {}


def test_only_the_missing_chunks_are_sent_again(device: Device, aggregator: ScriptedAggregator) -> None:
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer(recipe="fp32")
        manifest, _ = aggregator.take_upload()
        assert len(aggregator.chunks) == 3
        device.until(Lifecycle.AWAIT_RECEIPT)
        aggregator.chunks.clear()
        aggregator.need(manifest, to_bitmap([1], 3))
        eventually(lambda: (aggregator.listen(), aggregator.chunks == [1])[1], "the hole to be filled")
        device.until(Lifecycle.UPLOADING, Lifecycle.AWAIT_RECEIPT)
        aggregator.receipt(manifest)
        device.until(Lifecycle.IDLE)


def test_only_a_small_update_follows_its_manifest_and_only_the_first_time(
    device: Device, aggregator: ScriptedAggregator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """BF-101."""
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer()
        assert aggregator.wait_for(Manifest).unasked
        repeated = aggregator.wait_for(Manifest)
        assert not repeated.unasked
        aggregator.receipt(repeated)
        device.until(Lifecycle.IDLE)
        monkeypatch.setattr("bitfleet.edge.agent.uploader.UNASKED_BYTES", repeated.payload_bytes - 1)
        aggregator.chunks.clear()
        aggregator.offer("task-2", 2)
        manifest = aggregator.wait_for(Manifest)
        assert not manifest.unasked
        assert aggregator.chunks == []
        aggregator.need(manifest, aggregator.begin(manifest).missing)
        eventually(lambda: (aggregator.listen(), aggregator.chunks == [0])[1], "the update")


def test_uploads_are_held_while_the_aggregator_is_offline(
    device: Device, aggregator: ScriptedAggregator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bitfleet.edge.agent.loop.AWAY_S", 0.0)
    aggregator.say_state(online=False)
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.wait_for(
            Telemetry, lambda said: said.note == "waits for the aggregator, which is not connected to its broker"
        )
        aggregator.offer()
        device.until(Lifecycle.UPLOADING)
        with pytest.raises(AssertionError, match="timed out"):
            eventually(
                lambda: (aggregator.listen(), any(isinstance(m, Manifest) for _, m in aggregator.heard))[1], "none", 1.5
            )
        aggregator.say_state(online=True)
        aggregator.wait_for(Telemetry, lambda said: not said.note)
        manifest, _ = aggregator.take_upload()
        aggregator.receipt(manifest)
        device.until(Lifecycle.IDLE)


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    """The digest of the update from an undisturbed device."""
    folder = tmp_path_factory.mktemp("undisturbed")
    with broker("auto", folder / "broker") as url, ScriptedAggregator.running(url) as aggregator:
        device = fresh(folder / "device", aggregator)
        with device.running():
            aggregator.wait_for(Birth)
            aggregator.offer()
            manifest, _ = aggregator.take_upload()
    digest: bytes = manifest.digest
    return digest


@pytest.mark.parametrize("state", [*ROUND_TRIP[:-1], Lifecycle.AWAIT_RECEIPT])
def test_killed_in_any_state_it_delivers_the_same_bytes_once(
    device: Device, aggregator: ScriptedAggregator, undisturbed: bytes, state: Lifecycle
) -> None:
    device.die_at = state
    with device.running():
        aggregator.wait_for(Birth)
        offer = aggregator.offer()
        if state is Lifecycle.AWAIT_RECEIPT:
            aggregator.take_upload()
        eventually(lambda: device.ended, f"death at {state}", within_s=60)
    device.die_at = None
    trained_before = device.states.count(Lifecycle.TRAINING)
    stored = device.pending() == [offer.task]
    # These two states may be over before the agent's own thread hears of them.
    if state not in {Lifecycle.TRAINING, Lifecycle.ENCODING}:
        assert stored == (state in {Lifecycle.UPLOADING, Lifecycle.AWAIT_RECEIPT})
    aggregator.say_round(9, "announced", "night")  # BF-090: another job's rounds do not affect this task
    aggregator.say_round(1, "collecting")
    with device.running():
        manifest, _ = aggregator.take_upload()
        assert manifest.task == offer.task
        aggregator.receipt(manifest)
        device.until(Lifecycle.IDLE)
        assert device.states.count(Lifecycle.TRAINING) == trained_before + (not stored)
    assert manifest.digest == undisturbed


def test_only_the_classifier_is_trained_if_its_model_runs_and_a_kill_changes_nothing(
    device: Device, aggregator: ScriptedAggregator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """BF-086, on a device without torch."""
    monkeypatch.setattr("bitfleet.edge.training.process.find_spec", lambda _: None)
    model = export()
    with device.running():
        birth = aggregator.wait_for(Birth)
        assert (birth.trains, birth.trains_classifier) == (False, True)
        aggregator.offer_classifier(model, deadline_s=1.0)
        declined = aggregator.wait_for(Decline)
        assert (declined.reason, "is not installed here" in declined.detail) == (DeclineReason.DOWNLOAD_FAILED, True)
        device.die_at = Lifecycle.TRAINING
        aggregator.offer_classifier(model, "task-2")
        offered = aggregator.offer_model(model, 1)  # may come later, as after a restart
        aggregator.wait_for(Birth, lambda birth: birth.model_digest == offered.digest)
        eventually(lambda: device.ended, "death", within_s=60)
    device.die_at = None
    passed = ROUND_TRIP if not device.pending() else [Lifecycle.IDLE]  # training may end before it is reported
    aggregator.say_round(1, "collecting")
    with device.running():
        manifest, payload = aggregator.take_upload()
        assert (manifest.task, payload.header.content) == ("task-2", Content.HEAD)
        assert (manifest.samples, manifest.energy_source) == (payload.header.pictures, EnergySource.MODELLED)
        assert np.abs(payload.tensors["classifier.weight"]).max() > 0
        aggregator.receipt(manifest)
        device.until(*passed)


def test_a_task_from_before_a_restart_is_dropped_when_its_round_is_over(
    device: Device, aggregator: ScriptedAggregator
) -> None:
    device.die_at = Lifecycle.DOWNLOADING
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer()
        eventually(lambda: device.ended, "death", within_s=60)
    device.die_at = None
    device.states.clear()
    aggregator.say_round(2, "offered")
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer("task-2", 2)
        manifest, _ = aggregator.take_upload()
        assert manifest.task == "task-2"
        aggregator.receipt(manifest)
        device.until(*ROUND_TRIP)
    assert device.passed(ROUND_TRIP) == ROUND_TRIP


def test_offers_it_cannot_do_are_declined_with_their_reasons(device: Device, aggregator: ScriptedAggregator) -> None:
    wrong: dict[str, tuple[dict[str, object], DeclineReason]] = {
        "architecture": ({"architecture": "vgg:width=1"}, DeclineReason.UNSUPPORTED),
        "precision": ({"precision": "W8A4"}, DeclineReason.UNSUPPORTED),
        "recipe": ({"recipe": "zip"}, DeclineReason.UNSUPPORTED),
        "file": ({"recipe": "ternary.py:Ternary"}, DeclineReason.UNSUPPORTED),
        "plugin": ({"recipe": "plugin:absent"}, DeclineReason.UNSUPPORTED),
        "no-base": ({"base": bytes(32)}, DeclineReason.DOWNLOAD_FAILED),
        "base-size": ({"base_bytes": 1 << 30}, DeclineReason.DOWNLOAD_FAILED),
        "other-base": ({"architecture": SPEC.replace("0.0625", "0.125")}, DeclineReason.UNSUPPORTED),
        "table": ({"table": bytes(32)}, DeclineReason.UNSUPPORTED),
    }
    with device.running():
        aggregator.wait_for(Birth)
        for task, (changes, reason) in wrong.items():
            aggregator.offer(task, **changes)
            decline = aggregator.wait_for(Decline)
            assert (decline.task, decline.reason) == (task, reason)
            assert decline.detail
        aggregator.offer("good")
        manifest, _ = aggregator.take_upload()
        assert manifest.task == "good"
        aggregator.receipt(manifest)
        device.until(Lifecycle.IDLE)


def test_a_full_disk_delays_work_and_loses_nothing(tmp_path: Path, aggregator: ScriptedAggregator) -> None:
    folder = tmp_path / "disk"
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", str(folder)]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("mounting a small disk takes more rights than this user has")
    try:
        device = fresh(folder / "device", aggregator)
        with device.running():
            aggregator.wait_for(Birth)
            filler = folder / "filler"
            with filler.open("wb", buffering=0) as file, suppress(OSError):
                while file.write(bytes(4096)):
                    pass
            aggregator.offer("task-1")
            time.sleep(1.0)
            assert Lifecycle.TRAINING not in device.states
            filler.unlink()
            aggregator.offer("task-1")
            manifest, _ = aggregator.take_upload()
            aggregator.receipt(manifest)
            device.until(*ROUND_TRIP)
        assert device.ended == []
        assert device.states.count(Lifecycle.TRAINING) == 1
    finally:
        subprocess.run(["umount", str(folder)], check=True)


def test_a_second_offer_is_declined_during_training_and_a_repeated_one_is_not(
    device: Device, aggregator: ScriptedAggregator
) -> None:
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer("task-1", epochs=10)
        device.until(Lifecycle.TRAINING)
        aggregator.offer("task-1", epochs=10)
        aggregator.offer("task-2")
        decline = aggregator.wait_for(Decline)
        assert (decline.task, decline.reason) == ("task-2", DeclineReason.BUSY)
        manifest, _ = aggregator.take_upload()
        assert manifest.task == "task-1"
        aggregator.receipt(manifest)
        device.until(*ROUND_TRIP)
        assert device.states.count(Lifecycle.TRAINING) == 1


def test_it_stops_training_layers_that_nobody_waits_for(device: Device, aggregator: ScriptedAggregator) -> None:
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer("task-1", epochs=1000, method="oqfl+stored+body")
        device.until(Lifecycle.TRAINING)

        def is_idle() -> bool:
            aggregator.say_round(1, "aborted")  # again, since the trainer may not have begun
            return device.states[-1] is Lifecycle.IDLE

        eventually(is_idle, "the end of training", within_s=60)
        aggregator.offer("task-2", 2)
        manifest, _ = aggregator.take_upload()
        assert manifest.task == "task-2"
        aggregator.receipt(manifest)
        device.until(*ROUND_TRIP)


def test_in_quiet_hours_it_sleeps_and_says_so(device: Device, aggregator: ScriptedAggregator) -> None:
    settings = device.config
    always = Config(
        state_dir=settings.state_dir,
        device=DEVICE,
        aggregator=aggregator.url,
        data=settings.data,
        quiet_hours=Hours.parse("00:00-23:59"),
    )
    with device.running(always):
        aggregator.wait_for(State, lambda state: state.status is Status.SLEEPING)
        aggregator.offer()
        decline = aggregator.wait_for(Decline)
        assert decline.reason is DeclineReason.SLEEPING
        assert device.states[-1] is Lifecycle.SLEEPING


def test_a_revoked_device_stops(device: Device, aggregator: ScriptedAggregator) -> None:
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer()
        manifest, _ = aggregator.take_upload()
        aggregator.receipt(manifest, Outcome.REFUSED, refusal="revoked", reason="by the operator")
        eventually(lambda: device.ended, "the end")
        assert device.states[-1] is Lifecycle.REVOKED
        assert isinstance(device.ended[0], Revoked)


def test_a_model_that_does_not_load_is_not_used_and_the_next_one_is(
    device: Device, aggregator: ScriptedAggregator
) -> None:
    with device.running():
        aggregator.wait_for(Birth)
        aggregator.offer_model(b"no model", 1)
        note = aggregator.wait_for(Telemetry, lambda said: "rejected the model" in said.note)
        assert note.model_version == 0
        offer = aggregator.offer_model(export(precision="W1A8"), 2, "W1A8")
        birth = aggregator.wait_for(Birth, lambda birth: birth.model_digest == offer.digest)
        assert [cost.precision for cost in birth.costs] == ["W1A8"]


def test_without_pictures_it_only_runs_inference(device: Device, aggregator: ScriptedAggregator) -> None:
    """BF-111, BF-112, BF-113."""
    (device.folder / "digits.npz").write_bytes(b"no archive")
    with device.running():
        birth = aggregator.wait_for(Birth)
        assert not birth.trains
        assert birth.samples == 0
        assert "not training until this is fixed" in aggregator.wait_for(Telemetry).error
        assert ([fault.part for fault in birth.faults], birth.sends_log) == (["pictures"], True)
        aggregator.say(TOPICS.device(DEVICE, "offer"), LogRequest("request-1"))
        log = aggregator.wait_for(Log)
        assert log.request == "request-1"
        assert any("ERROR device pi" in line and "not training until this is fixed" in line for line in log.lines)


def test_a_meter_is_listed_in_the_birth_and_its_idle_power_is_not_charged_to_work(
    device: Device,
    aggregator: ScriptedAggregator,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """This meter always shows the same power."""
    install(tmp_path, monkeypatch)
    monkeypatch.setattr("bitfleet.edge.measure.quick.LONGEST_S", 2.0)
    with device.running(replace(device.config, meter="raspberry", threads=1)):
        assert aggregator.wait_for(Birth).meters == ("raspberry",)
        aggregator.offer()
        manifest, _ = aggregator.take_upload()
        assert manifest.energy_source is EnergySource.MODELLED
        aggregator.receipt(manifest)
        aggregator.offer_model(export(), 1)
        (cost,) = aggregator.wait_for(Birth, lambda birth: birth.costs).costs
        assert cost.source is EnergySource.MODELLED
    assert "the energy of W8A8 on cpu:1 is modelled, because meter raspberry" in caplog.text


def test_a_meter_that_vanishes_during_training_is_modelled_and_reported(
    device: Device,
    aggregator: ScriptedAggregator,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    said = install(tmp_path, monkeypatch)
    with device.running(replace(device.config, meter="raspberry")):
        aggregator.wait_for(Birth)
        aggregator.offer()
        device.until(Lifecycle.TRAINING)
        said.unlink()
        (fault,) = aggregator.wait_for(Birth, lambda birth: birth.faults).faults
        manifest, _ = aggregator.take_upload()
        assert manifest.energy_source is EnergySource.MODELLED
        note = aggregator.wait_for(Telemetry, lambda telemetry: telemetry.note).note
    assert fault.part == "meter"
    assert "energy is modelled: meter raspberry: vcgencmd pmic_read_adc ended with status 1" in note
    assert note[:60] in caplog.text


def test_a_missing_configured_meter_causes_only_a_warning(
    device: Device, aggregator: ScriptedAggregator, caplog: pytest.LogCaptureFixture
) -> None:
    with device.running(replace(device.config, meter="hwmon:ina226")):
        birth = aggregator.wait_for(Birth)
        assert (birth.meters, [fault.part for fault in birth.faults]) == ((), ["meter"])
        aggregator.offer()
        manifest, _ = aggregator.take_upload()
        assert manifest.energy_source is EnergySource.MODELLED
    assert f"device {DEVICE}: meter hwmon:ina226: 0 channels" in caplog.text
    assert "energy is modelled" in caplog.text


def test_a_low_battery_declines_training_but_takes_the_cheaper_model(
    device: Device, aggregator: ScriptedAggregator
) -> None:
    """BF-221"""
    with device.running(replace(device.config, battery_command=("echo", "5"), budget_j_per_day=40.0)):
        birth = aggregator.wait_for(Birth)
        assert (birth.budget_share, birth.sync_s) == (0.01, 0)
        assert "battery" in [fault.part for fault in birth.faults]
        aggregator.offer()
        assert aggregator.wait_for(Decline).reason == DeclineReason.THROTTLED
        aggregator.offer_model(export(), 1)
        assert aggregator.wait_for(Telemetry, lambda said: said.model_version == 1).charge_percent == 5


def test_a_wake_finishes_its_work_and_leaves(
    device: Device, aggregator: ScriptedAggregator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """BF-220"""
    monkeypatch.setattr("bitfleet.edge.agent.power.AFTER_WORK_S", 0.0)
    monkeypatch.setattr("bitfleet.edge.agent.power.PATIENCE_S", 600.0)
    device.once = True
    with device.running(replace(device.config, sleep_s=7200.0)) as agent:
        assert aggregator.wait_for(Birth).sync_s == 7200
        aggregator.offer_model(export(), 1)
        aggregator.wait_for(State, lambda state: state.status is Status.OFFLINE)
        assert agent.has_left
    assert Runtime.restore(device.folder / "models")[0].current is not None
    assert schedule.load_wakes(device.folder).tried_at


def test_a_wake_without_an_aggregator_gives_up(
    device: Device, aggregator: ScriptedAggregator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bitfleet.edge.agent.power.PATIENCE_S", 0.0)
    aggregator.say_state(online=False)
    device.once = True
    with device.running() as agent:
        eventually(lambda: agent.has_left, "the end of the wake", within_s=60)
    assert schedule.load_wakes(device.folder).failures == 1
    assert not schedule.must_connect(device.config, 60.0)


def test_an_agent_leaves_a_metered_link_whose_limit_is_reached(device: Device, aggregator: ScriptedAggregator) -> None:
    """BF-222"""
    config = replace(device.config, metered_mb_per_month=0.005)
    with device.running(config) as agent:
        assert aggregator.wait_for(Birth).metered_mb_per_month == 0.005
        eventually(lambda: agent.has_left, "the end of the connection", within_s=60)
    assert schedule.load_traffic(device.folder).used_bytes > 5000
    schedule.make_due(device.folder)
    assert not schedule.must_connect(config, 0.0)
    assert schedule.must_connect(replace(config, metered_mb_per_month=100.0), 0.0)
