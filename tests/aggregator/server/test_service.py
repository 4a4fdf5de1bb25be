"""The whole aggregator: real broker, real HTTP, real disk, and devices on the wire."""

import os
import signal
import socket
import stat
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
from fleets.plain_job import PLAIN_JOB
from PIL import Image
from support.fleets.fleet import STRAIGHT
from support.fleets.wire_device import WireDevice
from support.inputs.strategies import SHALLOW
from support.servers.brokers import url_in
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs_mosquitto

from bitfleet.aggregator import ports
from bitfleet.aggregator.config import Config, ConfigError, load
from bitfleet.aggregator.models.initial_model import JobMismatch
from bitfleet.aggregator.server import job_loop
from bitfleet.aggregator.server.hold_out import load_hold_out
from bitfleet.aggregator.server.service import Service, _free_ports, open_service
from bitfleet.aggregator.storage import state_dir
from bitfleet.aggregator.storage.database import StoreError
from bitfleet.aggregator.storage.state_dir import StateDirError, admin_token, locked
from bitfleet.aggregator.storage.store import Store
from bitfleet.protocol.wire.envelope import open_envelope
from bitfleet.protocol.wire.messages import RoundState, ServerState
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.protocol.wire.topics import Topics
from bitfleet.simulation.local.processes import Child, Children

TOPICS = Topics("test")
BROKERS = [
    pytest.param(
        "mosquitto",
        marks=needs_mosquitto,
    ),
    "embedded",
]


def config_of(folder: Path, kind: str = "embedded", **changes: Any) -> Config:
    job = PLAIN_JOB | {
        "architecture": SHALLOW.spec,
        "rounds": 1,
        "recipe": "sign",
        "min_devices": 2,
        "deadline_s": 60.0,
    }
    overrides = {
        "state_dir": folder / "state",
        "fleet": "test",
        "http_port": 0,
        "broker": kind,
        "broker_port": 0,
        "keep_free_mb": 0,  # disks here may be small
        "page": False,
        "job": job | changes.pop("job", {}),
        **changes,
    }
    return load(environment={}, overrides=overrides)


@contextmanager
def running(config: Config) -> Iterator[tuple[Service, httpx.Client]]:
    """A service whose coordinator works in a thread, and its HTTP API with the administrator's token."""
    with open_service(config) as service:
        thread = threading.Thread(target=service.run)
        thread.start()
        headers = {"Authorization": f"Bearer {admin_token(config.state_dir)}"}
        with httpx.Client(base_url=service.endpoint.http, headers=headers, trust_env=False) as http:
            try:
                assert service.link.wait(60)
                yield service, http
            finally:
                service.stop()
                thread.join()


def devices_of(http: httpx.Client, *names: str) -> list[WireDevice]:
    token = http.post("/api/v1/tokens", json={"uses": len(names)}).json()["token"]
    devices = [WireDevice(name, http, TOPICS) for name in names]
    for device in devices:
        device.join(token)
        device.connect()
    return devices


def round_state(http: httpx.Client) -> str:
    state: str = http.get("/api/v1/status").json()["state"]
    return state


@pytest.mark.processes
@pytest.mark.parametrize("kind", BROKERS)
def test_two_devices_on_the_wire_train_a_round_and_get_their_models(tmp_path: Path, kind: str) -> None:
    with running(config_of(tmp_path, kind)) as (_, http):
        devices = devices_of(http, "pi-1", "pi-2")
        devices[0].report("TRAINING", 0.25)
        for device in devices:
            device.serve_until(lambda device=device: device.accepted, "a receipt")
            (digest,) = {digest for digest, _ in device.pieces}
            spread = b"".join(device.pieces[digest, number] for number in range(len(device.pieces)))
            assert spread == http.get(f"/api/v1/blobs/{digest.hex()}").content, "BF-034"
        eventually(lambda: round_state(http) == "announced", "the round to end", within_s=60)
        for device in devices:
            device.serve_until(lambda device=device: device.models, "a model")
            model = device.models[-1]
            data = http.get(f"/api/v1/blobs/{model.digest.hex()}").content
            assert (model.version, len(data)) == (1, model.model_bytes)

        def live() -> tuple[str, float]:
            device = http.get("/api/v1/status").json()["live"][0]
            return device["lifecycle"], device["progress"]

        eventually(lambda: live() == ("TRAINING", 0.25), "telemetry, which is in no hurry")
        devices[1].mqtt.crash()
        eventually(lambda: http.get("/api/v1/devices/pi-2").json()["status"] == "offline", "the will")
        devices[0].close()


@contextmanager
def process(config: Config) -> Iterator[tuple[Child, httpx.Client]]:
    """Run the service in a separate process, and kill it when the block ends."""
    folder = config.state_dir.parent
    settings = {"state_dir": str(config.state_dir), "fleet": "test", "broker": config.broker, "page": False}
    job = {"architecture": config.job.architecture, "rounds": 1, "recipe": "sign", "calibrate_every": 0}
    child = Children(folder).start_aggregator(folder, settings, job | {"min_devices": 2, "deadline_s": 60})
    try:
        endpoint = eventually(lambda: ready_endpoint(config.state_dir, child), "the service", within_s=30)
        headers = {"Authorization": f"Bearer {admin_token(config.state_dir)}"}
        with httpx.Client(base_url=endpoint.http, headers=headers, trust_env=False) as http:
            yield child, http
    finally:
        child.kill()


def ready_endpoint(folder: Path, child: Child) -> state_dir.Endpoint | None:
    assert child.exit_code is None, child.last_lines()
    endpoint = state_dir.read_endpoint(folder)
    try:  # plain HTTP, for which httpx would still load all certificates in each poll
        ready = endpoint and httpx.get(f"{endpoint.http}/readyz", trust_env=False, verify=False).status_code == 200
    except httpx.HTTPError:
        return None
    return endpoint if ready else None


@pytest.mark.processes
@pytest.mark.parametrize("kind", BROKERS)
@pytest.mark.fresh_interpreter
def test_an_aggregator_killed_in_mid_upload_comes_back_where_it_was(tmp_path: Path, kind: str) -> None:
    config = config_of(tmp_path, kind)
    with process(config) as (_, http):
        first, second = devices_of(http, "pi-1", "pi-2")
        second.hold_back.set()
        first.serve_until(lambda: first.accepted, "the first receipt")
        second.serve_until(lambda: second.chunks_sent, "the first chunk")
    before = state_dir.read_endpoint(config.state_dir)
    with process(config) as (_, http):
        assert state_dir.read_endpoint(config.state_dir) == before  # the same ports, so that devices find it again
        first.http = second.http = http
        second.hold_back.clear()
        eventually(second.mqtt.client.is_connected, "the device to come back")
        second.mqtt.subscribe(*TOPICS.subscriptions_of_device("pi-2"))
        second.resend()
        second.serve_until(lambda: second.accepted, "the second receipt")
        eventually(lambda: round_state(http) == "announced", "the round to end", within_s=60)
        updates = http.get("/api/v1/updates").json()
        assert [(update["device"], update["accepted"]) for update in updates] == [("pi-1", True), ("pi-2", True)]
        first.close()
        second.close()


@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_a_stopped_service_publishes_offline_and_leaves_nothing_behind(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    with process(config) as (child, _):
        endpoint = state_dir.read_endpoint(config.state_dir)
        assert endpoint
        url = url_in(config.state_dir)
        with MqttClient(url, "pi") as pi:
            pi.subscribe(TOPICS.server_state)
            eventually(lambda: pi.on(TOPICS.server_state), "the retained state")
            child.send_signal(signal.SIGINT)
            eventually(lambda: len(pi.on(TOPICS.server_state)) == 2, "the goodbye")
            key = VerifyKey(bytes.fromhex(endpoint.server_key))
            last = open_envelope(pi.on(TOPICS.server_state)[-1], topic=TOPICS.server_state, key_of=lambda _: key)
        assert last.message == ServerState(False, "test")
        assert child.wait(60) == 0
    ports.claim("127.0.0.1", url.port, what="the test", change="")
    with locked(config.state_dir):
        pass


@pytest.mark.processes
def test_rubbish_on_every_topic_stops_nothing(tmp_path: Path) -> None:
    with running(config_of(tmp_path)) as (service, http):
        url = url_in(service.config.state_dir)
        with MqttClient(url, "stranger") as stranger:
            for topic in (
                TOPICS.device("pi", "birth"),
                TOPICS.device("BAD", "state"),
                TOPICS.manifest("0", "pi", "t"),
                TOPICS.chunk("0", "pi", "t", 3),
                f"{TOPICS.root}/up/0/x",
                f"{TOPICS.root}/up/0/pi/t/c/999999999",
            ):
                for data in (b"", b"x", os.urandom(500), bytes(65536)):
                    stranger.publish(topic, data)
        assert http.get("/readyz").json()["ready"]
        assert http.get("/api/v1/devices").json() == []


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A disk of 8 MB."""
    folder = tmp_path / "disk"
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(folder)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("mounting a small disk takes more rights than this user has")
    yield folder
    subprocess.run(["umount", str(folder)], check=True)


@pytest.mark.processes
def test_a_full_disk_delays_the_round_and_loses_nothing(small_disk: Path, caplog: pytest.LogCaptureFixture) -> None:
    filler = small_disk / "filler"
    with running(config_of(small_disk)) as (_, http):
        one, two = devices_of(http, "pi-1", "pi-2")
        one.serve_until(lambda: one.accepted, "the first receipt")
        with filler.open("wb", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(4096))
        two.serve()
        eventually(lambda: "is full; free up space" in caplog.text, "a word about the disk")
        assert http.get("/healthz").status_code == 200
        assert http.get("/readyz").json() == {"ready": False, "broker": True, "database": False}
        assert not two.accepted
        filler.unlink()

        def insist() -> list[Any]:
            two.resend()
            two.serve()
            return list(two.accepted)

        eventually(insist, "the second receipt", within_s=60)
        eventually(lambda: round_state(http) == "announced", "the round to end", within_s=60)
        updates = http.get("/api/v1/updates").json()
        assert [(update["device"], update["accepted"]) for update in updates] == [("pi-1", True), ("pi-2", True)]
        one.close()
        two.close()


@pytest.mark.processes
def test_no_secret_can_be_read_by_others_and_nothing_listens_outside(tmp_path: Path) -> None:
    previous = os.umask(0)  # the worst
    try:
        with running(config_of(tmp_path)) as (service, _):
            folder = tmp_path / "state"
            assert stat.S_IMODE(folder.stat().st_mode) == 0o700
            for name in ("server-key", "admin-token"):
                assert stat.S_IMODE((folder / name).stat().st_mode) == 0o600
            secret, key = (folder / "admin-token").read_bytes(), (folder / "server-key").read_bytes()
            for path in folder.rglob("*"):
                if path.is_file() and path.name not in {"server-key", "admin-token"}:
                    assert secret not in path.read_bytes(), path
                    assert key not in path.read_bytes(), path
            assert service.endpoint.http.startswith("http://127.0.0.1:")
            assert service.endpoint.broker.startswith("mqtt://127.0.0.1:")
    finally:
        os.umask(previous)


def test_a_second_aggregator_on_the_same_folder_is_rejected(tmp_path: Path) -> None:
    with (
        locked(tmp_path / "state"),
        pytest.raises(StateDirError, match=rf"in use by process {os.getpid()}.*--state"),
        open_service(config_of(tmp_path)),
    ):
        pass


@pytest.mark.processes
def test_services_that_follow_each_other_in_a_process_show_their_own_pages(tmp_path: Path) -> None:
    for fleet in ("first", "second"):
        config = config_of(tmp_path / fleet, fleet=fleet, page=True)
        with running(config) as (_, http):
            http.post("/login", data={"token": admin_token(config.state_dir)})
            for path in ("/", "/devices"):
                assert f"· {fleet}</title>" in http.get(path).text


@pytest.mark.scenario
def test_a_port_in_use_is_reported_before_anything_is_started(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = holder.getsockname()[1]
        with (
            pytest.raises(ports.PortError, match=rf"port {port} .*HTTP is in use by .*--port"),
            open_service(config_of(tmp_path, http_port=port)),
        ):
            pass
    with locked(tmp_path / "state"):
        pass  # the folder's lock was released


def test_http_and_the_broker_never_choose_the_same_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = ports.quiet_port("127.0.0.1")
    only_two = {first, ports.quiet_port("127.0.0.1", other_than=first)}
    monkeypatch.setattr(ports, "QUIET", tuple(only_two))
    for _ in range(20):
        assert set(_free_ports(config_of(tmp_path), None)) == only_two


def test_a_damaged_database_is_reported(tmp_path: Path) -> None:
    folder = tmp_path / "state"
    folder.mkdir()
    (folder / "bitfleet.db").write_bytes(b"this is no database" * 1000)
    with pytest.raises(StoreError, match=r"bitfleet.db"), open_service(config_of(tmp_path)):
        pass


@pytest.mark.processes
def test_a_new_database_does_not_remove_another_ones_files_as_old(tmp_path: Path) -> None:
    with open_service(config_of(tmp_path)) as service:
        service.api.fleet.blobs.put(b"an update")
    (tmp_path / "state" / "bitfleet.db").unlink()
    for _ in range(2):
        with pytest.raises(StateDirError, match="name that fleet's database"), open_service(config_of(tmp_path)):
            pass


@pytest.mark.processes
def test_a_folder_of_another_job_is_reported(tmp_path: Path) -> None:
    with open_service(config_of(tmp_path)):
        pass
    other = SHALLOW.spec.replace("classes=", "classes=1")
    with pytest.raises(JobMismatch), open_service(config_of(tmp_path, job={"architecture": other})):
        pass


def test_the_boot_counter_rises_with_every_start(tmp_path: Path) -> None:
    store = Store(tmp_path / "db")
    assert [store.count_start() for _ in range(3)] == [1, 2, 3]
    store.close()


@pytest.mark.processes
@pytest.mark.parametrize("kind", BROKERS)
@pytest.mark.linux
def test_the_state_of_the_round_is_retained_again_after_the_broker_was_killed(tmp_path: Path, kind: str) -> None:
    with running(config_of(tmp_path, kind)) as (service, http):
        for device in devices_of(http, "pi-1", "pi-2"):
            device.close()
        url = url_in(service.config.state_dir)
        eventually(lambda: round_state(http) == "collecting", "a round")
        os.kill(int(ports.holder(url.port).partition("process ")[2].rstrip(")")), signal.SIGKILL)
        eventually(lambda: not service.link.connected, "the link to break")
        assert service.link.wait(30)
        with MqttClient(url, "late") as late:
            late.subscribe(TOPICS.round_state())
            data = eventually(lambda: late.on(TOPICS.round_state()), "the retained round")[-1]
    key = VerifyKey(bytes.fromhex(service.endpoint.server_key))
    assert open_envelope(data, topic=TOPICS.round_state(), key_of=lambda _: key).message == RoundState(
        1, "collecting", 0
    )


@pytest.mark.processes
@pytest.mark.parametrize(
    ("large", "told"), [(0, STRAIGHT), (1 << 30, ["offered", "collecting", "committed", "announced"])]
)
def test_the_round_state_is_published_before_a_long_merge(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, large: int, told: list[str]
) -> None:
    monkeypatch.setattr(job_loop, "LARGE", large)
    with running(config_of(tmp_path)) as (service, http):
        key = VerifyKey(bytes.fromhex(service.endpoint.server_key))
        with MqttClient(url_in(service.config.state_dir), "ear") as ear:

            def phases() -> list[str]:
                heard = [open_envelope(data, topic=topic, key_of=lambda _: key).message for data in ear.on(topic)]
                return [state.phase for state in heard if isinstance(state, RoundState)]

            ear.subscribe(topic := TOPICS.round_state())
            for device in devices_of(http, "pi-1", "pi-2"):
                device.serve_until(lambda device=device: device.accepted, "a receipt")
                device.close()
            eventually(lambda: "announced" in phases(), "the end of the round", within_s=60)
            assert phases() == told


def problem_kinds(http: httpx.Client) -> set[str]:
    return {problem["kind"] for problem in http.get("/api/v1/problems").json()["problems"]}


@pytest.mark.processes
def test_status_shows_a_coordinator_that_lags(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    may_go_on = threading.Event()
    with running(config_of(tmp_path)) as (service, http):
        assert "aggregator-busy" not in problem_kinds(http)

        def block() -> None:
            with service.api.fleet.store.transaction():
                monkeypatch.setattr("bitfleet.aggregator.health.breakdowns.LAG_S", 1.0)
                may_go_on.wait(60)

        command = threading.Thread(target=service.coordinator.commands.submit, args=(block, 120))
        command.start()
        eventually(lambda: "too busy" in http.get("/api/v1/status").json()["headline"]["text"], "the headline")
        assert "aggregator-busy" in problem_kinds(http)
        may_go_on.set()
        command.join()
        eventually(lambda: "aggregator-busy" not in problem_kinds(http), "the problem to end")


@pytest.mark.processes
def test_changed_test_pictures_are_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def add_picture(label: int, name: str) -> None:
        (folder / str(label)).mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), label).save(folder / str(label) / name)

    monkeypatch.setattr("bitfleet.aggregator.server.hold_out.LOOK_EVERY_S", 0.01)
    folder = tmp_path / "test"
    for label in range(SHALLOW.classes):
        add_picture(label, "first.png")
    with running(config_of(tmp_path, holdout=folder)) as (service, http):
        context = service.api.context
        folder.rename(tmp_path / "away")
        eventually(lambda: "test-pictures" in problem_kinds(http), "the problem")
        assert len(context.hold_out.labels_N) == SHALLOW.classes
        (tmp_path / "away").rename(folder)
        add_picture(0, "second.png")
        eventually(lambda: len(context.hold_out.labels_N) == SHALLOW.classes + 1, "the new picture")
        eventually(lambda: "test-pictures" not in problem_kinds(http), "the problem to end")


@pytest.mark.processes
def test_test_pictures_are_read_again_with_new_levels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bitfleet.aggregator.server.hold_out.LOOK_EVERY_S", 0.01)
    for label in range(SHALLOW.classes):
        (tmp_path / "test" / str(label)).mkdir(parents=True)
        Image.new("I;16", (8, 8), 800).save(tmp_path / "test" / str(label) / "dark.png")
    with running(config_of(tmp_path, holdout=tmp_path / "test")) as (service, _):
        context = service.api.context
        assert (context.hold_out.pictures_NCHW == 200).all()
        context.job = replace(context.job, architecture=f"{context.job.architecture},levels=0..4096")
        eventually(lambda: context.hold_out.pictures_NCHW.max() == 50, "the darker pictures")


def test_a_hold_out_has_pictures_and_optional_labels(tmp_path: Path) -> None:
    pictures = np.zeros((3, 1, 8, 8), np.uint8)
    np.savez(tmp_path / "a.npz", pictures=pictures, labels=np.array([1, 2, 3], np.int32))
    np.savez(tmp_path / "b.npz", pictures=pictures)
    labels = load_hold_out(tmp_path / "a.npz").labels_N
    assert labels is not None
    assert labels.dtype == np.int64
    assert load_hold_out(tmp_path / "b.npz").labels_N is None


@pytest.mark.parametrize(
    ("arrays", "complaint"),
    [
        ({}, r"pictures are none, expected uint8\[N, C, H, W\]"),
        ({"pictures": np.zeros((3, 8, 8), np.uint8)}, r"pictures are uint8\[3, 8, 8\]"),
        ({"pictures": np.zeros((3, 1, 8, 8), np.float32)}, r"pictures are float32"),
        ({"pictures": np.zeros((0, 1, 8, 8), np.uint8)}, r"with N above 0"),
        ({"pictures": np.zeros((3, 1, 8, 8), np.uint8), "labels": np.zeros(2, int)}, r"labels are int64\[2\].*\[3\]"),
        ({"pictures": np.array([{}], dtype=object)}, r"not a readable .npz"),
    ],
)
def test_a_wrong_hold_out_is_reported(tmp_path: Path, arrays: dict[str, Any], complaint: str) -> None:
    np.savez(tmp_path / "h.npz", allow_pickle=True, **arrays)
    with pytest.raises(ConfigError, match=complaint):
        load_hold_out(tmp_path / "h.npz")


def test_a_missing_or_invalid_hold_out_is_reported(tmp_path: Path) -> None:
    (tmp_path / "h.npz").write_bytes(b"PK\3\4 nothing")
    for name in ("h.npz", "none.npz"):
        with pytest.raises(ConfigError, match=name):
            load_hold_out(tmp_path / name)
