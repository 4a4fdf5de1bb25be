"""Devices follow an aggregator that moves, and identify themselves to nobody else (BF-150, BF-151, BF-152)."""

import json
import shutil
import subprocess
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
from support.commands.edge_command import ROOT, edge
from support.commands.edge_support import reply, serving, write_digits
from support.fleets.real_fleet import agent, config_of, running, token_of
from support.servers.mqtt_client import eventually
from support.servers.programs import needs, needs_mosquitto

from bitfleet.aggregator import ports
from bitfleet.aggregator.storage.backup import back_up
from bitfleet.aggregator.storage.restoring import restore
from bitfleet.common.progress import ignore
from bitfleet.edge.connection.join import TokenRefused
from bitfleet.edge.connection.locator import Locator, Moved
from bitfleet.edge.connection.membership import Membership, device_key, load_membership
from bitfleet.edge.settings.config import Config
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.wire.membership import decode_beacon, encode_beacon, prove_identity
from bitfleet.protocol.wire.signing import SigningKey

pytestmark = [pytest.mark.processes, pytest.mark.slow, needs_mosquitto]

KEY = SigningKey(bytes(32))
IN_NAMESPACE = """
import subprocess
from bitfleet.aggregator.transport import beacon
from bitfleet.edge.connection.locator import Beacons
from bitfleet.protocol.wire.signing import SigningKey
from time import sleep

def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\\n".join(commands), text=True, check=True)

key, beacon.INTERVAL_S = SigningKey.generate(), 0.05
ip("link add name v0 type veth peer name v1", "link set v0 up", "link set v1 up", "link set lo up")
with beacon.announcing(key, "https", "0.0.0.0", 9000), beacon.announcing(SigningKey.generate(), "https", "0.0.0.0", 1):
    listener, heard = Beacons(key.public), set()
    for address in ("10.9.0.2", "10.9.0.7"):
        ip("address flush dev v0", f"address add {address}/24 broadcast + dev v0")
        while address not in str(heard):
            heard |= listener.receive()
            sleep(0.05)
print(*sorted(heard))
"""


def logged(folder: Path, text: str) -> None:
    eventually(lambda: text in (folder / "agent.log").read_text(), text, within_s=90)


def test_a_beacon_with_any_change_is_rejected() -> None:
    beacon = encode_beacon(KEY, "https://10.0.0.2:8700")
    assert beacon[64:] == b"bitfleet/1 beacon" + KEY.public.raw + b"https://10.0.0.2:8700"
    assert decode_beacon(KEY.public, beacon) == "https://10.0.0.2:8700"
    for at, byte in enumerate(beacon):
        for damaged in (beacon[:at], beacon[:at] + bytes([byte ^ 1]) + beacon[at + 1 :]):
            with pytest.raises(RemoteProtocolError):
                decode_beacon(KEY.public, damaged)


def test_beacons_follow_the_address_of_the_machine() -> None:
    isolated = [needs("unshare"), "--map-root-user", "--net"]
    probe = subprocess.run([*isolated, "ip", "link", "add", "type", "veth"], capture_output=True, check=False)
    if probe.returncode:
        pytest.skip("needs ip and network namespaces")
    heard = subprocess.check_output([*isolated, sys.executable, "-c", IN_NAMESPACE], cwd=ROOT, text=True, timeout=90)
    assert heard.split() == ["https://10.9.0.2:9000", "https://10.9.0.7:9000"]


def test_a_running_agent_follows_a_restored_fleet_to_another_broker_after_a_failed_search(tmp_path: Path) -> None:
    device, settings = tmp_path / "device", tmp_path / "edge.toml"
    settings.write_text("max_backoff_s = 1")
    with running(config_of(tmp_path)) as (service, http):
        edge("join", "--state", device, "--aggregator", service.endpoint.http, "--token", token_of(http))
    back_up(tmp_path / "state", tmp_path / "backup.tar", ignore)
    shutil.rmtree(tmp_path / "state")
    restore(tmp_path / "backup.tar", tmp_path / "state", ignore)
    with agent(device, "--config", settings):
        logged(device, "looking for its aggregator")
        port = ports.quiet_port("127.0.0.1")
        with running(config_of(tmp_path, broker_port=port)):
            logged(device, f"connected to broker 127.0.0.1:{port}")


@pytest.mark.parametrize("tls", ["on", "off"])
def test_a_search_finds_a_new_address_a_new_login_and_a_revocation(tls: str, tmp_path: Path) -> None:
    device = tmp_path / "device"
    with running(config_of(tmp_path, tls=tls)) as (service, http):
        old = service.endpoint.http
        edge("join", "--state", device, "--device", "pi", "--aggregator", old, "--token", token_of(http))
    member = load_membership(device)
    assert member is not None
    locator = Locator(Config(device, "pi", old), member, device_key(device))
    # Without TLS, the aggregator's broker accepts only the device's own login.
    broker = member.broker.replace("//", "//a:b@") if tls == "on" else member.broker.replace("127.0.0.1", "localhost")
    changed = config_of(tmp_path, tls=tls, http_port=ports.quiet_port("127.0.0.1"), advertise_broker=broker)
    with running(changed) as (service, http):
        with pytest.raises(Moved) as moved:
            locator.search([service.endpoint.http])
        assert (moved.value.url, moved.value.membership.broker) == (service.endpoint.http, broker)
        http.post("/api/v1/devices/pi/revoke").raise_for_status()
        with pytest.raises(TokenRefused, match="revoked"):
            locator.search([service.endpoint.http])


@pytest.mark.parametrize(("pinned", "expected"), [(False, ["GET"]), (True, [])])
def test_a_server_without_the_key_gets_no_join_request(pinned: bool, expected: list[str], tmp_path: Path) -> None:
    requests = list[str]()

    def replay(request: BaseHTTPRequestHandler) -> None:
        requests.append(request.command)
        reply(request, 200, json.dumps({"signature": prove_identity(KEY, bytes(32)).hex()}).encode())

    if pinned:
        (tmp_path / "ca.crt").touch()
    member = Membership("pi", "test", KEY.public.raw.hex(), "mqtt://127.0.0.1")
    with serving(replay) as url:
        Locator(Config(tmp_path, "pi", url), member, SigningKey.generate()).search()
    assert requests == expected


def test_a_member_waits_for_its_share_and_stops_when_it_is_revoked(tmp_path: Path) -> None:
    device, share = tmp_path / "device", tmp_path / "share"
    with running(config_of(tmp_path, tls="off", job={"min_devices": 2})) as (service, http):
        edge(
            "join",
            "--state",
            device,
            "--device",
            "pi",
            "--aggregator",
            service.endpoint.http,
            "--token",
            token_of(http),
        )
        with agent(device, "--data", share / "digits.npz"):
            logged(device, "connected to broker")
            share.mkdir()
            write_digits(share / "digits.npz")
            logged(device, "has 60 pictures to learn from now")
        http.post("/api/v1/devices/pi/revoke").raise_for_status()
        with agent(device) as process:
            assert process.wait(60) == 78
        logged(device, "revoked by its aggregator")
