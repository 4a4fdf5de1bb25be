"""What a program on the aggregator's machine gets from a default fleet without a token or a login."""

import re
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import httpx
import pytest
from support.fleets.real_fleet import config_of, running, token_of
from support.fleets.wire_device import WireDevice
from support.servers.programs import needs_mosquitto

from bitfleet.aggregator.dashboard.app import ACTIONS, PAGES
from bitfleet.aggregator.transport.mqtt.broker import CONNACK, MQTT_311, BrokerUrl, connect_packet
from bitfleet.protocol.wire.ladder import SIGNATURE_HEADER
from bitfleet.protocol.wire.topics import Topics

DEVICE = "secret-attic"
UNKNOWN_DIGEST = "0" * 64
PARTS = {"name": DEVICE, "digest": UNKNOWN_DIGEST, "base": UNKNOWN_DIGEST}
WITHOUT_TOKEN = {
    # These say nothing about the fleet.
    "GET /healthz": 200,
    "GET /readyz": 200,
    "GET /api/v1/identity": 200,
    "GET /api/v1/ca": 404,  # there is none without TLS
    # These need a join token, or a member's signature.
    "POST /api/v1/join": 403,
    "GET /api/v1/timing-files/{name}": 403,
    # These need a SHA-256, which only members and users learn.
    "GET /api/v1/networks/{digest}": 404,
    "GET /api/v1/blobs/{digest}": 404,
    "GET /api/v1/blobs/{digest}/onnx": 404,
    "GET /api/v1/blobs/{digest}/patch/{base}": 404,
    "GET /api/v1/blobs/{digest}/weight-patch": 404,
}
"""The only operations that do not respond with 401, and their status for a stranger."""
NOT_AUTHORIZED = bytes([CONNACK, 2, 0, 5])
SUBSCRIBE_TO_ALL = b"\x82\x06\0\1\0\1#\0"


def filled(path: str) -> str:
    return re.sub(r"\{(\w+)\}", lambda part: PARTS.get(part[1], "1"), path)


def ask_every_operation(stranger: httpx.Client, public_key: bytes) -> Iterator[tuple[str, int]]:
    """Yield each operation of the OpenAPI document with its status."""
    request = {
        "params": {"challenge": "1" * 64},
        "headers": {SIGNATURE_HEADER: "1" * 128},
        "json": {"device": DEVICE, "public_key": public_key.hex(), "token": "guessed"},
    }
    for path, operations in stranger.get("/openapi.json").json()["paths"].items():
        for method in map(str.upper, operations):
            with stranger.stream(method, filled(path), **request) as answer:
                yield f"{method} {path}", answer.status_code


def check_the_page(stranger: httpx.Client) -> None:
    for page in PAGES:
        answer = stranger.get(filled(page.path))
        assert (answer.headers["location"].partition("?")[0], answer.content) == ("/login", b""), page.path
    assert stranger.get("/?job=main").status_code == stranger.get("/?job=unknown").status_code
    for path in (*(f"/actions/{action.__name__}" for action in ACTIONS), "/dialogs/guessed"):
        answer = stranger.post(path, data={"target": DEVICE})
        assert (answer.status_code, DEVICE in answer.text) == (403, False), path
    assert stranger.get("/leaves/north/").status_code == 401
    assert stranger.post("/api/v1/sign-in-codes").status_code == 401
    assert stranger.post("/agents/files").status_code in {401, 403}


def subscribe_to_everything(broker: BrokerUrl) -> bytes:
    """Return all that the broker sends to a client without a login, until it closes the connection."""
    with socket.create_connection((broker.host, broker.port), 60) as stream:
        stream.sendall(connect_packet(MQTT_311, "stranger"))
        received = stream.recv(4, socket.MSG_WAITALL)
        with suppress(ConnectionError):
            stream.sendall(SUBSCRIBE_TO_ALL)
            received += stream.recv(1024)
        return received


@pytest.mark.processes
@pytest.mark.smoke
@pytest.mark.parametrize("kind", ["embedded", pytest.param("mosquitto", marks=needs_mosquitto)])
def test_only_the_listed_routes_and_no_topic_answer_a_stranger(tmp_path: Path, kind: str) -> None:
    with running(config_of(tmp_path, broker=kind, tls="auto", page=True)) as (service, http):
        device = WireDevice(DEVICE, http, Topics("test"))
        device.join(token_of(http))
        device.connect()
        device.serve_until(lambda: device.accepted, "a receipt")
        device.close()
        with httpx.Client(base_url=service.endpoint.http, trust_env=False, timeout=60) as stranger:
            statuses = dict(ask_every_operation(stranger, device.agent.key.public.raw))
            assert {operation: status for operation, status in statuses.items() if status != 401} == WITHOUT_TOKEN
            assert statuses["GET /metrics"] == statuses["GET /api/v1/events"] == 401
            check_the_page(stranger)
            assert str(tmp_path) not in stranger.get("/login").text
        assert subscribe_to_everything(BrokerUrl.parse(service.endpoint.broker)) == NOT_AUTHORIZED
