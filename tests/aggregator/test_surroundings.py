"""Starts in difficult surroundings: a second aggregator, a wrong clock, taken ports, a broker that does not start."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import pytest
from cryptography import x509
from support.fleets.real_fleet import config_of, running, token_of
from support.fleets.wire_device import WireDevice
from support.inputs.strategies import SMALL
from support.servers.brokers import home_broker, url_in
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs_mosquitto

from bitfleet.aggregator import ports
from bitfleet.aggregator.config import Config
from bitfleet.aggregator.server.service import Service, open_service
from bitfleet.aggregator.transport.certificates import REVOKED, Keyring
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl, Guard, open_broker, protocol_level
from bitfleet.aggregator.transport.mqtt.presence import FleetNameTaken
from bitfleet.aggregator.transport.mqtt.supervisor import Child, ChildError
from bitfleet.protocol.errors import Forged
from bitfleet.protocol.wire.envelope import AGGREGATOR, Stamp, open_envelope, seal
from bitfleet.protocol.wire.messages import ServerState
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.topics import Topics

pytestmark = needs_mosquitto

HOST, TOPICS = "127.0.0.1", Topics("test")


@pytest.fixture
def url(tmp_path: Path) -> Iterator[BrokerUrl]:
    with home_broker(tmp_path) as found:
        yield found


def guest(folder: Path, url: BrokerUrl) -> Config:
    return config_of(folder, broker=str(url), tls="off", job={"architecture": SMALL.spec})


def add_device(http: httpx.Client) -> None:
    WireDevice("pi-1", http, TOPICS).join(token_of(http))


@contextmanager
def exiting_aggregator(config: Config) -> Iterator[None]:
    """Run an aggregator that must exit by the end of the block."""
    with open_service(config) as service, ThreadPoolExecutor() as pool:
        ended = pool.submit(service.run)
        try:
            assert service.link.wait(60)
            yield
            with pytest.raises(FleetNameTaken, match="Another aggregator uses the fleet name 'test'"):
                ended.result(30)
        finally:
            service.stop()


def is_announced(service: Service, url: BrokerUrl) -> bool:
    """Whether a device that connects now learns that this aggregator is online."""
    with MqttClient(url, "witness") as witness:
        witness.subscribe(TOPICS.server_state)
        data = eventually(lambda: witness.on(TOPICS.server_state), "the state")[-1]
    try:
        state = open_envelope(data, topic=TOPICS.server_state, key_of=lambda _: service.api.fleet.server_key).message
    except Forged:
        return False
    return isinstance(state, ServerState) and state.online


@pytest.mark.processes
def test_a_second_aggregator_exits_and_a_stale_message_stops_none(tmp_path: Path, url: BrokerUrl) -> None:
    topic, key = TOPICS.server_state, SigningKey(bytes(32))
    stale = seal(ServerState(True, "test"), topic=topic, sender=AGGREGATOR, stamp=Stamp(1, 1), time_ms=0, key=key)
    with MqttClient(url, "earlier") as earlier:
        earlier.publish(topic, stale, retain=True)
    with running(guest(tmp_path / "one", url)) as (first, http):
        add_device(http)
        with exiting_aggregator(guest(tmp_path / "two", url)):
            pass
        eventually(lambda: is_announced(first, url) and not first.api.fleet.rival.warning, "the first one")


@pytest.mark.processes
def test_a_fleet_gets_its_name_back_from_an_aggregator_without_devices(tmp_path: Path, url: BrokerUrl) -> None:
    with running(guest(tmp_path / "one", url)) as (_, http):
        add_device(http)
    with ExitStack() as stack:
        with exiting_aggregator(guest(tmp_path / "two", url)):
            first, _ = stack.enter_context(running(guest(tmp_path / "one", url)))
        eventually(lambda: is_announced(first, url), "the first one")


@pytest.mark.processes
@pytest.mark.parametrize("copied", [False, True])
def test_two_aggregators_with_devices_both_warn(tmp_path: Path, url: BrokerUrl, *, copied: bool) -> None:
    for name in ("one",) if copied else ("one", "two"):
        with running(guest(tmp_path / name, url)) as (_, http):
            add_device(http)
    if copied:
        shutil.copytree(tmp_path / "one", tmp_path / "two", ignore=shutil.ignore_patterns("endpoint.json"))
    with running(guest(tmp_path / "one", url)) as (one, _), running(guest(tmp_path / "two", url)) as (two, _):
        eventually(
            lambda: all("another aggregator" in each.api.fleet.rival.warning.lower() for each in (one, two)), "both", 60
        )


@pytest.mark.processes
def test_the_broker_drops_queued_messages_for_a_revoked_device(tmp_path: Path) -> None:
    with running(config_of(tmp_path, tls="off")) as (service, http):
        add_device(http)
        url = url_in(service.config.state_dir)
        with MqttClient(url, "pi-1", clean=False) as device:
            device.subscribe(TOPICS.device("pi-1", "offer"))
        http.post("/api/v1/devices/pi-1/revoke")
        eventually(lambda: all(thread.name != "revoked" for thread in threading.enumerate()), "the broker")
        with MqttClient(url, "pi-1", clean=False) as device:
            assert not device.session_present


@pytest.mark.processes
def test_the_broker_accepts_clients_after_a_clock_was_ahead(tmp_path: Path) -> None:
    Keyring(tmp_path, "test", (), lambda: time.time() + 30 * 3600).revoke(["ab"])
    ahead_s = 0.0
    keyring = Keyring(tmp_path, "test", (), lambda: time.time() + ahead_s)
    guard, port = Guard(keyring, TOPICS.root), ports.free_port(HOST)

    def accepts() -> bool:
        try:
            return bool(protocol_level(HOST, port, context=keyring.client_context()))
        except OSError:
            return False

    with open_broker("mosquitto", host=HOST, port=port, folder=tmp_path, report=print, guard=guard):
        assert accepts()
        ahead_s = 30 * 3600
        keyring.revoke(["ab", "cd"])
        ahead_s = 0.0
        keyring.renew()
        eventually(accepts, "the new list")
    listed = x509.load_pem_x509_crl((tmp_path / REVOKED).read_bytes())
    assert listed.last_update_utc.timestamp() < time.time()
    assert [entry.serial_number for entry in listed] == [0xAB, 0xCD]


def test_two_taken_ports_are_reported_together(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "PATIENCE_S", 0.0)
    with socket.create_server((HOST, 0)) as one, socket.create_server((HOST, 0)) as other:
        config = config_of(tmp_path, http_port=one.getsockname()[1], broker_port=other.getsockname()[1])
        with pytest.raises(ports.PortError, match=r"--port.*--broker-port"), open_service(config):
            pass


@pytest.mark.processes
def test_a_child_that_cannot_be_started_is_reported_and_tried_again(tmp_path: Path) -> None:
    log, reports = tmp_path / "logs" / "child.log", list[str]()
    with pytest.raises(ChildError, match="cannot be started"), Child(["sleep", "99"], log=log, ready=int, report=print):
        pass
    log.parent.mkdir()
    with Child(["sleep", "99"], log=log, ready=int, report=reports.append) as child:
        shutil.rmtree(log.parent)
        child.signal(signal.SIGKILL)
        eventually(lambda: any("cannot be started" in line for line in reports), "the failure")
        log.parent.mkdir()
        eventually(lambda: "runs again" in reports[-1], "the next try")


@pytest.mark.processes
def test_serve_ends_quietly_while_it_waits_for_its_broker(tmp_path: Path) -> None:
    hanging, started = tmp_path / "mosquitto", tmp_path / "started"
    hanging.write_text(f"#!/bin/sh\ntouch '{started}'\nexec sleep 99\n")
    hanging.chmod(0o755)
    options = ["--state", str(tmp_path / "state"), "--port", "0", "--broker-port", "0", "--architecture", SMALL.spec]
    environment = os.environ | {"PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}"}
    command = [sys.executable, "-m", "bitfleet", "serve", *options]
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as process:
        eventually(started.exists, "the broker", 90)
        process.terminate()
        assert "Traceback" not in process.communicate()[1]
    assert process.returncode == 128 + signal.SIGTERM
